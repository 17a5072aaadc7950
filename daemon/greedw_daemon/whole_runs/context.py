"""The services that both sides of whole runs use."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Mapping
from typing import Final, Protocol

from greedw_daemon.jobs.context import JobContext
from greedw_daemon.network.mesh import Mesh
from greedw_daemon.store.entries import Entry, data_entry, program_entry
from greedw_daemon.system.failures import report_failure
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.cluster.whole_runs.records import RunOrder, Submission
from greedw_p2p.config import Member
from greedw_p2p.errors import GreedwError
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.sizes import format_size

STREAM_NAMES: Final = "stdout", "stderr"
LIST_NAME: Final = "list"
CONTENTS_NAME: Final = "contents"
"""The files that a host serves for an attempt."""

GROWING_BYTES: Final = 2**60
"""The size with which a stream is served, because a transfer needs a constant one."""

_RETRY_S_MIN: Final = 0.5
_RETRY_S_MAX: Final = 30.0

Work = Callable[[], Awaitable[None]]


class WholeRunContext(JobContext, Protocol):
    """A node's current incarnation."""

    member: Member
    mesh: Mesh
    allows_programs: Callable[[], bool]

    def is_on_this_machine(self, node: NodeId) -> bool:
        """Return whether a node is this one, or has another GPU of its machine."""
        ...

    def is_responding(self, node: NodeId) -> bool:
        """Return whether a peer is connected and responds."""
        ...

    def has_quorum(self) -> bool:
        """Return whether the responding members can change the membership."""
        ...

    def runs_with_jobs(self) -> list[JobId]:
        """Return the runs that have a running or queued job."""
        ...

    def has_workers(self) -> bool:
        """Return whether a job, a rank or a local script may have memory on the device."""
        ...

    def clear_device(self) -> bool:
        """End the workers that only expect a job, and return whether all ending ones are gone."""
        ...


class RetriedWork:
    """Runs each wanted piece of work until it succeeds. ``errors`` has the newest failures."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self.errors: Final[dict[Hashable, Exception]] = {}
        self._wake = wake
        self._started: dict[Hashable, asyncio.Task[None]] = {}
        self._tasks = TaskSet()

    def keep(self, wanted: Mapping[Hashable, Work]) -> None:
        """Start the new work, and cancel the work that is no longer wanted."""
        for key in self._started.keys() - wanted.keys():
            self.forget(key)
        for key, work in wanted.items():
            if key not in self._started:
                self._started[key] = self._tasks.start(self._repeat(key, work), "a whole run")

    def forget(self, key: Hashable) -> None:
        """Cancel some work. The next ``keep`` that wants it starts it again."""
        self.errors.pop(key, None)
        if (task := self._started.pop(key, None)) is not None:
            task.cancel()

    def retry(self) -> None:
        """Repeat the failed work without its pause."""
        for key in list(self.errors):
            self.forget(key)

    async def close(self) -> None:
        """Cancel all work."""
        await self._tasks.close()

    async def _repeat(self, key: Hashable, work: Work) -> None:
        pause_s = _RETRY_S_MIN
        while True:
            try:
                await work()
            except Exception as error:  # noqa: BLE001 - the run's status must show even a bug
                if not isinstance(error, GreedwError | OSError):
                    report_failure("a whole run", error)
                self.errors[key] = error
            else:
                self.errors.pop(key, None)
                return
            finally:
                self._wake()
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _RETRY_S_MAX)


def entries_of(submission: Submission) -> list[Entry]:
    """Return the store's entries that a run needs."""
    project = submission.project.digest
    return [program_entry(submission.command.digest), program_entry(project), data_entry(project)]


def served_as(order: RunOrder, name: str) -> tuple[Entry, str]:
    """Return the entry and the name under which a host serves a file of an attempt."""
    attempt = order.attempt
    entry = program_entry(order.submission.command.digest)
    return entry, f"{attempt.origin}/{attempt.run}/{attempt.number}/{name}"


def share_text(done: int, total: int) -> str:
    """Describe a transfer's progress."""
    return f"{100 * done // max(total, 1)} % of {format_size(total)}"
