"""The choice between local SGD and the exact execution modes, by time to the same loss.

The unit of comparison is the progress that one machine makes in one optimizer step. Single-node and
data-parallel mode take exactly that step. Local SGD needs more samples for the same progress
(``greedw_p2p.jobs.goodput``), so its throughput is divided by that factor.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from math import ceil
from statistics import harmonic_mean
from typing import Final

import msgspec

from greedw_p2p.description.kinds import TEXT_CNN
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NodeId
from greedw_p2p.jobs.goodput import ASSUMED_NOISE_BATCHES, samples_factor
from greedw_p2p.plan.mode import Mode, select
from greedw_p2p.plan.mode_records import ChosenMode
from greedw_p2p.plan.mode_records import ModeName as ModeName
from greedw_p2p.plan.shares.allocation import count_micro_batches, makespan_ns, split
from greedw_p2p.reduction.parts import NOISE_UNIT

ROUNDS_MIN: Final = 10
"""Minimum number of rounds, if the job has that many steps. The goodput model was not measured with
fewer averages."""

AUTO_ROUNDS_MIN: Final = 30
"""The same for ``--local-steps auto``, whose users give a warm-up in rounds."""

STEPS_GROWTH: Final = 1.15
"""Ratio of consecutive candidates for the local steps. Goodput is flat near its maximum."""

OVERLAP_WASTE: Final = 0.3
"""Progress that a step loses if it is taken during an all-reduce, because it starts from stale
parameters (``benchmarks/local_sgd_methods.py``)."""

OVERLAP_SPEEDUP_MIN: Final = 1.05

RECOMMENDED_SPEEDUP_MIN: Final = 1.2
"""``--fastest`` is recommended if it is predicted to be faster by this factor."""


class ModeChoice(msgspec.Struct, frozen=True):
    """The execution mode chosen for a job, and the estimates behind the choice.

    Attributes:
        best: the chosen mode.
        steps: the local steps per member and round that local SGD would use.
        sending_ms: the duration of one all-reduce of the parameter deltas, with its consensus.
        step_ms: the mean duration of one step.
        takes_ms: each possible mode's time for the progress of one step on one machine.
        fastest: the machine that would train in single-node mode.
        round_ms: the duration of a round in the chosen mode.
        samples_factor: the samples that the chosen mode needs for a loss, relative to one machine.
        is_noise_measured: whether that factor rests on a measured gradient noise scale.
        reduction: the number format of the chosen mode's all-reduce.
        overlap_steps: the steps that a member takes during the all-reduce.
        speedup: the chosen mode's speed relative to the job without the choice.
        obstacle: the reason why local SGD is not possible, or empty.
        fallback_noise: the job's ``LocalSgd.fallback_noise``.
    """

    best: ModeName
    steps: int
    sending_ms: float
    step_ms: float
    takes_ms: dict[ModeName, float]
    fastest: str
    round_ms: float = 0.0
    samples_factor: float = 1.0
    is_noise_measured: bool = False
    reduction: Reduction = Reduction.FLOAT32
    overlap_steps: int = 0
    speedup: float = 1.0
    obstacle: str = ""
    fallback_noise: int = 0


def describe_choice(chosen: ChosenMode, spec: JobSpec, names: Mapping[NodeId, str]) -> ModeChoice:
    """Return a choice as the client sees it. ``spec`` is the job before the choice."""
    mode, modes = chosen.mode, {found.name: found for found in (*chosen.alternatives, chosen.mode)}
    local = modes.get(ModeName.LOCAL_SGD)
    return ModeChoice(
        best=mode.name,
        steps=chosen.local_steps,
        sending_ms=(local or modes.get(ModeName.DATA_PARALLEL, mode)).exchange_ns / 1e6,
        step_ms=chosen.step_ns / 1e6,
        takes_ms={name: found.progress_ns / 1e6 for name, found in modes.items()},
        fastest=names.get(chosen.fastest, chosen.fastest),
        round_ms=mode.round_ns / 1e6,
        samples_factor=mode.samples_permille / 1_000,
        is_noise_measured=chosen.is_noise_measured,
        reduction=Reduction.INT8 if mode.is_int8 else spec.mode.reduction,
        overlap_steps=mode.overlap_steps,
        speedup=_speedup(chosen),
        obstacle=spec.averaging_obstacle or _cluster_obstacle(spec, chosen),
        fallback_noise=mode.fallback_noise,
    )


def recommended_speedup(chosen: ChosenMode) -> float | None:
    """Return the speedup of a choice that was not applied, if it is large enough to recommend."""
    speedup = _speedup(chosen)
    return speedup if chosen.step_ns and speedup >= RECOMMENDED_SPEEDUP_MIN else None


def _speedup(chosen: ChosenMode) -> float:
    return chosen.default_ns / max(chosen.mode.progress_ns, 1)


def _cluster_obstacle(spec: JobSpec, chosen: ChosenMode) -> str:
    """Return why a job cannot use local SGD on these members; empty if it can."""
    members = chosen.members
    obstacles = {
        "only one machine takes part": members < 2,
        "the program failed on the samples that time it": not chosen.step_ns,
        "the data has fewer batches than there are machines": spec.samples < members * spec.batch,
        "the script evaluates or saves too often": spec.steps_per_round_max < members,
    }
    return next((text for text, applies in obstacles.items() if applies), "")


@dataclass(frozen=True, slots=True)
class JobTimings:
    """What is known about a job on this cluster before it starts.

    Attributes:
        step_ns: each participant's time for one whole optimizer step, by name.
        fixed_fraction: the part of that time that does not shrink with a smaller share.
        exchange_ns: returns the duration of an all-reduce in a number format, with its consensus.
        noise_batches: the gradient noise scale in batches, or None if no earlier job measured it.
    """

    step_ns: Mapping[str, int]
    fixed_fraction: float
    exchange_ns: Callable[[Reduction], int]
    noise_batches: float | None = None

    @property
    def mean_step_ns(self) -> int:
        """The time of a step on a machine with the participants' mean throughput."""
        return round(harmonic_mean(list(self.step_ns.values())))

    @property
    def expected_noise_batches(self) -> float:
        """The measured noise scale in batches, or else the assumed one."""
        return ASSUMED_NOISE_BATCHES if self.noise_batches is None else self.noise_batches

    @property
    def speedup(self) -> float:
        """The participants' total throughput, relative to the fastest one."""
        return min(self.step_ns.values()) * sum(1 / ns for ns in self.step_ns.values())


@dataclass(frozen=True, slots=True)
class _Candidate:
    """One way to run a job. ``progress_ns`` is its time for the progress of one step."""

    progress_ns: int
    round_ns: int
    reduction: Reduction
    steps: int = 0
    overlap_steps: int = 0
    samples_factor: float = 1.0


def compare_modes(
    spec: JobSpec, measured: JobTimings, *, may_quantize: bool, rounds_min: int = ROUNDS_MIN
) -> ModeChoice:
    """Choose the mode that reaches a loss soonest.

    A mode that changes the result must beat the exact ones by the margin in
    ``greedw_p2p.plan.mode``.

    Args:
        spec: the job without local SGD.
        measured: the job's timings.
        may_quantize: whether int8 may replace the job's number format.
        rounds_min: the minimum number of rounds with local SGD.
    """
    fastest = min(measured.step_ns, key=lambda name: (measured.step_ns[name], name))
    parallel, solo, local = Mode(), Mode(solo=NodeId(fastest)), Mode(is_local_sgd=True)
    candidates = {parallel: _data_parallel(spec, measured, spec.mode.reduction)}
    if spec.allows_solo:
        step_ns = measured.step_ns[fastest]
        candidates[solo] = _Candidate(step_ns, step_ns, spec.mode.reduction)
    best = select(None, _costs(candidates))
    default = candidates[best]
    reduction = Reduction.INT8 if may_quantize else spec.mode.reduction
    quantized = _data_parallel(spec, measured, reduction)
    if select(solo, {solo: default.progress_ns, parallel: quantized.progress_ns}) == parallel:
        best, candidates[parallel] = parallel, quantized
    obstacle = _local_sgd_obstacle(spec, measured)
    if not obstacle:
        candidates[local] = _best_local_sgd(spec, measured, reduction, rounds_min)
        best = select(best, {mode: _costs(candidates)[mode] for mode in (best, local)})
    names = {local: ModeName.LOCAL_SGD, parallel: ModeName.DATA_PARALLEL, solo: ModeName.SOLO}
    chosen = candidates[best]
    return ModeChoice(
        names[best],
        candidates[local].steps if local in candidates else 1,
        measured.exchange_ns(reduction) / 1e6,
        measured.mean_step_ns / 1e6,
        {names[mode]: ns / 1e6 for mode, ns in _costs(candidates).items()},
        fastest,
        chosen.round_ns / 1e6,
        chosen.samples_factor,
        measured.noise_batches is not None,
        chosen.reduction,
        chosen.overlap_steps,
        default.progress_ns / chosen.progress_ns,
        obstacle,
        _break_even_noise(chosen, measured) if best == local and spec.allows_solo else 0,
    )


def compare_splits(split: ModeChoice, whole: ModeChoice) -> tuple[bool, ModeChoice]:
    """Choose between a job's best modes with fixed micro-batches and with whole batches.

    Only data-parallel rounds need micro-batches. They change the result, so they must win by the
    margin.

    Returns:
        Whether to use micro-batches, and the choice with the best estimate for each mode.
    """
    parallel = ModeName.DATA_PARALLEL
    split_ms, other = split.takes_ms[parallel], Mode(is_local_sgd=True)
    costs = {other: round(whole.takes_ms[whole.best] * 1e6), Mode(): round(split_ms * 1e6)}
    is_split = split.best is parallel and select(other, costs) != other
    takes_ms = whole.takes_ms | {parallel: min(split_ms, whole.takes_ms[parallel])}
    return is_split, msgspec.structs.replace(split if is_split else whole, takes_ms=takes_ms)


def _break_even_noise(local: _Candidate, measured: JobTimings) -> int:
    """Return the noise fraction at which the fastest member is as fast in the same rounds.

    With a speedup of k and a noise fraction of n, the time is proportional to k - (k - 1) n.
    """
    batches, speedup = measured.expected_noise_batches, measured.speedup
    exchange_ns = measured.exchange_ns(local.reduction) / (local.steps * len(measured.step_ns))
    time_ratio = (min(measured.step_ns.values()) + exchange_ns) / local.progress_ns
    fraction = (speedup - time_ratio * samples_factor(batches, speedup, 1)) / (speedup - 1)
    return round(NOISE_UNIT * min(max(fraction, 0), 1))


def _costs(candidates: Mapping[Mode, _Candidate]) -> dict[Mode, int]:
    return {mode: candidate.progress_ns for mode, candidate in candidates.items()}


def _data_parallel(spec: JobSpec, measured: JobTimings, reduction: Reduction) -> _Candidate:
    """Estimate rounds in which the members share one step's micro-batches."""
    units, fixed = count_micro_batches(spec.batch, spec.unit_samples), measured.fixed_fraction
    timings = [
        (int(ns * fixed), max(int(ns * (1 - fixed) / units), 1)) for ns in measured.step_ns.values()
    ]
    shares = split(timings, units, spec.mode.max_share_percent)
    round_ns = makespan_ns(timings, shares) + measured.exchange_ns(reduction)
    return _Candidate(round_ns, round_ns, reduction)


def _best_local_sgd(
    spec: JobSpec, measured: JobTimings, reduction: Reduction, rounds_min: int
) -> _Candidate:
    """Return the best number of local steps, with overlap only if that clearly gains."""

    def best(*, overlaps: bool) -> _Candidate:
        counts = _local_steps(spec, len(measured.step_ns), rounds_min)
        rounds = (_local_sgd(measured, reduction, steps, overlaps=overlaps) for steps in counts)
        return min(rounds, key=lambda candidate: candidate.progress_ns)

    blocking, overlapping = best(overlaps=False), best(overlaps=spec.allows_overlap)
    is_gain = overlapping.progress_ns * OVERLAP_SPEEDUP_MIN <= blocking.progress_ns
    return overlapping if is_gain else blocking


def _local_sgd(
    measured: JobTimings, reduction: Reduction, steps: int, *, overlaps: bool
) -> _Candidate:
    """Estimate rounds of ``steps`` local steps per member."""
    timings = [(0, ns) for ns in measured.step_ns.values()]
    shares = split(timings, steps * len(timings))
    exchange_ns, step_ns = measured.exchange_ns(reduction), measured.mean_step_ns
    # The limit has a spare step, because a member stops anyway when the result arrives.
    overlap_steps = min(ceil(exchange_ns / step_ns) + 1, 3 * steps // 4) if overlaps else 0
    hidden_ns = min(exchange_ns, overlap_steps * step_ns)
    compute_ns = makespan_ns(timings, shares)
    round_ns = compute_ns + exchange_ns - hidden_ns
    factor = samples_factor(measured.expected_noise_batches, measured.speedup, max(shares))
    factor *= 1 + OVERLAP_WASTE * hidden_ns / compute_ns
    progress_ns = int(round_ns * factor / sum(shares))
    return _Candidate(progress_ns, round_ns, reduction, steps, overlap_steps, factor)


def _local_sgd_obstacle(spec: JobSpec, measured: JobTimings) -> str:
    """Return why a job cannot use local SGD; empty if it can."""
    members, findings = len(measured.step_ns), spec.program and spec.program.findings
    if findings and findings.averaging_obstacle:
        return findings.averaging_obstacle
    obstacles = {
        "only one machine takes part": members < 2,
        f"{TEXT_CNN} does not support it": spec.kind == TEXT_CNN,
        "the program failed on the samples that time it": min(measured.step_ns.values()) <= 1,
        "the data has fewer batches than there are machines": spec.samples < members * spec.batch,
        "the script evaluates or saves too often": spec.steps_per_round_max < members,
    }
    return next((text for text, applies in obstacles.items() if applies), "")


def _local_steps(spec: JobSpec, members: int, rounds_min: int) -> Iterator[int]:
    """Yield the candidates for the local steps per member and round."""
    job_steps = spec.rounds - spec.first_round
    round_steps = min(spec.steps_per_round_max, spec.samples // spec.batch, job_steps // rounds_min)
    steps, steps_max = 1, max(round_steps // members, 1)
    while steps < steps_max:
        yield steps
        steps = ceil(steps * STEPS_GROWTH)
    yield steps_max
