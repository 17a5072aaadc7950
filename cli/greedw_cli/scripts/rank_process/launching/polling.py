"""Recognizes a possible parent that is a rank, and polls for the files of the other ranks.

Those ranks wait for its launch or its first collective, so both sides would wait forever.
"""

import inspect
import math
import threading
import time
import traceback
from collections.abc import Callable
from functools import update_wrapper
from typing import Final

from greedw_p2p.compute.shipping.file_access import is_library_path

_POLLING_S: Final = 10.0
"""A script is polling once it has slept this long in total, after reading a rank's variable."""

_LOOKUP_MODULES: Final = frozenset({"os", "collections.abc", "_collections_abc"})


class WatchedSleep:
    """Replaces ``time.sleep``. Like that function, it does not become a method in a class."""

    def __init__(self, on_polling: Callable[[], None]) -> None:
        update_wrapper(self, time.sleep)
        self._sleep: Final = time.sleep
        self._on_polling: Final = on_polling
        self._slept_s: float | None = None
        """None until the script has read a rank's variable."""

    def note_lookup(self) -> None:
        """Take note that a lookup has found one of torchrun's variables."""
        if self._slept_s is None and _is_called_by_project():
            self._slept_s = 0.0

    def __call__(self, seconds: float, /) -> None:
        """Sleep. A single pause is no polling, so only the earlier ones count."""
        is_main = threading.current_thread() is threading.main_thread()
        if self._slept_s is not None and is_main and _is_called_by_project():
            if self._slept_s >= _POLLING_S:
                self._slept_s = -math.inf  # once, because the callback may sleep too
                self._on_polling()
            self._slept_s += seconds
        self._sleep(seconds)

    def __reduce__(self) -> str:
        """Pickle by name, like the original."""
        return "sleep"


def _is_called_by_project() -> bool:
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        module = str(frame.f_globals.get("__name__"))
        if module in _LOOKUP_MODULES or module.startswith(f"{__package__}."):
            continue
        return not module.startswith("greedw_") and not is_library_path(frame.f_code.co_filename)
    return False
