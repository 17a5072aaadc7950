"""Rate-limited, line-by-line logging of a worker's output."""

import time
from collections.abc import Callable
from typing import Final

from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.ids import JobId

LINES_MAX: Final = 100
"""Maximum number of lines per ``_AGAIN_S``. Further lines are only counted."""

LINE_BYTES_MAX: Final = 1000
_AGAIN_S: Final = 10.0

log = get_logger()


class WorkerOutput:
    """Splits one worker's output into lines and logs them."""

    def __init__(
        self,
        job: JobId,
        clock: Callable[[], float] = time.monotonic,
        *,
        said: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Initialize the log. ``said`` is called with each logged line."""
        self._job = job
        self._said = said
        self._clock = clock
        self._begun = b""
        self._lines = self._left_out = 0
        self._since_s = clock()

    def take(self, data: bytes) -> None:
        """Log the complete lines, each truncated to ``LINE_BYTES_MAX``."""
        *whole, begun = (self._begun + data).split(b"\n")
        self._begun = begun[:LINE_BYTES_MAX]
        for line in whole:
            self._log(line)

    def end(self) -> None:
        """Log an unterminated last line, and the number of dropped lines."""
        if self._begun:
            self._log(self._begun)
            self._begun = b""
        self._count()

    def _log(self, line: bytes) -> None:
        now_s = self._clock()
        if now_s - self._since_s >= _AGAIN_S:
            self._count()
            self._since_s, self._lines = now_s, 0
        self._lines += 1
        if self._lines > LINES_MAX:
            self._left_out += 1
            return
        text = line[:LINE_BYTES_MAX].decode(errors="replace").rstrip()
        if text:
            log.info("worker says", job=self._job, text=text)
            self._said(text)

    def _count(self) -> None:
        """Log the number of dropped lines."""
        if self._left_out:
            log.info("worker said more", job=self._job, lines=self._left_out)
            self._said(f"({self._left_out:,} more lines)")
            self._left_out = 0
