"""The status of every member and joining node, as this node sees it. Diagnostic only."""

from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.membership.gossip_update import Liveness
from greedw_p2p.cluster.membership.peers import Condition, Peer
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.peers.reachability import dials_only, reachable_through
from greedw_p2p.cluster.node.reporting.idle_members import no_share_reason
from greedw_p2p.cluster.node.status import MemberStatus, NewcomerStatus
from greedw_p2p.config import Config, Member
from greedw_p2p.plan.plan import Plan
from greedw_p2p.plan.view import RoundReport


def member_statuses(
    context: Context, config: Config, plan: Plan | None
) -> tuple[MemberStatus, ...]:
    """Return the status of each member, oldest first."""
    newest = _highest_committed(context)
    return tuple(_member(context, config, plan, member, newest) for member in config.members)


def newcomer_statuses(context: Context, ledger: Ledger) -> tuple[NewcomerStatus, ...]:
    """Return the connected nodes that are waiting for admission, ordered by node id."""
    newest = _highest_committed(context)
    return tuple(
        NewcomerStatus(
            id=member.node,
            name=context.name_of(member.node),
            incarnation=member.incarnation,
            address=str(member.address),
            committed=heartbeat.committed,
            behind=max(0, newest - heartbeat.committed),
            pace_ms=0.0,
        )
        for member, heartbeat in ((peer.member, peer.heartbeat) for peer in context.peers.all())
        if heartbeat is not None and heartbeat.requests_admission and member.id not in ledger.config
    )


def has_restarted(context: Context, member: Member) -> bool:
    """Return whether a later incarnation was seen, which proves that ``member`` is dead."""
    if member.node == context.me.node:
        return member.incarnation < context.me.incarnation
    newer = context.peers.find(member.node)
    return newer is not None and newer.member.incarnation > member.incarnation


def _member(
    context: Context, config: Config, plan: Plan | None, member: Member, newest: int
) -> MemberStatus:
    measurements = context.measurements
    report = measurements.reports.get(member.node, RoundReport(member.node, 0, 0, 0, 0, 0, 0))
    peer = context.peers.get(member.id)
    is_self = member.id == context.id
    silent_us = (
        None
        if peer is None or peer.last_activity_us is None
        else context.now_us - peer.last_activity_us
    )
    ledger = context.ledger
    own_index = 0 if ledger is None else ledger.index
    is_standby = ledger is not None and member.node in ledger.view.standby
    committed = own_index if is_self else (0 if peer is None else peer.committed)
    return MemberStatus(
        id=member.node,
        name=context.name_of(member.node),
        incarnation=member.incarnation,
        address=str(member.address),
        state=_state_of(context, member, peer),
        heard_ms=None if is_self or silent_us is None else silent_us // 1000,
        is_leader=ledger is not None and member.node == ledger.leader,
        is_self=is_self,
        committed=committed,
        share=0 if plan is None or member.node not in plan.nodes else plan.units_of(member.node),
        compute_ms=max(0, report.compute_us - report.run_queue_us) / 1000,
        wait_ms=report.wait_us / 1000,
        transfer_ms=report.transfer_us / 1000,
        sent_bytes=measurements.sent_bytes.get(member.node, 0),
        through=tuple(context.name_of(m.node) for m in context.peers.reachable_via(member.id)),
        behind=max(0, newest - committed) if committed else 0,
        allowed_percent=_allowed_percent(context, member, peer),
        can_compute=is_standby
        or _can_compute(context, peer, is_self=is_self)
        or bool(reachable_through(context, member.node)),
        dials_only=dials_only(context, member.node),
        left_out=context.job_excludes(member.node),
        is_standby=is_standby,
        is_vote_suspended=member.node in config.suspended and member.id not in config.voter_ids,
        device=context.device if is_self else _device_of(context, peer),
        no_share="" if ledger is None else no_share_reason(ledger.view, member.node),
    )


def _allowed_percent(context: Context, member: Member, peer: Peer | None) -> int:
    """Return a member's CPU limit. The view has it only for members that a job has timed."""
    if member.id == context.id:
        return context.allowed_percent
    if peer is not None and peer.heartbeat is not None:
        return peer.heartbeat.allowed_percent
    speeds = () if context.ledger is None else context.ledger.view.speeds
    return next((speed.allowed_percent for speed in speeds if speed.node == member.node), 100)


def _device_of(context: Context, peer: Peer | None) -> str:
    """Return a reachable peer's device. An older heartbeat may describe an earlier job."""
    if peer is None or peer.heartbeat is None or not context.peers.is_reachable(peer.member.id):
        return ""
    return peer.heartbeat.device


def _state_of(context: Context, member: Member, peer: Peer | None) -> str:
    if has_restarted(context, member):
        return "restarted"
    if member.node in context.other_versions:
        return "other version"
    update = context.roster.update_of(member.node)
    is_same_incarnation = update is not None and update.member.id == member.id
    condition = context.peers.condition(member.id)
    if condition is Condition.ALIVE:
        return _state_of_reachable(peer)
    if is_same_incarnation and update is not None and update.liveness is Liveness.LEFT:
        return "left"
    if reachable_through(context, member.node):
        return Condition.ALIVE.value
    is_gone = condition is Condition.UNKNOWN and (peer is None or not peer.connected)
    return (Condition.FAILED if is_gone else condition).value


def _state_of_reachable(peer: Peer | None) -> str:
    if peer is not None and peer.is_in_other_lineage:
        return "apart"
    is_leaving = peer is not None and peer.heartbeat is not None and peer.heartbeat.leaving
    return "leaving" if is_leaving else Condition.ALIVE.value


def _can_compute(context: Context, peer: Peer | None, *, is_self: bool) -> bool:
    """Return whether a member can join the next round; True if no job is running."""
    ledger = context.ledger
    if ledger is None or ledger.running_job is None:
        return True
    if is_self:
        return context.is_capable
    return peer is not None and peer.heartbeat is not None and peer.heartbeat.capable


def _highest_committed(context: Context) -> int:
    """Return the highest committed index of this node and its peers in the same lineage."""
    indices = (
        peer.committed
        for peer in context.peers.all()
        if peer.connected and not peer.is_in_other_lineage
    )
    return max((0 if context.ledger is None else context.ledger.index, *indices))
