"""Machine-independent measure of work: the number of Python lines executed."""

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any


def lines_run(function: Callable[[], object]) -> int:
    """Return the number of lines that ``function`` and its callees execute.

    A compiled loop counts as the one line that calls it. Elapsed time would depend on the machine
    and its load as much as on the code.
    """
    lines = 0

    def count(_frame: FrameType, event: str, _argument: Any) -> Any:
        nonlocal lines
        lines += event == "line"
        return count

    before = sys.gettrace()
    sys.settrace(count)
    try:
        function()
    finally:
        sys.settrace(before)
    return lines
