"""Selection of the first voters on a solo segment: the members that can fetch it soonest.

Rules:

1. A state is chosen as soon as a quorum has it. If all members fetched it at the same time, each
   transfer would be slower and the commit would be later. Only the first voters are therefore asked
   to accept it; the other members fetch the state after they receive the commit.
2. Only members that report being able to vote are asked first. If they are not a quorum, all
   members are asked.
3. Progress does not depend on the first voters: after twice their expected transfer time, all other
   members are asked too.
"""

from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.consensus.participants import ParticipantSelection
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.ids import Ballot, EntryIndex, MemberId
from greedw_p2p.plan.followers import first_followers, replication_us


class FirstVoters:
    """Selects the members to which an entry's proposer sends ``Accept``."""

    def __init__(self, context: Context, participant_selection: ParticipantSelection) -> None:
        self._context = context
        self._participant_selection = participant_selection
        self._limited_proposal: tuple[EntryIndex, Ballot, int] | None = None
        """Index and ballot of the newest proposal that is limited to the first voters, and the time
        at which all members are asked."""

    def select(self, entry: OpenEntry) -> tuple[MemberId, ...]:
        """Return the members that should currently be asked to accept this node's proposal."""
        context, ballot = self._context, entry.proposer.ballot
        ledger, value = context.ledger, entry.proposer.value
        assert ledger is not None, "a proposer knows the log"
        job, me, all_members = ledger.running_job, context.me.node, ledger.config.ids
        if value is None or value.kind is not EntryKind.SEGMENT or ballot is None or job is None:
            return all_members
        if entry.proposer.holder != me:
            return all_members  # recovered from a promise, so it may already be chosen
        if self._limited_proposal is None or self._limited_proposal[:2] != (entry.index, ballot):
            state_bytes = job.spec.state_bytes
            until_us = context.now_us + replication_us(ledger.view, ledger.config, me, state_bytes)
            self._limited_proposal = entry.index, ballot, until_us
        if context.now_us >= self._limited_proposal[2]:
            return all_members
        capable = {
            m.node
            for m in all_members
            if m != context.id and self._participant_selection.is_capable(m)
        }
        # If other members have reported their throughput, one that has not may still be loading the
        # job.
        capable = capable.intersection(speed.node for speed in ledger.view.speeds) or capable
        first = first_followers(ledger.view, ledger.config, me, capable)
        voters = tuple(m for m in all_members if m == context.id or m.node in first)
        return voters if ledger.config.is_quorum(voters) else all_members
