"""Finds out whether logind refuses the lock against a suspend to a working daemon.

polkit's answer changes with each local login and logout, so the check of ``greedw up`` says nothing
about a later run. A refusal stays in the host's report until a check succeeds.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from greedw_daemon.system import suspend
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.system.terminal_text import plain
from greedw_daemon.system.user_session import user_name
from greedw_p2p.cluster.node.status import HealthWarning
from greedw_p2p.cluster.whole_runs.placement import KnownHost
from greedw_p2p.cluster.whole_runs.records import as_reason

INTERVAL_US: Final = 30_000_000

_START_WAIT_S: Final = 2.0
"""Time for which a run waits for the check, so that it gets the warning before its start."""


class SuspendCheck:
    """The checks of one node. ``remedy`` is the command for a refusal, and otherwise empty."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self.remedy = ""
        self._wake = wake
        self._was_working = False
        self._due_us = 0
        self._checks = TaskSet()

    async def refresh(self, *, is_working: bool) -> None:
        """Check at the start of work, and at intervals during work or after a refusal."""
        has_started = is_working and not self._was_working
        self._was_working = is_working
        is_repeated = (is_working or bool(self.remedy)) and monotonic_us() >= self._due_us
        if (has_started or is_repeated) and not self._checks and suspend.may_lock():
            self._due_us = monotonic_us() + INTERVAL_US
            check = self._checks.start(self._check(), "check the lock against a suspend")
            if has_started:
                await asyncio.wait([check], timeout=_START_WAIT_S)

    async def close(self) -> None:
        """Abandon the current check."""
        await self._checks.close()

    async def _check(self) -> None:
        self.remedy = as_reason(await asyncio.to_thread(_remedy))
        self._wake()


def suspend_warnings(hosts: Iterable[KnownHost]) -> Iterator[HealthWarning]:
    """Yield a warning for each machine to which the lock is refused."""
    remedies = {
        "this machine" if host.is_local else host.name.partition(":")[0]: remedy
        for host in hosts
        if (remedy := host.report.device.suspend_remedy)
    }
    for machine, remedy in sorted(remedies.items()):
        advice = f"{suspend.ADVICE}: {plain(remedy)}"
        yield HealthWarning("suspend", f"{machine} {suspend.REFUSAL}", advice)


def _remedy() -> str:
    is_needed = suspend.may_suspend_when_idle() and suspend.is_lock_refused()
    return suspend.permission_command(user_name()) if is_needed else ""
