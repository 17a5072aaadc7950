"""One node's part in a launch: its ranks and their sums.

Rules:

1. A sum begins when all ranks of the node have requested it identically.
2. A sum finishes on a node only after all nodes have begun it, so nodes are at most one sum apart.
3. A new generation ends the running sum. The node reports its finished sums, and finishes no
   further one until the coordinator has all reports.
4. If some nodes have the last result, the others get those same bytes. Otherwise all repeat the
   sum, from inputs that the waiting ranks have not changed. No step is lost or counted twice.
"""

from typing import Final

from msgspec.structs import replace

from greedw_p2p.ids import NodeId
from greedw_p2p.limits import TEXT_CHARS_MAX
from greedw_p2p.log.history import DeviceLoad
from greedw_p2p.ranks import effects as fx
from greedw_p2p.ranks.load_meter import LoadMeter
from greedw_p2p.ranks.records import (
    LaunchId,
    Orders,
    RankFailure,
    RankState,
    Repair,
    Report,
    SumsDone,
)
from greedw_p2p.ranks.silence import Silence
from greedw_p2p.ranks.sums import RankUsage, Sum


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
        self._running: fx.BeginSum | None = None
        self._is_repaired = self._lacks_memory = self._has_benchmark = False
        self._usages: dict[int, RankUsage] = {}
        self._meter = LoadMeter()
        out.append(start)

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
                self._out.append(fx.StartRanks(orders))
            if orders.generation != before.generation:
                self._enter_generation()
            self._advance()
        is_due = self.orders.needs_benchmark and not self.orders.placement
        if is_due and self._report.is_ready and not self._has_benchmark:
            self._has_benchmark = True
            self._out.append(fx.RunBenchmark())
        self.send_report()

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

    def requested(self, rank: int, requested: Sum, usage: RankUsage) -> None:
        """Record that a rank has filled its input."""
        done = self._report.done.count
        if self._ranks[rank].requests > done:
            text = f"rank {rank} has abandoned a collective, and has called {requested.label}"
            self.failed(RankFailure.of(text))
            return
        self._ranks[rank], self._usages[rank] = RankState(rank, done + 1, requested), usage
        self._advance()

    def sum_finished(self, now_us: int, sent_bytes: int) -> None:
        """Deliver the result of the running sum. ``sent_bytes`` counts the whole launch."""
        running, self._running = self._running, None
        assert running is not None, "an aborted sum does not finish"
        if isinstance(running.subject, Repair):
            self._is_repaired, done = True, running.subject.done
        else:
            done = SumsDone(running.number, running.subject.nbytes, running.orders.lost)
        if done.count > self._report.done.count:
            self._report = replace(self._report, done=done)
            self._meter.record([self._usages[rank] for rank in self._ranks], now_us, sent_bytes)
            self._out.append(fx.Deliver(done.count, done.lost))
        self._advance()

    def sum_failed(self, reason: str) -> None:
        """Ask for a new generation, because the running sum has failed."""
        self._running = None
        self._change(broken=reason[:TEXT_CHARS_MAX] or "unknown")

    def send_report(self) -> None:
        """Send the node's state to the coordinator."""
        report = replace(
            self._report, version=self.orders.version, ranks=tuple(self._ranks.values())
        )
        if self._ranks:
            report = replace(report, load=self._meter.load(lacks_memory=self._lacks_memory))
        self._out.append(fx.SendToNode(self.origin, self.launch, report))

    def _change(self, **fields: object) -> None:
        self._report = replace(self._report, **fields)
        self.send_report()

    def _enter_generation(self) -> None:
        if self._running is not None:
            self._out.append(fx.AbortSum())
        self._running, self._is_repaired = None, False
        self._report = replace(self._report, generation=self.orders.generation, broken="")

    def _advance(self) -> None:
        orders, report = self.orders, self._report
        if self._running or orders.is_paused or report.broken or report.failure:
            return
        number = report.done.count + 1
        sums = [one.sum if one.requests == number else None for one in self._ranks.values()]
        if orders.repair is not None and not self._is_repaired:
            self._running = fx.BeginSum(orders, 0, orders.repair)
        elif sums and (first := sums[0]) is not None and all(one == first for one in sums):
            self._running = fx.BeginSum(orders, number, first)
        if self._running is not None:
            self._out.append(self._running)
