"""Detects a script's access to gradients that are absent.

The user's process has no gradients while it follows a job. On a member, a step's own code has none
either, because greedw runs the backward pass after that code.

An access belongs to the script if any code other than PyTorch's and the framework's lies between it
and the optimizer's step or the training call. The names of the script's functions do not matter.
"""

import inspect
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from functools import partial
from types import FrameType
from typing import Any, Final

from greedw_p2p.adapters.own_code import is_own_module
from greedw_p2p.program_errors import ProgramError
from greedw_p2p.pytorch.tensors import Tensor, torch
from greedw_p2p.shipping.file_access import GREEDW_MODULES

USES_GRADIENTS: Final = "the step's own code uses gradients"
"""The cause with which a job fails. The script then computes that step itself."""

_UNRELATED_READERS: Final = ("torch._dynamo", "torch._functorch", "torch._subclasses")
"""Modules that read a parameter's gradient only to describe the parameter."""

_FRAMEWORKS: Final = frozenset({
    "accelerate", "contextlib", "lightning", "lightning_fabric", "lightning_utilities",
    "pytorch_lightning", "sentence_transformers", "torch", "transformers", "trl",
})  # fmt: skip
_WATCHERS: Final = frozenset({__name__, __name__.replace("gradient_access", "outdated_state")})
_ATTRIBUTES: Final = ("grad", "_grad")

Listener = Callable[[Tensor], None]
_LISTENERS: Final[list[Listener]] = []


class Accessor(Enum):
    """The code that has caused an access to a gradient or to the optimizer's state."""

    FRAMEWORK = auto()
    FRAMEWORK_RESET = auto()
    """The framework calls ``zero_grad``."""

    SCRIPT = auto()
    SCRIPT_RESET = auto()
    """The script calls a library's ``zero_grad``."""


def current_accessor() -> Accessor:
    """Return the accessor for the calling listener."""
    is_reset = is_export = False
    for frame in _callers():
        module, code = str(frame.f_globals.get("__name__")), frame.f_code
        package = module.partition(".")[0]
        is_unrelated = module.startswith(_UNRELATED_READERS) and not module.endswith(".eval_frame")
        if is_unrelated or code.co_qualname == "Module._apply":
            return Accessor.FRAMEWORK
        is_of_optimizer = isinstance(frame.f_locals.get("self"), torch.optim.Optimizer)
        if package in GREEDW_MODULES or (is_of_optimizer and code.co_name == "step"):
            break
        is_export |= is_of_optimizer and code.co_name == "state_dict"
        is_reset |= code.co_name == "zero_grad" and (is_of_optimizer or not is_own_module(module))
        if not is_of_optimizer and (package not in _FRAMEWORKS or is_own_module(module)):
            if _is_in_step(frame):  # a helper of the optimizer
                break
            return Accessor.SCRIPT_RESET if is_reset else Accessor.SCRIPT
    if is_export:  # a framework that saves a checkpoint needs the values too
        return Accessor.SCRIPT
    return Accessor.FRAMEWORK_RESET if is_reset else Accessor.FRAMEWORK


def _callers() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__") not in _WATCHERS:
            yield frame
        frame = frame.f_back


def _is_in_step(frame: FrameType | None) -> bool:
    """Return whether an optimizer's step has called a function, other than through a framework."""
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if isinstance(frame.f_locals.get("self"), torch.optim.Optimizer):
            return frame.f_code.co_name == "step"
        if package in GREEDW_MODULES or package in _FRAMEWORKS - {"torch"}:
            return False
        frame = frame.f_back
    return False


def listen(listener: Listener) -> None:
    """Call a function before each access to a parameter's gradient.

    The parameters keep their class, because the script may evaluate or copy its model.
    """

    def access(method: Callable[..., Any], parameter: Tensor, *value: object) -> Any:  # noqa: ANN401
        for one in tuple(_LISTENERS):
            one(parameter)
        return method(parameter, *value)

    for name in () if _LISTENERS else _ATTRIBUTES:
        own = getattr(torch.Tensor, name)
        get, put, delete = (partial(access, m) for m in (own.__get__, own.__set__, own.__delete__))
        setattr(torch.nn.Parameter, name, property(get, put, delete))
    _LISTENERS.append(listener)


def stop_listening(listener: Listener) -> None:
    """Undo ``listen``."""
    _LISTENERS.remove(listener)
    for name in () if _LISTENERS else _ATTRIBUTES:
        delattr(torch.nn.Parameter, name)


@contextmanager
def refusing_gradients() -> Generator[None]:
    """Return the context of a member's call of the loss, which must need no absent gradient.

    Raises:
        ProgramError: it has needed one, even if the script has caught the consequences.
    """
    uses: list[Tensor] = []

    def note(parameter: Tensor) -> None:
        is_absent = parameter.requires_grad and torch.Tensor.grad.__get__(parameter) is None
        if is_absent and not uses and current_accessor() is Accessor.SCRIPT:
            uses.append(parameter)

    listen(note)
    try:
        yield
    finally:
        stop_listening(note)
        if uses:
            raise ProgramError(USES_GRADIENTS)
