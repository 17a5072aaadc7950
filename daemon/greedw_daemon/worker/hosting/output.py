"""Rate-limited, line-by-line logging of a worker's output."""

import time
from collections.abc import Callable
from typing import Final

from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.ids import JobId

LINES_MAX: Final = 100
"""Maximum number of lines per ``_WINDOW_S``. Further lines are only counted."""

LINE_BYTES_MAX: Final = 1000
_WINDOW_S: Final = 10.0

log = get_logger()


class WorkerOutput:
    """Splits one worker's output into lines and logs them."""

    def __init__(
        self,
        job: JobId,
        clock: Callable[[], float] = time.monotonic,
        *,
        on_line: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Initialize the log. ``on_line`` is called with each logged line."""
        self._job = job
        self._on_line = on_line
        self._clock = clock
        self._partial_line = b""
        self._lines = self._dropped_lines = 0
        self._window_start_s = clock()

    def feed(self, data: bytes) -> None:
        """Log the complete lines, each truncated to ``LINE_BYTES_MAX``."""
        *whole, partial = (self._partial_line + data).split(b"\n")
        self._partial_line = partial[:LINE_BYTES_MAX]
        for line in whole:
            self._log(line)

    def flush(self) -> None:
        """Log an unterminated last line, and the number of dropped lines."""
        if self._partial_line:
            self._log(self._partial_line)
            self._partial_line = b""
        self._log_dropped()

    def _log(self, line: bytes) -> None:
        now_s = self._clock()
        if now_s - self._window_start_s >= _WINDOW_S:
            self._log_dropped()
            self._window_start_s, self._lines = now_s, 0
        self._lines += 1
        if self._lines > LINES_MAX:
            self._dropped_lines += 1
            return
        text = line[:LINE_BYTES_MAX].decode(errors="replace").rstrip()
        if text:
            log.info("worker says", job=self._job, text=text)
            self._on_line(text)

    def _log_dropped(self) -> None:
        """Log the number of dropped lines."""
        if self._dropped_lines:
            log.info("worker said more", job=self._job, lines=self._dropped_lines)
            self._on_line(f"({self._dropped_lines:,} more lines)")
            self._dropped_lines = 0
