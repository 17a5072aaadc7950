"""Delays SIGINT while greedw works on the script's objects.

greedw loads a job's state tensor by tensor, and its checks put earlier values into the model for a
moment. A handler that ran then would save weights that no step has produced. The script's handler,
which by default raises KeyboardInterrupt, therefore runs only outside that code or in its waits.
"""

from collections.abc import Callable
from types import CodeType, FrameType
from typing import Final, TypeVar

from greedw_cli.console import print_stderr
from greedw_daemon.system.delayed_interrupt import delay_sigint

_PROTECTED_MODULES: Final = (
    "greedw_p2p.scripts.script_process.",
    "greedw_p2p.scripts.guards.outdated_state",
    "greedw_p2p.scripts.restart.",
    "greedw_p2p.compute.pytorch.offloading",
    "greedw_cli.scripts.script_process.training_process",
)

_WAITS: Final[set[CodeType]] = set()

FunctionT = TypeVar("FunctionT", bound=Callable[..., object])


def interruptible(wait: FunctionT) -> FunctionT:
    """Mark a function that may wait for long, and during which the script's state is consistent."""
    _WAITS.add(wait.__code__)
    return wait


def delay_interrupts(run: str) -> None:
    """Protect greedw's work from the current handler of SIGINT."""
    note = (
        "note: the interrupt waits until greedw has finished its work on the model. To end the "
        f"script without its handler: greedw stop {run}"
    )
    delay_sigint(_is_protected, lambda: print_stderr(note))


def _is_protected(frame: FrameType | None) -> bool:
    while frame is not None and frame.f_code not in _WAITS:
        if str(frame.f_globals.get("__name__")).startswith(_PROTECTED_MODULES):
            return True
        frame = frame.f_back
    return False
