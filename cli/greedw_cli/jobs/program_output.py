"""What a user's program prints on this machine, shown to whoever follows its job."""

import time
from typing import Final

import msgspec

from greedw_cli import figures
from greedw_cli.daemon import convert
from greedw_daemon.control.client import ControlClient
from greedw_daemon.system.terminal_text import plain
from greedw_p2p.errors import DaemonError, Exit

_REST_S: Final = 2.0
"""How long the last lines of a program that has ended are waited for."""

_AGAIN_S: Final = 0.05


class _Page(msgspec.Struct, frozen=True):
    """The daemon's answer to the call ``printed``."""

    newest: int
    dropped: int
    lines: tuple[str, ...]
    ended: bool


class ProgramOutput:
    """The lines of one job, in order, each once."""

    def __init__(self, client: ControlClient, job_id: str) -> None:
        self._client = client
        self._job_id = job_id
        self._newest = 0
        self._is_known = True

    def news(self) -> list[str]:
        """Return what was printed since this was last asked."""
        return self._ask()[0]

    def rest(self) -> list[str]:
        """Return the last lines of a job that has ended; its worker may still be on its way out."""
        lines, has_ended = self._ask()
        until_s = time.monotonic() + _REST_S
        while not has_ended and time.monotonic() < until_s:
            time.sleep(_AGAIN_S)
            more, has_ended = self._ask()
            lines += more
        return lines

    def _ask(self) -> tuple[list[str], bool]:
        """Return new lines, and whether these are the last ones."""
        if not self._is_known:
            return [], True
        try:
            answer = self._client.call("printed", job=self._job_id, after=self._newest)
        except DaemonError as error:
            # Not known to a daemon that was started before an upgrade. Whatever else is wrong, the
            # next question for the job's state will tell.
            self._is_known = error.exit_code != Exit.INCOMPATIBLE
            return [], True
        page = convert(answer, _Page)
        self._newest = page.newest
        gap = [f"({figures.plural(page.dropped, 'older line')} left out)"] if page.dropped else []
        return [*gap, *map(plain, page.lines)], page.ended
