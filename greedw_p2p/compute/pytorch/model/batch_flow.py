"""Follows a batch through PyTorch's operators, and finds the ``BatchOrigin`` of each tensor.

An element is independent of the batch, belongs to one sample, or depends on several. The last kind
is allowed only as a sum (``totals.py``). Any other is an *obstacle*, which all later results
inherit. The rules look at operations and not at values, so they hold for rare samples too.

Some code treats each sample alone, but in a layout that no rule follows: reviewed parts of
libraries, such as packed sequences, and libraries' own kernels. Its results get the rows of its
inputs back by their sizes. These are the model's activations, which differ between all samples, so
the numeric comparisons show whether that was right.
"""

from collections.abc import Hashable, Mapping
from typing import Any, Final
from weakref import WeakKeyDictionary

import numpy as np
from torch.utils.weak import WeakIdKeyDictionary

from greedw_p2p.compute.programs.observations import TraceEvidence
from greedw_p2p.compute.programs.type_guards import is_list_or_tuple
from greedw_p2p.compute.pytorch.model import sample_maps
from greedw_p2p.compute.pytorch.model.callers import Callers, tensors_in
from greedw_p2p.compute.pytorch.model.operator_calls import Operator
from greedw_p2p.compute.pytorch.model.operator_rules import (
    LOSSES,
    Operation,
    has_rule,
    is_elementwise,
    is_mask,
    reads_indices,
    result_map,
)
from greedw_p2p.compute.pytorch.model.origins import (
    INDEPENDENT,
    BatchOrigin,
    Count,
    MappedTensor,
    ValueKind,
)
from greedw_p2p.compute.pytorch.model.sample_maps import CONSTANT, SEVERAL, SampleMap
from greedw_p2p.compute.pytorch.model.totals import COPIES, Totals, sum_of
from greedw_p2p.compute.pytorch.tensors import Tensor, private_torch, torch

_SLICES: Final = frozenset({"select", "slice", "split", "split_with_sizes", "unbind"})
_SELECTIONS: Final = frozenset({"index", "masked_select", "nonzero"})
_WRITES_BY_INDEX: Final = frozenset({"index_add", "index_copy", "index_put", "masked_scatter"})
_ROW_WISE_KERNELS: Final = frozenset({
    "ctc_loss", "cudnn_ctc_loss", "embedding_bag", "embedding_bag_forward_only", "trilinear",
})  # fmt: skip
_NO_REDUCTION: Final = 0
_WHOLE_SLICE: Final = 2**62
"""``x[:]`` has a larger end than this."""


class BatchFlow:
    """The origins of the tensors of one call of the loss."""

    def __init__(self, callers: Callers, samples: int) -> None:
        self._callers: Final = callers
        self._samples: Final = samples
        self._origins: Final = WeakKeyDictionary[object, BatchOrigin]()
        self._without_storage: Final[Any] = WeakIdKeyDictionary()
        self._earlier_results: Final[dict[Hashable, list[BatchOrigin]]] = {}
        """A model's layers repeat their calls, and the rules take longer than small kernels."""

        self._known_rows: Final = {samples: (np.arange(samples, dtype=np.int32), INDEPENDENT)}
        """The newest rows of each number that have entered code without rules, and their origin."""

        self.totals: Final = Totals(samples)

    def origin_of(self, tensor: Tensor) -> BatchOrigin:
        """Return the origin of a tensor, or of its storage."""
        if _has_storage(tensor):
            return self._origins.get(tensor.untyped_storage(), INDEPENDENT)
        origin: BatchOrigin = self._without_storage.get(tensor, INDEPENDENT)
        return origin

    def set_origin(
        self, tensor: Tensor, origin: BatchOrigin, samples: SampleMap | None = None
    ) -> None:
        """Record the origin of a tensor's storage, and a write of these samples to the tensor."""
        earlier = self.origin_of(tensor)
        if earlier.obstacle:
            origin = BatchOrigin(number=origin.number, obstacle=earlier.obstacle)
        elif samples is not None and not _has_storage(tensor):
            origin = self._refusal("uses a sparse or nested tensor")
        elif samples is not None and not tensor.numel():
            origin = origin._replace(samples=sample_maps.constant_storage())
        elif samples is not None:
            stored = sample_maps.written(earlier.samples, tensor, samples)
            origin = origin._replace(samples=stored)
            if earlier.total and origin.total and len(stored.samples) > 1:  # it has other sums
                origin = BatchOrigin(stored, total=sum_of([earlier.total, origin.total]))
            elif origin.total is None and (stored.samples == SEVERAL).any():
                origin = self._refusal("writes several samples to one place")
        origin = origin._replace(evidence=origin.evidence | earlier.evidence)
        if _has_storage(tensor):
            self._origins[tensor.untyped_storage()] = origin
        else:
            self._without_storage[tensor] = origin

    def _add_evidence(self, tensor: Tensor, evidence: frozenset[TraceEvidence]) -> None:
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
            if self.origin_of(one).content is ValueKind.UNWRITTEN:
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
            origin = BatchOrigin(content=_content_of(operator, origins, outputs))
            for output in outputs:
                self.set_origin(output, origin)
        evidence = frozenset[TraceEvidence]().union(
            *(self.origin_of(one).evidence for one in inputs)
        )
        for output in outputs:
            self._add_evidence(output, evidence)

    def _follow_view(self, name: str, arguments: Mapping[str, Any]) -> None:
        source = next(iter(arguments.values()))
        origin = self.origin_of(source)
        if origin.content is not ValueKind.UNKNOWN_ROWS and origin.selection is None:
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

    def _refusal(self, action: str) -> BatchOrigin:
        return BatchOrigin(obstacle=f"the loss {action} {self._callers.place()}")

    def _unknown_rows(self, inputs: list[Tensor]) -> BatchOrigin:
        for tensor in inputs:
            origin = self.origin_of(tensor)
            if origin.obstacle or origin.total:
                return origin if origin.obstacle else self._refusal("uses a value of all samples")
            if origin.samples is not None:
                samples = sample_maps.read(origin.samples, tensor)
                if len(sample_maps.varying_axes(samples)) == 1:
                    self._known_rows[samples.size] = samples.ravel(), origin
        return BatchOrigin(content=ValueKind.UNKNOWN_ROWS)

    def _operand(self, tensor: Tensor) -> MappedTensor:
        if self.origin_of(tensor).has_unknown_rows:
            self._restore_rows(tensor)
        origin = self.origin_of(tensor)
        if origin.samples is None:
            return MappedTensor(tensor, origin, sample_maps.uniform(CONSTANT, tensor.ndim))
        return MappedTensor(tensor, origin, sample_maps.read(origin.samples, tensor))

    def _restore_rows(self, tensor: Tensor) -> None:
        axes = [at for at, size in enumerate(tensor.shape) if size in self._known_rows]
        if not axes:
            self.set_origin(tensor, self._refusal("uses a tensor without a row for each sample"))
            return
        rows, origin = self._known_rows[tensor.shape[axes[0]]]
        samples = sample_maps.along(rows, axes[0], tensor.ndim)
        # The code may have padded labels, which no batch shows.
        content = ValueKind.EDITED if tensor.dtype == torch.int64 else ValueKind.PLAIN
        evidence = frozenset({TraceEvidence(self._callers.place(), len(axes) == 1)})
        restored = BatchOrigin(content=content, selection=origin.selection, evidence=evidence)
        self.set_origin(tensor, restored, samples)

    def _follow_rows(
        self,
        operator: Operator,
        arguments: Mapping[str, Any],
        by_id: dict[int, MappedTensor],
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
            evidence = TraceEvidence(self._callers.place(), len(np.unique(samples)) > 1)
            self._add_evidence(output, frozenset({evidence}))
        selection = selection or next((one.selection for one in origins if one.selection), None)
        is_reduced = name in LOSSES and arguments.get("reduction") != _NO_REDUCTION
        if is_reduced and samples is not None and samples.size == 1 and samples != SEVERAL:
            is_reduced, samples = False, samples.reshape((1,) * output.ndim)
        if samples is not None and not is_reduced and not (samples == SEVERAL).any():
            selection = origins[0].selection if name in _WRITES_BY_INDEX else selection
            origin = BatchOrigin(
                content=_content_of(operator, origins, [output]), selection=selection
            )
            unchanged = [one for one in operands if one.tensor is not output]
            if is_elementwise(name) and _depends_on_position(unchanged, samples, self._samples):
                origin = self._refusal("treats a sample by its position in the batch")
            self.set_origin(output, origin, samples)
            return
        origin = self.totals.origin_after(operation, operands, samples, selection)
        if origin.total is None:
            action = (
                "combines samples"
                if has_rule(name)
                else f"calls {name}, which may combine samples,"
            )
            obstacle = obstacle or self._refusal(action).obstacle
            self.set_origin(output, origin._replace(obstacle=obstacle))
        else:
            reduced = sample_maps.uniform(SEVERAL, output.ndim)
            self.set_origin(output, origin, reduced if is_reduced or samples is None else samples)

    def _has_positions(self, index: Tensor) -> bool:
        origin = self.origin_of(index)
        if is_mask(index):
            return origin.samples is not None or origin.content is ValueKind.DRAWN
        return origin.content is ValueKind.POSITIONS

    def _selection_by(self, operation: Operation) -> Count | None:
        if operation.name not in _SELECTIONS:
            return None
        if operation.name != "index":
            return Count(len(operation.output))
        masks = filter(is_mask, operation.operands[1:])
        mask = next(filter(self._has_positions, masks), None)
        return None if mask is None else Count(int(mask.count_nonzero()))


def _has_storage(tensor: Tensor) -> bool:
    return bool(private_torch._C._has_storage(tensor)) and not tensor.is_nested  # noqa: SLF001


def _content_of(operator: Operator, origins: list[BatchOrigin], outputs: list[Tensor]) -> ValueKind:
    name, contents = operator.name, {one.content for one in origins}
    has_samples = any(one.samples for one in origins)
    if name.removeprefix("new_").startswith("empty"):
        return ValueKind.UNWRITTEN
    if not has_samples and (operator.is_random or ValueKind.DRAWN in contents):
        return ValueKind.DRAWN
    if name == "arange" or (name == "nonzero" and has_samples):
        return ValueKind.POSITIONS
    if name in COPIES and len(contents) == 1:
        return contents.pop()
    is_edit = has_samples and (len(origins) > 1 or ValueKind.EDITED in contents)
    has_integers = any(one.dtype == torch.int64 for one in outputs)
    return ValueKind.EDITED if is_edit and has_integers else ValueKind.PLAIN


def _depends_on_position(operands: list[MappedTensor], samples: SampleMap, count: int) -> bool:
    """Return whether an operand that is independent of the batch differs between its rows."""
    for axis in sample_maps.varying_axes(samples):
        for tensor, origin, _ in operands:
            at = axis - samples.ndim
            is_fixed = origin.samples is None and origin.content is not ValueKind.DRAWN
            has_rows = tensor.ndim >= -at and tensor.shape[at] == samples.shape[axis] == count
            if is_fixed and has_rows and (tensor != tensor.narrow(at, 0, 1)).any():
                return True
    return False
