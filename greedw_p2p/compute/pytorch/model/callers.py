"""Finds the code that has called a PyTorch function in a traced loss."""

import inspect
import os
from collections.abc import Hashable, Iterator
from contextlib import AbstractContextManager
from enum import Enum, auto
from itertools import chain, filterfalse, takewhile
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple

from greedw_p2p.compute.programs.type_guards import is_list_or_tuple, is_mapping
from greedw_p2p.compute.programs.value_uses import ValueUse, is_own_code, use_of
from greedw_p2p.compute.pytorch.tensors import Tensor, private_torch, torch

VALUE_READS: Final = frozenset({
    "__array__", "__bool__", "__contains__", "__float__", "__index__", "__int__", "allclose",
    "equal", "is_nonzero", "item", "numpy", "tolist",
})  # fmt: skip
"""The functions that turn a tensor's values into Python objects. ``Tensor.float`` is a cast."""

_SCALAR_TYPES: Final = frozenset({bool, float, int, str, type(None)})
_TRACING: Final = (
    "greedw_p2p.compute.pytorch.",
    "torch._tensor",
    "torch.overrides",
    "torch.utils.",
)
_FRAMEWORKS: Final = ("peft.", "transformers.", "trl.")

_ROW_WISE_MODULES: Final = (
    # They pack the rows without their padding.
    "torch.nn.modules.rnn",
    "torch.nn.utils.rnn",
    "transformers.modeling_flash_attention_utils",
    # They group the tokens by their experts, or into chunks.
    "transformers.integrations.moe",
    "trl.kernels.",
)
"""Library code that computes each row from that row alone, but rearranges the rows meanwhile."""

_REVIEWED_MODULES: Final = (
    *_ROW_WISE_MODULES,
    # They skip a mask of ones, or find the texts that are packed into a row.
    "transformers.masking_utils",
    "transformers.modeling_attn_mask_utils",
    "torch.nn.modules.transformer",
    # They check their arguments, or compute logged values.
    "torch.distributions.",
    "torchmetrics.",
    "greedw_p2p.",
)
_REVIEWED_FUNCTIONS: Final = frozenset({
    "_update_causal_mask",
    "gaussian_nll_loss",
    "warn_if_padding_and_no_attention_mask",
})  # fmt: skip
"""Library code whose reads leave each row's result as it is, whatever the other rows are."""


class Code(Enum):
    """The owner of the code that reads a value."""

    PROGRAM = auto()
    LIBRARY = auto()
    FRAMEWORK = auto()


class Caller(NamedTuple):
    """A caller, its instruction, and whether that decides a branch."""

    code: Code
    site: Hashable
    is_test: bool


class Callers:
    """Examines the call stack from within the handler of an intercepted call."""

    def __init__(self, directory: Path) -> None:
        """``directory`` has the program's own files."""
        self._directory: Final = directory

    def reader(self) -> Caller | None:
        """Return the caller that gets a value; None if the value cannot affect the loss."""
        inner, frames = _split_stack()
        outer = list(frames)
        if any(map(self._is_reviewed, (*inner, *outer[:1]))) or self._is_reported(outer):
            return None
        frame = outer[0]
        code = Code.FRAMEWORK if _module_of(frame).startswith(_FRAMEWORKS) else Code.LIBRARY
        code = Code.PROGRAM if self._is_own(frame) else code
        return Caller(code, (frame.f_code, frame.f_lasti), use_of(frame) is ValueUse.TESTED)

    def is_program(self) -> bool:
        """Return whether the program's own code has made the call itself."""
        return self._is_own(next(filterfalse(_is_tracing, _stack())))

    def is_row_wise(self) -> bool:
        """Return whether the call is a part of reviewed code that keeps the rows apart."""
        for frame in _stack():  # this runs for each operator, so it builds no lists
            if (module := _module_of(frame)).startswith(_ROW_WISE_MODULES):
                return True
            if not (module.startswith(("torch.", *_TRACING)) or _is_tracing(frame)):
                break
        return False

    def argument(self, name: str) -> object:
        """Return an argument of the function of PyTorch that has made the call, or None."""
        return next(filterfalse(_is_tracing, _stack())).f_locals.get(name)

    def place(self) -> str:
        """Return the line that has made the call, as in "in train.py, line 7"."""
        frame = next(_split_stack()[1])
        return f"in {os.path.basename(frame.f_code.co_filename)}, line {frame.f_lineno}"

    def _is_reported(self, frames: list[FrameType]) -> bool:
        """A library's function, such as a tokenizer's decode, returns what it reads."""
        use = ValueUse.RETURNED
        for frame in takewhile(lambda one: not _module_of(one).startswith("greedw_p2p."), frames):
            found = use_of(frame, is_further_result=use is ValueUse.FURTHER_RESULT)
            if found is ValueUse.REPORTED:
                return True
            use = found if self._is_own(frame) else use
            if use > ValueUse.RETURNED:
                return False
        return use is ValueUse.FURTHER_RESULT

    def _is_own(self, frame: FrameType) -> bool:
        return is_own_code(frame.f_code, self._directory)

    def _is_reviewed(self, frame: FrameType) -> bool:
        is_listed = frame.f_code.co_name in _REVIEWED_FUNCTIONS
        is_listed |= _module_of(frame).startswith(_REVIEWED_MODULES)
        return is_listed and not self._is_own(frame)


def name_of(function: Any) -> str:  # noqa: ANN401
    """Return the name of an intercepted function or property."""
    name: str = getattr(function, "__name__", "")
    return getattr(function.__self__, "__name__", "") if name == "__get__" else name


def tensors_in(*values: Any) -> list[Tensor]:  # noqa: ANN401
    """Return the tensors among a call's arguments or results, also those that bound a slice."""
    found: list[Tensor] = []
    for one in values:
        if type(one) in _SCALAR_TYPES:  # this function is a large part of a trace's time
            continue
        if isinstance(one, torch.Tensor):
            found.append(one)
        elif is_list_or_tuple(one):
            found += tensors_in(*one)
        elif isinstance(one, slice):
            found += tensors_in(one.start, one.stop)  # pyright: ignore[reportUnknownMemberType]
        elif is_mapping(one):
            found += tensors_in(*one.values())
    return found


def unintercepted() -> AbstractContextManager[object]:
    """Return a context for a trace's own calls, each of which would pass through all handlers."""
    context: AbstractContextManager[object] = private_torch._C.DisableTorchFunction()  # noqa: SLF001
    return context


def _split_stack() -> tuple[list[FrameType], Iterator[FrameType]]:
    """Return the innermost frames that are PyTorch's, and the others."""
    frames, inner = filterfalse(_is_tracing, _stack()), list[FrameType]()
    for frame in frames:
        if not _module_of(frame).startswith("torch."):
            return inner, chain([frame], frames)
        inner.append(frame)
    return inner[:-1], iter(inner[-1:])  # a thread of the autograd engine


def _stack() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def _module_of(frame: FrameType) -> str:
    name: str = frame.f_globals.get("__name__", "")
    return name


def _is_tracing(frame: FrameType) -> bool:
    """The frame that has begun the trace remains, as the end of the loss's own frames."""
    caller = frame.f_back
    if caller is not None and caller.f_code.co_qualname.startswith("intercepting."):
        return True  # another of greedw's handlers
    return _module_of(frame).startswith(_TRACING) and frame.f_code.co_name != "traced_loss"
