"""The control client for the calls during which a script waits for the start of its job."""

import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_cli.waiting import WaitingClient
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.runs.directory import RunDirectory
from greedw_p2p.errors import DaemonError
from greedw_p2p.scripts.script_process.failures import OUTAGE_S_MAX

_START_S_MAX: Final = 3600.0
"""The local worker repeats the set-up and computes several steps, possibly on a laptop's CPU."""

_CHECK_INTERVAL_S: Final = 15.0
_STATUS_TIMEOUT_S: Final = 5.0


def start_client(directory: RunDirectory) -> WaitingClient:
    """Return a client whose waits suit the run's options."""
    if directory.read().survives_failures:
        return _OutageLimitedClient(directory.state_dir)
    return WaitingClient(directory.state_dir, _START_S_MAX)


class _OutageLimitedClient(WaitingClient):
    """Also ends a call if the daemon hangs, or stays without a quorum."""

    def __init__(self, state_dir: Path) -> None:
        super().__init__(state_dir, _CHECK_INTERVAL_S)
        self._progress_s = time.monotonic()
        self._failed_checks = 0

    def _keeps_waiting(self) -> bool:
        self._failed_checks += 1
        client = ControlClient(self._state_dir, _STATUS_TIMEOUT_S, starting_s=0)
        with suppress(DaemonError):
            if client.send(calls.GetStatus()).hears_quorum:
                self._failed_checks = 0
        has_time = time.monotonic() - self._progress_s < _START_S_MAX
        return has_time and self._failed_checks * _CHECK_INTERVAL_S < OUTAGE_S_MAX
