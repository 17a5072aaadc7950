"""Holds: the leader starts no attempt while a node catches up with the running job.

A node cannot catch up with rounds whose results expire during its state transfer. It therefore
requests a hold in its heartbeats (``StateCatchUp``), and so does a member that fetches missed
results too slowly. Rules:

1. The attempt in progress finishes, and config entries continue. The hold lasts until the node is a
   capable member with the newest entry, withdraws its request, leaves, goes on standby, or
   becomes unreachable.
2. Only the time in which the leader could have started an attempt counts against a node. The holds
   of a node, over all its incarnations, share one budget. The budget is used up after
   ``hold_limit_us``, after ``STALL_US`` without progress, or after more than ``SEGMENTS_ENDED_MAX``
   shortened segments. The node's requests are then ignored during a cooldown, so it cannot stall
   the job.
3. A hold must shorten the job: neither its predicted nor its actual duration may exceed the time
   that the node's share would save in the remaining rounds. Otherwise the node gets the final state
   instead. A solo trainer continues during a hold, which only must not outlast the job.
4. The leader announces a hold in its heartbeats. The other members may not reach the node, and
   would otherwise replace a leader that seems stalled.
"""

from dataclasses import dataclass
from typing import Final

from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.membership.heartbeat import Heartbeat
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId, MemberId, NodeId
from greedw_p2p.limits import MIB, TICK_US
from greedw_p2p.links.cell import CODE_UNKNOWN
from greedw_p2p.links.scale import cost_ns_per_mib
from greedw_p2p.plan.costs.snapshots import slow_disk_us, slow_link_us
from greedw_p2p.plan.shares.allocation import compute_ns, timings_of
from greedw_p2p.plan.solo_times import solo_times

LIMIT_US_MIN: Final = 60_000_000

STALL_US: Final = 15_000_000
"""Time without progress that ends a hold. The time that a slow disk needs for the state is added,
because no bytes arrive while the holder writes its snapshot, or while the receiver loads it."""

SEGMENTS_ENDED_MAX: Final = 4
"""Number of solo segments that may end early for one node's holds; each costs a snapshot."""

COOLDOWN_FACTOR: Final = 5
"""The cooldown as a multiple of the time waited, so one node costs at most a sixth of the time."""

EXPLAINED_AFTER_US: Final = 2_000_000
"""Duration after which the status reports a hold. Most holds of small models take milliseconds."""


def hold_limit_us(spec: JobSpec) -> int:
    """Return the maximum time for which a job waits for one node."""
    return max(LIMIT_US_MIN, slow_link_us(spec.state_bytes))


@dataclass(slots=True)
class _Budget:
    """The accumulated cost of one node's holds."""

    transfer_us: int = 0
    """The predicted duration of the node's transfers; 0 if its links are not measured."""

    requested_us: int = 0
    progress: tuple[int, int, bool] = (0, 0, False)
    """The progress counter, commit index and capability in the node's newest request."""

    waited_us: int = 0
    stalled_us: int = 0
    segments_ended: int = 0
    cooldown_until_us: int | None = None


class Holds:
    """Decides for which nodes the next attempt waits."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._job: JobId | None = None
        self._budgets: dict[NodeId, _Budget] = {}
        self._remaining_us: int | None = None
        """The predicted duration of the job's remaining rounds; None if it is unknown."""

        self._ticked_us = context.now_us
        self._announced_since_us: int | None = None

    def on_heartbeat(self, sender: MemberId, heartbeat: Heartbeat) -> None:
        """Record a request for a hold, and the requester's progress."""
        context, ledger = self._context, self._context.ledger
        if not heartbeat.requests_hold or ledger is None or ledger.running_job is None:
            return
        job = ledger.running_job
        if job.spec.id != self._job:
            self._job, self._budgets = job.spec.id, {}
        budget = self._budgets.get(sender.node)
        if budget is None:
            budget = self._budgets[sender.node] = _Budget()
            self._remaining_us = self._predict_remaining_us(ledger, job)
        has_state = heartbeat.capable or bool(heartbeat.state)
        missed_bytes = max(ledger.index - heartbeat.committed, 0) * job.spec.gradient_bytes
        nbytes = missed_bytes if has_state else job.spec.state_bytes
        budget.transfer_us = self._transfer_us(sender.node, nbytes)
        budget.requested_us = context.now_us
        progress = heartbeat.progress, heartbeat.committed, heartbeat.capable
        if progress != budget.progress:
            budget.progress, budget.stalled_us = progress, 0

    def tick(self, *, is_waiting: bool) -> None:
        """Update the budgets; ``is_waiting`` means that only holds can delay the next attempt."""
        context, ledger = self._context, self._context.ledger
        # A longer gap means that this process was suspended, which is not the requester's fault.
        elapsed_us = min(context.now_us - self._ticked_us, 4 * TICK_US)
        self._ticked_us = context.now_us
        if self.announced() is None:
            self._announced_since_us = None
        elif self._announced_since_us is None:
            self._announced_since_us = context.now_us
        job = None if ledger is None else ledger.running_job
        if ledger is None or job is None or not self._budgets:
            self._budgets.clear()
            return
        self._remaining_us = self._predict_remaining_us(ledger, job)
        for node in self.awaited() if is_waiting else ():
            self._budgets[node].waited_us += elapsed_us
            self._budgets[node].stalled_us += elapsed_us
        for node, budget in list(self._budgets.items()):
            if self._update_cooldown(budget, job.spec):
                del self._budgets[node]

    def awaited(self) -> list[NodeId]:
        """Return the nodes for which the next attempt must wait, if this node starts it."""
        return [node for node, budget in self._budgets.items() if self._waits_for(node, budget)]

    def is_granted(self, node: NodeId) -> bool:
        """Return whether the next attempt waits for a node."""
        budget = self._budgets.get(node)
        return budget is not None and self._waits_for(node, budget)

    def segment_ended(self) -> None:
        """Charge a shortened solo segment to the budget of each node with a hold."""
        for node in self.awaited():
            self._budgets[node].segments_ended += 1

    def announced(self) -> NodeId | None:
        """Return the node that the leader waits for, according to the leader."""
        context, leader = self._context, self._context.leader
        if leader == context.id:
            return context.held_for
        is_reachable = leader is not None and context.peers.is_reachable(leader)
        peer = context.peers.get(leader) if leader is not None and is_reachable else None
        return None if peer is None or peer.heartbeat is None else peer.heartbeat.held_for

    def reason(self) -> str:
        """Return why rounds wait during a long hold, or an empty string.

        It is always empty in single-node mode, where the solo trainer continues speculatively.
        """
        context, node, since_us = self._context, self.announced(), self._announced_since_us
        if node is None or since_us is None or context.now_us - since_us < EXPLAINED_AFTER_US:
            return ""
        if context.ledger is None or context.ledger.view.solo_trainer is not None:
            return ""
        if node == context.me.node:
            return ""  # the announcement may be stale, and the catch-up has its own status
        peer = context.peers.find(node)
        if peer is not None and peer.heartbeat is not None and peer.heartbeat.capable:
            return f"rounds wait until {context.name_of(node)} has caught up"
        return f"rounds wait until {context.name_of(node)} has fetched the job's state"

    def _waits_for(self, node: NodeId, budget: _Budget) -> bool:
        context, ledger = self._context, self._context.ledger
        peer = context.peers.find(node)
        heartbeat = None if peer is None else peer.heartbeat
        if ledger is None or peer is None or heartbeat is None or not heartbeat.requests_hold:
            return False
        if budget.cooldown_until_us is not None or not context.peers.is_reachable(peer.member.id):
            return False
        # A node learns that it is on standby only after its transfer.
        if heartbeat.leaving or node in ledger.view.standby:
            return False
        gain_us = self._gain_us(node, ledger)
        if gain_us is not None and max(budget.transfer_us, budget.waited_us) > gain_us:
            return False
        is_up_to_date = heartbeat.capable and heartbeat.committed >= ledger.index
        return not is_up_to_date or peer.member.id not in ledger.config

    def _gain_us(self, node: NodeId, ledger: Ledger) -> int | None:
        """Return the time that a node would save in the rest of the job; None if it is unknown.

        The node saves its part of the total throughput. An unmeasured node counts as a typical one.
        """
        view, remaining_us = ledger.view, self._remaining_us
        if remaining_us is None or view.solo_trainer is not None:
            return remaining_us
        absent = {node, *view.standby, *view.workload.excluded_nodes}
        nodes = [node, *(member for member in view.members if member not in absent)]
        rates = [1 / unit_ns if unit_ns else 0.0 for _, unit_ns in timings_of(nodes, view.speeds)]
        return int(remaining_us * rates[0] / sum(rates))

    def _update_cooldown(self, budget: _Budget, spec: JobSpec) -> bool:
        """Start the cooldown of a budget that is used up; return whether the budget has expired."""
        now_us, limit_us = self._context.now_us, hold_limit_us(spec)
        cooldown_us = max(LIMIT_US_MIN, COOLDOWN_FACTOR * budget.waited_us)
        if budget.cooldown_until_us is not None:
            return now_us >= budget.cooldown_until_us
        if (
            budget.waited_us >= limit_us
            or budget.stalled_us >= STALL_US + slow_disk_us(spec.state_bytes)
            or budget.segments_ended > SEGMENTS_ENDED_MAX
        ):
            budget.cooldown_until_us = now_us + cooldown_us
        return now_us >= budget.requested_us + cooldown_us

    def _transfer_us(self, node: NodeId, nbytes: int) -> int:
        """Return the duration of a transfer over a node's fastest measured link, or 0."""
        cells = self._context.links.written_by(node)
        costs = (cost_ns_per_mib(cell.cost) for cell in cells if cell.cost != CODE_UNKNOWN)
        return min(costs, default=0) * nbytes // MIB // 1_000

    def _predict_remaining_us(self, ledger: Ledger, job: JobState) -> int | None:
        view, spec = ledger.view, job.spec
        if view.solo_trainer is None:
            planned_ns = compute_ns(view, spec.round_samples)
            round_ns = max(planned_ns, 1_000 * self._context.measurements.round_us)
        else:
            times = solo_times(view.members, view.speeds, view.workload)
            round_ns = times.get(view.solo_trainer, 0)
        return round_ns * (spec.rounds - job.next_round) // 1_000 if round_ns else None
