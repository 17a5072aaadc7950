"""Fetching of job data: source selection, and tracking of the nodes that lack the data.

Rules:

1. A node that lacks a job's data first asks the peers that are known to have it, nearest first. The
   daemon downloads and verifies the data, and reports the outcome.
2. A failed source is retried after a pause, once all sources have failed. A source that delivered
   the wrong data is never retried.
3. This node refuses a job that has not started if no bytes arrive for ``GIVEN_UP_US``. For a
   running job, it keeps trying until the job ends.
4. Each node reports its progress to the members. If the others are a quorum, a job waits only
   ``PATIENCE_US`` and then starts without the node, which catches up like a joining node.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from greedw_p2p.ids import JobId, MemberId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.node.context import Context
from greedw_p2p.node.effects import FetchData, Severity
from greedw_p2p.node.events import (
    DataComing,
    DataEvent,
    DataMissing,
    DataNotFetched,
    DataSettled,
)
from greedw_p2p.node.peers.reach import nearest_first
from greedw_p2p.sizes import shown_size
from greedw_p2p.wire.messages import DataLacking

PATIENCE_US: Final = 5_000_000
"""Time that a job's start waits for data. It is less than a joining node needs to catch up."""

AGAIN_US: Final = 2_000_000
"""Pause after all possible sources have failed."""

GIVEN_UP_US: Final = 20_000_000
"""Time without progress after which a job that has not started is refused for lack of data."""

TELL_US: Final = 4 * TICK_US
FORGET_US: Final = 5 * TELL_US
"""Interval of a node's progress reports, and the time after which a report expires."""


@dataclass(slots=True)
class _Search:
    """State of this node's download of one job's data."""

    hint: NodeId
    began_us: int
    moved_us: int
    holder: NodeId | None = None
    failed: set[NodeId] = field(default_factory=set[NodeId])
    wrong: set[NodeId] = field(default_factory=set[NodeId])
    has_hint_failed: bool = False
    why: str = ""
    came: int = 0
    nbytes: int = 0
    again_us: int = 0
    told_us: int = 0


@dataclass(frozen=True, slots=True)
class _Lack:
    """A node's newest report that it lacks data."""

    message: DataLacking
    heard_us: int


class JobData:
    """Fetches missing job data, and tracks which other nodes are fetching it."""

    def __init__(self, context: Context, runs: Callable[[JobId], bool]) -> None:
        """Initialize the tracker.

        ``runs`` returns whether a job is in the log and has not ended.
        """
        self._context = context
        self._runs = runs
        self._searches: dict[JobId, _Search] = {}
        self._lacks: dict[JobId, dict[MemberId, _Lack]] = {}

    # -- events ---------------------------------------------------------------------------------

    def handle(self, event: DataEvent) -> None:
        """Handle the daemon's report about missing data."""
        search = self._searches.get(event.job)
        match event:
            case DataMissing():
                self._begin(event)
            case _ if search is None:
                pass  # the download was aborted in the meantime
            case DataComing(came=came, nbytes=nbytes):
                if came != search.came:
                    search.moved_us = self._context.now_us
                is_news = nbytes != search.nbytes
                search.came, search.nbytes = came, nbytes
                if is_news:
                    self._tell(event.job, search)
            case DataNotFetched():
                self._fail(search, event)
            case DataSettled(job):
                self._end(job, search)

    def tick(self) -> None:
        """Retry or abort downloads, report progress, and expire the reports of other nodes."""
        now_us = self._context.now_us
        for job in sorted(self._searches):
            search = self._searches[job]
            if search.holder is None and now_us >= search.again_us:
                search.failed.clear()
                self._seek(job, search)
            if job in self._searches and now_us - search.told_us >= TELL_US:
                self._tell(job, search)
        for job, lacks in tuple(self._lacks.items()):
            for member in [m for m, lack in lacks.items() if now_us - lack.heard_us > FORGET_US]:
                del lacks[member]
            if not lacks:
                del self._lacks[job]

    def on_lacking(self, sender: MemberId, message: DataLacking) -> None:
        """Record that a node lacks a job's data, or has stopped fetching it."""
        lacks = self._lacks.setdefault(message.job, {})
        before = lacks.pop(sender, None)
        if not message.lacks:
            return
        lacks[sender] = _Lack(message, self._context.now_us)
        is_news = before is None or not before.message.nbytes
        if is_news and message.nbytes and sender != self._context.id:
            self._context.out.note(
                Severity.INFO,
                "member lacks data",
                peer=self._context.name_of(sender.node),
                job=message.job,
                size=shown_size(message.nbytes),
            )

    # -- queries --------------------------------------------------------------------------------

    def is_lacking(self, job: JobId, member: MemberId) -> bool:
        """Return whether a member is fetching a job's data."""
        return member in self._lacks.get(job, {})

    def is_coming(self, job: JobId) -> bool:
        """Return whether any node is fetching a job's data."""
        return bool(self._lacks.get(job))

    def text_of(self, job: JobId) -> str:
        """Describe which nodes lack a job's data and their progress; empty if none does."""
        lacks = self._lacks.get(job, {})
        if not lacks:
            return ""
        names = listed(sorted(self._context.name_of(member.node) for member in lacks))
        who = "1 machine lacks" if len(lacks) == 1 else f"{len(lacks)} machines lack"
        nbytes = sum(lack.message.nbytes for lack in lacks.values())
        if not nbytes:
            return f"{who} the data: {names}"
        percent = 100 * sum(lack.message.came for lack in lacks.values()) // nbytes
        size = shown_size(max(lack.message.nbytes for lack in lacks.values()))
        return f"{who} the data: sending {size} to {names}, {percent} % done"

    # -- internals ------------------------------------------------------------------------------

    def _begin(self, event: DataMissing) -> None:
        context, is_new = self._context, event.job not in self._searches
        if is_new:
            self._searches[event.job] = _Search(event.holder, context.now_us, context.now_us)
        search = self._searches[event.job]
        self._seek(event.job, search)
        if is_new:
            told = {"job": event.job, "reason": event.reason, "asked": self._asked(search)}
            context.out.note(Severity.INFO, "data missing here", **told)
        if event.job in self._searches:
            self._tell(event.job, search)

    def _seek(self, job: JobId, search: _Search) -> None:
        """Fetch from the next candidate source. If none is left, abort or schedule a retry."""
        context = self._context
        holders = self._holders(job, search)
        search.holder = holders[0].node if holders else None
        if search.holder is not None:
            context.out.emit(FetchData(job, search.holder))
        elif self._is_in_vain(search) and not self._runs(job):
            context.out.emit(FetchData(job, None, search.why or "no other member is connected"))
            self._end(job, search)
        else:
            search.again_us = context.now_us + AGAIN_US

    def _is_in_vain(self, search: _Search) -> bool:
        """Return whether to abort: after the timeout, or immediately if no source is known."""
        is_over = self._context.now_us - search.moved_us >= GIVEN_UP_US
        return is_over or search.hint == self._context.me.node

    def _holders(self, job: JobId, search: _Search) -> Sequence[MemberId]:
        """Return the candidate sources: first those known to have the data, then the others."""
        context = self._context
        likely: list[MemberId] = []
        others: list[MemberId] = []
        for peer in context.peers.all():
            member = peer.member.id
            is_out = member.node in search.failed | search.wrong or self.is_lacking(job, member)
            if is_out or not context.peers.is_reachable(member):
                continue
            computes = peer.heartbeat is not None and peer.heartbeat.capable and self._runs(job)
            (likely if computes or member.node == search.hint else others).append(member)
        links, me = context.links, context.me.node
        return [*nearest_first(links, me, likely), *nearest_first(links, me, others)]

    def _fail(self, search: _Search, event: DataNotFetched) -> None:
        """Record a failed source and try the next one."""
        if event.holder != search.holder:
            return
        (search.wrong if event.is_wrong else search.failed).add(event.holder)
        name = self._context.name_of(event.holder)
        if not search.why or event.holder == search.hint or event.is_wrong:
            search.why = f"{name}: {event.reason}"  # other sources may never have had the data
        self._seek(event.job, search)
        # Other sources may never have had the data. The expected source is retried repeatedly, but
        # its failure is logged only once.
        is_news = event.holder == search.hint and not search.has_hint_failed
        search.has_hint_failed |= is_news
        if event.is_wrong or search.came or is_news:
            self._context.out.note(
                Severity.WARNING,
                "data not fetched",
                peer=name,
                job=event.job,
                reason=event.reason,
                asked=self._asked(search),
            )

    def _asked(self, search: _Search) -> str:
        return "" if search.holder is None else self._context.name_of(search.holder)

    def _end(self, job: JobId, search: _Search) -> None:
        del self._searches[job]
        self._send(DataLacking(job, search.came, search.nbytes, lacks=False))
        if search.holder is not None and search.came == search.nbytes > 0:
            self._context.out.note(
                Severity.INFO,
                "data fetched",
                job=job,
                source=self._context.name_of(search.holder),
                size=shown_size(search.nbytes),
                seconds=(self._context.now_us - search.began_us) / 1e6,
            )

    def _tell(self, job: JobId, search: _Search) -> None:
        search.told_us = self._context.now_us
        self._send(DataLacking(job, search.came, search.nbytes, lacks=True))

    def _send(self, message: DataLacking) -> None:
        """Send a message to all members, including this node."""
        me, config = self._context.id, self._context.config
        members = () if config is None else config.ids
        self._context.out.send_all(members if me in members else (*members, me), message)


def listed(names: Sequence[str]) -> str:
    """Join names as ``a``, ``a and b``, or ``a, b and c``."""
    return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)
