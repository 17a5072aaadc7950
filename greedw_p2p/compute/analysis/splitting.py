"""Tests whether micro-batches give the same training step as the whole batch.

This is the second check. The first is the proof of ``loss_trace.py``, which sees the same passes.

The loss is computed for a group of samples and for its two halves, with dropout and other random
draws held fixed. For a mean over samples, the group's loss and gradient equal the mean over the
halves. For a sum, they equal the sum over the halves. Anything else, such as in-batch negatives,
makes the batch unsplittable. So does a write to the model's state that is not the mean of the
halves' writes. A script's mean over labels passes as a mean over samples once it is weighted
(``label_means.py``).

Groups start small and double up to the batch size, as time and memory allow. A script is known to
compute whole batches, so its second group is one, unless that fails or needs too much memory.

Smaller groups then find the smallest pass, which becomes the unit of the shares. A single sample
may raise an error or silently give another loss, as with ``squeeze()``. To save those passes, a
script's first group is split after its first sample, and into halves only if that differs.

If a script's loss is a sum of terms, each term must also pass alone (``loss_terms.py``).
"""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

import numpy as np

from greedw_p2p.compute.program_errors import ProgramError, UnsupportedError
from greedw_p2p.compute.programs.batches import SlicingError
from greedw_p2p.compute.programs.host import MeasureHeadroom
from greedw_p2p.compute.programs.observations import LossCall, Observation, SplitAnalysis
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.description.program_settings import BATCH_NORM_OBSTACLE, BatchSlicing, LossKind
from greedw_p2p.kernels.arrays import Floats

_FIRST_GROUP_SIZE: Final = 4
_GROUPS_MIN: Final = 2
_GROUPS_MAX: Final = 32
_SAMPLES_TARGET: Final = 512
_BUDGET_S: Final = 2.0
"""Seconds after which no further group is started, once ``_GROUPS_MIN`` groups have been tested."""

_NOISE_FACTOR: Final = 5
"""If random draws cannot be held fixed, a deviation counts only if it exceeds this multiple of the
deviation between two seeds."""

_ROUNDING_FACTOR: Final = 2
"""A GPU chooses its kernels by shape. In half precision, the gradient of the halves may therefore
deviate by this multiple of the measured effect of other rounding errors."""

_ROUNDING_MAX: Final = 0.1
"""A larger relative effect could hide a dependence between the samples."""

_NOISY_LOSS_NOTE: Final = "loss() has state or random numbers that greedw cannot hold fixed"

_WEIGHT_TEST_PAIRS: Final = 8
"""Number of sample pairs used to test whether the loss's second value is a weight."""

_STEP_OFFSETS: Final = (0, 720_719, 720_720, 10, 0, 100, 1000)
"""Offsets added to the step counters, one per group, because a loss term may start late or be
periodic. 720,720 is divisible by every integer from 1 to 16."""

HEADROOM_MIN: Final = 3
"""The group size is doubled only if this multiple of the last group's memory use is free."""


class _SecondValueKind(Enum):
    """The meaning of an additive second value that a summed loss returns."""

    WEIGHT = auto()
    WEIGHT_BY_MODEL = auto()
    METRIC = auto()


Observe = Callable[[range, LossCall], Observation]
"""Observes the loss on a range of positions in the first epoch's order. May raise ProgramError."""


@dataclass(frozen=True, slots=True)
class _GroupComparison:
    """The comparison of a group with its halves. Deviations are relative to the tolerance."""

    deviation: dict[LossKind, tuple[float, float]]
    """The loss and gradient deviations, assuming that the loss is a mean or a sum."""

    noise: tuple[float, float]
    """The loss and gradient deviations between two seeds."""

    second_values: tuple[float, float] | None
    """The second value that the loss returned for the group, and its sum over the halves."""

    unsplittable_write: str
    """The name of a tensor whose change is not the mean of the halves' changes; empty if none."""

    whole: Observation
    """The observation of the whole group, without its arrays."""

    positions: range
    halves_loss: float
    call: LossCall
    smaller_part: int
    has_gradient: bool

    @property
    def is_exact(self) -> bool:
        """Whether the parts give the group's result, as a mean or as a sum."""
        return min(map(max, self.deviation.values())) <= 1 and not self.unsplittable_write


def analyze_splitting(
    program: Program,
    observe: Observe,
    batch: int,
    measure_headroom: MeasureHeadroom,
    slicing: BatchSlicing | None,
) -> SplitAnalysis | None:
    """Compare groups of samples with their halves. Return None if the loss fails on all.

    Args:
        program: the program.
        observe: computes its loss.
        batch: the number of samples in one step.
        measure_headroom: limits the groups to the free memory.
        slicing: how ``observe`` forms the halves.

    Raises:
        SlicingError: a group differs from its slices.
        ProgramError: the loss returns two values whose meaning is ambiguous.
    """
    samples, name = program.epoch_samples, program.name
    # More samples than a script's batch may not fit on its device.
    largest = min(program.batch_size or max(batch, _FIRST_GROUP_SIZE), samples)
    groups: list[_GroupComparison] = []
    # Perturbed parameters may be outside the domain of a root or a logarithm.
    for is_initial in (False, True):
        for group in _compare_groups(
            observe,
            samples,
            largest,
            measure_headroom,
            is_initial=is_initial,
            jumps=bool(program.batch_size),
        ):
            if slicing is not None and min(map(max, group.deviation.values())) > 1:
                raise SlicingError("the slices of a batch do not give its loss")
            groups.append(group)
        if groups:
            break
    if not groups:
        return None
    is_noisy = any(max(group.noise) > 1 for group in groups)
    fitting = [kind for kind in (LossKind.MEAN, LossKind.SUM) if _fits(groups, kind)]
    kind = min(fitting, key=lambda kind: _rms([g.deviation[kind] for g in groups])[0], default=None)
    second_values = [group.second_values for group in groups if group.second_values is not None]
    whole, halves = (sum(pair[side] for pair in second_values) for side in (0, 1))
    # A weight is the sum of its halves, and a metric such as accuracy is their mean.
    is_count = bool(second_values) and halves != 0 and 0.75 < whole / halves < 1.25
    is_sum = kind is LossKind.SUM
    if is_count and kind is None:
        is_sum = program.declares_weight or _grows_like_sum(groups, name)
    second = _classify_second_value(program, observe, groups) if is_count and is_sum else None
    is_weighted = second in {_SecondValueKind.WEIGHT, _SecondValueKind.WEIGHT_BY_MODEL}
    obstacle = ""
    if kind is None:
        obstacle = "the loss of a batch is neither the mean nor the sum of the losses of its halves"
    elif written := next(
        (group.unsplittable_write for group in groups if group.unsplittable_write), ""
    ):
        obstacle = f"what loss() writes to {written} depends on the whole batch"
    samples_min = min(len(group.positions) for group in groups) // 2
    if kind is not None and not (obstacle or is_noisy):
        samples_min = _smallest_part(observe, groups, kind, samples_min)
        obstacle = _term_obstacle(observe, groups, kind)
    return SplitAnalysis(
        LossKind.WEIGHTED if is_weighted else kind or LossKind.MEAN,
        obstacle,
        _NOISY_LOSS_NOTE if is_noisy else "",
        groups[0].whole.has_extra_values and not is_weighted,
        any(group.whole.has_batch_norm for group in groups),
        second is _SecondValueKind.WEIGHT_BY_MODEL,
        slicing,
        samples_min,
    )


def with_default_obstacle(analysis: SplitAnalysis, *, has_loss_state: bool) -> SplitAnalysis:
    """Return an analysis that keeps batches whole unless their parts are known to be exact.

    Running statistics and other writes can depend on the batch in ways that no test shows.
    """
    obstacles = (
        analysis.obstacle,
        BATCH_NORM_OBSTACLE if analysis.has_batch_norm else "",
        analysis.uncertainty,
        "loss() changes buffers or variables" if has_loss_state else "",
    )
    return replace(analysis, obstacle=next(filter(None, obstacles), ""))


def is_divisible(
    observe: Observe, samples: int, kind: LossKind, call: LossCall, middle: int = 0
) -> bool:
    """Return whether two parts of a group, by default its halves, give its loss and its gradient.

    Raises:
        UnsupportedError: the loss does something unsupported.
    """
    calls = dict.fromkeys((call, replace(call, is_initial=True)))
    groups = (_compare_group(observe, range(samples), one, middle) for one in calls)
    group = next(filter(None, groups), None)
    if group is None or not group.has_gradient or group.unsplittable_write:
        return False
    if group.whole.has_batch_norm:
        return False
    if kind is LossKind.WEIGHTED:
        kind = LossKind.SUM
        if group.second_values is None or not math.isclose(*group.second_values, rel_tol=1e-6):
            return False
    return max(group.deviation[kind]) <= 1 and not _term_obstacle(observe, [group], kind)


def _term_obstacle(observe: Observe, groups: Sequence[_GroupComparison], kind: LossKind) -> str:
    """Repeat some comparisons for each term of a loss; return why one cannot be split, or ""."""
    sums = [group for group in groups if len(group.whole.terms) > 1]
    for term in dict.fromkeys(term for group in sums for term in group.whole.terms):
        has_gradient = False
        for group in [one for one in sums if term in one.whole.terms][:_GROUPS_MIN]:
            call = replace(group.call, term=term)
            found = _compare_group(observe, group.positions, call, group.smaller_part)
            if found is None:
                return "a term of the loss cannot be tested alone"
            if max(found.deviation[kind]) > 1:
                return "a term of the loss depends on the whole batch"
            has_gradient |= found.has_gradient
        if not has_gradient:
            return "a term of the loss has no gradient on the samples that were tried"
    return ""


def _smallest_part(
    observe: Observe, groups: Sequence[_GroupComparison], kind: LossKind, verified: int
) -> int:
    """Return the smallest size of halves that give their group's result, up to ``verified``."""
    first = groups[0]
    # Observations use the running statistics, which hides an error on a single sample.
    size = 2 if any(group.whole.has_batch_norm for group in groups) else 1
    if first.smaller_part == 1:
        return min(size, verified)
    while size < verified:
        with suppress(SlicingError):
            group = _compare_group(observe, first.positions[: 2 * size], first.call)
            if group and max(group.deviation[kind]) <= 1 and not group.unsplittable_write:
                return size
        size *= 2
    return verified


def _grows_like_sum(groups: Sequence[_GroupComparison], name: str) -> bool:
    """Return whether a loss that is neither a sum nor a mean grows with the batch like a sum.

    Raises:
        ProgramError: the result is ambiguous.
    """
    size = max(len(group.positions) for group in groups)
    largest = [group for group in groups if len(group.positions) == size]
    whole, halves = sum(g.whole.loss for g in largest), sum(g.halves_loss for g in largest)
    ratio = whole / halves if halves and size > _FIRST_GROUP_SIZE else math.nan
    # With in-batch negatives, a mean also grows with the batch: for 8 samples it is 0.75 times the
    # sum over the halves.
    if not (ratio > 0.85 or ratio < 0.8):
        raise ProgramError(
            f"loss() in {name} returns a pair, and it is not clear whether that is (sum, weight)",
            hint="return the loss of the batch alone, such as sum / weight",
        )
    return ratio > 0.85


def _classify_second_value(
    program: Program, observe: Observe, groups: Sequence[_GroupComparison]
) -> _SecondValueKind:
    """Distinguish a weight from a count of correct predictions or another loss term.

    Such counts and loss terms depend on the model's parameters. A weight may depend on them too,
    but whenever a weight is 0, the summed loss is also 0.
    """
    if any(group.whole.second_has_gradient for group in groups):
        return _SecondValueKind.METRIC
    if program.declares_weight:
        return _SecondValueKind.WEIGHT
    samples, call = program.epoch_samples, LossCall(0, is_forward_only=True)
    test_ranges = [
        range(first, first + 2) for first in range(0, min(_WEIGHT_TEST_PAIRS * 2, samples - 1), 2)
    ]
    test_ranges += [group.positions for group in groups if group.whole.second_value][:_GROUPS_MIN]
    depends_on_model, has_loss_at_zero = False, False
    for positions in test_ranges:
        with suppress(ProgramError):
            one = observe(positions, call)
            other = observe(positions, replace(call, part=range(len(positions)), is_negated=True))
            depends_on_model |= other.is_finite and not math.isclose(
                one.second_value or 0, other.second_value or 0
            )
            has_loss_at_zero |= any(
                seen.loss > 0 and not seen.second_value for seen in (one, other)
            )
    if not depends_on_model:
        return _SecondValueKind.WEIGHT
    return _SecondValueKind.METRIC if has_loss_at_zero else _SecondValueKind.WEIGHT_BY_MODEL


def _compare_groups(
    observe: Observe,
    samples: int,
    largest: int,
    measure_headroom: MeasureHeadroom,
    *,
    is_initial: bool,
    jumps: bool,
) -> Iterator[_GroupComparison]:
    groups: list[_GroupComparison] = []
    size, start, started = min(_FIRST_GROUP_SIZE, largest), 0, time.perf_counter()
    began = started
    for group_number in range(_GROUPS_MAX):
        size -= size % 2
        previous, began = began, time.perf_counter()
        is_late = began + (began - previous) * jumps - started > _BUDGET_S
        is_covered = start >= min(_SAMPLES_TARGET, 2 * samples) and size >= largest - 1
        is_enough = len(groups) >= _GROUPS_MIN or group_number >= 2 * _GROUPS_MIN
        if not size or (is_enough and (is_late or is_covered)):
            break
        first = min(start % samples, samples - size)
        positions = range(first, first + size)

        def compare(positions: range = positions, group_number: int = group_number) -> None:
            call = LossCall(
                group_number,
                step_offset=_STEP_OFFSETS[group_number % len(_STEP_OFFSETS)],
                is_initial=is_initial,
            )
            is_uneven = jumps and not group_number and len(positions) == _FIRST_GROUP_SIZE
            group = _compare_first_sample(observe, positions, call) if is_uneven else None
            if group := group or _compare_group(observe, positions, call):
                groups.append(group)

        known = len(groups)
        headroom = measure_headroom(compare)
        yield from groups[known:]
        start += size
        if jumps and groups and len(groups) == known:  # the device may be smaller than the script's
            size = largest = max(size // 4, len(groups[-1].positions))
        elif headroom >= HEADROOM_MIN:
            growth = 2 * headroom / HEADROOM_MIN if jumps else 2
            size = int(min(growth * size, largest))


def _compare_first_sample(
    observe: Observe, positions: range, call: LossCall
) -> _GroupComparison | None:
    """Compare a group with its first sample and the rest; None unless they give its result."""
    with suppress(SlicingError):
        group = _compare_group(observe, positions, call, middle=1)
        if group is not None and group.is_exact:
            return group
    return None


def _compare_group(
    observe: Observe, positions: range, call: LossCall, middle: int = 0
) -> _GroupComparison | None:
    """Return how a group differs from two parts; None if it fails or has nothing to compare.

    The first part has ``middle`` samples, by default half of them.
    """
    size = len(positions)
    middle = middle or size // 2
    weights = middle / size, 1 - middle / size
    try:
        whole = observe(positions, call)
        if not whole.is_finite or not (whole.loss or whole.gradient.any()):
            return None
        one = observe(positions[:middle], replace(call, part=range(middle)))
        if 2 * middle < size and call.term is None and not one.gradient.any():
            return None
        other = observe(positions[middle:], replace(call, part=range(middle, size)))
        deviation = _deviations(whole, one, other, weights)
        if whole.has_half_precision and min(map(max, deviation.values())) > 1:
            rounded = observe(positions, replace(call, part=range(size), rerounds=True))
            rounding = max(_deviation(whole, rounded, rounded)) * whole.tolerance
            if rounding <= _ROUNDING_MAX:
                tolerance = max(whole.tolerance, _ROUNDING_FACTOR * rounding)
                deviation = {
                    kind: (loss, gradient * whole.tolerance / tolerance)
                    for kind, (loss, gradient) in deviation.items()
                }
        written, noise = _find_unsplittable_write(whole, one, other, weights), (0.0, 0.0)
        if written or min(map(max, deviation.values())) > 1:
            again = observe(
                positions, replace(call, seed=call.seed + _GROUPS_MAX, part=range(size))
            )
            noise = _deviation(whole, again, again)
    except UnsupportedError:
        raise
    except ProgramError:
        return None
    second = None
    if (
        whole.second_value is not None
        and one.second_value is not None
        and other.second_value is not None
    ):
        second = whole.second_value, one.second_value + other.second_value
    return _GroupComparison(
        deviation,
        noise,
        second,
        written,
        replace(whole, gradient=whole.gradient[:0].copy(), writes={}),
        positions,
        one.loss + other.loss,
        call,
        middle,
        bool(whole.gradient.any()),
    )


def _deviations(
    whole: Observation, one: Observation, other: Observation, weights: tuple[float, float]
) -> dict[LossKind, tuple[float, float]]:
    factors = {LossKind.MEAN: weights, LossKind.SUM: (1.0, 1.0)}
    return {kind: _deviation(whole, one, other, factor) for kind, factor in factors.items()}


def _deviation(
    whole: Observation,
    one: Observation,
    other: Observation,
    weights: tuple[float, float] = (0.5, 0.5),
) -> tuple[float, float]:
    """Return the loss and gradient errors against the weighted sum of two parts.

    Both are in multiples of the tolerance.
    """
    if not (one.is_finite and other.is_finite):
        return math.inf, math.inf  # a mean over no tokens, for example

    def relative_error(
        found: float | Floats, first: float | Floats, second: float | Floats
    ) -> float:
        scale = _norm(found) + weights[0] * _norm(first) + weights[1] * _norm(second)
        distance = _norm(found - (weights[0] * first + weights[1] * second))
        return 2 * distance / scale / whole.tolerance if scale else 0.0

    return (
        relative_error(whole.loss, one.loss, other.loss),
        relative_error(whole.gradient, one.gradient, other.gradient),
    )


def _find_unsplittable_write(
    whole: Observation, one: Observation, other: Observation, weights: tuple[float, float]
) -> str:
    for name, (before, after) in whole.writes.items():
        if name not in one.writes or name not in other.writes:  # its shape follows the batch's
            return name
        found = before, after, one.writes[name][1], other.writes[name][1]
        old, new, first, second = (
            np.nan_to_num(v, posinf=0, neginf=0).astype(float) for v in found
        )
        change = max(_norm(values - old) for values in (new, first, second))
        rounding = 1e-6 * _norm(new[new != old])
        mean = weights[0] * first + weights[1] * second
        if _norm(new - mean) > whole.tolerance * change + rounding:
            return name
    return ""


def _fits(groups: Sequence[_GroupComparison], kind: LossKind) -> bool:
    deviations, noises = [g.deviation[kind] for g in groups], [g.noise for g in groups]
    if all(max(noise) <= 1 for noise in noises):
        return all(max(deviation) <= 1 for deviation in deviations)
    pairs = zip(_rms(deviations), _rms(noises), strict=True)
    return all(deviation <= 1 + _NOISE_FACTOR * noise for deviation, noise in pairs)


def _rms(pairs: Sequence[tuple[float, float]]) -> tuple[float, float]:
    first, second = np.sqrt(np.mean(np.square(pairs), axis=0)).tolist()
    return first, second


def _norm(values: object) -> float:
    return float(np.linalg.norm(np.asarray(values, np.float64).ravel()))
