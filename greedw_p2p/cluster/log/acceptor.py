"""The Paxos acceptor for one log entry.

Rules (single-decree Paxos; L. Lamport, "The Part-Time Parliament", ACM TOCS 16 (1998)):

1. A new acceptor has promised and accepted nothing, so it refuses no ballot.
2. After a promise to ballot b, it permanently refuses every lower ballot. Repeating ballot b gets
   the same answer.
3. Accepting at ballot b implies a promise to b.
4. The acceptor of entry i exists from the commit of i-1 to the commit of i. None of its state
   carries over to i+1.
5. Ballot 0 belongs to the leader named by entry i-1. It is the lowest ballot of its entry, so it
   needs no prepare phase.

Acceptor state is kept in memory only. This is safe because a restarted process is a new
incarnation, which is not a member until an entry admits it.
"""

from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.ids import Ballot


class Acceptor:
    """This node's promise and accepted value for one log entry."""

    def __init__(self) -> None:
        self.promised: Ballot | None = None
        self.accepted_ballot: Ballot | None = None
        self.accepted: Entry | None = None

    def refuses(self, ballot: Ballot) -> bool:
        """Return whether a higher ballot was promised."""
        return self.promised is not None and ballot < self.promised

    def promise(self, ballot: Ballot) -> bool:
        """Promise to refuse lower ballots; return False if a higher ballot was promised."""
        if self.refuses(ballot):
            return False
        self.promised = ballot
        return True

    def accept(self, ballot: Ballot, entry: Entry) -> bool:
        """Accept the entry at this ballot; return False if a higher ballot was promised.

        The vote may be counted as soon as this returns. The caller must therefore already hold the
        preceding state and the entry's full payload in memory, and must have persisted any config
        change.
        """
        if self.refuses(ballot):
            return False
        assert self.accepted_ballot != ballot or self.accepted == entry, "two values in one ballot"
        self.promised = ballot
        self.accepted_ballot = ballot
        self.accepted = entry
        return True
