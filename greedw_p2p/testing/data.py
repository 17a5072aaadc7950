"""Job loading on a simulated host, including the download of missing job data."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from greedw_p2p.ids import JobId
from greedw_p2p.node import effects, events

if TYPE_CHECKING:
    from greedw_p2p.testing.worker import SimWorker

DATA_BYTES = 600_000_000
"""Size of a job's data. At the default bandwidth a download takes 6 s, which is longer than the
start of a job waits for data."""


class DataHost(Protocol):
    """The host interface that job loading uses."""

    load_us: int
    refusal: str
    workers: "dict[JobId, SimWorker]"

    def later(self, delay_us: int, event: events.Event) -> None:
        """Deliver a local event to the node after a delay, within this incarnation."""
        ...

    def open_later(self, order: effects.LoadJob) -> None:
        """Start loading a job whose data is present."""
        ...

    def order_data(self, order: effects.FetchData) -> None:
        """Start downloading a job's data."""
        ...


class SimData:
    """Tracks whether the job data is on a host's disk, and which jobs are waiting for it."""

    def __init__(self, host: DataHost) -> None:
        self.is_here = True
        self._host = host
        self._waiting: dict[JobId, effects.LoadJob] = {}

    def load(self, order: effects.LoadJob) -> None:
        """Load a job. An already loaded job reports that again, if its worker can compute.

        For a job that is waiting for its data, the latest request replaces earlier ones.
        """
        job, host = order.spec.id, self._host
        if host.refusal:
            host.later(host.load_us, events.JobRefused(job, host.refusal))
            return
        if job in host.workers:
            host.workers[job].tell(order)
            return
        if self.is_here:
            self.drop(job)  # the user copied the data during the download
            host.open_later(order)
            return
        if job not in self._waiting:
            self._host.later(0, events.DataMissing(job, order.holder, "the data was not found"))
        self._waiting[job] = order

    def fetch(self, order: effects.FetchData) -> None:
        """Start downloading a job's data, or refuse the job if no node has it."""
        if order.job not in self._waiting:
            return
        if order.holder is None:
            del self._waiting[order.job]
            self._host.later(0, events.JobRefused(order.job, order.reason))
            return
        self._host.later(0, events.DataComing(order.job, 0, DATA_BYTES))
        self._host.order_data(order)

    def fetched(self) -> None:
        """Complete the download, and load the jobs that were waiting for it."""
        self.is_here = True
        waiting, self._waiting = self._waiting, {}
        for job, order in waiting.items():
            self._host.later(0, events.DataComing(job, DATA_BYTES, DATA_BYTES))
            self._host.open_later(order)
            self._host.later(0, events.DataSettled(job))

    def not_fetched(self, order: effects.FetchData, reason: str) -> None:
        """Notify the node that the download from a holder failed."""
        assert order.holder is not None, "the request names a holder"
        told = events.DataNotFetched(order.job, order.holder, reason, is_wrong=False)
        self._host.later(0, told)

    def drop(self, job: JobId) -> None:
        """Stop waiting for a job's data."""
        if self._waiting.pop(job, None) is not None:
            self._host.later(0, events.DataSettled(job))

    def forget(self) -> None:
        """Discard the waiting jobs for a new incarnation; the data stays on disk."""
        self._waiting.clear()

    def served(self, take: Callable[[], None]) -> Callable[[], None] | None:
        """Return the completion callback ``take`` if this host has the data, else None."""
        return take if self.is_here else None
