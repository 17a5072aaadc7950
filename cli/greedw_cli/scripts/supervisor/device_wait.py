"""Delays a script's start while a whole run has this machine's device.

The wait precedes the set-up, which may already load a model onto the GPU. From then on, the script
counts as a user of the device until it ends.
"""

import sys
import time
from contextlib import suppress
from typing import Final

import psutil

from greedw_cli.console import print_stderr
from greedw_cli.daemon import CALL_TIMEOUT_S
from greedw_cli.jobs.host_advice import waiting_advice
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.whole_run_calls import ClaimDevice
from greedw_daemon.runs.directory import RunDirectory
from greedw_p2p.errors import DaemonError

_POLL_S: Final = 0.5
_OUTAGE_S_MAX: Final = 60.0
"""A whole run outlives its daemon, so a wait continues through a restart or an upgrade."""


def wait_for_whole_run(directory: RunDirectory) -> float:
    """Wait until the script may start, and return the seconds for which it has waited."""
    record = directory.read()
    client = ControlClient(directory.state_dir, CALL_TIMEOUT_S, starting_s=0)
    started_s = answered_s = time.monotonic()
    claim = ClaimDevice(record.id, is_awaited=bool(record.job) or _is_inside_run())
    known = None
    while True:
        try:
            other = client.send(claim).run
            answered_s = time.monotonic()
        except DaemonError:
            other = known if time.monotonic() < answered_s + _OUTAGE_S_MAX else None
        if other is None:
            break
        if other != known:
            known = other
            directory.report_wait(wait := f"{other}, which uses its device")
            advice = waiting_advice(directory.state_dir, record)
            print_stderr(f"The run {record.id} waits for {wait}. {advice}".strip())
        time.sleep(_POLL_S)
    if known is None:
        return 0.0
    directory.report_wait("")
    return time.monotonic() - started_s


def _is_inside_run() -> bool:
    """Return whether the command of another run has started this supervisor."""
    for parent in psutil.Process().parents():
        with suppress(psutil.Error):
            if parent.cmdline()[1:-1] == sys.orig_argv[1:-1]:
                return True
    return False
