"""The results of a check that does not pass: it fails, or its result is unknown.

The script's code may raise anything when greedw calls it. ``attempt`` turns that exception into a
result. A check must not treat it as a pass: it tries another way, assumes the worst, or keeps the
script on its machine.
"""

import traceback
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise, starmap
from types import FrameType
from typing import Any, ParamSpec, TypeVar

from greedw_p2p.compute.program_errors import ProgramError, is_out_of_memory
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES
from greedw_p2p.scripts.script_code.origins import call_stack, package_name

ResultT = TypeVar("ResultT")
Arguments = ParamSpec("Arguments")


@dataclass(frozen=True, slots=True)
class Unknown:
    """The reason for a missing result. An exception would keep the tensors of its frames alive."""

    reason: str
    lacks_memory: bool = False


def attempt(
    compute: Callable[Arguments, ResultT], *args: Arguments.args, **kwargs: Arguments.kwargs
) -> ResultT | Unknown:
    """Return a function's result, or the description of its exception."""
    try:
        return compute(*args, **kwargs)
    except Exception as error:
        if is_from_signal_handler(error):
            raise
        reason = f"{type(error).__name__}: {error}".partition("\n")[0]
        return Unknown(reason, is_out_of_memory(error))


def is_from_signal_handler(error: BaseException) -> bool:
    """Return whether a signal handler of the script has raised an exception."""
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    return any(_handles_signal(inner, outer) for outer, inner in pairwise(frames))


def is_in_signal_handler() -> bool:
    """Return whether a signal handler of the script is among the callers."""
    return any(starmap(_handles_signal, pairwise(call_stack())))


def _handles_signal(frame: FrameType, caller: FrameType) -> bool:
    """Recognize a handler by its argument, because it may have uninstalled itself."""
    if package_name(frame) in GREEDW_MODULES:
        return False
    values: list[Any] = list(frame.f_locals.values())
    variadic: list[Any] = [one for one in values if type(one) is tuple]
    return any(one is caller for some in (values, *variadic) for one in some)


class CheckError(ProgramError):
    """Two values that should be equal differ by more than their tolerance."""


@contextmanager
def overridable(warn: Callable[[str], None] | None) -> Generator[None]:
    """Pass a failed check to ``warn``. Without that function, it stays an error."""
    try:
        yield
    except CheckError as error:
        if warn is None:
            raise
        warn(f"{error}. The training continues, because of --ignore-checks")
