"""A worker for the job that another member is about to submit.

That member reads the data and makes the first state before it can ask the others. Meanwhile they
start a worker and load greedw's own code, which is most of the time that a small job takes to load.

Nothing depends on it: a worker that is not there when the job comes is started then, and what is
wrong is told then. Neither a user's program nor the job's data is touched.
"""

from typing import Final

from greedw_daemon.jobs.hosted import HostedJob
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.ids import JobId

KEPT_US: Final = 120_000_000
"""Then it is ended: the other member may have died, and else a second more does not count."""


class ExpectedJob:
    """Keeps a worker for the newest job that was announced."""

    def __init__(self) -> None:
        self._hosted: HostedJob | None = None
        self._kind = ""
        self._age_us = 0
        self._tasks = TaskSet()

    def expect(self, hosted: HostedJob, kind: str) -> None:
        """Start a job's worker, in the place of any other."""
        self._drop()
        self._hosted, self._kind, self._age_us = hosted, kind, 0
        hosted.preload(kind)

    def take(self, job: JobId, kind: str) -> HostedJob | None:
        """Hand over what there is of a job that has come; no other one will come now."""
        if self._hosted is not None and (self._hosted.id, self._kind) != (job, kind):
            self._drop()
        found, self._hosted = self._hosted, None
        return found

    def forget(self, job: JobId) -> None:
        """End the worker of a job that does not come."""
        if self._hosted is not None and self._hosted.id == job:
            self._drop()

    def tick(self, elapsed_us: int) -> None:
        """Let time pass."""
        self._age_us += elapsed_us
        if self._age_us >= KEPT_US:
            self._drop()

    async def close(self) -> None:
        """End all that was not handed over."""
        self._drop()
        await self._tasks.finish()

    def _drop(self) -> None:
        dropped, self._hosted = self._hosted, None
        if dropped is not None:
            self._tasks.start(dropped.stop(), f"forget {dropped.id}")
