"""The operations that keep a result of several samples a sum of their terms.

These are sums and means, additions of such sums, and factors that are independent of the batch.
One count may divide a sum, and a product with the same count cancels it.
"""

import math
from collections.abc import Sequence
from typing import Final

import numpy as np

from greedw_p2p.compute.pytorch.model.operator_rules import LOSSES, SUMS, Operation
from greedw_p2p.compute.pytorch.model.origins import BatchOrigin, Count, MappedTensor, Total
from greedw_p2p.compute.pytorch.model.sample_maps import CONSTANT, SEVERAL, SampleMap
from greedw_p2p.compute.pytorch.tensors import torch

COPIES: Final = frozenset({"cat", "clone", "copy", "repeat", "stack", "to_copy"})
_ADDITIONS: Final = frozenset({"add", "rsub", "sub"})
_MEAN_REDUCTION: Final = 1


class Totals:
    """The sums over one batch."""

    def __init__(self, samples: int) -> None:
        self._samples: Final = samples
        self.read_counts: Final[list[Count]] = []
        """The counts that the loss has as Python numbers."""

        self.canceled_counts: Final[set[Count]] = set()

    def origin_after(
        self,
        operation: Operation,
        operands: Sequence[MappedTensor],
        samples: SampleMap | None,
        selection: Count | None,
    ) -> BatchOrigin:
        """Return the origin of a result of several samples. It has no total if it is no sum."""
        name, varying = operation.name, [one for one in operands if not one.origin.is_independent]
        if name == "mul":
            total = self._product(varying)
        elif name == "div":
            total = self._quotient(operation, operands[0], varying)
        else:
            total = None if samples is None else self._sum(operation, varying, samples, selection)
        is_single = operation.output.numel() == 1
        number = _count_after(operation, varying) if is_single else None
        if is_single and number is None and total is not None:
            number = Count(abs(operation.output.item()))
        return BatchOrigin(total=total, number=number)

    def _sum(
        self,
        operation: Operation,
        varying: list[MappedTensor],
        samples: SampleMap,
        selection: Count | None,
    ) -> Total | None:
        name = operation.name
        is_mean = name == "mean" or operation.arguments.get("reduction") == _MEAN_REDUCTION
        divisor = selection if is_mean else None
        if is_mean and name.startswith("nll"):
            divisor = Count(math.nan)  # ``loss_trace.py`` counts the labels, unless it is scripted
        if name in LOSSES and not (samples == SEVERAL).any():
            return self._total_of(samples, selection, divisor)
        # Rows may not meet a sum, but a loop may add one sample after the other.
        is_addition = name in _ADDITIONS and all(one.samples.size == 1 for one in varying)
        is_scaled = name in {"dot", "neg"} and len(varying) == 1
        if not (is_addition or is_scaled or name in SUMS or name in COPIES):
            return None
        totals = [self._total_of(one.samples, selection, divisor) for one in varying]
        return sum_of([*totals, *filter(None, (one.total for one in varying))])

    def _total_of(
        self, samples: SampleMap, selection: Count | None, divisor: Count | None
    ) -> Total:
        """Return the sum of the elements that belong to single samples."""
        terms = np.zeros(self._samples, np.intp)
        present = samples[(samples != SEVERAL) & (samples != CONSTANT)]
        terms[slice(None) if selection and present.size else present] = 1
        return Total(tuple(terms.tolist()), frozenset({divisor} if present.size else ()))

    def _product(self, varying: list[MappedTensor]) -> Total | None:
        if len(varying) == 1:
            return varying[0].total
        for scaled, factor in (varying, varying[::-1]):
            count = factor.origin.number
            if scaled.total and count and [*scaled.total.divisors] == [count]:
                self.canceled_counts.add(count)
                return scaled.total._replace(divisors=frozenset({None}))
        return None

    def _quotient(
        self, operation: Operation, dividend: MappedTensor, varying: list[MappedTensor]
    ) -> Total | None:
        total, other = dividend.total, operation.arguments["other"]
        if total is None or operation.arguments.get("rounding_mode"):
            return None
        if len(varying) > 1:
            count = varying[1].origin.number
        else:
            numbers = () if torch.is_tensor(other) else self.read_counts
            if (count := next((one for one in numbers if one.value == other), None)) is None:
                return total
        is_undivided = dividend.samples.size == 1 and [*total.divisors] == [None]
        return total._replace(divisors=frozenset({count})) if count and is_undivided else None


def sum_of(totals: Sequence[Total]) -> Total:
    """Return the sum of some sums."""
    divisors = frozenset[Count | None]().union(*(one.divisors for one in totals))
    return Total(tuple(map(sum, zip(*(one.terms for one in totals), strict=True))), divisors)


def _count_after(operation: Operation, varying: list[MappedTensor]) -> Count | None:
    """Return the count that an operation has only copied, scaled, or limited or tested at 0."""
    if len(varying) != 1:
        return None
    name, arguments, (tensor, origin, _) = operation.name, operation.arguments, varying[0]
    if name in {"clamp", "clamp_min", "maximum"} and arguments.get("max") is None:
        limits = (arguments.get(key) for key in ("self", "min", "other"))
        limit = next(one for one in limits if one is not None and one is not tensor)
        return origin.number if torch.as_tensor(limit).item() <= 1 else None
    if name in {"eq", "gt", "ne"}:
        return origin.number if len(operation.operands) == 1 and not arguments["other"] else None
    is_scaled = name in {"add", "mul"} or (name == "div" and tensor is operation.first)
    return origin.number if is_scaled or name in COPIES or name in SUMS else None
