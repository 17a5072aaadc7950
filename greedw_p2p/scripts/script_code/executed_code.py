"""Records which instructions of the script's own code a call executes."""

import sys
from collections.abc import Generator, Hashable
from contextlib import contextmanager
from types import FrameType
from typing import Any

from greedw_p2p.compute.programs.profiling import paused_collection
from greedw_p2p.scripts.script_code.own_code import is_own_module


@contextmanager
def recording_instructions(executed: set[Hashable]) -> Generator[None]:
    """Return a context that adds them to a set. Lines would miss a conditional expression."""
    is_own: dict[object, bool] = {}

    def on_instruction(frame: FrameType, _event: str, _argument: object) -> Any:  # noqa: ANN401
        executed.add((id(frame.f_code), frame.f_lasti))
        return on_instruction

    def on_call(frame: FrameType, _event: str, _argument: object) -> Any:  # noqa: ANN401
        if (name := frame.f_globals.get("__name__")) not in is_own:
            is_own[name] = is_own_module(name)
        if not is_own[name]:
            return None
        frame.f_trace = on_instruction  # from Python 3.12 on, the next line needs it
        frame.f_trace_opcodes = True
        return on_instruction

    earlier = sys.gettrace()
    with paused_collection():
        sys.settrace(on_call)
        try:
            yield
        finally:
            sys.settrace(earlier)
