"""What a computation costs before its first sample: timed when a job is loaded, and learnt after.

Shares that follow time per sample alone never settle where much of a round's time is fixed: the
node with few samples looks slow per sample and gets fewer still. So a worker times computations of
a few sizes, in several passes, and fits a line through them. The result is a ratio, which a slower
clock or a busy host changes less than either of its parts. Workers of one host load their jobs at
the same moment, and that disturbs the line in two ways. Some computations are delayed: then the
least times of all passes tell the truth. Or the host is faster for a moment, and the least times
are not of the same one: then each pass by itself does. The smaller word is taken, for a host that
seems to have a large fixed cost computes its shares in blocks too large to be shared with others.

On a host that was busy with something else all the time it is wrong, and then shares never settle
either: they swing. But each swing shows the times of shares of very different sizes, and so what is
right.

A node also has to apply the result of each round before it can begin the next one. That takes the
same time whatever its share is, and so a slow machine must get fewer samples for it.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Final

from greedw_daemon.worker.shared_memory import SharedMemory
from greedw_p2p.jobs.cost import JobCost
from greedw_p2p.jobs.job import Job, StateBytes
from greedw_p2p.jobs.kinds import MNIST_2NN, MNIST_CNN, PROGRAM, only_measures
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.reduction.content import state_digest

SAMPLES_MAX: Final = 128
"""Largest computation that is timed: a share of a round, not a whole large one."""

PASSES_MAX: Final = 9
BUDGET_NS: Final = 250_000_000
"""No further computation is timed when this is used up, but the two smallest always are."""

SPREAD_TIMES: Final = 2
"""Shares say what is fixed if the largest has this many times the samples of the smallest."""

SHARES_KEPT: Final = 8
"""The newest shares that count: a host may be faster or slower by and by."""


STEP_PASSES: Final = 9
APPLY_PASSES: Final = 5
APPLY_BUDGET_NS: Final = 100_000_000
"""A result is not applied once more when this is used up."""


@dataclass(frozen=True, slots=True)
class ShareCost:
    """What a share took, what of it none of its samples would have cost, and what comes before.

    That is ``apply_us``, for the result of the round before. Of ``compute_us`` the worker waited
    ``waited_us`` for a core, and no other figure has any of it.
    """

    compute_us: int
    fixed_us: int
    apply_us: int
    waited_us: int = 0


class FixedCost:
    """What a job's rounds cost on this host whatever its share is, in samples."""

    def __init__(self, units: float = 0.0, apply_units: float = 0.0) -> None:
        """Begin with what was timed when the job was loaded, 0 where nothing was.

        Args:
            units: what a computation costs before its first sample.
            apply_units: what it costs to apply a result.
        """
        self.units = units
        self._shares: list[tuple[int, int]] = []
        self._applied = [apply_units] if apply_units else []

    def us_of(self, compute_us: int, count: int, computations: int = 1) -> int:
        """Return how much of the time of a share of ``count`` samples none of them would have cost.

        What slows a computation down slows all of it: the ratio holds, not the time.
        """
        fixed_units = self.units * computations
        return int(compute_us * fixed_units / (fixed_units + max(count, 1)))

    def learn(self, count: int, compute_us: int) -> None:
        """Learn from the time of a share that was computed in one go."""
        if not count or not compute_us:
            return
        if not all(_may_go_together(share, (count, compute_us)) for share in self._shares):
            # The host has become faster or slower, and that in the middle of this share.
            self._shares.clear()
            return
        self._shares = [*self._shares, (count, compute_us)][-SHARES_KEPT:]
        points = sorted(self._shares)
        (fewest, least_us), (most, longest_us) = points[0], points[-1]
        if most >= SPREAD_TIMES * fewest and 10 * longest_us >= 11 * least_us:
            self.units = min(_intercept_in_slopes(points), float(SAMPLES_MAX))

    def learn_applying(self, apply_us: int, sample_us: float) -> None:
        """Learn from how long a result took to be applied before a share of such samples."""
        if apply_us and sample_us:
            self._applied = [*self._applied, apply_us / sample_us][-SHARES_KEPT:]

    def applying_us(self, sample_us: float) -> int:
        """Return how long it takes to apply a result where a sample takes so long.

        That is the median of the newest: one that was delayed says nothing of the next.
        """
        return int(median(self._applied) * sample_us) if self._applied else 0


def _may_go_together(one: tuple[int, int], other: tuple[int, int]) -> bool:
    """Tell whether two shares can have been computed at the same speed, whatever is fixed.

    Then the larger one took longer, and less time per sample; a half is left to chance.
    """
    (few, few_us), (many, many_us) = sorted((one, other))
    return 2 * few_us < 3 * many_us and 2 * many_us * few < 3 * few_us * many


def fill_for_timing(job: Job, spec: JobSpec, state: StateBytes) -> None:
    """Make of a state of zeros one that costs what those of a training do.

    Kernels for images pass over zeros. A program may not even get finite numbers of them. Other
    jobs take about as long with any state, and their first one may need a file of another machine.
    """
    if spec.kind in {MNIST_2NN, MNIST_CNN, PROGRAM}:
        job.initial_state(state)


def timed_job(
    job: Job,
    memory: SharedMemory,
    spec: JobSpec,
    now_ns: Callable[[], int],
    waited_ns: Callable[[], int] = lambda: 0,
) -> JobCost:
    """Time a job that is loaded and compiled, with a state that ``fill_for_timing`` has made.

    ``now_ns`` is the time by which computations are compared, without what ``waited_ns`` says that
    this thread has waited for a core. A program that fails on its samples has no cost: it is still
    to show that it works here.
    """
    if only_measures(spec.kind):
        return JobCost()
    (state, new_state), gradient, result = memory.states, memory.sums[0], memory.results[0]
    losses: list[float] = []

    def timed(work: Callable[[], object]) -> int:
        # In this order no wait is counted that is not in the time that passed.
        began, before = now_ns(), waited_ns()
        work()
        waited = waited_ns() - before
        return now_ns() - began - waited

    def compute(count: int) -> None:
        tally = job.compute(state, 0, 0, count, gradient=gradient, ready=lambda _bucket: None)
        losses.append(tally.loss_sum)

    def time_of(count: int) -> int:
        return timed(lambda: compute(count))

    def apply() -> None:
        job.apply(state, 0, result, new_state)
        state_digest(new_state.data)

    samples = min(spec.batch, spec.samples)
    cost = timed_cost(time_of, samples, spec.grain) if spec.local is None else JobCost()
    if not cost.sample_ns and (spec.local is not None or spec.kind == PROGRAM):
        cost = JobCost(timed_step(time_of, min(spec.grain, samples)))
    if not cost.sample_ns or (spec.kind == PROGRAM and not math.isfinite(sum(losses))):
        return JobCost()
    return replace(cost, apply_ns=timed_applying(lambda: timed(apply)))


def timed_cost(time_of: Callable[[int], int], samples: int, grain: int = 1) -> JobCost:
    """Time computations of several sizes, and return what they cost.

    Args:
        time_of: computes so many samples, once warm, and returns the nanoseconds it took.
        samples: the most samples that can be asked for; too few of them tell nothing.
        grain: shares consist of so many samples each time, and so does what is timed.
    """
    largest = min(samples, SAMPLES_MAX)
    # A single sample is left out: as a product of a vector it may take another path than a batch.
    parts = {largest // divisor // grain * grain for divisor in (8, 4, 2, 1)}
    sizes = sorted(size for size in parts if size > 1)
    if len(sizes) < 2:
        return JobCost()
    passes = _timed_passes(time_of, sizes)
    least = [(times[0][0], min(ns for _, ns in times)) for times in zip(*passes, strict=True)]
    fixed_units = min(
        _intercept_in_slopes(least),
        median(map(_intercept_in_slopes, passes)),
        # More than the largest that was timed would be the noise's word alone.
        float(least[-1][0]),
    )
    timed = sum(fixed_units + size for size, _ in least)
    sample_ns = sum(elapsed for _, elapsed in least) / timed
    return JobCost(sample_ns, fixed_units * sample_ns)


def timed_step(time_of: Callable[[int], int], samples: int) -> float:
    """Return what a sample costs where so many make a step: nothing comes before the first step."""
    return _least(lambda: time_of(samples), STEP_PASSES, BUDGET_NS) / samples


def timed_applying(time_of: Callable[[], int]) -> int:
    """Return the least nanoseconds that it takes to apply a result; ``time_of`` does it once."""
    return _least(time_of, APPLY_PASSES, APPLY_BUDGET_NS)


def _least(time_of: Callable[[], int], passes: int, budget_ns: int) -> int:
    """Return the least time of several passes; there is no further one when so much is used up."""
    least = spent = time_of()
    for _ in range(passes - 1):
        if spent >= budget_ns:
            break
        elapsed = time_of()
        spent += elapsed
        least = min(least, elapsed)
    return least


def _timed_passes(
    time_of: Callable[[int], int], sizes: Sequence[int]
) -> list[list[tuple[int, int]]]:
    """Return passes of (size, nanoseconds) over the sizes that can be timed often, at least two.

    A large one that was timed but once or twice would tell more of the host than of the job.
    """
    first: list[tuple[int, int]] = []
    spent = 0
    for size in sizes:
        if len(first) >= 2 and spent >= BUDGET_NS:
            break
        elapsed = time_of(size)
        spent += elapsed
        if len(first) >= 2 and elapsed * PASSES_MAX > BUDGET_NS // 2:
            break
        first.append((size, elapsed))
    passes = [first]
    while len(passes) < PASSES_MAX and spent < BUDGET_NS:
        passes.append([(size, time_of(size)) for size, _ in first])
        spent += sum(elapsed for _, elapsed in passes[-1])
    return passes


def _intercept_in_slopes(points: Sequence[tuple[int, int]]) -> float:
    """Return where the line of least squares meets zero time, in units before zero samples."""
    mean_x = sum(x for x, _ in points) / len(points)
    mean_y = sum(y for _, y in points) / len(points)
    slope = sum((x - mean_x) * (y - mean_y) for x, y in points)
    slope /= sum((x - mean_x) ** 2 for x, _ in points)
    if slope <= 0:
        return float("inf")
    return max(mean_y / slope - mean_x, 0.0)
