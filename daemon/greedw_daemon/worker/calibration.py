"""Calibration of a computation's fixed cost: timed at job load, and refined during rounds.

Shares that are sized only by the time per sample never converge if much of a round's time is fixed:
a node with few samples appears slow per sample, and gets even fewer. A worker therefore times
several batch sizes in several passes, and fits a line. The result is the ratio of fixed time to
time per sample, which depends less on the CPU frequency and the host's load than either term does.

Workers on one host load their jobs simultaneously, which distorts the fit in two ways. If some
computations are delayed, the minimum times across passes are accurate. If the host is briefly
faster, those minima come from different speeds, and the fits of single passes are accurate. The
smaller estimate is used, because a host with an overestimated fixed cost computes its shares in
blocks that are too large for work stealing.

If the host was busy throughout, the estimate is wrong and shares oscillate. The oscillation yields
timings for very different share sizes, which correct the estimate. After the job's first shares,
it cannot rise further: a host that has slowed down gets a smaller share and needs the same time
for it, which looks like a large fixed cost.

A node must also apply each round's result before it starts the next round. The time to apply it
does not depend on the node's share, so a slow machine must get fewer samples to compensate.

A PyTorch job's whole step is timed in single-node mode, because that is the alternative to rounds.
"""

import math
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from statistics import median, median_low
from typing import Final, NamedTuple

from greedw_daemon.worker.shared_memory import release_scratch
from greedw_p2p.compute.jobs.cost import JobCost
from greedw_p2p.compute.jobs.job import Gradient
from greedw_p2p.compute.jobs.replica import CompressibleReplica, MeteredReplica, Replica
from greedw_p2p.compute.program_errors import ProgramError, is_out_of_memory
from greedw_p2p.description.kinds import MNIST_2NN, MNIST_CNN, PROGRAM, is_benchmark
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.plan.matrix_rank import at_timed_rank
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.plan.shares.reported_speeds import TIME_NS_MAX
from greedw_p2p.plan.shares.speeds import NOISY_PER_MILLE, next_jitter

SAMPLES_MAX: Final = 128
"""Largest number of samples that is timed: a typical share rather than a whole large batch."""

PASSES_MAX: Final = 9
BUDGET_NS: Final = 250_000_000
"""Time budget for measuring a job's computations. The two smallest sizes are always timed."""

SIZE_RATIO_MIN: Final = 2
"""Minimum ratio of the largest to the smallest share for refitting the fixed cost."""

SHARES_KEPT: Final = 8
"""Number of recent shares in the fit. It is small because a host's speed may drift."""


STEP_PASSES: Final = 9
WHOLE_STEP_PASSES: Final = 3
WHOLE_STEP_NS_MAX: Final = 1_000_000_000
"""The longest step that is timed whole. A longer one saturates the device with a part of it."""

SOLO_STEP_NS_PER_ROUND: Final = 40_000_000
SOLO_STEP_NS_MAX: Final = 5_000_000_000
"""A longer job can afford to time a longer step whole, up to this limit."""

SCRIPT_STEP_NS_MAX: Final = 120_000_000_000
"""The limit for a script, which trains meanwhile. Its samples may differ so much in cost that a few
say little about a batch. A longer batch is timed on as much of a typical one as fits the limit."""

SCRIPT_BATCHES_NS: Final = 2_000_000_000
"""A longer step of a script is timed on the typical batches that fit this time, at least on one."""

_UPDATE_FRACTION_MIN: Final = 0.05
"""An update includes a copy of the gradient. If it takes less than this fraction of a pass, the
difference between two passes shows only noise, and not the time of the other copy."""

REPEATED_STEP_ROUNDS_MIN: Final = 100
"""Length of a job that times its step twice. Page faults make the first pass about 10 % slower."""

APPLY_PASSES: Final = 5
APPLY_BUDGET_NS: Final = 100_000_000
"""Time budget for timing the application of a result."""


@dataclass(frozen=True, slots=True)
class Calibration(JobCost):
    """A job's cost in data-parallel rounds, and ``solo_ns`` for a round in single-node mode."""

    solo_ns: float = 0.0
    compression_ns: int = 0
    download_ns: float = 0.0
    upload_ns: float = 0.0
    """The parts of ``fixed_ns`` and ``apply_ns`` that copy a gradient from and to the device."""

    saved_percent: int = 0

    def with_compression(self) -> JobCost:
        """Return the cost with low-rank compression, whose gradients stay on the device."""
        fixed_ns, apply_ns = self.fixed_ns - self.download_ns, self.apply_ns - self.upload_ns
        half_ns = self.compression_ns / 2  # a share is compressed, and a result is expanded
        return JobCost(self.sample_ns, fixed_ns + half_ns, apply_ns + half_ns)

    def with_local_steps(self, plain: "Calibration", batch: int, steps: int) -> "Calibration":
        """Return a round of local SGD whose ``steps`` take as long as the solo step of ``plain``.

        The round's own timing may have only two small shares, which can miss a step by 20 %.
        """
        if not (self.sample_ns and plain.solo_ns):
            return self
        sample_ns = min(plain.sample_ns, plain.solo_ns / batch)
        fixed_ns = max(plain.solo_ns - batch * sample_ns, 0.0)
        return replace(self, sample_ns=sample_ns, fixed_ns=steps * fixed_ns)


class _TimedShare(NamedTuple):
    samples: int
    elapsed_ns: int
    round_number: int
    start: int


class FixedCost:
    """The share-independent cost of a job's rounds on this host, in equivalent samples."""

    def __init__(self, units: float = 0.0, apply_units: float = 0.0) -> None:
        """Start from the timing at job load. A value is 0 if it was not timed.

        Args:
            units: fixed cost of one computation.
            apply_units: cost of applying a result.
        """
        self.units = units
        self._units_max = float(SAMPLES_MAX)
        self._shares: list[tuple[int, int]] = []
        self._last, self._jitter_per_mille, self._recorded = (0, 0), 0, 0
        self._apply_units = [apply_units] if apply_units else []
        self._idle_apply_us: list[int] = []

    def fixed_us_of(self, compute_us: int, count: int, computations: int = 1) -> int:
        """Return the fixed part of the time that a share of ``count`` samples took.

        A slowdown scales the whole computation, so the fixed part is a constant number of samples
        rather than a constant time.
        """
        fixed_units = self.units * computations
        return int(compute_us * fixed_units / (fixed_units + max(count, 1)))

    def record_share(self, count: int, compute_us: int) -> None:
        """Update the fixed cost from a share that was computed in one piece."""
        if not count or not compute_us:
            return
        self._recorded += 1
        if self._recorded == SHARES_KEPT + 1:
            self._units_max = self.units
        (last_count, last_us), self._last = self._last, (count, compute_us)
        if count == last_count:
            self._jitter_per_mille = next_jitter(self._jitter_per_mille, last_us, compute_us)
        if self._jitter_per_mille > NOISY_PER_MILLE:  # a line through a few shares would be random
            self._shares.clear()
            return
        if not all(_are_consistent(share, (count, compute_us)) for share in self._shares):
            # The host's speed changed in the middle of this share.
            self._shares.clear()
            return
        self._shares = [*self._shares, (count, compute_us)][-SHARES_KEPT:]
        points = sorted(self._shares)
        (fewest, shortest_us), (most, longest_us) = points[0], points[-1]
        if most >= SIZE_RATIO_MIN * fewest and 10 * longest_us >= 11 * shortest_us:
            self.units = min(_fixed_units(points), self._units_max)

    def record_apply(self, apply_us: int, sample_us: float) -> None:
        """Record the time to apply a result, relative to the next share's time per sample."""
        if apply_us and sample_us:
            self._apply_units = [*self._apply_units, apply_us / sample_us][-SHARES_KEPT:]

    def record_empty_share(self, apply_us: int) -> int:
        """Record the time to apply a result before an empty share, and return the recent median."""
        if apply_us:
            self._idle_apply_us = [*self._idle_apply_us, apply_us][-SHARES_KEPT:]
        return median_low(self._idle_apply_us or [0])

    def estimate_apply_us(self, sample_us: float) -> int:
        """Return the time to apply a result, given the current time per sample.

        The estimate is the median of recent values, so that a single delay has no effect.
        """
        return int(median(self._apply_units) * sample_us) if self._apply_units else 0


def _are_consistent(one: tuple[int, int], other: tuple[int, int]) -> bool:
    """Return whether two shares are consistent with one speed, for any fixed cost.

    The larger share must take longer in total and less time per sample, within a factor of 1.5.
    """
    (few, few_us), (many, many_us) = sorted((one, other))
    return 2 * few_us < 3 * many_us and 2 * many_us * few < 3 * few_us * many


def initialize_for_timing(replica: Replica, spec: JobSpec) -> None:
    """Replace an all-zero state with one that is as expensive as a real training state.

    Image kernels skip zeros, and a program may produce non-finite values from them. Other jobs take
    about as long with any state, and their initial state may need a file from another machine.
    """
    if spec.kind in {MNIST_2NN, MNIST_CNN, PROGRAM}:
        replica.initialize()


def compute_for_timing(
    replica: Replica, gradient: Gradient | None, count: int, round_number: int = 0, start: int = 0
) -> float:
    """Compute a share of ``count`` samples from ``start``, and return their total loss."""
    # Local SGD would split the batches of a small share.
    replica.begin_share(sys.maxsize, lambda: None, extends=False)
    metrics = replica.compute(round_number, start, count, gradient=gradient, ready=lambda _: None)
    return metrics.loss_sum


def calibrate_job(
    replica: Replica,
    gradient: Gradient,
    spec: JobSpec,
    now_ns: Callable[[], int],
    run_queue_ns: Callable[[], int] = lambda: 0,
    quota_ns: Callable[[], int] = lambda: 0,
    *,
    is_finite: Callable[[Gradient], bool] = lambda _: True,
    lacks_step: bool = True,
) -> Calibration:
    """Time a compiled job after ``initialize_for_timing``. This changes its state.

    ``now_ns`` is the clock. ``run_queue_ns`` returns this thread's total run-queue wait, which is
    subtracted. ``quota_ns`` returns the process's CPU time divided by its CPU quota. That is a
    lower bound on sustained work, although a short pass fits into one period of the quota and runs
    at full speed. ``gradient`` is scratch memory. For a program with a non-finite loss or gradient,
    the cost is reported as unknown, because the program has not yet shown that it works on this
    machine. Local SGD times a long step whole only if the worker ``lacks_step`` so far.
    """
    if is_benchmark(spec.kind):
        return Calibration()
    losses: list[float] = []
    times: list[_TimedShare] = []

    def timed(work: Callable[[], object]) -> int:
        # This order ensures that the measured wait lies within the elapsed time.
        quota_before, started, before = quota_ns(), now_ns(), run_queue_ns()
        work()
        wait_ns = run_queue_ns() - before
        return max(now_ns() - started - wait_ns, quota_ns() - quota_before)

    def time_of(count: int, number: int = 0, start: int = 0) -> int:
        share = count, number, start
        elapsed_ns = timed(lambda: losses.append(compute_for_timing(replica, gradient, *share)))
        times.append(_TimedShare(count, elapsed_ns, number, start))
        return elapsed_ns

    def apply() -> None:
        replica.apply(0, gradient)
        replica.digest()

    samples = spec.round_samples
    # A program's scheduler may refuse more steps than the job has.
    rounds = spec.rounds - spec.first_round
    times_solo = replica.accumulates and spec.mode.local is None and rounds >= APPLY_PASSES
    measure = program_cost if spec.kind == PROGRAM and not times_solo else fit_cost
    cost = JobCost()
    solo_ns_max, solo_samples = _affordable_step_ns(rounds), samples
    if times_solo and spec.script is not None:
        solo_ns_max = SCRIPT_STEP_NS_MAX
        typical = cache(partial(_typical_share, spec, replica))
        cost = _upper_bound(lambda n: time_of(n, *typical(n)), samples, spec.unit_samples)
        if cost.duration_ns(samples) > SCRIPT_BATCHES_NS and (batch := spec.script.batch_size):
            batches = max(int(SCRIPT_BATCHES_NS / cost.duration_ns(batch)), 1)
            solo_samples = min(batches * batch, samples)
        if cost.duration_ns(solo_samples) > solo_ns_max:
            count = (
                max(int(solo_ns_max / cost.sample_ns) // spec.unit_samples, 1) * spec.unit_samples
            )
            cost = JobCost(time_of(count, *typical(count)) / count)
    elif spec.mode.local is None:
        cost = measure(time_of, samples, spec.unit_samples)
    if (local := spec.mode.local) is not None and local.splits_batches:
        whole_ns_max = _affordable_step_ns(rounds * local.round_steps if lacks_step else 0)
        step = program_cost(time_of, spec.batch, spec.part_samples, whole_ns_max)
        cost = JobCost(step.sample_ns, step.fixed_ns * local.round_steps)  # a node takes all steps
    if not cost.sample_ns and (spec.mode.local is not None or spec.kind == PROGRAM):
        cost = JobCost(measure_sample_ns(time_of, min(spec.unit_samples, samples)))
    if not cost.sample_ns:
        return Calibration()
    if spec.kind == PROGRAM and not (math.isfinite(sum(losses)) and is_finite(gradient)):
        return Calibration()
    if times_solo and cost.duration_ns(solo_samples) <= solo_ns_max:
        solo = _time_solo(replica, gradient, min(times), solo_samples, spec, timed)
        if solo.sample_ns and isinstance(replica, MeteredReplica):
            solo = replace(solo, saved_percent=replica.saved_percent())
        return replace(solo, compression_ns=_time_compression(replica, spec, timed))
    if spec.kind != PROGRAM:  # for a program, all zeros would mark every parameter as unused
        gradient[:] = 0
    apply_ns = measure_apply_ns(lambda: timed(apply), min(APPLY_PASSES, spec.rounds))
    compression_ns = _time_compression(replica, spec, timed)
    return Calibration(cost.sample_ns, cost.fixed_ns, apply_ns, compression_ns=compression_ns)


def _upper_bound(time_of: Callable[[int], int], samples: int, micro_batch_size: int) -> JobCost:
    """Return the cost of a small pass, as if it had no fixed part."""
    if not (sizes := _timed_sizes(samples, micro_batch_size)):
        return JobCost()
    elapsed_ns = time_of(sizes[0])
    if elapsed_ns * samples <= BUDGET_NS * sizes[0]:  # one delay can double so short a pass
        elapsed_ns = min(elapsed_ns, time_of(sizes[0]))
    return JobCost(elapsed_ns / sizes[0])


def _typical_share(spec: JobSpec, replica: Replica, count: int) -> tuple[int, int]:
    """Return the round and the start of a script's share of ``count`` typical samples."""
    from greedw_p2p.compute.pytorch.training.typical_round import typical_round  # noqa: PLC0415

    deadline_ns = time.monotonic_ns() + BUDGET_NS
    number = typical_round(spec, replica, count, lambda: time.monotonic_ns() < deadline_ns)
    return number, spec.batch_range(number)[1] - count


def _affordable_step_ns(steps: int) -> int:
    """Return the longest step that a job of this length times whole."""
    return min(max(steps * SOLO_STEP_NS_PER_ROUND, WHOLE_STEP_NS_MAX), SOLO_STEP_NS_MAX)


def _time_compression(
    replica: Replica, spec: JobSpec, timed: Callable[[Callable[[], object]], int]
) -> int:
    """Time low-rank compression if the job may choose it.

    A lack of memory rules it out, so the optimizer must have allocated its state.
    """
    is_open = spec.mode.choice is not None and spec.mode.choice.may_quantize
    if not (is_open and spec.compressed_bytes and isinstance(replica, CompressibleReplica)):
        return 0
    try:
        work, rank = replica.compression_pass()
        work()  # the first pass allocates memory and loads kernels
        if not spec.has_flexible_micro_batch:  # such a pass cannot shrink to fit the residuals
            loss = compute_for_timing(replica, None, min(spec.unit_samples, spec.round_samples))
            replica.begin_share(0, lambda: None, extends=False)
            if math.isnan(loss):
                return TIME_NS_MAX
        return at_timed_rank(measure_apply_ns(lambda: timed(work)), rank)
    except (RuntimeError, MemoryError, ProgramError) as error:
        if not is_out_of_memory(error):
            raise
        return TIME_NS_MAX


def _time_solo(
    replica: Replica,
    gradient: Gradient,
    smallest: _TimedShare,
    solo_samples: int,
    spec: JobSpec,
    timed: Callable[[Callable[[], object]], int],
) -> Calibration:
    """Time a round in single-node mode, and fit the cost of shares to it and to a small share.

    If a round has more than ``solo_samples``, its time is extrapolated from that many. The
    optimizer takes at most ``APPLY_PASSES`` steps.
    """
    count, share_ns, *location = smallest
    are_usable: list[bool] = []
    samples = spec.round_samples
    number, start = (0, 0) if spec.script is None else _typical_share(spec, replica, solo_samples)

    def compute_batches() -> None:
        loss = compute_for_timing(replica, None, solo_samples, number, start)
        replica.begin_share(0, lambda: None, extends=False)  # frees the gradients
        are_usable.append(math.isfinite(loss))

    def train_ns() -> int:
        if solo_samples == samples:
            return timed(lambda: are_usable.append(replica.train(number).is_usable))
        return timed(compute_batches) * samples // solo_samples + update_ns - upload_ns

    # The first step allocates the optimizer's state. The passes after it have their own gradients.
    update_ns = min(timed(lambda: replica.apply(0, gradient)) for _ in range(2))
    release_scratch(gradient, replica.layout)
    copy_ns = 0
    if count < samples and update_ns > _UPDATE_FRACTION_MIN * share_ns:
        uncopied_ns = timed(lambda: compute_for_timing(replica, None, count, *location))
        copy_ns = max(share_ns - uncopied_ns, 0)
    # The timed update includes the copy in the other direction, which a solo step lacks too.
    upload_ns = min(copy_ns, update_ns)
    solo_ns = _min_time(train_ns, WHOLE_STEP_PASSES, BUDGET_NS)
    if (
        len(are_usable) == 1
        and spec.script is None  # its admission has computed a whole batch
        and spec.rounds >= REPEATED_STEP_ROUNDS_MIN
        and 3 * solo_ns <= SOLO_STEP_NS_MAX
    ):
        solo_ns = min(solo_ns, train_ns())
    if not all(are_usable):
        return Calibration()
    apply_ns = update_ns + timed(replica.digest)
    if count == samples:
        return Calibration(share_ns / samples, 0.0, apply_ns, solo_ns)
    whole_ns = max(solo_ns - (update_ns - upload_ns) + copy_ns, share_ns, 1)
    slope_ns = (whole_ns - share_ns) / (samples - count)
    sample_ns = min(max(slope_ns, whole_ns / (samples + SAMPLES_MAX)), whole_ns / samples)
    fixed_ns = max(whole_ns - samples * sample_ns, 0.0)
    return Calibration(
        sample_ns,
        fixed_ns,
        apply_ns,
        solo_ns,
        download_ns=min(copy_ns, fixed_ns),
        upload_ns=upload_ns,
    )


def step_time(cost: JobCost, samples: int, step_us: int) -> StepTime:
    """Return the time of a step of ``samples`` samples, with the fixed fraction of ``cost``."""
    scale = step_us / max(cost.duration_ns(samples) + cost.apply_ns, 1)
    fixed_us = int(scale * (cost.fixed_ns + cost.apply_ns))
    return StepTime(step_us, fixed_us, apply_us=int(scale * cost.apply_ns))


def fit_cost(time_of: Callable[[int], int], samples: int, micro_batch_size: int = 1) -> JobCost:
    """Time computations of several sizes, and return the fitted cost.

    Args:
        time_of: computes the given number of samples, warmed up, and returns the nanoseconds.
        samples: maximum number of samples. If it is too small, the cost is unknown.
        micro_batch_size: micro-batch size. Shares are multiples of it, and so are the timed sizes.
    """
    sizes = _timed_sizes(samples, micro_batch_size)
    if len(sizes) < 2:
        return JobCost()
    passes = _timed_passes(time_of, sizes)
    minima = [(times[0][0], min(ns for _, ns in times)) for times in zip(*passes, strict=True)]
    fixed_units = min(
        _fixed_units(minima),
        median(map(_fixed_units, passes)),
        # An estimate above the largest timed size would rest on noise alone.
        float(minima[-1][0]),
    )
    total_units = sum(fixed_units + size for size, _ in minima)
    sample_ns = sum(elapsed for _, elapsed in minima) / total_units
    return JobCost(sample_ns, fixed_units * sample_ns)


def _timed_sizes(samples: int, micro_batch_size: int) -> list[int]:
    largest = min(samples, SAMPLES_MAX)
    # Skip size 1: a matrix-vector product may take a different code path than a batch.
    candidate_sizes = {
        largest // divisor // micro_batch_size * micro_batch_size for divisor in (8, 4, 2, 1)
    }
    return sorted(size for size in candidate_sizes if size > 1)


def program_cost(
    time_of: Callable[[int], int],
    samples: int,
    micro_batch_size: int,
    whole_ns_max: int = WHOLE_STEP_NS_MAX,
) -> JobCost:
    """Return ``fit_cost``, corrected by the time of a whole step unless that takes too long.

    A line through small sizes can miss a whole step by a factor of several, above all on a device
    that small batches do not saturate. The choice of the execution mode depends on that time.
    """
    whole_ns: list[int] = []

    def recorded(count: int) -> int:
        elapsed = time_of(count)
        if count == samples:
            whole_ns.append(elapsed)
        return elapsed

    cost = fit_cost(recorded, samples, micro_batch_size)
    if not cost.sample_ns or cost.duration_ns(samples) > whole_ns_max:
        return cost
    # Repetitions filter out short delays, which hardly affect a long step.
    while len(whole_ns) < WHOLE_STEP_PASSES and sum(whole_ns) < BUDGET_NS:
        recorded(samples)
    step_ns = min(whole_ns)
    fixed_ns = min(cost.fixed_ns, step_ns / 2)
    return JobCost((step_ns - fixed_ns) / samples, fixed_ns)


def measure_sample_ns(time_of: Callable[[int], int], samples: int) -> float:
    """Return the nanoseconds per sample in a step of this size, assuming no fixed cost."""
    return _min_time(lambda: time_of(samples), STEP_PASSES, BUDGET_NS) / samples


def measure_apply_ns(time_of: Callable[[], int], passes: int = APPLY_PASSES) -> int:
    """Return the minimum nanoseconds to apply a result. ``time_of`` applies one."""
    return _min_time(time_of, passes, APPLY_BUDGET_NS)


def _min_time(time_of: Callable[[], int], passes: int, budget_ns: int) -> int:
    """Return the minimum time of several passes, stopping early when the budget is spent."""
    fastest = spent_ns = time_of()
    for _ in range(passes - 1):
        if spent_ns >= budget_ns:
            break
        elapsed = time_of()
        spent_ns += elapsed
        fastest = min(fastest, elapsed)
    return fastest


def _timed_passes(
    time_of: Callable[[int], int], sizes: Sequence[int]
) -> list[list[tuple[int, int]]]:
    """Time the sizes repeatedly, and return a list of (size, nanoseconds) for each pass.

    Beyond the two smallest, sizes that are too slow to repeat within the budget are dropped. A
    large size that is timed only once or twice reflects the host's load more than the job.
    """
    first_pass: list[tuple[int, int]] = []
    spent_ns, repeatable_ns = 0, BUDGET_NS // (2 * PASSES_MAX)
    for size in sizes:
        if len(first_pass) >= 2 and (spent_ns >= BUDGET_NS or first_pass[-1][1] > repeatable_ns):
            break
        elapsed = time_of(size)
        spent_ns += elapsed
        if len(first_pass) >= 2 and elapsed > repeatable_ns:
            break
        first_pass.append((size, elapsed))
    passes = [first_pass]
    while len(passes) < PASSES_MAX and spent_ns + sum(ns for _, ns in passes[-1]) <= BUDGET_NS:
        passes.append([(size, time_of(size)) for size, _ in first_pass])
        spent_ns += sum(elapsed for _, elapsed in passes[-1])
    return passes


def _fixed_units(points: Sequence[tuple[int, int]]) -> float:
    """Return the least-squares line's intercept divided by its slope: the fixed cost in units."""
    mean_x = sum(x for x, _ in points) / len(points)
    mean_y = sum(y for _, y in points) / len(points)
    slope = sum((x - mean_x) * (y - mean_y) for x, y in points)
    slope /= sum((x - mean_x) ** 2 for x, _ in points)
    if slope <= 0:
        return float("inf")
    return max(mean_y / slope - mean_x, 0.0)
