"""Proves from its operations that a loss is a sum or a mean of its samples' terms.

Comparing a group of samples with its halves shows a dependence between samples only if the halves
differ in the values that matter. The samples that make them differ may be rare, and come late in
the data. A batch is therefore split only if all of this holds:

1. The loss is a sum (``batch_flow.py``), in which each sample has equally many terms.
2. No count divides it, or the count of the labels by which the job weights the parts divides all.
3. No value of the batch reaches Python, except for logs, errors and that count.
4. No random number reaches Python, where it could decide a branch that no traced call takes.

The factors that Python computes from the batch's size are left to the comparisons.
"""

import math
import random
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any, Final

import numpy as np

from greedw_p2p.compute.programs.batches import BatchSlice, leaves_of_batch
from greedw_p2p.compute.programs.observations import TracedBatch, TraceEvidence
from greedw_p2p.compute.programs.program import IGNORED_LABEL, Batch, Program
from greedw_p2p.compute.programs.seeding import entropy_state
from greedw_p2p.compute.programs.type_guards import is_list_or_tuple, is_mapping, is_pair
from greedw_p2p.compute.programs.value_uses import may_return_value
from greedw_p2p.compute.pytorch.model import label_means, sample_maps
from greedw_p2p.compute.pytorch.model.batch_flow import BatchFlow
from greedw_p2p.compute.pytorch.model.callers import (
    Callers,
    Code,
    name_of,
    tensors_in,
    unintercepted,
)
from greedw_p2p.compute.pytorch.model.operator_calls import Operator, observing_operators
from greedw_p2p.compute.pytorch.model.origins import BatchOrigin, Count, ValueKind
from greedw_p2p.compute.pytorch.model.padding_trace import PaddingTrace
from greedw_p2p.compute.pytorch.tensors import Tensor, intercepting, private_torch, torch
from greedw_p2p.description.program_settings import LabelField

_DIRECT_READS: Final = frozenset({
    "__array__", "__dlpack__", "__float__", "__index__", "numpy", "tolist",
})  # fmt: skip
_CONSTRUCTORS: Final = frozenset({"as_tensor", "asarray", "new_tensor", "tensor"})
"""Like the functions above, they may read values without an operator: those in a list."""

_NUMBER_READS: Final = frozenset({"allclose", "equal", "local_scalar_dense"})
_SIZE_READS: Final = frozenset({"__len__", "nelement", "numel", "shape", "size"})

OTHER_COUNT: Final = (
    "the loss depends on a count over the whole batch, as a mean with a mask or class weights does"
)


class _Trace:
    """The findings on one call of the loss."""

    def __init__(self, callers: Callers, traced: TracedBatch) -> None:
        self._callers: Final = callers
        self._samples: Final = traced.structure.samples
        self._has_padding: Final = traced.has_padding
        self.flow: Final = BatchFlow(callers, self._samples)
        self._read_obstacle = ""
        self._function = ""
        """The name of the function whose operators are running."""

        self._enter(traced.batch.batch if isinstance(traced.batch, BatchSlice) else traced.batch)

    def _enter(self, value: Any) -> None:  # noqa: ANN401
        """Record the samples of a batch's tensors."""
        tensors = [one for one in leaves_of_batch(value) if torch.is_tensor(one)]
        has_rows = all(_sizes_of(one)[:1] in {(), (self._samples,)} for one in tensors)
        if is_list_or_tuple(value) and len(value) == self._samples and not has_rows:
            for sample, item in enumerate(value):
                for one in filter(torch.is_tensor, leaves_of_batch(item)):
                    origin = BatchOrigin(content=ValueKind.EDITED if one.ndim else ValueKind.PLAIN)
                    self.flow.set_origin(one, origin, sample_maps.uniform(sample, one.ndim))
        elif is_list_or_tuple(value) or is_mapping(value):
            for item in value.values() if is_mapping(value) else value:
                self._enter(item)
        else:
            for one in tensors:
                self._enter_rows(one)

    def _enter_rows(self, tensor: Tensor) -> None:
        if self._samples in (sizes := _sizes_of(tensor)):
            rows = np.arange(self._samples, dtype=np.int32)
            samples = sample_maps.along(rows, sizes.index(self._samples), tensor.ndim)
            self.flow.set_origin(tensor, BatchOrigin(), samples)
        elif tensor.ndim:  # a single value is the same in each part (``regrouping.py``)
            obstacle = "the loss uses a field of the batch that has no row for each sample"
            self.flow.set_origin(tensor, BatchOrigin(obstacle=obstacle))

    def observe(self, operator: Operator, arguments: Mapping[str, Any], result: object) -> None:
        """Follow an operator."""
        if operator.name not in _NUMBER_READS:
            self.flow.follow(operator, arguments, result)
        elif self._function != "one_hot":  # given its classes, it only checks its labels
            self._note_read(tensors_in(*arguments.values()))

    def call(self, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:  # noqa: ANN401
        """Call a PyTorch function, and note what its operators do not show."""
        name = name_of(function)
        # With a number of classes, this function reads its labels only to check them.
        has_no_classes = name == "one_hot" and (*args[1:], *kwargs.values(), -1)[0] == -1
        self._function = "" if has_no_classes else name
        if name in {"__getitem__", "__setitem__"} and type(args[1]) is tuple:
            args = args[0], tuple(map(self._as_positions, args[1])), *args[2:]
        result = function(*args, **kwargs)
        self._function = ""
        with unintercepted():
            if name in _DIRECT_READS:
                self._note_read(args[:1])
            elif name in _CONSTRUCTORS:
                self._note_read(tensors_in(*filter(is_list_or_tuple, args)))
            elif "pad_packed_sequence" in name and not self._callers.argument("total_length"):
                self._refuse("pads to the batch's longest sample, without total_length,")
            elif name == "register_hook" and not self.flow.origin_of(args[0]).is_independent:
                if may_return_value(args[1]):
                    self._refuse("may replace a gradient in a hook")
            elif name in _SIZE_READS:
                self._note_size(args[0], result)
            elif kwargs.get("reduction") in {"mean", "batchmean"} and torch.is_tensor(result):
                self._note_mean(name, tensors_in(*args), kwargs, result)
        return result

    def _as_positions(self, index: Any) -> Any:  # noqa: ANN401
        """Return ``range(len(batch))`` in a form that the rules know, as from ``arange``."""
        values: Any = index.tolist() if isinstance(index, np.ndarray) else index
        has_numbers = type(values) in {range, list} and all(type(one) is int for one in values)
        is_range = has_numbers and [*values] == [*range(self._samples)]
        return torch.arange(self._samples, device="cpu") if is_range else index

    def _refuse(self, action: str) -> None:
        self._read_obstacle = self._read_obstacle or f"the loss {action} {self._callers.place()}"

    def _note_read(self, tensors: Any) -> None:  # noqa: ANN401
        for tensor in tensors:
            origin = self.flow.origin_of(tensor)
            is_fixed = origin.is_independent and origin.content is not ValueKind.DRAWN
            if is_fixed or (caller := self._callers.reader()) is None:
                continue
            if origin.is_independent:
                if caller.code is not Code.FRAMEWORK:  # LayerDrop only skips a layer
                    self._refuse("reads a random number")
                continue
            # A part without labels has no weight, so the loss may test whether a count is 0.
            is_threshold = caller.is_test and self._function != "__bool__"
            if origin.number and not origin.number.value % 1 and not is_threshold:
                self.flow.totals.read_counts.append(origin.number)
            else:
                self._refuse("reads the batch's values")

    def _note_size(self, tensor: Tensor, result: object) -> None:
        """The frameworks use the number of selected rows only to shape their tensors."""
        origin = self.flow.origin_of(tensor)
        if not (origin.selection or origin.obstacle):
            return
        is_other_size = isinstance(result, int) and result in tensor.shape[1:]
        if is_other_size and result != (origin.selection or Count(len(tensor))).value:
            return
        if (caller := self._callers.reader()) is None or caller.code is Code.FRAMEWORK:
            return
        if origin.selection:
            self.flow.totals.read_counts.append(origin.selection)
        else:  # such as that of the batch's distinct labels
            self._read_obstacle = self._read_obstacle or origin.obstacle

    def _note_mean(
        self, name: str, inputs: list[Tensor], kwargs: dict[str, Any], result: Tensor
    ) -> None:
        """Record the divisor of one of PyTorch's losses, which may be a number of native code."""
        origin = self.flow.origin_of(result)
        if origin.total is None:
            return
        origins = [self.flow.origin_of(one) for one in inputs]
        divisor = next((one.selection for one in origins if one.selection), None)
        if name in {"cross_entropy", "nll_loss"} and not inputs[1].is_floating_point():
            target, ignored = inputs[1], kwargs.get("ignore_index", IGNORED_LABEL)
            with private_torch.utils._python_dispatch._disable_current_modes():  # noqa: SLF001
                count = int((target != ignored).sum())
                weights = kwargs.get("weight")
                is_masked = weights is not None and len(weights.unique()) > 1
            is_masked |= ignored != IGNORED_LABEL or count < target.numel() or divisor is not None
            is_masked |= origins[1].content is ValueKind.EDITED
            # The tested samples may have equally many tokens, but later ones would be padded.
            is_masked |= self._has_padding and target.numel() > self._samples
            divisor = Count(count, is_masked)
        elif any(one.total for one in origins):
            return
        total = origin.total._replace(divisors=frozenset({divisor}))
        self.flow.set_origin(result, origin._replace(total=total))

    def obstacle(self, loss: Tensor, weights: list[Tensor], labels: list[float] | None) -> str:
        """Return why a loss is not proved, or "".

        It has returned the ``weights`` too, and ``labels`` has the number of each sample's labels.
        """
        origin = self.flow.origin_of(loss)
        if obstacle := origin.obstacle or self._read_obstacle:
            return obstacle
        if origin.total is None or len(set(origin.total.terms)) > 1:
            return "the loss does not have the same terms for each sample"
        totals = self.flow.totals
        returned = totals.canceled_counts | {self.flow.origin_of(one).number for one in weights}
        divisors = origin.total.divisors | (set(totals.read_counts) - returned)
        if labels is None:
            return OTHER_COUNT if any(one and one.is_masked for one in divisors) else ""
        is_weighted = all(one and math.isclose(one.value, sum(labels)) for one in divisors)
        return "" if is_weighted else OTHER_COUNT


def _generator_states(program: Program) -> dict[str, object]:
    """Return the states of the generators whose draws no operator shows."""
    own = [repr(one) for one in program.generators.states() if not torch.is_tensor(one)]
    numpy: Any = np.random.get_state()  # noqa: NPY002
    numpy = numpy[1].tobytes(), numpy[2:], entropy_state()
    return {"Python": random.getstate(), "NumPy": numpy, "its own generator": own}


def _sizes_of(tensor: Tensor) -> tuple[int, ...]:
    return () if tensor.is_nested else tuple(tensor.shape)


def traced_loss(program: Program, compute: Callable[[Batch], Any], traced: TracedBatch) -> Any:  # noqa: ANN401
    """Return the result of ``compute``, and add the findings on its operations to the structure."""
    batch, structure, callers = traced.batch, traced.structure, Callers(program.directory)
    field: LabelField | None = batch.slicing.labels if isinstance(batch, BatchSlice) else None
    labels = label_means.row_counts(batch.batch, field) if field else None
    trace = _Trace(callers, traced) if traced.is_group else None
    before = _generator_states(program)
    with ExitStack() as stack:
        if trace is not None:
            stack.enter_context(intercepting(trace.call))
            stack.enter_context(observing_operators(trace.observe))
        if traced.has_padding:
            lengths = PaddingTrace(callers, structure)
            stack.callback(lengths.finish)
            stack.enter_context(intercepting(lengths.call))
        found = compute(batch)
    loss: Any = found[0] if is_list_or_tuple(found) and found else found
    # Samples without labels may take a shortcut, and return a constant.
    if trace is None or not (torch.is_tensor(loss) and loss.requires_grad):
        return found
    origin = trace.flow.origin_of(loss)
    counts = set(filter(None, origin.total.divisors if origin.total else ()))
    evidence = set(origin.evidence)
    if field is not None and len(counts) > 1:
        # If all samples have equally many labels, then the counts of other masks may equal theirs.
        is_uneven = field.has_class_weights or len(set(labels or ())) > 1
        evidence.add(TraceEvidence("in its counts of labels", is_uneven))
    structure.has_label_mean |= bool(counts) and field is None
    for name, state in _generator_states(program).items():
        if state != before[name]:
            structure.add(f"the loss draws random numbers with {name}", ())
    weights = [found[1]] if is_pair(found) and torch.is_tensor(found[1]) else []
    structure.add(trace.obstacle(loss, weights, labels), evidence)
    return found
