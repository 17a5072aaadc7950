"""Fetch what a user's program prints on this machine, for commands that show job progress."""

import time
from typing import Final

from greedw_cli import formatting
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.system.terminal_text import plain
from greedw_p2p.errors import DaemonError

_DRAIN_TIMEOUT_S: Final = 2.0
"""Time to wait for the last lines of a program that has ended."""

_POLL_S: Final = 0.05


class ProgramOutput:
    """Reads a job's output lines in order, each exactly once."""

    def __init__(self, client: ControlClient, job_id: str) -> None:
        self._client = client
        self._job_id = job_id
        self._last_line_number = 0

    def read_new(self) -> list[str]:
        """Return the lines printed since the previous call."""
        return self._fetch()[0]

    def drain(self) -> list[str]:
        """Return the last lines of an ended job, waiting for its worker to exit."""
        lines, has_ended = self._fetch()
        deadline_s = time.monotonic() + _DRAIN_TIMEOUT_S
        while not has_ended and time.monotonic() < deadline_s:
            time.sleep(_POLL_S)
            more, has_ended = self._fetch()
            lines += more
        return lines

    def _fetch(self) -> tuple[list[str], bool]:
        """Return new lines, and whether the output has ended."""
        try:
            page = self._client.send(calls.GetOutput(self._job_id, self._last_line_number))
        except DaemonError:  # the next status call reports it
            return [], True
        self._last_line_number = page.newest
        gap = [f"({formatting.plural(page.dropped, 'older line')} omitted)"] if page.dropped else []
        return [*gap, *map(plain, page.lines)], page.ended
