"""Job loading on a simulated host, including the download of missing job data."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from greedw_p2p.cluster.node import effects, events
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.errors import UNSUITABLE_DEVICE, Cause
from greedw_p2p.ids import JobId

if TYPE_CHECKING:
    from greedw_p2p.testing.worker import SimWorker

DATA_BYTES = 600_000_000
"""Size of a job's data. At the default bandwidth a download takes 6 s, so a job starts without
waiting for the download to finish."""


class DataHost(Protocol):
    """The host interface that job loading uses."""

    load_us: int
    refusal_reason: str
    workers: "dict[JobId, SimWorker]"

    def deliver_later(self, delay_us: int, event: events.Event) -> None:
        """Deliver a local event to the node after a delay, within this incarnation."""
        ...

    def load_later(self, request: effects.LoadJob) -> None:
        """Start loading a job whose data is present."""
        ...

    def change_mode(self, request: effects.LoadJob) -> None:
        """Start changing the execution mode of a loaded job."""
        ...

    def request_data(self, request: effects.FetchData) -> None:
        """Start downloading a job's data."""
        ...


class SimData:
    """Tracks whether the job data is on a host's disk, and which jobs are waiting for it."""

    def __init__(self, host: DataHost) -> None:
        self.is_present = True
        self.unsuitable_jobs: set[JobId] = set()
        self.refusal_cause = Cause.UNSPECIFIED
        """The cause that belongs to the host's ``refusal_reason``."""

        self._host = host
        self._waiting: dict[JobId, effects.LoadJob] = {}

    def refusal_of(self, job: JobId) -> str:
        """Return why the host cannot run a job; empty if it can."""
        return UNSUITABLE_DEVICE if job in self.unsuitable_jobs else self._host.refusal_reason

    def load(self, request: effects.LoadJob) -> None:
        """Load a job, or report it as loaded again if its worker is already available.

        For a job that is waiting for its data, the latest request replaces earlier ones.
        """
        job, host = request.spec.id, self._host
        if refusal := self.refusal_of(job):
            cause = Cause.UNSUITABLE_DEVICE if job in self.unsuitable_jobs else self.refusal_cause
            host.deliver_later(host.load_us, events.JobRefused(job, refusal, Diagnosis(cause)))
            return
        if (worker := host.workers.get(job)) is not None:
            (worker.post if worker.spec == request.spec else host.change_mode)(request)
            return
        if self.is_present:
            self.drop(job)  # the user copied the data during the download
            host.load_later(request)
            return
        if job not in self._waiting:
            self._host.deliver_later(
                0, events.DataMissing(job, request.holder, "the data was not found")
            )
        self._waiting[job] = request

    def fetch(self, request: effects.FetchData) -> None:
        """Start downloading a job's data, or refuse the job if no node has it."""
        if request.job not in self._waiting:
            return
        if request.holder is None:
            del self._waiting[request.job]
            self._host.deliver_later(0, events.JobRefused(request.job, request.reason))
            return
        self._host.deliver_later(0, events.DataProgress(request.job, 0, DATA_BYTES))
        self._host.request_data(request)

    def on_fetched(self) -> None:
        """Complete the download, and load the jobs that were waiting for it."""
        self.is_present = True
        waiting, self._waiting = self._waiting, {}
        for job, request in waiting.items():
            self._host.deliver_later(0, events.DataProgress(job, DATA_BYTES, DATA_BYTES))
            self._host.load_later(request)
            self._host.deliver_later(0, events.DataWaitEnded(job))

    def on_fetch_failed(self, request: effects.FetchData, reason: str) -> None:
        """Notify the node that the download from a holder failed."""
        assert request.holder is not None, "the request names a holder"
        event = events.DataNotFetched(request.job, request.holder, reason, is_wrong=False)
        self._host.deliver_later(0, event)

    def drop(self, job: JobId) -> None:
        """Stop waiting for a job's data."""
        if self._waiting.pop(job, None) is not None:
            self._host.deliver_later(0, events.DataWaitEnded(job))

    def reset(self) -> None:
        """Discard the waiting jobs for a new incarnation; the data stays on disk."""
        self._waiting.clear()

    def serve(self, on_complete: Callable[[], None]) -> Callable[[], None] | None:
        """Return the completion callback ``on_complete`` if this host has the data, else None."""
        return on_complete if self.is_present else None
