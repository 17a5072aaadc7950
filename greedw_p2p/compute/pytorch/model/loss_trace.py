"""Finds the operations by which a sample's loss depends on the other samples of its batch.

Comparing a group of samples with its halves shows such a dependence only if the halves differ in
the values that matter. The samples that make them differ may be rare, and come late in the data.
The trace therefore follows the batch's values through the loss's operations, whatever they are. It
finds counts over the batch, as in a masked mean, the use of single rows, and reads in Python.
"""

import math
from collections.abc import Callable, Hashable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from torch.utils.weak import WeakIdKeyDictionary

from greedw_p2p.compute.programs.batches import BatchSlice, leaves_of_batch
from greedw_p2p.compute.programs.observations import TracedBatch
from greedw_p2p.compute.programs.program import IGNORED_LABEL, Batch, Program
from greedw_p2p.compute.programs.type_guards import is_pair
from greedw_p2p.compute.programs.value_uses import ValueUse
from greedw_p2p.compute.pytorch.model import label_means
from greedw_p2p.compute.pytorch.model.callers import (
    VALUE_READS,
    Callers,
    Code,
    name_of,
    tensors_in,
    unintercepted,
)
from greedw_p2p.compute.pytorch.model.padding_trace import PaddingTrace
from greedw_p2p.compute.pytorch.tensors import Tensor, flatten_arguments, intercepting, torch

_STATISTICS: Final = frozenset({"bincount", "count_nonzero", "mean", "nansum", "std", "sum", "var"})
_CONDITIONS: Final = frozenset({
    "all", "amax", "amin", "any", "logsumexp", "max", "median", "min", "mode", "norm", "prod",
    "quantile",
})  # fmt: skip
"""Reductions that count only in a branch. Models use them to clamp values and to size caches."""

_MEANS: Final = frozenset({"logsumexp", "max", "mean", "median", "min", "norm", "std", "var"})
_LOSSES: Final = ("_loss", "cross_entropy", "cross_entropy_with_logits", "kl_div")
_SELECTIONS: Final = frozenset({"argwhere", "masked_select", "nonzero", "unique"})
_SCATTERS: Final = ("index_add", "index_copy", "index_put", "masked_scatter", "scatter", "setitem")
_LABEL_EDITS: Final = frozenset({"masked_fill", "setitem", "where"})
_SUMS: Final = frozenset({"add", "iadd", "isub", "radd", "rsub", "stack", "sub"})
_COMPARISONS: Final = frozenset({"eq", "ge", "gt", "le", "lt", "ne"})
_LIMITS: Final = _COMPARISONS | {
    "clamp", "clamp_max", "clamp_min", "clip", "maximum", "minimum", "relu",
}  # fmt: skip
_POOLING_READS: Final = frozenset({"__contains__", "allclose", "equal"})
_SIZE_READS: Final = frozenset({"len", "nelement", "numel", "shape", "size"})


@dataclass(frozen=True, eq=False, slots=True)
class _Count:
    """A number that depends on all samples of a batch; NaN if it is not a single count.

    A cross-entropy that shows no sign of ignored labels is not ``is_masked``. ``unlabeled.py``
    handles its late ones. A count ``is_threshold`` if it compares the batch's largest value, for
    example, with a limit.
    """

    value: float
    is_masked: bool = True
    is_threshold: bool = False


class _Rows(NamedTuple):
    """The rows of a tensor that the code at ``site`` has selected, or pooled into one value."""

    site: Hashable
    rows: range
    has_varied: bool
    is_pooled: bool = False


@dataclass(frozen=True, slots=True)
class _Origin:
    """How a tensor was computed from the batch.

    ``selected`` is the length of its dimension that a mask has selected, and ``conditions`` are the
    counts that matter only if the program branches on the tensor. A sum ``is_mixed`` if only some
    of its terms from the batch depend on a count. Frozen parameters count in ``uses_weights``, but
    not in ``uses_model``.
    """

    counts: frozenset[_Count] = frozenset()
    conditions: frozenset[_Count] = frozenset()
    selected: int | None = None
    uses_model: bool = False
    is_edited: bool = False
    is_mixed: bool = False
    rows: frozenset[_Rows] = frozenset()
    uses_weights: bool = False


class _Trace:
    """The origins of the tensors of one call of the loss."""

    def __init__(self, callers: Callers, traced: TracedBatch) -> None:
        self._callers: Final = callers
        self._structure: Final = traced.structure
        self._samples: Final = traced.structure.samples
        self._has_padding: Final = traced.has_padding
        self._origins: Any = WeakIdKeyDictionary()
        self._read: set[_Count] = set()
        """The counts that the program's own code has read as Python values."""

        self._read_rows: set[_Rows] = set()
        batch = traced.batch.batch if isinstance(traced.batch, BatchSlice) else traced.batch
        leaves = [one for one in leaves_of_batch(batch) if one is not None]
        self._has_plain_values: Final = not all(map(torch.is_tensor, leaves))
        for leaf in filter(torch.is_tensor, leaves):
            self._origins[leaf] = _Origin()

    def has_followed(self, loss: Tensor) -> bool:
        """Return whether the batch's values have reached a loss. TorchScript hides its calls."""
        return loss in self._origins

    def note_rows(self, loss: Tensor) -> None:
        """Add the rows on which a loss depends to the structure."""
        origin: _Origin = self._origins.get(loss, _Origin())
        used: dict[Hashable, set[int]] = {}
        for one in origin.rows | self._read_rows:
            used.setdefault(one.site, set()).update(one.rows)
        self._structure.uses_some_rows |= any(len(rows) < self._samples for rows in used.values())
        has_varied = self._structure.has_varied
        for one in self._read_rows | {one for one in origin.rows if one.is_pooled}:
            self._structure.reads_values = True
            has_varied[one.site] = has_varied.get(one.site, False) or one.has_varied

    def counts_of(self, loss: Tensor) -> set[_Count]:
        """Return the counts on which a loss may depend."""
        origin: _Origin = self._origins.get(loss, _Origin())
        return self._read | origin.counts

    def is_mixed(self, loss: Tensor) -> bool:
        """Return whether a loss adds a mean over labels to another term of its samples."""
        origin: _Origin = self._origins.get(loss, _Origin())
        return origin.is_mixed

    def call(self, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:  # noqa: ANN401
        """Call a PyTorch function, and record the origin of its results."""
        result = function(*args, **kwargs)
        with unintercepted():
            self._follow(name_of(function), args, kwargs, result)
        return result

    def _follow(
        self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any], result: object
    ) -> None:
        inputs = tensors_in(*args, *kwargs.values())
        if self._has_plain_values:
            self._adopt(inputs)
        origins: list[_Origin] = list(filter(None, map(self._origins.get, inputs)))
        if not origins:
            return
        if not (is_read := name in VALUE_READS):
            name = name.strip("_")
        origin = _Origin(
            frozenset[_Count]().union(*(one.counts for one in origins)),
            frozenset[_Count]().union(*(one.conditions for one in origins)),
            next((one.selected for one in origins if one.selected is not None), None),
            any(one.uses_model for one in origins) or any(one.requires_grad for one in inputs),
            any(one.is_edited for one in origins) or name in _LABEL_EDITS,
            any(one.is_mixed for one in origins) or (name in _SUMS and self._mixes(inputs)),
            frozenset[_Rows]().union(*(one.rows for one in origins)),
            any(one.uses_weights for one in origins) or any(map(_is_weight, inputs)),
        )
        if name in _SUMS - {"stack"} and not origin.uses_weights and _has_several_rows(origin):
            origin = replace(origin, counts=origin.counts | {_Count(math.nan)})
        if is_read:
            self._note_read(name, inputs[0], origin)
        elif name in _SIZE_READS and origin.selected is not None:
            self._note_counts(frozenset({_Count(origin.selected)}))
        is_check = name in {"isfinite", "isinf", "isnan"} and origin.uses_model
        if is_check or name.endswith("_like") or name.startswith("new_"):
            return
        outputs = tensors_in(inputs[0] if name == "setitem" else result)
        selections = self._selections(name, args, len(outputs), origin)
        for number, output in enumerate(outputs):
            if not output.is_nested:
                own = (
                    replace(origin, rows=frozenset({selections[number]})) if selections else origin
                )
                self._origins[output] = self._origin_of(name, args, kwargs, inputs, output, own)

    def _adopt(self, inputs: list[Tensor]) -> None:
        """Follow the tensors that the loss may have made from the batch's texts or arrays."""
        for one in inputs:
            if one not in self._origins and not _is_weight(one) and self._has_rows(one):
                # The loss pads such tokens itself, so no batch shows their ignored labels.
                has_tokens = one.ndim > 1 and not one.is_floating_point()
                self._origins[one] = _Origin(is_edited=has_tokens)

    def _selections(
        self, name: str, args: tuple[Any, ...], outputs: int, origin: _Origin
    ) -> list[_Rows]:
        """Return the rows in each result, if a call selects some from the batch's own values.

        The model's outputs always differ between samples, so the comparisons show their misuse.
        """
        if name not in {"getitem", "narrow", "select", "unbind"} or not args:
            return []
        if origin.rows or origin.uses_weights or not self._has_rows(args[0]):
            return []
        rows, index = range(self._samples), args[1:]
        if name == "getitem":
            index = tuple(args[1]) if isinstance(args[1], tuple) else index
        elif index[:1] not in {(), (0,)}:
            return []
        match name, index:
            case "unbind", _:
                found = [rows[at : at + 1] for at in range(outputs)]
            case ("getitem", (int(at), *_)) | ("select", (_, int(at))):
                found = [range(rows[at], rows[at] + 1)]
            case "getitem", (slice() as part, *_) if rows[part] != rows:
                found = [rows[part]]
            case "narrow", (_, int(start), int(length)):
                found = [rows[start:][:length]]
            case _:
                return []
        if (caller := self._callers.reader()) is None:
            return []
        has_varied = caller.code is Code.FRAMEWORK or _has_varied(args[0])
        return [_Rows(caller.site, one, has_varied) for one in found]

    def _has_rows(self, tensor: Tensor) -> bool:
        return not tensor.is_nested and tensor.ndim > 0 and len(tensor) == self._samples

    def _mixes(self, operands: list[Tensor]) -> bool:
        terms = (one for one in operands if one.requires_grad and one in self._origins)
        return len({bool(self._origins[one].counts) for one in terms}) > 1

    def _note_read(self, name: str, tensor: Tensor, origin: _Origin) -> None:
        # A number that depends on the model is usually read to be logged.
        if name == "__bool__" or not origin.uses_model:
            pooled = {_Count(math.nan)} if name in _POOLING_READS else set[_Count]()
            self._note_counts(origin.counts | origin.conditions | pooled)
        if (caller := self._callers.reader()) is None:
            return
        if origin.uses_weights:
            if caller.code is Code.PROGRAM and caller.use is ValueUse.COMPARED and not tensor.ndim:
                self._read.add(_Count(math.nan))
            return
        is_count = bool(origin.counts) and not (origin.conditions or origin.rows)
        if is_count and name != "__bool__" and caller.code is Code.PROGRAM:
            return  # it is the loss's weight, or else ``has_other_count`` finds it
        self._structure.reads_values = True
        self._structure.has_library_read |= caller.code is not Code.PROGRAM
        self._read_rows |= origin.rows
        if not origin.rows and self._has_rows(tensor) and caller.code is not Code.FRAMEWORK:
            self._read_rows.add(_Rows(caller.site, range(self._samples), _has_varied(tensor)))

    def _note_counts(self, counts: frozenset[_Count]) -> None:
        """Note a read of counts. Libraries use all but thresholds only to choose a kernel."""
        caller = self._callers.reader() if counts else None
        if caller is not None:
            self._read |= {one for one in counts if one.is_threshold or caller.code is Code.PROGRAM}

    def _with_condition(self, origin: _Origin, source: Tensor, count: _Count) -> _Origin:
        origin = replace(origin, conditions=origin.conditions | {count})
        caller = None if origin.uses_weights or origin.rows else self._callers.reader()
        if caller is None or caller.code is Code.FRAMEWORK:
            return origin
        pooled = _Rows(caller.site, range(self._samples), _has_varied(source), is_pooled=True)
        return replace(origin, rows=frozenset({pooled}))

    def _origin_of(
        self,
        name: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        inputs: list[Tensor],
        output: Tensor,
        origin: _Origin,
    ) -> _Origin:
        first, selected = self._origins.get(inputs[0]) or _Origin(), origin.selected
        masks = [one for one in inputs[1:] if one.dtype == torch.bool and one in self._origins]
        if name == "getitem" and masks:
            return replace(origin, selected=int(masks[0].sum()))
        if name == "getitem" and self._is_filter(args[1]) and self._has_rows(inputs[0]):
            return replace(origin, selected=len(output))
        if name in _SELECTIONS or (
            name == "where" and output.ndim == 1 and _is_index(inputs, output)
        ):
            return replace(origin, selected=len(output))
        is_kept = selected is not None and not name.startswith(_SCATTERS) and output.ndim > 0
        is_reduced = not output.ndim or first.selected not in output.shape
        if selected is not None and not is_kept:
            origin = replace(origin, selected=None)
        count = None
        if name.endswith(_LOSSES) and kwargs.get("reduction", "mean") in {"mean", "batchmean"}:
            count = self._divisor(name, inputs, kwargs, first)
        elif not output.ndim and self._is_threshold(name, origin):
            count = _Count(math.nan, is_threshold=True)
        elif name == "nanmean":
            count = _Count(float((~inputs[0].isnan()).sum()))
        elif name in _MEANS and first.selected is not None and is_reduced:
            count = _Count(first.selected)
        elif name in _STATISTICS | _CONDITIONS and self._pools(args, kwargs, output):
            count = _Count(float(output) if output.numel() == 1 else math.nan)
            if name in _CONDITIONS:
                return self._with_condition(origin, inputs[0], count)
        return origin if count is None else replace(origin, counts=origin.counts | {count})

    def _is_filter(self, index: object) -> bool:
        """Return whether an index is a list that Python may have made from the batch's values."""
        return isinstance(index, list) and (self._has_plain_values or bool(self._read_rows))

    def _is_threshold(self, name: str, origin: _Origin) -> bool:
        """Return whether a call limits a number of the whole batch, such as its loss."""
        is_of_data = name in _COMPARISONS and bool(origin.conditions) and not origin.uses_weights
        if not (is_of_data or (name in _LIMITS and origin.uses_model)):
            return False
        caller = self._callers.reader()
        # The frameworks limit a model's values only against overflows.
        return caller is not None and (is_of_data or caller.code is not Code.FRAMEWORK)

    def _pools(self, args: tuple[Any, ...], kwargs: dict[str, Any], output: Tensor) -> bool:
        """Return whether a reduction of labels or of a mask has combined the samples."""
        source = tensors_in((args, kwargs))[0]
        if output.requires_grad or source.numel() <= output.numel():
            return False
        dimensions = flatten_arguments((args[1:2], kwargs.get("dim"), kwargs.get("axis")))
        has_first = any(type(one) is int and not one % source.ndim for one in dimensions)
        is_per_sample = output.ndim and not output.numel() % self._samples
        return not is_per_sample or (has_first and self._has_rows(source))

    def _divisor(
        self, name: str, inputs: list[Tensor], kwargs: dict[str, Any], first: _Origin
    ) -> _Count | None:
        """Return the count by which a loss function divides, unless it is the batch's size."""
        if name not in {"cross_entropy", "nll_loss"} or inputs[1].is_floating_point():
            return None if first.selected is None else _Count(first.selected)
        target, ignored = inputs[1], kwargs.get("ignore_index", IGNORED_LABEL)
        count, origin = int((target != ignored).sum()), self._origins.get(target, _Origin())
        is_masked = ignored != IGNORED_LABEL or count < target.numel() or origin.is_edited
        # The tested samples may have equally many tokens, but later ones would get padded labels.
        is_masked |= self._has_padding and target.numel() > self._samples
        return _Count(count, is_masked or first.selected is not None)


def _is_weight(tensor: Tensor) -> bool:
    return tensor.requires_grad or isinstance(tensor, torch.nn.Parameter)


def _has_several_rows(origin: _Origin) -> bool:
    return len({one.rows for one in origin.rows if not one.is_pooled}) > 1


def _has_varied(tensor: Tensor) -> bool:
    """Return whether a tensor's rows differ."""
    return tensor.layout != torch.strided or bool((tensor != tensor[:1]).any())


def _is_index(inputs: list[Tensor], output: Tensor) -> bool:
    """Return whether ``where`` has returned the indices of a condition."""
    return (
        len(inputs) == 1
        and output.dtype == torch.int64
        and len(output) == int(inputs[0].count_nonzero())
    )


def traced_loss(program: Program, compute: Callable[[Batch], Any], traced: TracedBatch) -> Any:  # noqa: ANN401
    """Return the result of ``compute``, and add the findings on its operations to the structure."""
    batch, structure, callers = traced.batch, traced.structure, Callers(program.directory)
    field = batch.slicing.labels if isinstance(batch, BatchSlice) else None
    rows = label_means.row_counts(batch.batch, field) if field else []
    trace = _Trace(callers, traced)
    with ExitStack() as stack:
        if traced.is_group:
            stack.enter_context(intercepting(trace.call))
        if traced.has_padding:
            lengths = PaddingTrace(callers, structure)
            stack.callback(lengths.finish)
            stack.enter_context(intercepting(lengths.call))
        found = compute(batch)
    loss: Any = found[0] if is_pair(found) else found
    if not (traced.is_group and isinstance(loss, torch.Tensor)):
        return found
    counts = trace.counts_of(loss)
    trace.note_rows(loss)
    if field is None:
        weight = float(found[1]) if is_pair(found) else math.nan
        structure.has_other_count |= loss.requires_grad and not (
            is_pair(found) or trace.has_followed(loss)
        )
        masked = [one for one in counts if one.is_masked]
        structure.has_other_count |= any(not _is_count(one, weight) for one in masked)
        return found
    structure.has_other_count |= any(not _is_count(one, sum(rows)) for one in counts)
    structure.has_other_count |= trace.is_mixed(loss)
    structure.has_several_terms |= len(counts) > 1 or label_means.has_several_terms(loss)
    structure.has_uneven_labels |= field.has_class_weights or len(set(rows)) > 1
    return found


def _is_count(count: _Count, expected: float) -> bool:
    return math.isclose(count.value, expected, rel_tol=1e-6)
