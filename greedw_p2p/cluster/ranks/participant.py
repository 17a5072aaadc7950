"""One node's part in a launch: its ranks and their sums.

Rules:

1. Sums begin and are delivered in order. One begins when all ranks of the node have requested it
   identically, and the sum before it in its lane has been delivered.
2. A sum finishes on a node only after all nodes have begun it, so nodes are at most ``LANES`` sums
   apart.
3. A new generation ends the running sums. The node reports its delivered sums, and finishes no
   further one until the coordinator has all reports.
4. If some nodes have delivered a result, the others get those same bytes, in a repair that takes
   the place of that sum. All nodes repeat the later sums, from inputs that the waiting ranks have
   not changed. No step is lost or counted twice.
"""

from collections import deque
from typing import Final, NamedTuple

from msgspec.structs import replace

from greedw_p2p.cluster.log.history import DeviceLoad
from greedw_p2p.cluster.ranks import effects as fx
from greedw_p2p.cluster.ranks.load_meter import LoadMeter
from greedw_p2p.cluster.ranks.records import (
    LaunchId,
    Orders,
    RankFailure,
    RankState,
    Repair,
    Report,
    SumsDone,
)
from greedw_p2p.cluster.ranks.silence import Silence
from greedw_p2p.cluster.ranks.sums import LANES, RankUsage, Sum
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import TEXT_CHARS_MAX


class _Request(NamedTuple):
    sum: Sum
    usage: RankUsage


class Participant:
    """Follows the orders of ``origin``, and appends its effects to ``out``."""

    def __init__(
        self, me: NodeId, start: fx.PrepareRanks, out: list[fx.RankEffect], report: Report
    ) -> None:
        self.launch: Final[LaunchId] = start.launch
        self.origin: Final = start.origin
        self.orders = start.orders
        self.silence = Silence()
        self._me, self._out = me, out
        self._report = report
        self._ranks: dict[int, RankState] = {}
        """Each rank's newest request."""

        self._requests: dict[int, deque[_Request]] = {}
        """Each rank's requests that are not delivered."""

        self._running: deque[fx.BeginSum] = deque()
        self._finished: set[int] = set()
        """The running sums that only wait for the delivery of an earlier one."""

        self._begun: int | None = None
        """The number of the newest sum of this generation; None until the generation resumes."""

        self._lacks_memory = self._has_benchmark = False
        self._meter = LoadMeter()
        out.append(start)

    @property
    def has_gpu(self) -> bool:
        """Whether the node has a GPU. Until it is prepared, only the driver has said so."""
        return self._report.has_gpu

    def can_follow(self, orders: Orders) -> bool:
        """Return False for ranks that an earlier participant on this node has been given."""
        report = self._report
        return not orders.placement or (report.is_ready and report.instance in orders.instances)

    def on_orders(self, orders: Orders) -> None:
        """Follow the orders if they are new, and report."""
        before, self.silence = self.orders, Silence()
        if orders.version > before.version:
            self.orders = orders
            if orders.placement and not before.placement:
                self._ranks = {rank: RankState(rank) for rank in orders.ranks_on(self._me)}
                self._requests = {rank: deque() for rank in self._ranks}
                self._out.append(fx.StartRanks(orders))
            if orders.generation != before.generation:
                self._enter_generation()
            self._advance()
        is_due = self.orders.needs_benchmark and not self.orders.placement
        if is_due and self._report.is_ready and not self._has_benchmark:
            self._has_benchmark = True
            self._out.append(fx.RunBenchmark())
        self.send_report()

    def gpu_unusable(self) -> None:
        """Report that the run's PyTorch cannot use the node's GPU."""
        self._change(has_gpu=False)

    def prepared(self) -> None:
        """Report that the ranks can start."""
        self._change(is_ready=True)

    def measured(self, load: DeviceLoad) -> None:
        """Report the benchmark's result, which is empty after a failure."""
        self._change(load=load)

    def failed(self, failure: RankFailure, *, is_out_of_memory: bool = False) -> None:
        """Report the failure of the preparation or of a rank. The first one counts."""
        if self._report.failure is None:
            self._lacks_memory = is_out_of_memory and len(self._ranks) > 1
        self._change(failure=self._report.failure or failure)

    def rank_finished(self, rank: int) -> None:
        """Report that a rank has exited without an error."""
        self._ranks[rank] = replace(self._ranks[rank], has_finished=True)
        self.send_report()

    def next_sum(self, rank: int) -> int | None:
        """Return the number of a new process's first sum, or fail if the rank has left one open."""
        if requests := self._requests[rank]:
            self.failed(RankFailure.of(f"rank {rank} has abandoned {requests[0].sum.label}"))
            return None
        return self._ranks[rank].requests + 1

    def requested(self, rank: int, requested: Sum, usage: RankUsage) -> None:
        """Record that a rank has filled the input of its next sum."""
        if len(self._requests[rank]) >= LANES:
            self.failed(RankFailure.of(f"rank {rank} has no free lane for {requested.label}"))
            return
        self._requests[rank].append(_Request(requested, usage))
        self._ranks[rank] = RankState(rank, self._ranks[rank].requests + 1, requested)
        self._advance()

    def sum_finished(self, number: int, now_us: int, sent_bytes: int) -> None:
        """Deliver the results that are due. ``sent_bytes`` counts the whole launch."""
        if self._running:  # otherwise another sum has just failed, and this one is being aborted
            self._finished.add(number)
        while self._running and self._running[0].number in self._finished:
            first = self._running.popleft()
            self._finished.remove(first.number)
            if first.number > self._report.done.count:
                usages = [requests.popleft().usage for requests in self._requests.values()]
                self._meter.record(usages, now_us, sent_bytes)
                self._deliver(first)
        self._advance()

    def sum_failed(self, reason: str) -> None:
        """Ask for a new generation, because a running sum has failed."""
        self._abort()
        self._change(broken=reason[:TEXT_CHARS_MAX] or "unknown")

    def send_report(self) -> None:
        """Send the node's state to the coordinator."""
        ranks = tuple(map(self._state_of, self._ranks))
        report = replace(self._report, version=self.orders.version, ranks=ranks)
        if ranks:
            report = replace(report, load=self._meter.load(lacks_memory=self._lacks_memory))
        self._out.append(fx.SendToNode(self.origin, self.launch, report))

    def _state_of(self, rank: int) -> RankState:
        """Ranks that disagree on a sum all stay at it, so the coordinator can compare them."""
        state, requests = self._ranks[rank], self._requests[rank]
        if state.has_finished or not requests:
            return state
        return RankState(rank, self._report.done.count + 1, requests[0].sum)

    def _change(self, **fields: object) -> None:
        self._report = replace(self._report, **fields)
        self.send_report()

    def _enter_generation(self) -> None:
        self._abort()
        self._begun = None
        self._report = replace(self._report, generation=self.orders.generation, broken="")

    def _abort(self) -> None:
        if self._running:
            self._out.append(fx.AbortSum())
        self._running.clear()
        self._finished.clear()

    def _advance(self) -> None:
        orders, report = self.orders, self._report
        if orders.is_paused or report.broken or report.failure or not self._ranks:
            return
        if self._begun is None:
            self._begun = orders.repairs[0].done.count - 1 if orders.repairs else report.done.count
        while len(self._running) < LANES and (subject := self._subject_of(self._begun + 1)):
            self._begun += 1
            self._running.append(fx.BeginSum(orders, self._begun, subject))
            self._out.append(self._running[-1])

    def _subject_of(self, number: int) -> Sum | Repair | None:
        for repair in self.orders.repairs:
            if repair.done.count == number:
                return repair
        at = number - self._report.done.count - 1
        first, *others = (one[at].sum if at < len(one) else None for one in self._requests.values())
        return first if all(one == first for one in others) else None

    def _deliver(self, finished: fx.BeginSum) -> None:
        report, subject = self._report, finished.subject
        if isinstance(subject, Repair):
            done = subject.done
        else:
            done = SumsDone(finished.number, subject.nbytes, finished.orders.lost)
        earlier = tuple(deque((*report.earlier, report.done), LANES - 1))
        self._report = replace(report, done=done, earlier=earlier)
        self._out.append(fx.Deliver(done.count, done.lost))
