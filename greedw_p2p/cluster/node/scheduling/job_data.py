"""Fetching of job data: source selection, and tracking of the nodes that lack the data.

Rules:

1. A node that lacks a job's data first asks the peers that are known to have it, nearest first. The
   daemon downloads and verifies the data, and reports the outcome.
2. A failed source is retried after a pause, once all sources have failed. A source that delivered
   the wrong data is never retried.
3. This node refuses a job that has not started if no bytes arrive for ``STALL_TIMEOUT_US``. For a
   running job, it keeps trying until the job ends.
4. Each node reports its progress to the members. If the others are a quorum, a job waits only
   ``DATA_WAIT_US`` and then starts without the node, which catches up like a joining node.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import FetchData, Severity
from greedw_p2p.cluster.node.events import (
    DataEvent,
    DataMissing,
    DataNotFetched,
    DataProgress,
    DataWaitEnded,
)
from greedw_p2p.cluster.node.peers.reachability import nearest_first
from greedw_p2p.ids import JobId, MemberId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.sizes import format_size
from greedw_p2p.wire.messages import DataFetchStatus

DATA_WAIT_US: Final = 5_000_000
"""Time that a job's start waits for data. It is less than a joining node needs to catch up."""

RETRY_US: Final = 2_000_000
"""Pause after all possible sources have failed."""

STALL_TIMEOUT_US: Final = 20_000_000
"""Time without progress after which a job that has not started is refused for lack of data."""

REPORT_INTERVAL_US: Final = 4 * TICK_US
REPORT_TTL_US: Final = 5 * REPORT_INTERVAL_US
"""Interval of a node's progress reports, and the time after which a report expires."""


@dataclass(slots=True)
class _Download:
    """State of this node's download of one job's data.

    ``hint`` is the source that the daemon suggested, and ``holder`` is the current source.
    """

    hint: NodeId
    started_us: int
    last_progress_us: int
    holder: NodeId | None = None
    failed_sources: set[NodeId] = field(default_factory=set[NodeId])
    wrong_data_sources: set[NodeId] = field(default_factory=set[NodeId])
    has_hint_failed: bool = False
    failure_reason: str = ""
    received_bytes: int = 0
    nbytes: int = 0
    retry_us: int = 0
    reported_us: int = 0


@dataclass(frozen=True, slots=True)
class _MissingDataReport:
    """A node's newest report that it lacks data."""

    message: DataFetchStatus
    received_us: int


class JobDataFetcher:
    """Fetches missing job data, and tracks which other nodes are fetching it."""

    def __init__(self, context: Context, is_running: Callable[[JobId], bool]) -> None:
        """Initialize the tracker.

        ``is_running`` returns whether a job is in the log and has not ended.
        """
        self._context = context
        self._is_running = is_running
        self._downloads: dict[JobId, _Download] = {}
        self._reports: dict[JobId, dict[MemberId, _MissingDataReport]] = {}

    # -- events ---------------------------------------------------------------------------------

    def handle(self, event: DataEvent) -> None:
        """Handle the daemon's report about missing data."""
        download = self._downloads.get(event.job)
        match event:
            case DataMissing():
                self._begin(event)
            case _ if download is None:
                pass  # the download was aborted in the meantime
            case DataProgress(received_bytes=received_bytes, nbytes=nbytes):
                if received_bytes != download.received_bytes:
                    download.last_progress_us = self._context.now_us
                has_size_changed = nbytes != download.nbytes
                download.received_bytes, download.nbytes = received_bytes, nbytes
                if has_size_changed:
                    self._report_progress(event.job, download)
            case DataNotFetched():
                self._fail(download, event)
            case DataWaitEnded(job):
                self._end(job, download)

    def tick(self) -> None:
        """Retry or abort downloads, report progress, and expire the reports of other nodes."""
        now_us = self._context.now_us
        for job in sorted(self._downloads):
            download = self._downloads[job]
            if download.holder is None and now_us >= download.retry_us:
                download.failed_sources.clear()
                self._try_next_source(job, download)
            if job in self._downloads and now_us - download.reported_us >= REPORT_INTERVAL_US:
                self._report_progress(job, download)
        for job, reports in tuple(self._reports.items()):
            for member in [
                m for m, report in reports.items() if now_us - report.received_us > REPORT_TTL_US
            ]:
                del reports[member]
            if not reports:
                del self._reports[job]

    def on_fetch_status(self, sender: MemberId, message: DataFetchStatus) -> None:
        """Record that a node lacks a job's data, or has stopped fetching it."""
        reports = self._reports.setdefault(message.job, {})
        before = reports.pop(sender, None)
        if not message.is_missing:
            return
        reports[sender] = _MissingDataReport(message, self._context.now_us)
        is_first_report = before is None or not before.message.nbytes
        if is_first_report and message.nbytes and sender != self._context.id:
            self._context.out.log(
                Severity.INFO,
                "member lacks data",
                peer=self._context.name_of(sender.node),
                job=message.job,
                size=format_size(message.nbytes),
            )

    # -- queries --------------------------------------------------------------------------------

    def is_lacking(self, job: JobId, member: MemberId) -> bool:
        """Return whether a member is fetching a job's data."""
        return member in self._reports.get(job, {})

    def describe_progress(self, job: JobId) -> str:
        """Describe which nodes lack a job's data and their progress; empty if none does."""
        reports = self._reports.get(job, {})
        if not reports:
            return ""
        names = join_names(sorted(self._context.name_of(member.node) for member in reports))
        subject = "1 machine lacks" if len(reports) == 1 else f"{len(reports)} machines lack"
        nbytes = sum(report.message.nbytes for report in reports.values())
        if not nbytes:
            return f"{subject} the data: {names}"
        percent = 100 * sum(report.message.received_bytes for report in reports.values()) // nbytes
        size = format_size(max(report.message.nbytes for report in reports.values()))
        return f"{subject} the data: sending {size} to {names}, {percent} % done"

    # -- internals ------------------------------------------------------------------------------

    def _begin(self, event: DataMissing) -> None:
        context, is_new = self._context, event.job not in self._downloads
        if is_new:
            self._downloads[event.job] = _Download(event.holder, context.now_us, context.now_us)
        download = self._downloads[event.job]
        self._try_next_source(event.job, download)
        if is_new:
            fields = {
                "job": event.job,
                "reason": event.reason,
                "asked": self._source_name(download),
            }
            context.out.log(Severity.INFO, "data missing here", **fields)
        if event.job in self._downloads:
            self._report_progress(event.job, download)

    def _try_next_source(self, job: JobId, download: _Download) -> None:
        """Fetch from the next candidate source. If none is left, abort or schedule a retry."""
        context = self._context
        holders = self._holders(job, download)
        download.holder = holders[0].node if holders else None
        if download.holder is not None:
            context.out.emit(FetchData(job, download.holder))
        elif self._should_abort(download) and not self._is_running(job):
            context.out.emit(
                FetchData(job, None, download.failure_reason or "no other machine is connected")
            )
            self._end(job, download)
        else:
            download.retry_us = context.now_us + RETRY_US

    def _should_abort(self, download: _Download) -> bool:
        """Return whether to abort: after the timeout, or immediately if no source is known."""
        has_timed_out = self._context.now_us - download.last_progress_us >= STALL_TIMEOUT_US
        return has_timed_out or download.hint == self._context.me.node

    def _holders(self, job: JobId, download: _Download) -> Sequence[MemberId]:
        """Return the candidate sources: first those known to have the data, then the others."""
        context = self._context
        likely: list[MemberId] = []
        others: list[MemberId] = []
        for peer in context.peers.all():
            member = peer.member.id
            is_excluded = (
                member.node in download.failed_sources | download.wrong_data_sources
                or self.is_lacking(job, member)
            )
            if is_excluded or not context.peers.is_reachable(member):
                continue
            computes = (
                peer.heartbeat is not None and peer.heartbeat.capable and self._is_running(job)
            )
            (likely if computes or member.node == download.hint else others).append(member)
        links, me = context.links, context.me.node
        return [*nearest_first(links, me, likely), *nearest_first(links, me, others)]

    def _fail(self, download: _Download, event: DataNotFetched) -> None:
        """Record a failed source and try the next one."""
        if event.holder != download.holder:
            return
        (download.wrong_data_sources if event.is_wrong else download.failed_sources).add(
            event.holder
        )
        name = self._context.name_of(event.holder)
        if not download.failure_reason or event.holder == download.hint or event.is_wrong:
            download.failure_reason = (
                f"{name}: {event.reason}"  # other sources may never have had the data
            )
        self._try_next_source(event.job, download)
        # Other sources may never have had the data. The expected source is retried repeatedly, but
        # its failure is logged only once.
        is_first_failure = event.holder == download.hint and not download.has_hint_failed
        download.has_hint_failed |= is_first_failure
        if event.is_wrong or download.received_bytes or is_first_failure:
            self._context.out.log(
                Severity.WARNING,
                "data not fetched",
                peer=name,
                job=event.job,
                reason=event.reason,
                asked=self._source_name(download),
            )

    def _source_name(self, download: _Download) -> str:
        return "" if download.holder is None else self._context.name_of(download.holder)

    def _end(self, job: JobId, download: _Download) -> None:
        del self._downloads[job]
        self._send(DataFetchStatus(job, download.received_bytes, download.nbytes, is_missing=False))
        if download.holder is not None and download.received_bytes == download.nbytes > 0:
            self._context.out.log(
                Severity.INFO,
                "data fetched",
                job=job,
                source=self._context.name_of(download.holder),
                size=format_size(download.nbytes),
                seconds=(self._context.now_us - download.started_us) / 1e6,
            )

    def _report_progress(self, job: JobId, download: _Download) -> None:
        download.reported_us = self._context.now_us
        self._send(DataFetchStatus(job, download.received_bytes, download.nbytes, is_missing=True))

    def _send(self, message: DataFetchStatus) -> None:
        """Send a message to all members, including this node."""
        me, config = self._context.id, self._context.config
        members = () if config is None else config.ids
        self._context.out.send_all(members if me in members else (*members, me), message)


def join_names(names: Sequence[str]) -> str:
    """Join names as ``a``, ``a and b``, or ``a, b and c``."""
    return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)
