"""Splits a loss that is a mean over labels, such as unpadded tokens or weighted classes.

A part of a batch contributes its own mean times its fraction of the batch's labels. That fraction
is counted in a field of the collated batch, so the machines need no further exchange. The autograd
graph shows the number by which a loss was divided. That number identifies the field, and confirms
the count of every part.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from typing import Any, Final, NamedTuple

from greedw_p2p.compute.programs.batches import SlicingError
from greedw_p2p.compute.programs.program import IGNORED_LABEL, Batch
from greedw_p2p.compute.pytorch.tensors import Tensor, flatten_arguments, torch
from greedw_p2p.description.program_settings import ZERO_LOSS, LabelField

_ELEMENTWISE: Final = frozenset({"Add", "Clone", "Mul", "Neg", "Sub", "ToCopy"})
_MEAN_REDUCTION: Final = 1
_HALF_ROUNDING: Final = 2e-2
_USUAL_IGNORED: Final = (IGNORED_LABEL, 0)
_DEPTH_MAX: Final = 16
"""Scalar operations between a mean and the loss. A loop over samples can chain thousands."""


@dataclass(frozen=True, slots=True)
class _Divisor:
    """A number by which a term of a loss was divided. Only a cross-entropy has a ``target``."""

    value: Tensor
    target: Tensor | None = None
    ignored: int = 0
    class_weights: Tensor | None = None

    def equals(self, count: float) -> bool:
        is_half = self.value.dtype in {torch.float16, torch.bfloat16}
        tolerance = _HALF_ROUNDING if is_half else 1e-5 if self.class_weights is None else 1e-3
        return math.isclose(float(self.value), count, rel_tol=tolerance)

    def may_weigh(self, total: float) -> bool:
        """Return whether this could be a sum of class weights, and not a count of equal value."""
        is_count = self.class_weights is None and (
            self.target is not None or not self.value.is_floating_point()
        )
        return not is_count and self.equals(total)


class TermCounts(NamedTuple):
    """The number of a loss's terms, and of those that some count does not divide."""

    total: int = 0
    undivided: int = 0


def count_terms(loss: Tensor, count: float) -> TermCounts:
    """Count a loss's terms before its backward pass. A sum that ``count`` divides is one term.

    A larger divisor counts too, because label smoothing multiplies the count by the classes.
    """
    smallest = count * (1 - _HALF_ROUNDING)
    total = undivided = 0
    pending: list[Any] = [] if loss.grad_fn is None else [loss.grad_fn]
    seen: set[object] = set()
    while pending:
        node = pending.pop()
        name = node.name().partition("Backward")[0]
        divisor = node._saved_other if name == "Div" else None  # noqa: SLF001
        is_divided = divisor is not None and bool(torch.as_tensor(divisor >= smallest).all())
        # Compiled code has no graph. The checks see its terms, because they run it uncompiled.
        if is_divided or name == "CompiledFunction":
            total += 1
        elif name in _ELEMENTWISE | {"Div", "Stack"} or _combines_scalars(node, name):
            inputs = {one for one, _ in node.next_functions if one is not None}
            pending += inputs - seen
            seen |= inputs
        else:
            total += 1
            undivided += 1
    return TermCounts(total, undivided)


def _combines_scalars(node: Any, name: str) -> bool:  # noqa: ANN401
    if name not in {"Mean", "Sum"}:
        return False
    is_stacked: bool = node.next_functions[0][0].name().startswith("Stack")
    return is_stacked or node._saved_self_sym_sizes == ()  # noqa: SLF001


def is_divided_by(loss: Tensor, count: Tensor) -> bool:
    """Return whether a term of a loss was divided by this tensor, and not by an equal one."""
    divisors = (one.value for term in _terms(loss.grad_fn) for one in term)
    return any(one.data_ptr() == count.data_ptr() for one in divisors)


def find_labels(batch: Batch, loss: Tensor) -> LabelField | None:
    """Return the field over which a loss seems to be a mean, before the loss's backward pass."""
    terms = list(_terms(loss.grad_fn))
    divisors = [divisor for term in terms for divisor in term]
    candidates = list(
        _candidates(batch, [one.ignored for one in divisors if one.target is not None])
    )
    for divisor, (field, labels) in product(divisors, candidates):
        if divisor.target is None or labels.numel() != divisor.target.numel():
            continue
        kept, target = labels[labels != field.ignored], divisor.target.to(labels.device)
        if not torch.equal(kept.long(), target[target != divisor.ignored].long()):
            continue
        if divisor.class_weights is None:
            return field
        # Samples without a rare class would not show that another term has a different divisor.
        if all(any(one.may_weigh(float(divisor.value)) for one in term) for term in terms):
            return LabelField(
                field.index, field.ignored, field.first_column, has_class_weights=True
            )
    for field, labels in candidates:
        count = _count(labels, field, None)
        if 1 < count < labels.numel() and any(
            one.class_weights is None and one.equals(count) for one in divisors
        ):
            return field
    return None


def is_uneven(batch: Batch, field: LabelField) -> bool:
    """Return whether the samples of this batch or of a later one may differ in their weight.

    Sequences may differ in their length. ``unlabeled.py`` handles a late ``IGNORED_LABEL``.
    """
    labels = labels_in(batch, field)
    is_masked = field.ignored != IGNORED_LABEL or bool((labels == field.ignored).any())
    return field.has_class_weights or is_masked or labels.ndim == 2


def row_counts(batch: Batch, field: LabelField) -> list[float]:
    """Return the number of labels of each sample."""
    return [_count(row, field, None) for row in labels_in(batch, field)]


def labels_in(batch: Batch, field: LabelField) -> Tensor:
    """Return a copy of a batch's labels, which the loss may overwrite; raises SlicingError."""
    labels: Any = dict(enumerate(flatten_arguments(batch))).get(field.index)
    if not isinstance(labels, torch.Tensor) or labels.ndim <= field.first_column:
        raise SlicingError("a batch has other fields than the first one")
    return (labels[:, field.first_column :] if field.first_column else labels).clone()


def weighted_loss(loss: Tensor, labels: Tensor, field: LabelField, rows: range) -> Tensor:
    """Scale the loss of some rows, so that the mean over a batch's samples is the batch's loss.

    Raises:
        SlicingError: the loss was not divided by the count of these labels.
    """
    divisors = [divisor for term in _terms(loss.grad_fn) for divisor in term]
    weights = next((one.class_weights for one in divisors if one.class_weights is not None), None)
    count, total = (_count(one, field, weights) for one in (labels[rows.start : rows.stop], labels))
    decisive = [one.equals(count) for one in divisors if one.target is not None]
    is_confirmed = all(decisive) and any(one.equals(count) for one in divisors)
    if not is_confirmed and (count or float(loss.detach())):
        raise SlicingError("the loss is no longer a mean over the labels of its batch")
    if not total:
        return without_empty_mean(loss)
    return loss * (count / total * len(labels) / len(rows)) if count else torch.zeros_like(loss)


def without_empty_mean(loss: Tensor) -> Tensor:
    """Replace a mean over no labels by ``-ZERO_LOSS``, and keep its gradient.

    The mean is NaN, which would fail the job, whereas the script alone takes the step.
    """
    if loss.isnan() and any(divisor.equals(0) for term in _terms(loss.grad_fn) for divisor in term):
        loss = loss.float().clone()
        loss.data.fill_(-ZERO_LOSS)
    return loss


def _count(labels: Tensor, field: LabelField, class_weights: Tensor | None) -> float:
    is_kept = labels != field.ignored
    if class_weights is None:
        return float(is_kept.sum())
    return float(class_weights.float()[labels[is_kept].long()].sum())


def _candidates(batch: Batch, ignored: list[int]) -> Iterator[tuple[LabelField, Tensor]]:
    """Yield the possible fields with their tensors. Labels usually follow the inputs."""
    values: list[Any] = list(flatten_arguments(batch))
    for index, tensor in reversed(list(enumerate(values))):
        is_dense = isinstance(tensor, torch.Tensor) and tensor.layout == torch.strided
        if not is_dense or tensor.is_nested or tensor.is_complex() or not tensor.ndim:
            continue
        # The loss may replace a padding token, with which most rows end, by the ignored index.
        has_tokens = tensor.ndim == 2 and tensor.dtype == torch.int64 and tensor.numel()
        padding = [int(tensor[:, -1].cpu().mode().values)] if has_tokens else []
        for value in dict.fromkeys([*ignored, *_USUAL_IGNORED, *padding]):
            yield LabelField(index, value), tensor
            if tensor.ndim == 2:  # a language model does not predict the first token
                yield LabelField(index, value, 1), tensor[:, 1:]


def _terms(node: Any, depth: int = 0) -> Iterator[tuple[_Divisor, ...]]:  # noqa: ANN401
    """Yield the divisors of each term of a scalar, given its node in the autograd graph."""
    if node is None:
        return
    name: str = node.name().partition("Backward")[0] if depth < _DEPTH_MAX else ""
    inputs = [after for after, _ in node.next_functions]

    def saved(key: str) -> Any:  # noqa: ANN401
        return getattr(node, key, None)

    if name in {"NllLoss", "NllLoss2D"} and saved("_saved_reduction") == _MEAN_REDUCTION:
        unsigned = saved("_saved_ignore_index")
        ignored = (unsigned + 2**63) % 2**64 - 2**63
        total = saved("_saved_total_weight").detach()
        yield (_Divisor(total, saved("_saved_target"), ignored, saved("_saved_weight")),)
    elif name == "Div" and inputs[1:] in ([], [None]) and saved("_saved_other") is not None:
        divisor = _Divisor(torch.as_tensor(saved("_saved_other")))
        yield from ((*term, divisor) for term in _terms(inputs[0], depth + 1))
    elif name in _ELEMENTWISE or (name in {"Mean", "Sum"} and saved("_saved_self_sym_sizes") == ()):
        yield from (term for after in inputs for term in _terms(after, depth + 1))
    elif name == "Mean" and saved("_saved_self_sym_sizes"):
        yield (_Divisor(torch.tensor(math.prod(saved("_saved_self_sym_sizes")), device="cpu")),)
    else:
        yield ()
