"""Recent output of programs on this machine, for commands that follow a job.

The buffer gets the same lines as the daemon's log, so the log's limit on a worker's output also
applies to it.
"""

from collections import deque
from typing import Any, Final

from greedw_p2p.ids import JobId

LINES_KEPT: Final = 400
"""Number of lines kept per job: more than a job prints between two polls by a command."""

JOBS_KEPT: Final = 4
"""Number of jobs whose output is kept; equal to the maximum number of concurrent workers."""


class OutputBuffer:
    """The latest output lines of the latest jobs. Each job's lines are numbered from 1."""

    def __init__(self) -> None:
        self._lines: dict[JobId, deque[str]] = {}
        self._counts: dict[JobId, int] = {}

    def add(self, job: JobId, text: str) -> None:
        """Append a line to a job's output."""
        if job not in self._lines:
            self._lines[job] = deque(maxlen=LINES_KEPT)
            for old_job in list(self._lines)[:-JOBS_KEPT]:
                del self._lines[old_job]
                self._counts.pop(old_job, None)
        self._lines[job].append(text)
        self._counts[job] = self._counts.get(job, 0) + 1

    def lines_after(self, job: JobId, number: int) -> dict[str, Any]:
        """Return the lines after line ``number``, the dropped count and the last line number."""
        newest, kept = self._counts.get(job, 0), self._lines.get(job, ())
        requested = max(0, newest - number)
        lines = list(kept)[-requested:] if requested else []
        return {"newest": newest, "dropped": requested - len(lines), "lines": lines}
