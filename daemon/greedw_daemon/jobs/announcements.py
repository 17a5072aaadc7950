"""Announcements, with which all members load a job at the same time as the submitting machine.

A job is listed in the queue only when its spec is complete, which takes one load. Until then, its
machine announces what it knows: the kind, a script's libraries, and finally the program. An idle
member takes these steps of its load at once (``ActiveJobLoader.load_announced``), and the others
when the leader asks for the job. A member that has missed the announcement takes all steps then.

Every announcement ends with a withdrawal, even after its repetitions have ended: a script may exit
before the members have its job. The expiry is only for lost messages and for a daemon's exit.
"""

from collections.abc import Callable, Container
from dataclasses import dataclass, replace
from typing import Final

from greedw_daemon.jobs.job_loader import ActiveJobLoader
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.wire.messages import JobExpected

RENEWAL_US: Final = 5_000_000
LIFETIME_US: Final = 6 * RENEWAL_US
"""Interval at which an announcement is repeated, and the time after which its worker is stopped."""


@dataclass(frozen=True, slots=True)
class _Announcement:
    message: JobExpected
    without: Container[str]
    is_valid: Callable[[], bool]
    is_local: bool
    is_repeated: bool = True


class Announcer:
    """Sends and repeats the announcements of this machine's jobs."""

    def __init__(
        self,
        send: Callable[[JobExpected, Container[str]], None],
        load_here: Callable[[JobExpected], None],
    ) -> None:
        """``send`` delivers a message to all other nodes, except those in its second argument."""
        self._send, self._load_here = send, load_here
        self._announcements: dict[JobId, _Announcement] = {}
        self._age_us = 0

    def announce(
        self,
        message: JobExpected,
        without: Container[str],
        is_valid: Callable[[], bool] = lambda: True,
        *,
        is_local: bool = True,
    ) -> None:
        """Announce a job, and withdraw it once ``is_valid`` returns False."""
        self._announcements[message.job] = _Announcement(message, without, is_valid, is_local)
        self._deliver(self._announcements[message.job])

    def stop_repeating(self, job: JobId) -> JobExpected | None:
        """Return a job's announcement if it was still being repeated."""
        announcement = self._announcements.get(job)
        if announcement is None or not announcement.is_repeated:
            return None
        self._announcements[job] = replace(announcement, is_repeated=False)
        return announcement.message

    def withdraw(self, job: JobId) -> None:
        """Notify the members that a job will not start now."""
        self._announcements.pop(job, None)
        self._send(JobExpected(job, ""), ())
        self._load_here(JobExpected(job, ""))

    def tick(self, elapsed_us: int) -> None:
        """Repeat or withdraw the announcements."""
        periods, self._age_us = divmod(self._age_us + elapsed_us, RENEWAL_US)
        for job, announcement in tuple(self._announcements.items()):
            if not announcement.is_valid():
                self.withdraw(job)
            elif periods and announcement.is_repeated:
                self._deliver(announcement)

    def _deliver(self, announcement: _Announcement) -> None:
        self._send(announcement.message, announcement.without)
        if announcement.is_local:
            self._load_here(announcement.message)


class AnnouncedJob:
    """The one announced job that this node is loading. A sweep announces many at a time."""

    def __init__(self, create_job: Callable[[JobId], ActiveJobLoader]) -> None:
        self._create_job = create_job
        self._loader: ActiveJobLoader | None = None
        self._age_us = 0
        self._tasks = TaskSet()

    @property
    def has_worker(self) -> bool:
        """Whether a worker is loading the job, or has not exited yet."""
        return self._loader is not None or bool(self._tasks)

    def load(self, message: JobExpected, holder: NodeId) -> None:
        """Load a job as far as it is known, unless another one is as close to its start."""
        known = None if self._loader is None else self._loader.announcement
        if known is not None and not _continues(known, message):
            if known.job != message.job and (message.imports or known.program):
                return
            self._drop()
        self._loader, self._age_us = self._loader or self._create_job(message.job), 0
        self._loader.load_announced(message, holder)

    def take(self, wanted: JobExpected) -> ActiveJobLoader:
        """Return the announced job if it is the wanted one. Otherwise replace it by a new job."""
        known = None if self._loader is None else self._loader.announcement
        if known is not None and not _continues(known, wanted):
            self._drop()
        found, self._loader = self._loader, None
        return found or self._create_job(wanted.job)

    def discard(self, job: JobId) -> None:
        """Stop the worker of a job that will not start now."""
        if self._loader is not None and self._loader.job.id == job:
            self._drop()

    def give_way(self) -> bool:
        """Stop the worker for a whole run, and return whether it has exited."""
        self._drop()
        return not self._tasks

    def tick(self, elapsed_us: int) -> None:
        """Report the job's loading, and stop the worker if its announcement has expired."""
        if self._loader is not None:
            reporter = self._loader.job.worker.reporter
            reporter.tick(elapsed_us, is_loading=self._loader.is_loading_announced)
        self._age_us += elapsed_us
        if self._age_us >= LIFETIME_US:
            self._drop()

    async def close(self) -> None:
        """Stop the worker and wait for it to exit."""
        self._drop()
        await self._tasks.finish()

    def _drop(self) -> None:
        dropped, self._loader = self._loader, None
        if dropped is not None:
            self._tasks.start(dropped.stop(), f"discard {dropped.job.id}")


def _continues(known: JobExpected, later: JobExpected) -> bool:
    """Return whether a worker that has loaded ``known`` can go on to load ``later``."""
    is_same_job = (known.job, known.kind) == (later.job, later.kind)
    return is_same_job and (not known.program or known.program == later.program)
