"""Follows a batch through PyTorch's operators, and finds the ``Origin`` of each tensor.

An element is independent of the batch, belongs to one sample, or depends on several. The last kind
is allowed only as a ``Total``: a sum of the samples' terms, with factors that are independent of
the batch, and divided by at most one count. Any other use of it is an *obstacle*, which all later
results inherit. The rules look at operations and not at values, so they hold for rare samples too.

Some code treats each sample alone, but in a layout that no rule follows: reviewed parts of
libraries, such as packed sequences, and libraries' own kernels. Its results get the rows of its
inputs back by their sizes. These are the model's activations, which differ between all samples, so
the numeric comparisons show whether that was right.
"""

import math
from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from enum import IntEnum, auto
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
from torch.utils.weak import WeakIdKeyDictionary

from greedw_p2p.compute.programs.observations import Evidence
from greedw_p2p.compute.programs.type_guards import is_list_or_tuple
from greedw_p2p.compute.pytorch.model import sample_maps
from greedw_p2p.compute.pytorch.model.callers import Callers, tensors_in
from greedw_p2p.compute.pytorch.model.operator_calls import Operator
from greedw_p2p.compute.pytorch.model.operator_rules import (
    LOSSES,
    SUMS,
    Operation,
    is_elementwise,
    is_mask,
    reads_indices,
    result_map,
)
from greedw_p2p.compute.pytorch.model.sample_maps import CONSTANT, SEVERAL, SampleMap, StorageMap
from greedw_p2p.compute.pytorch.tensors import Tensor, private_torch, torch

_COPIES: Final = frozenset({"cat", "clone", "copy", "repeat", "stack", "to_copy"})
_ADDITIONS: Final = frozenset({"add", "rsub", "sub"})
_SLICES: Final = frozenset({"select", "slice", "split", "split_with_sizes", "unbind"})
_SELECTIONS: Final = frozenset({"index", "masked_select", "nonzero"})
_WRITES_BY_INDEX: Final = frozenset({"index_add", "index_copy", "index_put", "masked_scatter"})
_ROW_WISE_KERNELS: Final = frozenset({
    "ctc_loss", "cudnn_ctc_loss", "embedding_bag", "embedding_bag_forward_only", "trilinear",
})  # fmt: skip
_NO_REDUCTION, _MEAN_REDUCTION = 0, 1
_WHOLE_SLICE: Final = 2**62
"""``x[:]`` has a larger end than this."""


@dataclass(frozen=True, eq=False, slots=True)
class Count:
    """A number that depends on all samples. Two counts may differ later, even if they are equal.

    A cross-entropy that shows no sign of ignored labels is not ``is_masked``. ``unlabeled.py``
    handles its late ones.
    """

    value: float
    is_masked: bool = True


class Total(NamedTuple):
    """A sum: the number of each sample's terms, and their divisors, with None for no count."""

    terms: tuple[int, ...]
    divisors: frozenset[Count | None]


class Content(IntEnum):
    """What the operators have shown about a tensor's values."""

    PLAIN = auto()
    POSITIONS = auto()
    DRAWN = auto()
    EDITED = auto()
    """Integers of several tensors, among which an ignored label may appear at any time."""

    UNWRITTEN = auto()
    """New memory. If it is read, then a kernel outside PyTorch has filled it."""

    UNKNOWN_ROWS = auto()


class Origin(NamedTuple):
    """How a storage was computed from the batch. Without ``samples``, it is independent of it."""

    samples: StorageMap | None = None
    content: Content = Content.PLAIN
    selection: Count | None = None
    """The number of rows, if a mask has selected them."""

    total: Total | None = None
    number: Count | None = None
    """The identity of a single number, in case it becomes a divisor."""

    obstacle: str = ""
    evidence: frozenset[Evidence] = frozenset()

    @property
    def has_unknown_rows(self) -> bool:
        """Whether code without rules has written the storage."""
        return self.content in {Content.UNKNOWN_ROWS, Content.UNWRITTEN}

    @property
    def is_independent(self) -> bool:
        """Whether no element depends on the batch."""
        return self.samples is None and not self.obstacle and not self.has_unknown_rows


class _Operand(NamedTuple):
    tensor: Tensor
    origin: Origin
    samples: SampleMap

    @property
    def total(self) -> Total | None:
        return self.origin.total if (self.samples == SEVERAL).any() else None


INDEPENDENT: Final = Origin()


class BatchFlow:
    """The origins of the tensors of one call of the loss."""

    def __init__(self, callers: Callers, samples: int) -> None:
        self._callers: Final = callers
        self._samples: Final = samples
        self._origins: Final = WeakKeyDictionary[object, Origin]()
        self._without_storage: Final[Any] = WeakIdKeyDictionary()
        self._earlier_results: Final[dict[Hashable, list[Origin]]] = {}
        """A model's layers repeat their calls, and the rules take longer than small kernels."""

        self._known_rows: Final = {samples: (np.arange(samples, dtype=np.int32), INDEPENDENT)}
        """The newest rows of each number that have entered code without rules, and their origin."""

        self.read_counts: Final[list[Count]] = []
        """The counts that the loss has as Python numbers."""

        self.has_selection = False

    def origin_of(self, tensor: Tensor) -> Origin:
        """Return the origin of a tensor, or of its storage."""
        if _has_storage(tensor):
            return self._origins.get(tensor.untyped_storage(), INDEPENDENT)
        origin: Origin = self._without_storage.get(tensor, INDEPENDENT)
        return origin

    def set_origin(self, tensor: Tensor, origin: Origin, samples: SampleMap | None = None) -> None:
        """Record the origin of a tensor's storage, and a write of these samples to the tensor."""
        earlier = self.origin_of(tensor)
        if earlier.obstacle:
            origin = Origin(number=origin.number, obstacle=earlier.obstacle)
        elif samples is not None and not _has_storage(tensor):
            origin = self._refusal("uses a sparse or nested tensor")
        elif samples is not None and not tensor.numel():
            origin = origin._replace(samples=sample_maps.constant_storage())
        elif samples is not None:
            stored = sample_maps.written(earlier.samples, tensor, samples)
            origin = origin._replace(samples=stored)
            if earlier.total and origin.total and len(stored.samples) > 1:  # it has other sums
                origin = Origin(stored, total=_sum_of([earlier.total, origin.total]))
            elif origin.total is None and (stored.samples == SEVERAL).any():
                origin = self._refusal("writes several samples to one place")
        origin = origin._replace(evidence=origin.evidence | earlier.evidence)
        if _has_storage(tensor):
            self._origins[tensor.untyped_storage()] = origin
        else:
            self._without_storage[tensor] = origin

    def _add_evidence(self, tensor: Tensor, evidence: frozenset[Evidence]) -> None:
        if evidence:
            self.set_origin(tensor, self.origin_of(tensor)._replace(evidence=evidence))

    def follow(self, operator: Operator, arguments: Mapping[str, Any], result: object) -> None:
        """Record the origin of an operator's results."""
        if operator.is_view:
            self._follow_view(operator.name, arguments)
            return
        outputs = tensors_in(result, *(arguments[one] for one in operator.written))
        is_row_wise = self._callers.is_row_wise()
        is_repeatable = not (is_row_wise or operator.written or reads_indices(operator.name))
        key = (operator.name, self._key_of([*arguments.values(), *outputs]))
        if is_repeatable and (origins := self._earlier_results.get(key)):
            for output, origin in zip(outputs, origins, strict=True):
                self._origins[output.untyped_storage()] = origin
            return
        self._follow_operator(operator, arguments, outputs, is_row_wise=is_row_wise)
        if is_repeatable and self._may_repeat(operator.name, arguments, outputs):
            self._earlier_results[key] = [self.origin_of(one) for one in outputs]

    def _may_repeat(self, name: str, arguments: Mapping[str, Any], outputs: list[Tensor]) -> bool:
        """Return whether the origins of a call's results follow from its shapes and origins."""
        origins = map(self.origin_of, outputs)
        if any(one.obstacle or one.total or one.has_unknown_rows for one in origins):
            return False
        sized = (one for one in tensors_in(*arguments.values()) if self._samples in one.shape)
        has_fixed_rows = any(self.origin_of(one).is_independent for one in sized)
        return all(map(_has_storage, outputs)) and not (has_fixed_rows and is_elementwise(name))

    def _key_of(self, value: Any) -> Hashable:  # noqa: ANN401
        if isinstance(value, torch.Tensor):
            # Unknown rows are restored at their first use, so that call must be followed.
            if not _has_storage(value) or (origin := self.origin_of(value)).has_unknown_rows:
                return object()
            return origin, value.shape, value.stride(), value.storage_offset(), value.dtype
        if is_list_or_tuple(value):
            return tuple(map(self._key_of, value))
        return value if isinstance(value, Hashable) else object()

    def _follow_operator(
        self,
        operator: Operator,
        arguments: Mapping[str, Any],
        outputs: list[Tensor],
        *,
        is_row_wise: bool,
    ) -> None:
        name = operator.name
        arguments = {key: one for key, one in arguments.items() if key not in operator.outs}
        inputs = tensors_in(*arguments.values())
        if name.endswith("_like") or name.startswith("new_"):
            # These take only a shape, which depends on the batch after a selection.
            inputs = [
                one for one in inputs if is_elementwise(name) and self.origin_of(one).selection
            ]
        for one in (*outputs, *inputs[: name in {"copy", "fill"}]):
            if self.origin_of(one).content is Content.UNWRITTEN:
                self.set_origin(one, INDEPENDENT)
        origins = [self.origin_of(one) for one in inputs]
        is_kernel = not operator.is_built_in or name in _ROW_WISE_KERNELS
        has_batch = not all(one.is_independent for one in (*origins, *map(self.origin_of, outputs)))
        if is_row_wise or (is_kernel and has_batch):
            origin = self._unknown_rows(inputs)
            for output in outputs:
                self.set_origin(output, origin)
        elif has_batch:
            operands = {id(one): self._operand(one) for one in inputs}
            used = outputs[:1] if name in LOSSES else outputs  # others serve its backward pass
            for output in {id(one): one for one in used}.values():
                self._follow_rows(operator, arguments, operands, output)
        else:
            origin = Origin(content=_content_of(operator, origins, outputs))
            for output in outputs:
                self.set_origin(output, origin)
        evidence = frozenset[Evidence]().union(*(self.origin_of(one).evidence for one in inputs))
        for output in outputs:
            self._add_evidence(output, evidence)

    def _follow_view(self, name: str, arguments: Mapping[str, Any]) -> None:
        source = next(iter(arguments.values()))
        origin = self.origin_of(source)
        if origin.content is not Content.UNKNOWN_ROWS and origin.selection is None:
            return
        if self._callers.is_row_wise():
            return
        operand = self._operand(source)
        is_whole = not arguments.get("start") and (arguments.get("end") or 0) >= _WHOLE_SLICE
        is_slice = name in _SLICES and not is_whole and operand.origin.selection is not None
        if is_slice and operand.samples.shape[arguments["dim"]] > 1:
            self.set_origin(
                source, self._refusal("takes some of the rows that a mask has selected")
            )

    def _refusal(self, action: str) -> Origin:
        return Origin(obstacle=f"the loss {action} {self._callers.place()}")

    def _unknown_rows(self, inputs: list[Tensor]) -> Origin:
        for tensor in inputs:
            origin = self.origin_of(tensor)
            if origin.obstacle or origin.total:
                return origin if origin.obstacle else self._refusal("uses a value of all samples")
            if origin.samples is not None:
                samples = sample_maps.read(origin.samples, tensor)
                if len(sample_maps.varying_axes(samples)) == 1:
                    self._known_rows[samples.size] = samples.ravel(), origin
        return Origin(content=Content.UNKNOWN_ROWS)

    def _operand(self, tensor: Tensor) -> _Operand:
        if self.origin_of(tensor).has_unknown_rows:
            self._restore_rows(tensor)
        origin = self.origin_of(tensor)
        if origin.samples is None:
            return _Operand(tensor, origin, sample_maps.uniform(CONSTANT, tensor.ndim))
        return _Operand(tensor, origin, sample_maps.read(origin.samples, tensor))

    def _restore_rows(self, tensor: Tensor) -> None:
        axes = [at for at, size in enumerate(tensor.shape) if size in self._known_rows]
        if not axes:
            self.set_origin(tensor, self._refusal("uses a tensor without a row for each sample"))
            return
        rows, origin = self._known_rows[tensor.shape[axes[0]]]
        samples = sample_maps.along(rows, axes[0], tensor.ndim)
        # The code may have padded labels, which no batch shows.
        content = Content.EDITED if tensor.dtype == torch.int64 else Content.PLAIN
        evidence = frozenset({Evidence(self._callers.place(), len(axes) == 1)})
        restored = Origin(content=content, selection=origin.selection, evidence=evidence)
        self.set_origin(tensor, restored, samples)

    def _follow_rows(
        self,
        operator: Operator,
        arguments: Mapping[str, Any],
        by_id: dict[int, _Operand],
        output: Tensor,
    ) -> None:
        name = operator.name
        operands = [by_id[id(one)] for one in tensors_in(*arguments.values())]
        origins = [one.origin for one in operands]
        obstacle = next((one.obstacle for one in origins if one.obstacle), "")

        def map_of(tensor: Tensor) -> SampleMap:
            return (by_id.get(id(tensor)) or self._operand(tensor)).samples

        operation = Operation(name, arguments, output, map_of, self._has_positions)
        selection = self._selection_by(operation)
        samples = None if obstacle else result_map(operation)
        if selection is not None and samples is not None:
            self.has_selection = True
            evidence = Evidence(self._callers.place(), len(np.unique(samples)) > 1)
            self._add_evidence(output, frozenset({evidence}))
        selection = selection or next((one.selection for one in origins if one.selection), None)
        is_reduced = name in LOSSES and arguments.get("reduction") != _NO_REDUCTION
        if is_reduced and samples is not None and samples.size == 1 and samples != SEVERAL:
            is_reduced, samples = False, samples.reshape((1,) * output.ndim)
        if samples is not None and not is_reduced and not (samples == SEVERAL).any():
            selection = origins[0].selection if name in _WRITES_BY_INDEX else selection
            origin = Origin(content=_content_of(operator, origins, [output]), selection=selection)
            unchanged = [one for one in operands if one.tensor is not output]
            if is_elementwise(name) and _depends_on_position(unchanged, samples, self._samples):
                origin = self._refusal("treats a sample by its position in the batch")
            self.set_origin(output, origin, samples)
            return
        origin = self._sum(operation, operands, samples, selection)
        if origin is None:
            origin = Origin(obstacle=obstacle) if obstacle else self._refusal("combines samples")
            self.set_origin(output, origin._replace(number=_count_after(operation, operands)))
        else:
            reduced = sample_maps.uniform(SEVERAL, output.ndim)
            self.set_origin(output, origin, reduced if is_reduced or samples is None else samples)

    def _has_positions(self, index: Tensor) -> bool:
        origin = self.origin_of(index)
        if is_mask(index):
            return origin.samples is not None or origin.content is Content.DRAWN
        return origin.content is Content.POSITIONS

    def _selection_by(self, operation: Operation) -> Count | None:
        if operation.name not in _SELECTIONS:
            return None
        if operation.name != "index":
            return Count(len(operation.output))
        masks = filter(is_mask, operation.operands[1:])
        mask = next(filter(self._has_positions, masks), None)
        return None if mask is None else Count(int(mask.count_nonzero()))

    def _sum(
        self,
        operation: Operation,
        operands: list[_Operand],
        samples: SampleMap | None,
        selection: Count | None,
    ) -> Origin | None:
        """Return the origin of a result that depends on several samples; None if it is no sum."""
        name, arguments = operation.name, operation.arguments
        varying = [one for one in operands if not one.origin.is_independent]
        if name in {"div", "mul"}:
            total = self._scaled(operation, operands, varying)
        elif samples is None:
            total = None
        elif name in LOSSES and not (samples == SEVERAL).any():
            divisor = selection if arguments.get("reduction") == _MEAN_REDUCTION else None
            if name.startswith("nll") and arguments["reduction"] == _MEAN_REDUCTION:
                divisor = Count(math.nan)
            total = self._total_of(samples, selection, divisor)
        elif name in SUMS | _COPIES | {"dot", "neg"} or (
            name in _ADDITIONS and all(one.samples.size == 1 for one in varying)
        ):
            is_linear = name != "dot" or len(varying) == 1
            divisor = selection if name == "mean" else None
            totals = [self._total_of(one.samples, selection, divisor) for one in varying]
            totals += filter(None, (one.total for one in varying))
            total = _sum_of(totals) if is_linear else None
        else:
            total = None
        if total is None:
            return None
        count = _count_after(operation, operands)
        if count is None and operation.output.numel() == 1:
            count = Count(abs(operation.output.item()))
        return Origin(total=total, number=count)

    def _total_of(
        self, samples: SampleMap, selection: Count | None, divisor: Count | None
    ) -> Total:
        """Return the sum of the elements that belong to single samples."""
        terms = np.zeros(self._samples, np.intp)
        present = samples[(samples != SEVERAL) & (samples != CONSTANT)]
        terms[slice(None) if selection and present.size else present] = 1
        return Total(tuple(terms.tolist()), frozenset({divisor} if present.size else ()))

    def _scaled(
        self, operation: Operation, operands: list[_Operand], varying: list[_Operand]
    ) -> Total | None:
        """Return a sum after a product or a quotient; None if that is no sum."""
        first, other = varying[0], operation.arguments["other"]
        if operation.name == "mul" and len(varying) == 1:
            return first.total
        if operation.name == "mul":
            for scaled, factor in (varying, varying[::-1]):
                count = factor.origin.number
                if scaled.total and count and scaled.total.divisors == {count}:
                    return scaled.total._replace(divisors=frozenset({None}))
            return None
        if first is not operands[0] or not first.total or operation.arguments.get("rounding_mode"):
            return None
        if len(varying) > 1:
            count = varying[1].origin.number
        else:
            numbers = [one for one in self.read_counts if not torch.is_tensor(other)]
            if (count := next((one for one in numbers if one.value == other), None)) is None:
                return first.total
        is_undivided = count and first.samples.size == 1 and first.total.divisors == {None}
        return first.total._replace(divisors=frozenset({count})) if is_undivided else None


def _has_storage(tensor: Tensor) -> bool:
    return bool(private_torch._C._has_storage(tensor)) and not tensor.is_nested  # noqa: SLF001


def _sum_of(totals: list[Total]) -> Total:
    divisors = frozenset[Count | None]().union(*(one.divisors for one in totals))
    return Total(tuple(map(sum, zip(*(one.terms for one in totals), strict=True))), divisors)


def _content_of(operator: Operator, origins: list[Origin], outputs: list[Tensor]) -> Content:
    name, contents = operator.name, {one.content for one in origins}
    has_samples = any(one.samples for one in origins)
    if name.removeprefix("new_").startswith("empty"):
        return Content.UNWRITTEN
    if not has_samples and (operator.is_random or Content.DRAWN in contents):
        return Content.DRAWN
    if name == "arange" or (name == "nonzero" and has_samples):
        return Content.POSITIONS
    if name in _COPIES and len(contents) == 1:
        return contents.pop()
    is_edit = has_samples and (len(origins) > 1 or Content.EDITED in contents)
    has_integers = any(one.dtype == torch.int64 for one in outputs)
    return Content.EDITED if is_edit and has_integers else Content.PLAIN


def _count_after(operation: Operation, operands: list[_Operand]) -> Count | None:
    """Return the count that an operation has only copied, scaled or kept above 0."""
    varying = [one for one in operands if not one.origin.is_independent]
    if len(varying) != 1 or operation.output.numel() != 1:
        return None
    name, arguments = operation.name, operation.arguments
    if name in {"clamp", "clamp_min", "maximum"} and arguments.get("max") is None:
        limits = (arguments.get(key) for key in ("self", "min", "other"))
        limit = next(one for one in limits if one is not None and one is not varying[0].tensor)
        return varying[0].origin.number if torch.as_tensor(limit).item() <= 1 else None
    is_scaled = name in {"add", "mul"} or (name == "div" and varying[0] is operands[0])
    return varying[0].origin.number if is_scaled or name in _COPIES | SUMS else None


def _depends_on_position(operands: list[_Operand], samples: SampleMap, count: int) -> bool:
    """Return whether an operand that is independent of the batch differs between its rows."""
    for axis in sample_maps.varying_axes(samples):
        for tensor, origin, _ in operands:
            at = axis - samples.ndim
            is_fixed = origin.samples is None and origin.content is not Content.DRAWN
            has_rows = tensor.ndim >= -at and tensor.shape[at] == samples.shape[axis] == count
            if is_fixed and has_rows and (tensor != tensor.narrow(at, 0, 1)).any():
                return True
    return False
