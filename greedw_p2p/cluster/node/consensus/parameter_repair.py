"""Parameter repair between members whose optimizers round differently.

Rules:

1. Each round has one reference member, which every node derives from the entry: the entry's leader
   if it took part in the round, otherwise the first participant in the config.
2. The reference member publishes its parameters if a peer that follows the rounds reports a
   different *signature*, a hash of its optimizer's rounding behavior
   (``Context.rounding_signature``). Such a peer takes these parameters after its own step.
3. Signatures come from heartbeats, which may be stale, and a fetch may fail. The comparison of
   state digests (``replicas.py``) detects the resulting differences.
4. A restarted member has lost its published parameters, so a lagging node does not wait for them.
5. With ``--fastest``, most rounds defer the repair (``description.repair_schedule``) if the log has
   unlike signatures. Every node derives that from the log. The state's digest is then a hash of the
   previous digest and the entry, so replicas that differ only by rounding have the same digest, and
   any of their snapshots serves for it. The next repaired round compares the parameters again.
"""

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.membership.heartbeat import Heartbeat
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.description.repair_schedule import is_repaired_after
from greedw_p2p.ids import MemberId, NodeId


def reference_member(value: Entry) -> MemberId:
    """Return the member whose parameters the others take after a round."""
    participants = [part.member for part in value.contributions]
    members = [member for member in value.config.ids if member in participants] or participants
    return next((member for member in members if member.node == value.leader), members[0])


def defers_repair(ledger: Ledger, value: Entry) -> bool:
    """Return whether replicas may differ by rounding after ``value``, the ledger's next entry."""
    job = ledger.running_job
    unlike = value.delta.rounding_signatures or ledger.view.workload.rounding_signatures
    if job is None or value.kind is not EntryKind.ROUND or unlike is None or not unlike.signatures:
        return False
    return not is_repaired_after(job.spec, job.next_round + 1)


def publishes_parameters(context: Context, value: Entry) -> bool:
    """Return whether a peer needs this node's parameters after an entry."""
    if value.kind is not EntryKind.ROUND or reference_member(value) != context.id:
        return False
    standby = () if context.ledger is None else context.ledger.view.standby
    participants = [part.member for part in value.contributions]
    return any(
        heartbeat.rounding_signature != context.rounding_signature
        # In a job's first round, the participants' heartbeats may be older than the job.
        and (peer.member.id in participants or _follows_rounds(heartbeat))
        for peer in context.peers.all()
        if peer.connected
        and (peer.member.node not in standby or peer.member.id in participants)
        and (heartbeat := peer.heartbeat) is not None
    )


def _follows_rounds(heartbeat: Heartbeat) -> bool:
    return heartbeat.capable or heartbeat.requests_hold or bool(heartbeat.state)


def repair_source(context: Context, value: Entry) -> NodeId | None:
    """Return the node whose parameters this node needs after an entry, if any."""
    if value.kind is not EntryKind.ROUND:
        return None
    reference = reference_member(value)
    if reference == context.id:
        return None
    peer = context.peers.get(reference)
    if peer is None:
        return None
    rounding_signature = 0 if peer.heartbeat is None else peer.heartbeat.rounding_signature
    return None if rounding_signature == context.rounding_signature else reference.node
