"""The decisions about one run, on the node of its rank 0.

Rules:

1. A launch begins at the run's turn in the job queue. If rank 0 has a GPU, only named nodes and
   those with a GPU take part. ``placer`` deals the ranks, which start when all nodes are ready.
2. A failed sum starts a generation with the same trees, so the result keeps its bits. Only repeated
   failures, a lost node, or clearly better trees change them.
3. A silent node is awaited. The run continues without a dead one if ``ranks_min`` allows it, or
   else restarts if ``restarts_max`` allows it, or else fails.
4. A node whose ranks have finished is needed until all others have the last results.
5. A link check needs an idle network. It starts a generation, which stays paused until it ends.
   That repeats the open sums, so it happens at most once per sum.
"""

from collections.abc import Collection, Sequence
from typing import Final

from msgspec.structs import replace

from greedw_p2p.cluster.log.history import DeviceLoad, RankPace, RankStatus, RunState
from greedw_p2p.cluster.log.job_queue import turn_id
from greedw_p2p.cluster.ranks import effects as fx
from greedw_p2p.cluster.ranks.pace import pace_of
from greedw_p2p.cluster.ranks.placement import in_turn
from greedw_p2p.cluster.ranks.placer import Placer
from greedw_p2p.cluster.ranks.records import (
    Dismissal,
    LaunchId,
    Orders,
    RankFailure,
    RankLinks,
    RankState,
    Repair,
    Report,
)
from greedw_p2p.cluster.ranks.silence import (
    NOTICEABLE_S,
    REPLACEABLE_S,
    SILENCE_MAX_S,
    TICKS_PER_S,
    Silence,
)
from greedw_p2p.cluster.ranks.sums import SCALED_LABEL
from greedw_p2p.cluster.ranks.trees import are_clearly_faster
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.limits import NAME_CHARS_MAX, TEXT_CHARS_MAX

FAILURES_MAX: Final = 5
"""Consecutive failures of one sum after which other trees are tried."""

_NEW_LINKS_TICKS: Final = 10 * TICKS_PER_S
_REVIEW_TICKS: Final = 10 * TICKS_PER_S
"""Interval at which the trees and the pace are examined."""

_FIRST_PACE_TICKS: Final = 2 * TICKS_PER_S

_ORDER_HINT: Final = (
    "all ranks must call the same collectives in the same order. Look for a collective under a "
    "condition on the rank, and for ranks with different numbers of batches"
)

_SCALING_HINT: Final = (
    "PyTorch and its frameworks scale a float16 loss only on a GPU. Start the run on a machine "
    "with a GPU, or train in bfloat16 or float32"
)

_NO_SUMS: Final = RankFailure(
    "the ranks have ended without any collective, so each has worked on its own copy",
    "if the script has an option for several devices, set it. Otherwise omit --ranks, and train "
    "with greedw.train",
    is_final=True,
)


class Coordinator:
    """Sends the orders of a run, and appends its effects to ``out``."""

    def __init__(
        self,
        me: NodeId,
        run: JobId,
        orders: Orders,
        placer: Placer,
        out: list[fx.RankEffect],
    ) -> None:
        self.launch = LaunchId(run, 0)
        self.has_ended = False
        self.silences: dict[NodeId, Silence] = {}
        """The nodes of the launch."""

        self._me, self._placer, self._out = me, placer, out
        self._first_orders = self._orders = orders
        self._facts = fx.ClusterFacts({})
        self._names: dict[NodeId, str] = {}
        self._reports: dict[NodeId, Report] = {}
        self._ticks = self._failures = self._failed_sum = 0
        self._checked_sum = -1
        self._broken = ""
        self._pace: RankPace | None = None
        self._loads: dict[NodeId, DeviceLoad] = {}
        self._status: RankStatus | None = None

    def tick(self, facts: fx.ClusterFacts) -> None:
        """Advance the timers, and repeat the orders."""
        self._facts, self._ticks = facts, self._ticks + 1
        self._names |= facts.members
        if not self.silences and self._me in facts.members and not self.has_ended:
            self._begin_if_due()
        self._check_silences()
        if self.has_ended:
            return
        if not self._orders.placement:
            self._start_if_ready()
        elif self._orders.is_paused:
            self._resume_if_ready()
        elif facts.checks_links and self._sums_done > self._checked_sum:
            self._checked_sum = self._sums_done
            self._new_generation()
        elif not self._retry() and self._ticks % _REVIEW_TICKS == 0:
            self._review()
        elif self._ticks % _FIRST_PACE_TICKS == 0 and not self._has_times:
            self._measure()
        if self._ticks % TICKS_PER_S == 0:
            self._send_orders()
        self._publish_status()

    def on_report(self, node: NodeId, report: Report) -> None:
        """Act on the report of one of the launch's nodes."""
        self.silences[node] = Silence()
        if report.failure is not None and not self._lacks_gpu(node, report):
            self._lose(node, self._explained(node, report.failure, report.load))
        elif not self._orders.placement:
            self._reports[node] = report
            self._start_if_ready()
        elif report.version >= self._reports[node].version:
            ranks = self._orders.ranks_on(node)
            own = tuple(state for state in report.ranks if state.rank in ranks)
            self._reports[node] = replace(report, ranks=own)
            self._advance()

    def end(self, failure: RankFailure | None) -> None:
        """End the run."""
        self._measure()
        self._dismiss(tuple(self.silences))
        self.has_ended = True
        if self._status is not None:  # the first status means that the run is accepted
            self._publish_status()
        self._out.append(fx.RunEnded(self.launch.run, failure))

    # -- the start --------------------------------------------------------------------------------

    def _begin_if_due(self) -> None:
        """Begin a launch at the run's turn. A wrong name is also reported before any wait."""
        members, has_turn = self._facts.members, self._facts.turn == self.launch.run
        if (has_turn or self._ticks == 1) and (refusal := self._placer.refusal(members)):
            self.end(refusal)
        elif has_turn:
            self.silences = {node: Silence() for node in self._placer.nodes_among(members)}
            self._ticks = 0

    def _start_if_ready(self) -> None:
        reports, placer = self._reports, self._placer
        if not self.silences or len(reports) < len(self.silences):
            return
        for node in [n for n in self.silences if self._lacks_gpu(n, reports[n])]:
            if reports[self._me].is_ready:  # until then, its own GPU may prove unusable
                self._inform(f"note: {self._names[node]} is left out, because it has no GPU")
                self._dismiss([node])
        if refusal := placer.refusal({node: self._names[node] for node in self.silences}):
            self.end(refusal)
            return
        nodes = sorted(self.silences, key=lambda n: (n != self._me, not reports[n].has_gpu))
        names = [self._names[node][:NAME_CHARS_MAX] for node in nodes]
        if placer.needs_benchmark(names) and not self._has_benchmark(nodes, names):
            return
        placement = tuple(nodes[at] for at in in_turn(placer.counts(names)))
        self._dismiss([node for node in nodes if node not in placement])
        is_early = self._facts.has_new_links and self._ticks < _NEW_LINKS_TICKS
        has_turn = self._facts.turn == self.launch.run
        if is_early or not has_turn or not all(report.is_ready for report in reports.values()):
            return
        if warning := placer.warning(names):
            self._inform(warning)
        if len(placement) < (needed := self._orders.options.ranks_min):
            text = f"--min-ranks is {needed}, but there are devices for only {len(placement)}"
            self.end(RankFailure(text, "greedw status lists the machines"))
            return
        machines = tuple(self._names[node][:NAME_CHARS_MAX] for node in placement)
        instances, links = tuple(reports[node].instance for node in placement), self._facts.links
        self._change(placement=placement, machines=machines, links=links, instances=instances)
        self._publish_status()

    def _lacks_gpu(self, node: NodeId, report: Report) -> bool:
        """Return whether a node is about to be left out, so that its failure does not matter."""
        if self._orders.placement or self._orders.options.counts or node == self._me:
            return False
        return self._reports.get(self._me, report).has_gpu and not report.has_gpu

    def _has_benchmark(self, nodes: Sequence[NodeId], names: Sequence[str]) -> bool:
        """Order the benchmark once all nodes are ready, and pass on its results."""
        reports = [self._reports[node] for node in nodes]
        if not self._orders.needs_benchmark and all(report.is_ready for report in reports):
            self._inform("Measuring the speeds of the devices ...")
            self._change(needs_benchmark=True)
        loads = [report.load for report in reports if report.load]
        if len(loads) == len(names):
            self._placer.add_benchmark(dict(zip(names, loads, strict=True)))
        return len(loads) == len(names)

    # -- sums -------------------------------------------------------------------------------------

    def _advance(self) -> None:
        orders, reports = self._orders, self._reports
        states = sorted((s for r in reports.values() for s in r.ranks), key=lambda s: s.rank)
        if failure := disagreement(states, orders.machines):
            self.end(failure)
        elif sum(s.has_finished for s in states) == len(orders.placement) - len(orders.lost):
            self.end(_NO_SUMS if len(orders.placement) > 1 and not states[0].requests else None)
        elif orders.is_paused:
            self._resume_if_ready()

    def _resume_if_ready(self) -> None:
        generations = {report.generation for report in self._reports.values()}
        if generations == {self._orders.generation} and not self._facts.checks_links:
            self._change(is_paused=False, repairs=self._repairs())

    def _repairs(self) -> tuple[Repair, ...]:
        counts = {node: report.done.count for node, report in self._reports.items()}
        report = self._reports[holder := max(counts, key=counts.__getitem__)]
        results = *report.earlier, report.done
        return tuple(Repair(holder, one) for one in results if one.count > min(counts.values()))

    @property
    def _sums_done(self) -> int:
        return max(report.done.count for report in self._reports.values())

    def _retry(self) -> bool:
        """Start a generation if a sum has failed. Return whether the run is recovering."""
        orders = self._orders
        if (done := self._sums_done) > self._failed_sum:
            self._failures, self._failed_sum = 0, done
        for node, report in self._reports.items():
            if report.broken and report.generation == orders.generation:
                self._broken = f"{self._names[node]}: {report.broken}"
                self._failures += 1
                links = orders.links
                if self._failures % FAILURES_MAX == 0:
                    links = replace(self._facts.links, is_star=not links.is_star)
                self._new_generation(links=links)
                break
        return self._orders.is_paused or self._failures > 0

    def _review(self) -> None:
        self._measure()
        links, orders = self._facts.links, self._orders
        is_complete = all(node in self._facts.members for node in orders.nodes)
        is_new = links.cells != orders.links.cells and len(orders.nodes) > 2
        if is_complete and is_new and are_clearly_faster(links, orders):
            self._new_generation(links=links)

    def _new_generation(self, **fields: object) -> None:
        self._change(generation=self._orders.generation + 1, is_paused=True, repairs=(), **fields)

    # -- measurements -----------------------------------------------------------------------------

    @property
    def _has_times(self) -> bool:
        return bool(self._loads) and all(self._loads[node].busy_us for node in self._orders.nodes)

    def _measure(self) -> RankStatus:
        """Take the newest loads. A report from before the start has the benchmark instead."""
        for node in self._orders.placement:
            report, known = self._reports.get(node), self._loads.setdefault(node, DeviceLoad())
            if report and report.ranks and report.load and not known.lacks_memory:
                self._loads[node] = report.load
        self._pace = pace_of(self._launch_status())
        return self._launch_status()

    def _launch_status(self) -> RankStatus:
        orders, loads = self._orders, tuple(self._loads.values())
        details = orders.machines, orders.lost, self.launch.restarts, self._pace, loads
        return RankStatus(RunState.RUNNING, "", *details)

    def _explained(
        self, node: NodeId, failure: RankFailure, load: DeviceLoad | None
    ) -> RankFailure:
        """Add a placement that fits to the failure of a rank that has run out of memory."""
        if load is None or not load.lacks_memory or not self._orders.placement:
            return failure
        self._measure()
        self._loads[node] = load
        return RankFailure.of(failure.text, self._placer.memory_hint(self._launch_status()))

    # -- lost nodes -------------------------------------------------------------------------------

    def _check_silences(self) -> None:
        for node, silence in self.silences.items():
            silence.ticks = 0 if self._is_dispensable(node) else silence.ticks + 1
            if cause := silence.verdict(self._silence_limit_s(node)):
                if self._orders.placement:
                    self._lose(node, RankFailure(f"{self._ranks_text(node)} lost: {cause}"))
                else:
                    self._inform(f"note: {self._names[node]} is left out, because {cause}")
                    self._dismiss([node])
                return

    def _silence_limit_s(self, node: NodeId) -> int:
        if not self._orders.placement:
            return REPLACEABLE_S if node in self._facts.members else NOTICEABLE_S
        return REPLACEABLE_S if self._can_restart or self._can_spare(node) else SILENCE_MAX_S

    def _is_dispensable(self, node: NodeId) -> bool:
        states = self._reports[node].ranks if node in self._reports else ()
        done = min((report.done.count for report in self._reports.values()), default=0)
        return bool(states) and all(s.has_finished and s.requests <= done for s in states)

    @property
    def _can_restart(self) -> bool:
        return self.launch.restarts < self._orders.options.restarts_max

    def _can_spare(self, node: NodeId) -> bool:
        orders = self._orders
        remaining = len(orders.placement) - len(orders.lost) - len(orders.ranks_on(node))
        return node != self._me and 0 < orders.options.ranks_min <= remaining

    def _lose(self, node: NodeId, failure: RankFailure) -> None:
        orders = self._orders
        if failure.is_final:
            self.end(failure)
        elif self._is_dispensable(node):
            return
        elif self._can_spare(node):
            self._inform(
                f"warning: {failure.text}\nThe run continues, and {self._ranks_text(node)} left "
                "out. Its samples are skipped, and gathered values count rank 0 in its place."
            )
            self._dismiss([node])
            self._new_generation(lost=tuple(sorted(orders.lost + orders.ranks_on(node))))
        elif self._can_restart:
            if orders.placement:
                self._placer.add_launch(self._measure())
            self._dismiss(tuple(self.silences))
            self.launch = LaunchId(self.launch.run, self.launch.restarts + 1)
            self._orders, self._pace, self._loads = self._first_orders, None, {}
            self._failures = self._failed_sum = 0
            self._checked_sum = -1
            self._inform(
                f"warning: {failure.text}\nAll ranks start again (restart "
                f"{self.launch.restarts} of {orders.options.restarts_max})."
            )
        else:
            self.end(failure)

    def _ranks_text(self, node: NodeId) -> str:
        ranks = self._orders.ranks_on(node)
        noun, verb = ("rank", "is") if len(ranks) == 1 else ("ranks", "are")
        return f"{noun} {', '.join(map(str, ranks))} on {self._names[node]} {verb}"

    # -- output -----------------------------------------------------------------------------------

    def _change(self, **fields: object) -> None:
        self._orders = replace(self._orders, version=self._orders.version + 1, **fields)
        self._send_orders()

    def _send_orders(self) -> None:
        """Send the orders. Nodes that have them or are silent get a short version 0 to answer."""
        orders, short = self._orders, replace(self._orders, version=0, links=RankLinks())
        for node, silence in self.silences.items():
            needs_all = not orders.placement or (
                self._reports[node].version < orders.version and not silence.exceeds(NOTICEABLE_S)
            )
            self._out.append(fx.SendToNode(node, self.launch, orders if needs_all else short))

    def _dismiss(self, nodes: Collection[NodeId]) -> None:
        for node in nodes:
            del self.silences[node]
            self._reports.pop(node, None)
            self._out.append(fx.SendToNode(node, self.launch, Dismissal()))

    def _inform(self, news: str | RankStatus) -> None:
        self._out.append(fx.Inform(self.launch.run, news))

    def _publish_status(self) -> None:
        orders, state = self._orders, RunState.RUNNING
        if not orders.placement:
            is_behind = self._facts.turn not in {None, self.launch.run}
            state = RunState.QUEUED if is_behind else RunState.STARTING
        waits_for = "" if self.has_ended else self._wait_text(state)[:TEXT_CHARS_MAX]
        status = replace(self._launch_status(), state=state, waits_for=waits_for)
        if status != self._status:
            self._status = status
            self._inform(status)

    def _wait_text(self, state: RunState) -> str:
        if silent := [self._names[n] for n, s in self.silences.items() if s.exceeds(NOTICEABLE_S)]:
            return f"a response from {', '.join(silent)}"
        if state is RunState.QUEUED:
            ahead = str(self._facts.turn).removeprefix(turn_id(JobId("")))
            return f"{ahead}, which is ahead of it in the queue"
        if state is RunState.RUNNING:
            is_stuck = self._failures >= FAILURES_MAX
            return f"a working connection ({self._broken})" if is_stuck else ""
        if not self.silences:
            return "a quorum, to enter the queue" if self._ticks > _NEW_LINKS_TICKS else ""
        if busy := [self._names[n] for n, report in self._reports.items() if not report.version]:
            return f"the end of another run on {', '.join(busy)}"
        return self._facts.progress and f"the other machines ({self._facts.progress})"


def disagreement(states: Sequence[RankState], machines: Sequence[str]) -> RankFailure | None:
    """Return the error if the ranks would wait for each other forever.

    Sums of different sizes may use different trees, so neighbors cannot always notice. The checks
    use only facts that stay true, and therefore also hold for reports of different ages.
    """
    ahead = max(states, key=lambda state: state.requests, default=None)
    if ahead is None or ahead.sum is None:
        return None
    for state in states:
        if state.has_finished and state.requests < ahead.requests:
            action = "has exited"
        elif state.sum and state.requests == ahead.requests and state.sum != ahead.sum:
            is_scaled = state.sum.label.startswith(SCALED_LABEL)
            if is_scaled != ahead.sum.label.startswith(SCALED_LABEL):
                one, other = (state.rank, ahead.rank) if is_scaled else (ahead.rank, state.rank)
                text = (
                    f"rank {one} on {machines[one]} scales its loss, but rank {other} on "
                    f"{machines[other]} does not, so their gradients cannot be averaged"
                )
                return RankFailure.of(text, _SCALING_HINT, is_final=True)
            action = f"calls {state.sum.label}"
        else:
            continue
        text = (
            f"rank {ahead.rank} on {machines[ahead.rank]} calls {ahead.sum.label}, but rank "
            f"{state.rank} on {machines[state.rank]} {action}"
        )
        return RankFailure.of(text, _ORDER_HINT, is_final=True)
    return None
