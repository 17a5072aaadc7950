"""All rank state of one daemon. It outlives the node's incarnations, as the ranks do."""

import random
from collections.abc import Container, Sequence
from typing import Final

from greedw_p2p.cluster.log.history import RankStatus
from greedw_p2p.cluster.ranks import effects as fx
from greedw_p2p.cluster.ranks.coordinator import Coordinator
from greedw_p2p.cluster.ranks.participant import Participant
from greedw_p2p.cluster.ranks.placer import Placer
from greedw_p2p.cluster.ranks.records import Dismissal, LaunchId, Orders, RankFailure, Report
from greedw_p2p.cluster.ranks.silence import REPLACEABLE_S, SILENCE_MAX_S, TICKS_PER_S
from greedw_p2p.ids import JobId, NodeId


class RankNode:
    """Coordinates the local runs, and takes part in at most one launch.

    The caller performs and removes ``effects`` after each call, also of ``participant``.
    """

    def __init__(self, me: NodeId, name: str, rng: random.Random, *, has_gpu: bool) -> None:
        self.effects: Final[list[fx.RankEffect]] = []
        self.participant: Participant | None = None
        self._me, self._name, self._has_gpu = me, name, has_gpu
        self._coordinators: dict[JobId, Coordinator] = {}
        self._rng = rng
        self._turn: JobId | None = None

    @property
    def runs(self) -> tuple[JobId, ...]:
        """The local runs, which need a place in the job queue."""
        return tuple(run for run, one in self._coordinators.items() if not one.has_ended)

    def submit(
        self,
        run: JobId,
        orders: Orders,
        without: Container[NodeId],
        earlier: Sequence[RankStatus] = (),
    ) -> None:
        """Accept a local run. ``earlier`` are the runs of the same command, newest first."""
        placer = Placer(self._me, orders.options, without, earlier)
        self._coordinators[run] = Coordinator(self._me, run, orders, placer, self.effects)

    def stop(self, run: JobId, failure: RankFailure) -> None:
        """End a local run, unless it has ended."""
        if run in self.runs:
            self._coordinators[run].end(failure)

    def shut_down(self) -> None:
        """Notify the other nodes that this daemon stops."""
        failure = RankFailure(f"the daemon on {self._name} was stopped")
        for run in self.runs:
            self.stop(run, failure)
        if self.participant is not None:
            self.participant.failed(failure)
        self._release()

    def tick(self, facts: fx.ClusterFacts) -> None:
        """Advance the timers."""
        self._turn = facts.turn
        self._coordinators = {run: self._coordinators[run] for run in self.runs}
        for coordinator in self._coordinators.values():
            coordinator.tick(facts)
        if (participant := self.participant) is not None:
            participant.silence.ticks += 1
            is_awaited = facts.turn not in {None, participant.launch.run}
            if participant.silence.verdict(REPLACEABLE_S if is_awaited else SILENCE_MAX_S):
                self._release()
            elif participant.silence.ticks % (2 * TICKS_PER_S) == 0:  # a dismissal may be lost
                participant.send_report()

    def port_closed(self, node: NodeId) -> None:
        """Record that a machine is up, but its daemon's port is closed."""
        for coordinator in self._coordinators.values():
            if node in coordinator.silences:
                coordinator.silences[node].is_port_closed = True
        if self.participant is not None and self.participant.origin == node:
            self.participant.silence.is_port_closed = True

    def on_message(
        self, sender: NodeId, launch: LaunchId, message: Orders | Report | Dismissal
    ) -> None:
        """Handle a message of any node, including this one."""
        participant, coordinator = self.participant, self._coordinators.get(launch.run)
        if participant and (participant.origin, participant.launch) != (sender, launch):
            participant = None
        match message:
            case Report():
                if coordinator and coordinator.launch == launch and sender in coordinator.silences:
                    coordinator.on_report(sender, message)
                else:
                    self.effects.append(fx.SendToNode(sender, launch, Dismissal()))
            case Dismissal():
                if participant is not None:
                    self._release()
            case Orders() if not _is_valid(message, sender, self._me):
                pass
            case Orders() if participant and participant.can_follow(message):
                participant.on_orders(message)
            case Orders():
                self._on_other_launch(fx.PrepareRanks(launch, sender, message))

    def _on_other_launch(self, start: fx.PrepareRanks) -> None:
        current, report = (
            self.participant,
            Report(has_gpu=self._has_gpu, instance=self._rng.getrandbits(60)),
        )
        if start.orders.placement:
            text = (
                f"the ranks on {self._name} are lost: its daemon has restarted, or was cut off "
                "from this machine for too long"
            )
            report = Report(failure=RankFailure(text))
        elif current is None or self._replaces(start.launch, current):
            self._release()
            self.participant = Participant(self._me, start, self.effects, report)
            self.participant.send_report()
            return
        self.effects.append(fx.SendToNode(start.origin, start.launch, report))

    def _replaces(self, launch: LaunchId, current: Participant) -> bool:
        if launch.run == current.launch.run:
            return launch.restarts > current.launch.restarts
        return launch.run == self._turn and not current.orders.placement

    def _release(self) -> None:
        if self.participant is not None:
            self.participant = None
            self.effects.append(fx.Release())


def _is_valid(orders: Orders, sender: NodeId, me: NodeId) -> bool:
    if not orders.placement:
        return not orders.repairs
    is_complete = len(orders.placement) == len(orders.machines) and orders.placement[0] == sender
    return is_complete and me in orders.nodes and sender in orders.nodes
