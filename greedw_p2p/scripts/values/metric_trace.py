"""Shows from its operations whether a metric can be combined from the parts of a batch.

Comparing a few samples with their parts proves little for a metric. An untrained model's accuracy
is often 0 in every part, and its precision is a plain mean as long as it predicts only one class.

A metric with a value per sample or token can be combined unless an operation has mixed the samples.
A single number must be a *linear form*: a constant plus multiples of sums over the samples. Its
factors then show whether it is a sum or a mean. Any other number needs the whole batch.
"""

from contextlib import AbstractContextManager
from enum import IntEnum
from typing import Any, Final, NamedTuple

from torch.utils.weak import WeakIdKeyDictionary

from greedw_p2p.compute.programs.batches import leaves_of_batch
from greedw_p2p.compute.programs.program import IGNORED_LABEL, Batch
from greedw_p2p.compute.pytorch.model.callers import VALUE_READS, name_of, tensors_in
from greedw_p2p.compute.pytorch.tensors import Tensor, flatten_arguments, intercepting, torch

_CASTS: Final = frozenset({
    "bfloat16", "clone", "contiguous", "cpu", "cuda", "data", "detach", "double", "float", "half",
    "to", "type_as",
})  # fmt: skip
_SHAPE_USES: Final = frozenset({"expand_as", "reshape_as", "view_as"})
"""Like the casts, they take no values from their second tensor."""

_SUMS: Final = frozenset({"count_nonzero", "nansum", "sum"})
_ADDITIONS: Final = frozenset({"add", "iadd", "isub", "radd", "rsub", "sub"})
_PRODUCTS: Final = frozenset({"imul", "mul", "rmul"})
_QUOTIENTS: Final = frozenset({"div", "idiv", "itruediv", "true_divide", "truediv"})
_LOSSES: Final = ("_loss", "cross_entropy", "cross_entropy_with_logits", "kl_div")
_ALONG_DIMENSION: Final = _SUMS | {
    "all", "amax", "amin", "any", "argmax", "argmin", "argsort", "cumsum", "log_softmax",
    "logsumexp", "max", "mean", "median", "min", "prod", "softmax", "sort", "std", "var",
}  # fmt: skip
_OVER_ALL_VALUES: Final = frozenset({"bincount", "corrcoef", "cov", "histc", "unique"})
_SIZE_READS: Final = frozenset({"len", "nelement", "numel", "shape", "size"})


class _Values(IntEnum):
    """The relation of a tensor's elements to the samples. A result has its inputs' highest."""

    PER_SAMPLE = 0
    """Each sample has the same number of elements."""

    SELECTED = 1
    """A mask has selected some of those, so only their sum is linear."""

    IRREGULAR = 2
    """They have another shape, and no reduction of them counts as linear."""

    MIXED = 3
    """An element may depend on several samples."""


class LinearForm(NamedTuple):
    """The magnitudes of a number's factors on its sums, and whether it adds a constant."""

    factors: tuple[float, ...] = ()
    has_constant: bool = False


_CONSTANT: Final = LinearForm(has_constant=True)
_Origin = _Values | LinearForm


class MetricTrace:
    """The origins of the tensors of one call of the loss."""

    def __init__(self, batch: Batch) -> None:
        leaves = [one for one in leaves_of_batch(batch) if one is not None]
        tensors = tensors_in(leaves)
        self._samples: Final = next((len(one) for one in tensors if one.ndim), 1)
        self._origins: Final[Any] = WeakIdKeyDictionary()
        self._has_batch_numbers = len(tensors) < len(leaves)
        """Whether Python has values of the batch, so that a number may be no constant."""

        for tensor in tensors:
            self._origins[tensor] = self._of_shape(tensor)

    def watching(self) -> AbstractContextManager[None]:
        """Return the context for the call."""
        context: AbstractContextManager[None] = intercepting(self._call)
        return context

    def form_of(self, metric: Tensor) -> LinearForm | None:
        """Return the form of the sum of a metric's elements; None if it needs the whole batch."""
        origin: _Origin | None = self._origins.get(metric)
        if metric.ndim:
            return None if origin is _Values.MIXED else LinearForm((1.0,))
        return self._form_of(metric)

    def _form_of(self, number: object) -> LinearForm | None:
        if isinstance(number, Tensor) and (number.ndim or number in self._origins):
            origin: _Origin | None = self._origins.get(number)
            return origin if isinstance(origin, LinearForm) else None
        return None if self._has_batch_numbers else _CONSTANT

    def _call(self, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:  # noqa: ANN401
        result = function(*args, **kwargs)
        inputs = tensors_in((args, kwargs))
        full_name = name_of(function)
        name = full_name.strip("_")
        if name in _CASTS | _SHAPE_USES:
            inputs = inputs[:1]
        origins: list[_Origin] = [self._origins[one] for one in inputs if one in self._origins]
        if not origins or name.endswith("_like") or name.startswith("new_"):
            return result
        is_size_read = name in _SIZE_READS and origins[0] is _Values.SELECTED
        if is_size_read or full_name in VALUE_READS - {"__bool__"}:
            self._has_batch_numbers = True
        for output in tensors_in(inputs[0] if name == "setitem" else result):
            if output.ndim:
                self._origins[output] = self._of_array(name, args, kwargs, output, origins)
            else:
                form = self._of_number(name, args, kwargs, origins)
                self._origins[output] = _Values.MIXED if form is None else form
        return result

    def _of_shape(self, tensor: Tensor) -> _Values:
        is_regular = not (tensor.is_nested or tensor.numel() % max(self._samples, 1))
        return _Values.PER_SAMPLE if is_regular else _Values.IRREGULAR

    def _of_array(
        self,
        name: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        output: Tensor,
        origins: list[_Origin],
    ) -> _Values:
        highest = _highest(origins)
        first, *others = tensors_in((args, kwargs))
        if name in _OVER_ALL_VALUES:
            return _Values.MIXED
        if name in _ALONG_DIMENSION and _has_first_dimension(first, args, kwargs):
            is_of_samples = highest is _Values.SELECTED or first.size(0) == self._samples
            return _Values.MIXED if is_of_samples else highest
        has_mask = name == "getitem" and any(one.dtype == torch.bool for one in others)
        is_search = name in {"argwhere", "nonzero"} or (name == "where" and not others)
        if has_mask or is_search or name == "masked_select" or highest is _Values.SELECTED:
            return max(highest, _Values.SELECTED)
        return max(highest, self._of_shape(output))

    def _of_number(
        self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any], origins: list[_Origin]
    ) -> LinearForm | None:
        inputs = tensors_in((args, kwargs))
        if inputs[0].ndim:
            return self._of_reduction(name, inputs, kwargs, _highest(origins))
        if name in _CASTS | _SUMS | {"mean", "neg", "squeeze"}:
            return self._form_of(inputs[0])
        return self._of_operator(name, args) if len(args) == 2 and not kwargs else None

    def _of_operator(self, name: str, args: tuple[Any, ...]) -> LinearForm | None:
        first, second = map(self._form_of, args)
        if name in _ADDITIONS and type(args[1]) is int and not args[1]:  # the start of sum()
            return first
        if first is None or second is None:
            return None
        if name in _ADDITIONS:
            has_constant = first.has_constant or second.has_constant
            return LinearForm(first.factors + second.factors, has_constant)
        # A factor of 0 would hide whether its term is a sum or a mean.
        if name in _PRODUCTS and first is _CONSTANT and args[0]:
            return _scaled(second, float(args[0]))
        if name in _PRODUCTS | _QUOTIENTS and second is _CONSTANT and args[1]:
            return _scaled(first, float(args[1]) ** (1 if name in _PRODUCTS else -1))
        return None

    def _of_reduction(
        self, name: str, inputs: list[Tensor], kwargs: dict[str, Any], values: _Values
    ) -> LinearForm | None:
        reduction = kwargs.get("reduction") if name.endswith(_LOSSES) else name
        if reduction in _SUMS and values <= _Values.SELECTED:
            return LinearForm((1.0,))
        if values is not _Values.PER_SAMPLE:
            return None
        if reduction == "batchmean":
            return LinearForm((1 / len(inputs[0]),))
        if reduction != "mean" or (
            name in {"cross_entropy", "nll_loss"} and _may_ignore(inputs, kwargs)
        ):
            return None
        return LinearForm((1 / inputs[0].numel(),))


def _highest(origins: list[_Origin]) -> _Values:
    return max(_Values.MIXED if isinstance(one, LinearForm) else one for one in origins)


def _scaled(form: LinearForm, factor: float) -> LinearForm:
    return LinearForm(tuple(abs(one * factor) for one in form.factors), form.has_constant)


def _has_first_dimension(tensor: Tensor, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    dimensions = flatten_arguments((args[1:2], kwargs.get("dim"), kwargs.get("axis")))
    return tensor.ndim > 0 and any(type(one) is int and not one % tensor.ndim for one in dimensions)


def _may_ignore(inputs: list[Tensor], kwargs: dict[str, Any]) -> bool:
    """Return whether a cross-entropy may divide by another number than that of its samples."""
    target = inputs[1]
    if target.is_floating_point():
        return False
    if kwargs.get("weight") is not None or kwargs.get("ignore_index") != IGNORED_LABEL:
        return True
    return bool((target == IGNORED_LABEL).any())
