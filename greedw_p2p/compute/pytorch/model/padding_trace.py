"""Finds the code of a loss that can treat a sample differently if it has other padding.

Comparing passes shows only what happens at their lengths. A branch may need any other length, so
the trace looks for the branch itself:

- The program's own code gets each size as a ``_Length``, which notes its comparisons. A comparison
  is a branch on the padding if its size differs between two traced passes.
- Any code may read positions, or reduce them to one number, as LongRoPE takes the largest.
- A convolution or a pooling layer combines the last values with the padding.
- The bounds of a random draw may depend on the length, as those of NEFTune do.
"""

import operator
from collections.abc import Callable, Hashable
from typing import Any, Final, Self

from torch.utils.weak import WeakIdKeyDictionary

from greedw_p2p.compute.programs.observations import LossStructure
from greedw_p2p.compute.pytorch.model.callers import (
    VALUE_READS,
    Callers,
    Code,
    name_of,
    tensors_in,
    unintercepted,
)
from greedw_p2p.compute.pytorch.model.fixed_draws import RANDOM_FUNCTIONS
from greedw_p2p.compute.pytorch.tensors import Tensor, flatten_arguments, torch

_SHAPE_READS: Final = frozenset({"nelement", "numel", "shape", "size"})
_ARITHMETIC: Final = ("add", "sub", "mul", "floordiv", "radd", "rsub", "rmul", "rfloordiv", "neg")
_BRANCHES: Final = ("eq", "ne", "lt", "le", "gt", "ge", "mod", "and", "hash")


class PaddingTrace:
    """The uses of lengths in one call of the loss."""

    def __init__(self, callers: Callers, structure: LossStructure) -> None:
        self._callers: Final = callers
        self._structure: Final = structure
        self._positions: Final[Any] = WeakIdKeyDictionary()
        """The tensors that are computed only from ranges and single numbers."""

        self._length: Final = _length_type(self._note)
        self._sizes: dict[Hashable, set[Hashable]] | None = {}
        """The sizes by their places; None after the call, because the program may keep a length."""

    def finish(self) -> None:
        """Add the sizes of the call to the structure."""
        for site, sizes in (self._sizes or {}).items():
            self._structure.sizes.setdefault(site, set()).add(frozenset(sizes))
        self._sizes = None

    def call(self, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:  # noqa: ANN401
        """Call a PyTorch function, and note its use of lengths."""
        result, name = function(*args, **kwargs), name_of(function)
        if name in _SHAPE_READS:
            return self._traced_size(result) if self._callers.is_program() else result
        inputs = tensors_in(*args, *kwargs.values())
        if name == "__len__" and inputs[0].ndim == 1 and self._is_length(result):
            if self._callers.is_program():
                self._note(result)  # len() would drop the type
        elif name == "tensor" and args and isinstance(args[0], self._length):
            self._note(args[0].origin)
        elif (name.startswith("conv") or "pool" in name) and inputs:
            self._note_window(inputs[0])
        elif name in RANDOM_FUNCTIONS:
            self._note_bounds(args, kwargs)
        with unintercepted():
            arrays = [one for one in inputs if one.ndim]
        if name != "arange" and not (arrays and all(one in self._positions for one in arrays)):
            return result
        outputs = tensors_in(result)
        if name in VALUE_READS or any(not one.ndim for one in outputs):
            self._structure.reads_positions |= self._callers.reader() is not None
        for output in outputs:
            self._positions[output] = True
        return result

    def _is_length(self, size: int) -> bool:
        return size != self._structure.samples

    def _traced_size(self, size: Any) -> object:  # noqa: ANN401
        if isinstance(size, torch.Size):
            return torch.Size(list[Any](map(self._traced_size, size)))
        return self._length(size, size) if type(size) is int and self._is_length(size) else size

    def _note(self, size: Hashable) -> None:
        if self._sizes is not None and (caller := self._callers.reader()) is not None:
            self._sizes.setdefault(caller.site, set()).add(size)

    def _note_window(self, values: Tensor) -> None:
        """The frameworks' models mask their windows, which the comparisons confirm."""
        if (caller := self._callers.reader()) is not None and caller.code is not Code.FRAMEWORK:
            self._note(tuple(values.shape[2:]))

    def _note_bounds(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        values = flatten_arguments((args, kwargs))
        bounds = [one for one in values if type(one) is float or getattr(one, "ndim", None) == 0]
        self._note(tuple(map(float, bounds)))


def _length_type(note: Callable[[Hashable], None]) -> Any:  # noqa: ANN401
    """Return a type of integers that pass the sizes from which they stem to ``note``."""

    class _Length(int):
        origin: Hashable

        def __new__(cls, value: int, origin: Hashable) -> Self:
            length = super().__new__(cls, value)
            length.origin = origin
            return length

        def __reduce__(self) -> tuple[type[int], tuple[int]]:
            return int, (operator.index(self),)

    def origin_of(operands: tuple[Any, ...]) -> Hashable:
        origins = [one.origin for one in operands if isinstance(one, _Length)]
        return origins[0] if len(origins) == 1 else hash(tuple(origins))

    def arithmetic(compute: Callable[..., Any]) -> Callable[..., Any]:
        def traced(*operands: Any) -> object:  # noqa: ANN401
            result = compute(*operands)
            return _Length(result, origin_of(operands)) if type(result) is int else result

        return traced

    def branch(compute: Callable[..., Any]) -> Callable[..., Any]:
        def traced(*operands: Any) -> object:  # noqa: ANN401
            # Two equal sizes, as of a tensor and its mask, are equal at any length.
            equal = [one for one in operands if isinstance(one, _Length)]
            if len(equal) < 2 or not int.__eq__(*equal):
                note(origin_of(operands))
            return compute(*operands)

        return traced

    wrappers = dict.fromkeys(_ARITHMETIC, arithmetic) | dict.fromkeys(_BRANCHES, branch)
    for name, wrap in wrappers.items():
        setattr(_Length, f"__{name}__", wrap(getattr(int, f"__{name}__")))
    return _Length
