"""Derives the sample map of an operator's result from those of its operands.

The operators are PyTorch's kernels, to which all its functions and modules reduce. One that has no
rule here counts as combining its samples.

Rows may be selected only by a mask or by *positions*: the results of ``arange`` and ``nonzero``.
Any other index could select another sample's row later, whatever its values are now.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.compute.pytorch.model.callers import tensors_in
from greedw_p2p.compute.pytorch.model.sample_maps import (
    CONSTANT,
    SEVERAL,
    SampleMap,
    joined,
    joined_along,
    joined_at,
    uniform,
)
from greedw_p2p.compute.pytorch.tensors import Tensor, torch

SUMS: Final = frozenset({"count_nonzero", "mean", "nansum", "sum"})
LOSSES: Final = frozenset({
    "binary_cross_entropy", "binary_cross_entropy_with_logits", "dot", "huber_loss", "mse_loss",
    "nll_loss2d_forward", "nll_loss_forward", "multi_margin_loss", "smooth_l1_loss",
    "soft_margin_loss",
})  # fmt: skip
"""Their rules give the map before the reduction."""

_ELEMENTWISE: Final = LOSSES | {
    "bernoulli", "bucketize", "celu", "complex", "elu", "fill", "floor_divide", "full_like", "gelu",
    "hardshrink", "hardsigmoid", "hardswish", "hardtanh", "leaky_relu", "log_sigmoid_forward",
    "masked_fill", "mish", "native_dropout", "normal", "ones_like", "poisson", "polar",
    "prelu_kernel", "rand_like", "randn_like", "rrelu_with_noise", "rsub", "softplus", "softshrink",
    "threshold", "to_copy", "uniform", "where", "zero", "zeros_like",
}  # fmt: skip
"""Not every release tags these as pointwise."""

_ALONG_DIMENSIONS: Final = SUMS | {
    "all", "amax", "amin", "aminmax", "any", "argmax", "argmin", "cummax", "cummin", "cumprod",
    "cumsum", "fft_c2c", "fft_c2r", "fft_r2c", "flip", "glu", "kthvalue", "linalg_cross",
    "linalg_vector_norm", "log_softmax", "log_softmax_backward_data", "logcumsumexp", "logsumexp",
    "max", "median", "min", "mode", "nanmedian", "norm", "prod", "roll", "rot90", "safe_softmax",
    "scatter", "scatter_add", "scatter_reduce", "slice_backward", "softmax",
    "softmax_backward_data", "sort", "std", "std_mean", "topk", "var", "var_mean",
}  # fmt: skip
_BY_FIRST_AXIS: Final = (
    "adaptive_avg_pool", "adaptive_max_pool", "affine_grid", "avg_pool", "channel_shuffle",
    "col2im", "convolution", "cudnn_grid_sampler", "grid_sampler", "im2col", "max_pool",
    "max_unpool", "native_group_norm", "pixel_shuffle", "pixel_unshuffle", "reflection_pad",
    "replication_pad", "scaled_dot_product", "thnn_fused", "upsample",
)  # fmt: skip
"""The prefixes of the operators that compute each entry of the first axis alone."""

_WEIGHTS: Final = frozenset({"bias", "boundaries", "running_mean", "running_var", "weight"})
_MASK_TYPES: Final = frozenset({torch.bool, torch.uint8})


class Operation(NamedTuple):
    """A call of an operator, with its arguments by name and one of its results."""

    name: str
    arguments: Mapping[str, Any]
    output: Tensor
    map_of: Callable[[Tensor], SampleMap]
    has_positions: Callable[[Tensor], bool]
    """Returns whether an index has positions, or is a mask that the batch or a draw has made."""

    @property
    def operands(self) -> list[Tensor]:
        """The tensors among the arguments."""
        return tensors_in(*self.arguments.values())

    @property
    def first(self) -> Tensor:
        """The first operand."""
        return self.operands[0]


def result_map(operation: Operation) -> SampleMap | None:
    """Return the map of a result, which has ``SEVERAL`` where samples meet; None if unknown."""
    rule = _rule_for(operation.name)
    try:
        found = None if rule is None else rule(operation)
    except (IndexError, ValueError):  # the rows of the operands do not correspond
        return None
    if found is None or operation.name in LOSSES:
        return found
    shape = operation.output.shape
    if found.size == 1:
        return found.reshape((1,) * len(shape))
    found = found.reshape((1,) * (len(shape) - found.ndim) + found.shape)
    pairs = zip(found.shape, shape, strict=False)
    return found if found.ndim == len(shape) and all(a in {1, b} for a, b in pairs) else None


def has_rule(name: str) -> bool:
    """Return whether an operator's effect on samples is known."""
    return _rule_for(name) is not None


def is_elementwise(name: str) -> bool:
    """Return whether an operator computes each element from the same one of its operands."""
    return _rule_for(name) is _elementwise


def reads_indices(name: str) -> bool:
    """Return whether an operator's rule depends on values, and not only on shapes."""
    rules = _gathered, _indexed, _masked, _positions, _scattered_by_mask, _written_by_index
    return _rule_for(name) in rules


def is_mask(index: Tensor) -> bool:
    """Return whether an index selects the places at which it is true."""
    return index.dtype in _MASK_TYPES


@cache
def _rule_for(name: str) -> Callable[[Operation], SampleMap | None] | None:
    if name in _RULES:
        return _RULES[name]
    if name in _ALONG_DIMENSIONS:
        return _along_dimensions
    if name.startswith(_BY_FIRST_AXIS) and not name.endswith("backward"):
        return lambda operation: _by_leading_axes(operation, 1)
    packet: Any = getattr(torch.ops.aten, name, None)
    overloads = [] if packet is None else [getattr(packet, one) for one in packet.overloads()]
    is_pointwise = any(torch.Tag.pointwise in one.tags for one in overloads)
    return _elementwise if is_pointwise or name in _ELEMENTWISE else None


def _elementwise(operation: Operation) -> SampleMap | None:
    return joined(map(operation.map_of, operation.operands))


def _has_constant_weights(operation: Operation) -> bool:
    weights = tensors_in(*(operation.arguments.get(name) for name in _WEIGHTS))
    return all((operation.map_of(one) == CONSTANT).all() for one in weights)


def _along_dimensions(operation: Operation) -> SampleMap | None:
    arguments, ndim = operation.arguments, operation.first.ndim
    named = arguments.get("dim", arguments.get("dims"))
    axes = [named] if isinstance(named, int) else named or range(ndim)
    found = joined(joined_along(operation.map_of(one), axes) for one in operation.operands)
    return found if operation.output.ndim == ndim else found.squeeze(tuple(axes))


def _by_leading_axes(operation: Operation, count: int) -> SampleMap | None:
    """Return the map for an operator that combines all other axes."""
    if not _has_constant_weights(operation):
        return None
    maps = (operation.map_of(one) for one in operation.operands)
    leading = [joined_along(one, range(count, one.ndim)) for one in maps]
    ones = (1,) * (operation.output.ndim - count)
    return joined(one.reshape(one.shape[:count] + ones) for one in leading)


def _by_trailing_axes(count: int) -> Callable[[Operation], SampleMap | None]:
    return lambda operation: _by_leading_axes(operation, operation.first.ndim - count)


def _normalized(operation: Operation) -> SampleMap | None:
    return _by_trailing_axes(len(operation.arguments["normalized_shape"]))(operation)


def _batch_normalized(operation: Operation) -> SampleMap | None:
    """Instance normalization is this operator too, with the samples among its channels."""
    found = operation.map_of(operation.first)
    if operation.arguments.get("training"):
        found = joined_along(found, (0, *range(2, found.ndim)))
    return found if _has_constant_weights(operation) else None


def _padded(operation: Operation) -> SampleMap | None:
    pad = operation.arguments["pad"]
    axes = {-1 - at // 2 for at, amount in enumerate(pad) if amount}
    return joined_along(operation.map_of(operation.first), axes)


def _product(operation: Operation) -> SampleMap | None:
    *added, left, right = map(operation.map_of, operation.operands)
    left = joined_along(left, [-1])
    if right.ndim == 1:
        return joined([*added, left[..., 0], joined_along(right, [0])])
    return joined([*added, left, joined_along(right, [-2])])


def _distances(operation: Operation) -> SampleMap | None:
    left, right = (joined_along(operation.map_of(one), [-1]) for one in operation.operands)
    return joined([left, right.swapaxes(-1, -2)])


def _membership(operation: Operation) -> SampleMap | None:
    elements = map(operation.map_of, tensors_in(operation.arguments.get("elements")))
    tested = map(operation.map_of, tensors_in(operation.arguments.get("test_elements")))
    return joined([*elements, *(joined_along(one, range(one.ndim)).squeeze() for one in tested)])


def _class_loss(operation: Operation) -> SampleMap | None:
    scores, target = map(operation.map_of, operation.operands[:2])
    classes = min(1, scores.ndim - 1)
    found = joined([joined_along(scores, [classes]).squeeze(classes), target])
    return found if _has_constant_weights(operation) else None


def _concatenated(operation: Operation) -> SampleMap | None:
    axis, parts = operation.arguments["dim"], [one for one in operation.operands if one.numel()]
    maps = [operation.map_of(one) for one in parts]
    if operation.name == "stack":
        maps, sizes = [np.expand_dims(one, axis) for one in maps], [1] * len(maps)
    else:
        sizes = [one.shape[axis] for one in parts]
    merged = joined(joined_along(one, [axis]) for one in maps)
    if not (merged == SEVERAL).any():
        return merged
    shape, expanded = list(merged.shape), list[SampleMap]()
    for one, size in zip(maps, sizes, strict=True):
        shape[axis] = size
        expanded.append(np.broadcast_to(one, shape))
    return np.concatenate(expanded, axis)


def _repeated(operation: Operation) -> SampleMap | None:
    found, repeats = operation.map_of(operation.first), operation.arguments["repeats"]
    found = found.reshape((1,) * (len(repeats) - found.ndim) + found.shape)
    counts = zip(found.shape, repeats, strict=True)
    return np.tile(found, [count if size > 1 else 1 for size, count in counts])


def _gathered(operation: Operation) -> SampleMap | None:
    axis, index = operation.arguments["dim"], operation.arguments["index"]
    source = operation.map_of(operation.first)
    if operation.has_positions(index) and source.shape[axis] > 1:
        source = np.take_along_axis(source, _values_of(index), axis)
    else:
        source = joined_along(source, [axis])
    return joined([source, operation.map_of(index)])


def _selected_by(mask: Tensor, samples: SampleMap) -> SampleMap:
    chosen, samples = np.broadcast_arrays(_values_of(mask) != 0, samples)
    return samples[chosen]


def _positions(operation: Operation) -> SampleMap | None:
    return _selected_by(operation.first, operation.map_of(operation.first))[:, None]


def _masked(operation: Operation) -> SampleMap | None:
    source, mask = operation.operands
    samples = joined([operation.map_of(source), operation.map_of(mask)])
    return _selected_by(mask.expand(np.broadcast_shapes(source.shape, mask.shape)), samples)


def _scattered_by_mask(operation: Operation) -> SampleMap | None:
    target, mask, source = operation.operands
    found = joined([operation.map_of(target), operation.map_of(mask)])
    expected = _selected_by(mask.expand(target.shape), found)
    given = np.broadcast_to(operation.map_of(source), source.shape)
    return found if np.array_equal(expected, given.ravel()) else None


def _values_of(tensor: Tensor) -> NDArray[Any]:
    values: NDArray[Any] = tensor.detach().cpu().numpy()
    return values


class _Index(NamedTuple):
    """The positions that an index has for each axis, or None for an axis with other indices."""

    keys: dict[int, NDArray[np.intp] | None]
    samples: SampleMap
    """The map of the indices themselves, aligned with the selected elements."""

    def select(self, values: NDArray[Any]) -> NDArray[Any]:
        """Index an array that has size 1 along the axes without positions."""
        first = np.zeros((1,) * (self.samples.ndim - values.ndim + len(self.keys)), np.intp)
        keys = {
            axis: first if key is None or values.shape[axis] == 1 else key + first
            for axis, key in self.keys.items()
        }
        return np.asarray(values[tuple(keys.get(at, slice(None)) for at in range(values.ndim))])


def _index_of(operation: Operation) -> _Index:
    arguments, ndim = operation.arguments, operation.first.ndim
    indices: Sequence[Tensor | None]
    if operation.name == "embedding":
        indices = [arguments["indices"]]
    elif "dim" in arguments:
        indices = [*[None] * (arguments["dim"] % max(ndim, 1)), arguments["index"].reshape(-1)]
    else:
        indices = arguments["indices"]
    keys: dict[int, NDArray[np.intp] | None] = {}
    maps, axis = list[SampleMap](), 0
    for index in indices:
        if index is None:
            axis += 1
            continue
        samples, has_positions = operation.map_of(index), operation.has_positions(index)
        maps.append(_selected_by(index, samples) if is_mask(index) else samples)
        arrays = _values_of(index).nonzero() if is_mask(index) else [_values_of(index)]
        for array in arrays:
            keys[axis] = array if has_positions else None
            axis += 1
    found = joined(maps)
    before = min(keys) if max(keys) - min(keys) < len(keys) else 0
    after = ndim - len(keys) - before
    return _Index(keys, found.reshape((1,) * before + found.shape + (1,) * after))


def _indexed(operation: Operation) -> SampleMap | None:
    index = _index_of(operation)
    others = [axis for axis, key in index.keys.items() if key is None]
    source = joined_along(operation.map_of(operation.first), others)
    return joined([index.select(source), index.samples])


def _written_by_index(operation: Operation) -> SampleMap | None:
    index, target, arguments = _index_of(operation), operation.first, operation.arguments
    values = tensors_in(arguments.get("values"), arguments.get("source"), arguments.get("value"))
    written = joined([index.samples, *map(operation.map_of, values)])
    others = [axis for axis, key in index.keys.items() if key is None]
    maps = [joined_along(operation.map_of(target), others)]
    axis = 0
    for one in arguments.get("indices", ()):
        covered = one.ndim if one is not None and is_mask(one) else 1
        if one is not None and is_mask(one):  # it also decides which elements keep their values
            mask = operation.map_of(one)
            maps.append(mask.reshape(mask.shape + (1,) * (target.ndim - axis - covered)))
        axis += covered
    needs_size = [
        index.keys[at] is not None if at in index.keys else size in written.shape
        for at, size in enumerate(target.shape)
    ]
    shape = [size if needs else 1 for size, needs in zip(target.shape, needs_size, strict=True)]
    found = joined([*maps, np.broadcast_to(uniform(CONSTANT, target.ndim), shape)])
    return joined_at(found, index.select(np.arange(found.size).reshape(found.shape)), written)


_RULES: Final[Mapping[str, Callable[[Operation], SampleMap | None]]] = {
    **dict.fromkeys(("addmm", "addmv", "baddbmm", "bmm", "mm", "mv", "int_mm"), _product),
    **dict.fromkeys(("cat", "stack"), _concatenated),
    **dict.fromkeys(("cdist_forward", "euclidean_dist"), _distances),
    **dict.fromkeys(("cudnn_batch_norm", "miopen_batch_norm"), _batch_normalized),
    **dict.fromkeys(("embedding", "index", "index_select", "unsafe_index"), _indexed),
    **dict.fromkeys(("fused_rms_norm", "native_layer_norm"), _normalized),
    **dict.fromkeys(("index_add", "index_copy", "index_fill", "index_put"), _written_by_index),
    **dict.fromkeys(("multi_margin_loss", "nll_loss2d_forward", "nll_loss_forward"), _class_loss),
    **dict.fromkeys(("linalg_solve_triangular", "tril", "triu"), _by_trailing_axes(2)),
    "constant_pad_nd": _padded,
    "copy": lambda operation: operation.map_of(operation.arguments["src"]),
    "gather": _gathered,
    "isin": _membership,
    "masked_scatter": _scattered_by_mask,
    "masked_select": _masked,
    "multinomial": _by_trailing_axes(1),
    "native_batch_norm": _batch_normalized,
    "nonzero": _positions,
    "repeat": _repeated,
}
