"""The cost of local SGD on whole batches, for ``--local-steps auto``.

*Goodput* is throughput times statistical efficiency (Qiao et al., "Pollux", OSDI 2021). Machines
that step in parallel act like one machine with a larger batch. A larger batch saves steps only up
to the *gradient noise scale* (McCandlish et al., "An Empirical Model of Large-Batch Training",
2018). Local steps lose a little more, because the replicas drift apart between averages.

The constants assume a constant learning rate that is tuned for local SGD. With one machine's
schedule, the model underestimates the samples, so it only ranks candidates and is not printed.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from math import isqrt
from typing import Final

from greedw_p2p.plan.mode_records import ModeCandidate, ModeName, ModeOptions
from greedw_p2p.plan.shares.allocation import makespan_ns, split
from greedw_p2p.reduction.parts import NOISE_UNIT

ASSUMED_NOISE_BATCHES: Final = 3
"""Noise scale, in batches, of a job that has not measured one. Small models had 1.5 to 11."""

DRIFT_EXPONENT_PERMILLE: Final = 165
"""The samples grow with this power of the local steps per round, times the fraction of the work
that other machines than the fastest do. It is fitted to small models, at speedups of 2 and 3."""

OVERLAP_WASTE_PERCENT: Final = 30
"""Progress that a step loses if it is taken during an all-reduce, because it starts from stale
parameters."""

OVERLAP_MARGIN_PERCENT: Final = 5
"""Speedup that overlapping must give."""

STEPS_GROWTH_PERCENT: Final = 115
"""Ratio of consecutive candidates for the local steps. Goodput is flat near its maximum."""

_FRACTION_BITS: Final = 20


def samples_permille(noise: int, speedup_permille: int, local_steps: int) -> int:
    """Return the samples that local SGD needs for a loss, in thousandths of one machine's.

    Args:
        noise: the noise fraction (``NoiseSums``).
        speedup_permille: the machines' total throughput, in thousandths of the fastest one's.
        local_steps: the steps of the fastest machine per round.
    """
    others = speedup_permille - 1_000
    large_batch = speedup_permille - others * min(noise, NOISE_UNIT) // NOISE_UNIT
    drift = _power(max(local_steps, 1), DRIFT_EXPONENT_PERMILLE * others, 1_000 * speedup_permille)
    return large_batch * drift >> _FRACTION_BITS


def speedup_permille(step_ns: Sequence[int]) -> int:
    """Return the total throughput at these step times, in thousandths of the highest one."""
    fastest_ns = min(step_ns)
    return sum(1_000 * fastest_ns // ns for ns in step_ns)


def mean_step_ns(step_ns: Sequence[int]) -> int:
    """Return the time of a step on a machine with the mean throughput."""
    return 1_000 * min(step_ns) * len(step_ns) // speedup_permille(step_ns)


def best_local_sgd(options: ModeOptions, step_ns: Sequence[int], exchange_ns: int) -> ModeCandidate:
    """Return local SGD with the best number of steps, and with overlap only if that clearly gains.

    Args:
        options: the job's limits.
        step_ns: each member's time for one step.
        exchange_ns: the duration of an all-reduce, with its consensus.
    """
    assumed = NOISE_UNIT * ASSUMED_NOISE_BATCHES // (ASSUMED_NOISE_BATCHES + 1)
    noise = assumed if options.noise is None else options.noise

    def best(overlap_max: int) -> ModeCandidate:
        candidates = (
            local_sgd(step_ns, exchange_ns, noise, steps, min(overlap_max, 3 * steps // 4))
            for steps in _step_counts(options, len(step_ns))
        )
        return min(candidates, key=lambda candidate: candidate.progress_ns)

    blocking = best(0)
    if not options.may_overlap:
        return blocking
    # The limit has a spare step, because a member stops anyway when the result arrives.
    overlapping = best(-(-exchange_ns // mean_step_ns(step_ns)) + 1)
    is_gain = overlapping.progress_ns * (100 + OVERLAP_MARGIN_PERCENT) <= blocking.progress_ns * 100
    return overlapping if is_gain else blocking


def local_sgd(
    step_ns: Sequence[int], exchange_ns: int, noise: int, steps: int, overlap_steps: int = 0
) -> ModeCandidate:
    """Estimate rounds with a mean of ``steps`` local steps per member."""
    timings = [(0, ns) for ns in step_ns]
    shares = split(timings, steps * len(timings))
    compute_ns = makespan_ns(timings, shares)
    hidden_ns = min(exchange_ns, overlap_steps * mean_step_ns(step_ns))
    round_ns = compute_ns + exchange_ns - hidden_ns
    samples = samples_permille(noise, speedup_permille(step_ns), max(shares))
    samples += samples * OVERLAP_WASTE_PERCENT * hidden_ns // (100 * compute_ns)
    return ModeCandidate(
        ModeName.LOCAL_SGD,
        round_ns * samples // (1_000 * sum(shares)),
        round_ns,
        exchange_ns,
        local_steps=steps,
        overlap_steps=overlap_steps,
        samples_permille=samples,
    )


def break_even_noise(local: ModeCandidate, step_ns: Sequence[int]) -> int:
    """Return the noise fraction below which the fastest member should take all steps of a round."""
    steps, exchange_ns = local.local_steps, local.exchange_ns
    fallback = local_sgd([min(step_ns)], exchange_ns, 0, steps * len(step_ns))

    def is_faster(noise: int) -> bool:
        shared = local_sgd(step_ns, exchange_ns, noise, steps, local.overlap_steps)
        return shared.progress_ns <= fallback.progress_ns

    return bisect_left(range(NOISE_UNIT), 1, key=is_faster)


def _step_counts(options: ModeOptions, members: int) -> Iterator[int]:
    """Yield the candidates for the local steps per member and round."""
    round_steps = min(options.round_steps_max, options.steps // options.rounds_min)
    steps, steps_max = 1, max(round_steps // members, 1)
    while steps < steps_max:
        yield steps
        steps = -(-steps * STEPS_GROWTH_PERCENT // 100)
    yield steps_max


def _power(base: int, numerator: int, denominator: int) -> int:
    """Return ``base`` to a fractional power below 1, in fixed point.

    Each binary digit of the exponent stands for one more square root of the base.
    """
    root, result = base << _FRACTION_BITS, 1 << _FRACTION_BITS
    for _ in range(_FRACTION_BITS):
        root = isqrt(root << _FRACTION_BITS)
        digit, numerator = divmod(2 * numerator, denominator)
        if digit:
            result = result * root >> _FRACTION_BITS
    return result
