"""Prestart a worker for a job that another member has announced but not yet submitted.

The submitting member must read the data and create the initial state before it can ask the others
to load the job. Meanwhile they start a worker and load greedw's own code, which accounts for most
of a small job's load time.

This is only an optimization: if no worker is ready when the job arrives, one is started then, and
any error is reported then. Prestarting touches neither a user's program nor the job's data.
"""

from typing import Final

from greedw_daemon.jobs.active_job import ActiveJob
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.ids import JobId

LIFETIME_US: Final = 120_000_000
"""Lifetime of an unclaimed worker. By then the announcing member has either died or is so slow that
another second of startup does not matter."""


class PrestartedJob:
    """Holder of the prestarted worker for the most recently announced job."""

    def __init__(self) -> None:
        self._job: ActiveJob | None = None
        self._kind = ""
        self._age_us = 0
        self._tasks = TaskSet()

    def prestart(self, active_job: ActiveJob, kind: str) -> None:
        """Start a job's worker, replacing any other prestarted worker."""
        self._drop()
        self._job, self._kind, self._age_us = active_job, kind, 0
        active_job.preload(kind)

    def take(self, job: JobId, kind: str) -> ActiveJob | None:
        """Return the prestarted job if it matches. Otherwise stop it and return None."""
        if self._job is not None and (self._job.id, self._kind) != (job, kind):
            self._drop()
        found, self._job = self._job, None
        return found

    def discard(self, job: JobId) -> None:
        """Stop the worker of an announced job that will not be submitted."""
        if self._job is not None and self._job.id == job:
            self._drop()

    def tick(self, elapsed_us: int) -> None:
        """Advance the clock, and stop the worker once it is ``LIFETIME_US`` old."""
        self._age_us += elapsed_us
        if self._age_us >= LIFETIME_US:
            self._drop()

    async def close(self) -> None:
        """Stop the unclaimed worker and wait for it to exit."""
        self._drop()
        await self._tasks.finish()

    def _drop(self) -> None:
        dropped, self._job = self._job, None
        if dropped is not None:
            self._tasks.start(dropped.stop(), f"discard {dropped.id}")
