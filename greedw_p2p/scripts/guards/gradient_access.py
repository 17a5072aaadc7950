"""Detects a script's access to gradients that are absent.

The user's process has no gradients while it follows a job. On a member, a step's own code has none
either, because greedw runs the backward pass after that code.

An access belongs to the script if any code other than PyTorch's and the framework's lies between it
and the optimizer's step or the training call. The names of the script's functions do not matter.
"""

import inspect
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from enum import Enum, auto
from types import CodeType, FrameType
from typing import Any, Final, NamedTuple

from greedw_p2p.compute import patches
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.pytorch.tensors import Tensor, private_torch, torch
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES
from greedw_p2p.errors import Cause
from greedw_p2p.scripts.objects.contents import is_a
from greedw_p2p.scripts.script_code.own_code import is_own_module

USES_GRADIENTS: Final = "the step's own code uses gradients"
"""A running script of release 0.5.0 recognizes the failure by this text."""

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


class _Function(NamedTuple):
    """The properties of a function on the stack."""

    is_unrelated: bool
    is_boundary: bool
    """Whether it is greedw's or an optimizer's step, so that its callers do not matter."""

    is_of_optimizer: bool
    is_of_framework: bool
    is_of_script: bool
    """Whether it belongs to the script, or to a library that is no framework."""

    is_reset: bool
    is_export: bool


_FUNCTIONS: Final[dict[int, tuple[CodeType, _Function | None]]] = {}
"""By the id of the code, because each step makes thousands of look-ups, and the hash of a code
object is not cached. None stands for the functions that watch the access."""


def current_accessor() -> Accessor:
    """Return the accessor for the calling listener."""
    is_reset = is_export = is_script = False
    frame = inspect.currentframe()
    while frame is not None:
        if (known := _FUNCTIONS.get(id(frame.f_code))) is None:
            known = _FUNCTIONS[id(frame.f_code)] = frame.f_code, _function_of(frame)
        frame, function = frame.f_back, known[1]
        if function is None:
            continue
        if is_script:
            if function.is_boundary or function.is_of_framework:
                # A function below an optimizer's step is a helper of that optimizer.
                is_script = not (function.is_boundary and function.is_of_optimizer)
                break
        elif function.is_unrelated:
            return Accessor.FRAMEWORK
        elif function.is_boundary:
            break
        else:
            is_export |= function.is_export
            is_reset |= function.is_reset
            is_script = function.is_of_script
    if is_script:
        return Accessor.SCRIPT_RESET if is_reset else Accessor.SCRIPT
    if is_export:  # a framework that saves a checkpoint needs the values too
        return Accessor.SCRIPT
    return Accessor.FRAMEWORK_RESET if is_reset else Accessor.FRAMEWORK


def _function_of(frame: FrameType) -> _Function | None:
    module, code = str(frame.f_globals.get("__name__")), frame.f_code
    if module in _WATCHERS:
        return None
    package, is_own = module.partition(".")[0], is_own_module(module)
    is_of_optimizer = is_a(frame.f_locals.get("self"), torch.optim.Optimizer)
    # The compiler's eval_frame also wraps an optimizer's methods.
    is_compiler = module.startswith(_UNRELATED_READERS) and not module.endswith(".eval_frame")
    is_known = package in _FRAMEWORKS and not is_own
    return _Function(
        is_unrelated=is_compiler or code.co_qualname == "Module._apply",
        is_boundary=package in GREEDW_MODULES or (is_of_optimizer and code.co_name == "step"),
        is_of_optimizer=is_of_optimizer,
        is_of_framework=is_known and package not in {"contextlib", "torch"},
        is_of_script=not (is_known or is_of_optimizer),
        is_reset=code.co_name == "zero_grad" and (is_of_optimizer or not is_own),
        is_export=code.co_name == "state_dict" and is_of_optimizer,
    )


class _Interceptor:
    """Passes the accesses to gradients to the listeners, except the framework's ordinary ones.

    A framework reads all gradients in one loop, so the stack is examined once per calling frame.
    """

    def __init__(self) -> None:
        self.has_watched_parameters = False
        self._framework_frame: FrameType | None = None
        self._patches: Final[list[patches.AttributePatch]] = []

    def update(self) -> None:
        """Replace or restore the parameters' attributes, after a change of their users."""
        self._framework_frame = None
        is_needed = bool(_LISTENERS) or self.has_watched_parameters
        while self._patches and not is_needed:
            self._patches.pop().restore()
        for name in _ATTRIBUTES if is_needed and not self._patches else ():
            intercepted = self._property_for(getattr(torch.Tensor, name))
            self._patches.append(patches.replace(torch.nn.Parameter, name, intercepted))

    def _property_for(self, own: Any) -> property:  # noqa: ANN401
        frame_at = sys._getframe  # noqa: SLF001
        unwatched = private_torch._C.DisableTorchFunctionSubclass  # noqa: SLF001

        def intercepted(method: Callable[..., Any]) -> Callable[..., Any]:
            def access(*arguments: Any) -> Any:  # noqa: ANN401
                if _LISTENERS and (caller := frame_at(1)) is not self._framework_frame:
                    self._notify(caller, arguments[0])
                with unwatched():
                    return method(*arguments)

            return access

        return property(
            intercepted(own.__get__), intercepted(own.__set__), intercepted(own.__delete__)
        )

    def _notify(self, caller: FrameType, parameter: Tensor) -> None:
        if current_accessor() is not Accessor.FRAMEWORK:
            for listener in tuple(_LISTENERS):
                listener(parameter)
        elif not caller.f_code.co_flags & inspect.CO_GENERATOR:  # other code may resume it
            self._framework_frame = caller


_INTERCEPTOR: Final = _Interceptor()


def listen(listener: Listener) -> None:
    """Call a function before each access to a gradient whose accessor is not ``FRAMEWORK``.

    The parameters keep their class, because the script may evaluate or copy its model.
    """
    _LISTENERS.append(listener)
    _INTERCEPTOR.update()


def stop_listening(listener: Listener) -> None:
    """Undo ``listen``."""
    _LISTENERS.remove(listener)
    _INTERCEPTOR.update()


def note_parameters(*, are_watched: bool) -> None:
    """Let the gradients of watched parameters bypass ``tensor_watch.py``, which is much slower."""
    _INTERCEPTOR.has_watched_parameters = are_watched
    _INTERCEPTOR.update()


def skipping_absent(
    clip: Callable[..., object], are_absent: Callable[[], bool]
) -> Callable[..., object]:
    """Wrap a clipping function, so that the framework does not visit each absent gradient."""

    def call(parameters: object, *args: object, **kwargs: object) -> object:
        is_needless = are_absent() and current_accessor() is Accessor.FRAMEWORK
        return clip([] if is_needless else parameters, *args, **kwargs)

    return call


@contextmanager
def refusing_gradients() -> Generator[None]:
    """Return the context of a member's call of the loss, which must need no absent gradient.

    Raises:
        ProgramError: it has needed one, even if the script has caught the consequences.
    """
    uses: list[Tensor] = []

    def note(parameter: Tensor) -> None:
        is_absent = parameter.requires_grad and private_torch.Tensor.grad.__get__(parameter) is None
        if is_absent and not uses and current_accessor() is Accessor.SCRIPT:
            uses.append(parameter)

    listen(note)
    try:
        yield
    finally:
        stop_listening(note)
        if uses:
            raise ProgramError(USES_GRADIENTS, cause=Cause.USED_GRADIENTS)
