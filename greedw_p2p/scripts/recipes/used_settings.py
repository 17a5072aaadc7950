"""The optimizer settings that a job's step has used, in the form in which members report them.

A step's row (``step_values.py``) holds sums in float32, which cannot show a small change in one of
many parameter groups. Each setting therefore travels as a *fingerprint*: a point on the unit
circle, whose angle is a weighted sum of the logarithms of its numbers. A relative change of any
number turns the point by at least that much. The mean over the members equals the script's
fingerprint only if they all agree with it.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from greedw_p2p.compute.programs.type_guards import is_list_or_tuple
from greedw_p2p.compute.pytorch.tensors import torch

Groups = Sequence[dict[str, Any]]

SETTING_PREFIX: Final = "setting\t"
"""The start of the names of the fingerprints' coordinates, among the values that a job returns."""

SETTING_VALUES_MAX: Final = 64

_UNCOMPARED: Final = frozenset({"params", "param_names", "fused", "foreach", "capturable"})
_STEP: Final = ""
"""The name of the step's own fingerprint. With local SGD, a row is the mean over several steps."""

_SMALLEST: Final = 1e-12
"""The logarithm becomes linear below this number, because a schedule may reach 0."""

_TOLERANCE: Final = 1e-5


def numeric_settings(groups: Groups) -> dict[str, list[float]]:
    """Return each setting's numbers in all groups, except for the settings of one machine."""
    settings: dict[str, list[float]] = {}
    for group in groups:
        for name, value in group.items():
            if value is not None and name not in _UNCOMPARED and (numbers := _numbers(value)):
                settings.setdefault(name, []).extend(numbers)
    return settings


def fingerprints_of(groups: Groups, steps_done: int) -> dict[str, float]:
    """Return the fingerprints' coordinates for the step after this many."""
    angles = {name: _angle(numbers) for name, numbers in numeric_settings(groups).items()}
    coordinates: dict[str, float] = {}
    for name, angle in {_STEP: steps_done, **angles}.items():
        coordinates.update(zip(_keys(name), (math.cos(angle), math.sin(angle)), strict=True))
    return coordinates


def differing_setting(
    names: Iterable[str], own: Mapping[str, float], reported: Mapping[str, float]
) -> str:
    """Return one of the settings that a report of the same step contradicts, or else ""."""

    def differs(name: str) -> bool:
        keys = (key for key in _keys(name) if key in own and key in reported)
        return any(abs(own[key] - reported[key]) > _TOLERANCE for key in keys)

    return "" if differs(_STEP) else next(filter(differs, names), "")


def _keys(name: str) -> tuple[str, str]:
    return f"{SETTING_PREFIX}{name}\tx", f"{SETTING_PREFIX}{name}\ty"


def _angle(numbers: Sequence[float]) -> float:
    # Unequal weights keep opposite changes of two groups from canceling.
    terms = (
        (1 + index / len(numbers)) * math.asinh(number / _SMALLEST)
        for index, number in enumerate(numbers)
    )
    return sum(filter(math.isfinite, terms))


def _numbers(value: Any) -> list[float]:  # noqa: ANN401
    if isinstance(value, (float, int)):
        return [float(value)]
    parts: Any = value if is_list_or_tuple(value) else [value]
    if set(map(type, parts)) == {float}:
        return list(parts)
    scalars = (one for one in parts if not torch.is_tensor(one) or one.numel() == 1)
    return [float(one) for one in scalars if hasattr(one, "__float__")]


def are_close(one: Sequence[float], other: Sequence[float]) -> bool:
    """Return whether two sets of hyperparameters are equal within rounding."""
    pairs = zip(one, other, strict=False)
    return len(one) == len(other) and all(math.isclose(a, b, rel_tol=1e-6) for a, b in pairs)


def have_settings(groups: Groups, expected: dict[str, list[float]]) -> bool:
    """Compare parameter groups with a result of ``numeric_settings``."""
    found = numeric_settings(groups)
    return found == expected or all(
        are_close(found.get(name, numbers), numbers) for name, numbers in expected.items()
    )
