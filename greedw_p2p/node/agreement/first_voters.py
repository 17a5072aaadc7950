"""Who is asked first to vote on what one node has trained: who can fetch it soonest.

Rules:

1. A state is chosen as soon as a quorum has it. If all fetched it at once, each would get it later,
   and so would the quorum. The others are told when it is chosen, and fetch it then.
2. Only those are asked that can vote, as far as they have said. If they are no quorum, all are.
3. Nothing depends on the first ones: after the time in which they should have had it twice, all
   others are asked, too.
"""

from greedw_p2p.ids import Ballot, EntryIndex, MemberId
from greedw_p2p.jobs.registry import layout_of
from greedw_p2p.log.entry import EntryKind
from greedw_p2p.node.agreement.participants import Mustering
from greedw_p2p.node.context import Context
from greedw_p2p.node.open_entry import OpenEntry
from greedw_p2p.plan.followers import first_followers, following_us


class FirstVoters:
    """Says whom the proposer of an entry asks to accept it."""

    def __init__(self, context: Context, mustering: Mustering) -> None:
        self._context = context
        self._mustering = mustering
        self._proposed: tuple[EntryIndex, Ballot, int] | None = None
        """The newest value that not all are asked about, and until when."""

    def of(self, entry: OpenEntry) -> tuple[MemberId, ...]:
        """Return who is to be asked now about the value that this node proposes."""
        context, ballot = self._context, entry.proposer.ballot
        ledger, value = context.ledger, entry.proposer.value
        assert ledger is not None, "a proposer knows the log"
        job, me, everybody = ledger.running_job, context.me.node, ledger.config.ids
        if value is None or value.kind is not EntryKind.STRETCH or ballot is None or job is None:
            return everybody
        if entry.proposer.holder != me:
            return everybody  # it was found with others, and may be chosen already
        if self._proposed is None or self._proposed[:2] != (entry.index, ballot):
            state_bytes = layout_of(job.spec).state_bytes
            until_us = context.now_us + following_us(ledger.view, ledger.config, me, state_bytes)
            self._proposed = entry.index, ballot, until_us
        if context.now_us >= self._proposed[2]:
            return everybody
        able = {m.node for m in everybody if m != context.id and self._mustering.is_capable(m)}
        # Who has not told its speed, while others have, may still be loading the job.
        able = able.intersection(speed.node for speed in ledger.view.speeds) or able
        first = first_followers(ledger.view, ledger.config, me, able)
        asked = tuple(m for m in everybody if m == context.id or m.node in first)
        return asked if ledger.config.is_quorum(asked) else everybody
