"""The state that Python and PyTorch keep for each thread, and that a script's steps need.

Workers compute in another thread than the script's, and steps that are computed again may follow
the end of its ``with`` blocks. Settings get there as copies. Code that intercepts PyTorch may
record or change anything, so its script stays alone. The default dtype and the choice of kernels,
as by ``sdpa_kernel``, belong to the process.
"""

from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager, nullcontext
from contextvars import copy_context
from typing import Any, Final

import numpy as np

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.pytorch.tensors import private_torch, torch

_DEVICE_TYPES: Final = ("cpu", "cuda", "mps", "xpu", "privateuseone")


class ThreadDefaults:
    """The calling thread's default device and context variables, such as the compiler's configs."""

    def __init__(self) -> None:
        self._variables: Final = copy_context()
        self._device: Final = torch.empty(0).device

    def adopt(self) -> None:
        """Give these settings to a worker's thread."""
        errors: Any = np.geterr()
        for variable, value in self._variables.items():
            variable.set(value)
        np.seterr(**errors)  # greedw's own code may underflow
        if self._device.type != "cpu":
            torch.set_default_device(self._device)

    def run(self, function: Callable[[], None]) -> None:
        """Call a function with these settings."""
        with nullcontext() if torch.empty(0).device == self._device else self._device:
            self._variables.copy().run(function)


class Arithmetic:
    """A training call's autocast and numpy error handling, which only the script's code gets."""

    def __init__(self) -> None:
        kinds = (torch.device(name).type for name in _DEVICE_TYPES)  # a plug-in renames the last
        enabled = filter(torch.is_autocast_enabled, kinds)
        self._dtypes: Final = {kind: torch.get_autocast_dtype(kind) for kind in enabled}
        self._caches: Final[bool] = torch.is_autocast_cache_enabled()
        self._errors: Final[Any] = np.geterr()
        torch.autocast_increment_nesting()
        self.is_in_autocast: Final[bool] = torch.autocast_decrement_nesting() > 0
        """Whether a context is open, even a disabled one. PyTorch then keeps all cached casts."""

    @contextmanager
    def applied(self) -> Generator[None]:
        """Return a context with this arithmetic."""
        with np.errstate(**self._errors), ExitStack() as stack:
            for kind, dtype in self._dtypes.items():
                stack.enter_context(torch.autocast(kind, dtype, cache_enabled=self._caches))
            yield


def check_interception() -> None:
    """Raise ProgramError if other code than a default device intercepts this thread's tensors."""
    modes: list[object] = [
        *private_torch.overrides._get_current_function_mode_stack(),  # noqa: SLF001
        *private_torch.utils._python_dispatch._get_current_dispatch_mode_stack(),  # noqa: SLF001
    ]
    names = [
        type(mode).__name__ for mode in modes if type(mode).__module__ != "torch.utils._device"
    ]
    try:
        with torch.autograd.graph.disable_saved_tensors_hooks("a context has hooks"):
            pass
    except RuntimeError:
        names.append("saved_tensors_hooks")
    if names:
        raise ProgramError(
            f"the training call is inside a context of {names[0]}, which would miss the steps of "
            "the other machines",
            hint="enter that context inside the loss, or remove it",
        )
