"""Delays a script while another run has this machine's device.

A script waits for a whole run before its start, and counts as a user of the device from then on. It
waits for jobs and for other scripts before its first model on a GPU.
"""

import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import psutil

from greedw_cli.console import print_stderr
from greedw_cli.daemon import CALL_TIMEOUT_S
from greedw_cli.jobs.host_advice import waiting_advice
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.job_calls import ClaimGpu
from greedw_daemon.control.whole_run_calls import ClaimDevice
from greedw_daemon.jobs.pending.records import GpuClaim
from greedw_daemon.runs.directory import RunDirectory
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.errors import DaemonError

_POLL_S: Final = 0.5
_OUTAGE_S_MAX: Final = 60.0
"""A whole run or a job outlives a daemon, so a wait continues through a restart or an upgrade."""


def wait_for_whole_run(directory: RunDirectory) -> float:
    """Wait until the script may start, and return the seconds for which it has waited."""
    record = directory.read()
    claim = ClaimDevice(record.id, is_awaited=bool(record.job) or _is_inside_run())
    return _wait(directory, lambda client: client.send(claim).run)


def wait_for_gpu(directory: RunDirectory, *, is_undistributed: bool) -> float:
    """Wait until this process may use its GPU, and return the seconds for which it has waited."""
    record = directory.read()
    if record.job and not is_undistributed:  # its job may be waiting for the script
        return 0.0
    call = ClaimGpu(GpuClaim(record.id, DEVICE_TURN.identity, os.getpid(), is_undistributed))

    def ask(client: ControlClient) -> str | None:
        if user := client.send(call).user:
            DEVICE_TURN.release()
        return user or None

    return _wait(directory, ask)


def _wait(directory: RunDirectory, ask: Callable[[ControlClient], str | None]) -> float:
    record = directory.read()
    client = ControlClient(directory.state_dir, CALL_TIMEOUT_S, starting_s=0)
    started_s = answered_s = time.monotonic()
    known = None
    while True:
        try:
            other = ask(client)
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
