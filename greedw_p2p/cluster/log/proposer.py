"""The Paxos proposer for one log entry: one plan and at most one value per ballot.

Rules:

1. Only the leader named by the previous entry may start ballot 0, which needs no promises.
2. Every other ballot is higher than all ballots that this node has used or seen in a refusal for
   this entry, and needs promises from a quorum.
3. If the promises report accepted values, the one with the highest ballot is proposed byte for
   byte. Only if they report none may this ballot proceed with its own plan.
4. A ballot has one plan (an attempt or a config change) and one value.
5. Acknowledgements count per exact member (node and incarnation) and exact ballot. They must form a
   quorum of the config in effect at this entry, not of the next config or of the participants.
"""

from dataclasses import dataclass
from enum import Enum

from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.config import Config
from greedw_p2p.ids import Ballot, MemberId, NodeId


class BallotPhase(Enum):
    """The phase of the proposer's current ballot."""

    IDLE = "idle"
    PREPARING = "preparing"
    OPEN = "open"
    """The ballot may propose its value; an attempt may be running to compute it."""

    ACCEPTING = "accepting"


@dataclass(frozen=True, slots=True)
class ReceivedPromise:
    """One member's promise, with the ballot and entry that it last accepted, if any."""

    ballot: Ballot | None
    entry: Entry | None


class Proposer:
    """The state of this node's ballots for one log entry."""

    def __init__(self, me: NodeId, config: Config, leader: NodeId) -> None:
        self._me = me
        self._config = config
        self._leader = leader
        self._highest_refusal: Ballot | None = None
        self._promises: dict[MemberId, ReceivedPromise] = {}
        self._acks: set[MemberId] = set()
        self.ballot: Ballot | None = None
        self.phase = BallotPhase.IDLE
        self.value: Entry | None = None
        self.holder: NodeId = me
        """The node that has the value's payload. For a value adopted from a promise, it is the node
        that accepted the value."""

    def on_refusal(self, promised: Ballot) -> None:
        """Record a ballot that an acceptor promised; this node's next ballot must be higher."""
        if self._highest_refusal is None or promised > self._highest_refusal:
            self._highest_refusal = promised
        if (
            self.ballot is not None
            and promised > self.ballot
            and self.phase is not BallotPhase.ACCEPTING
        ):
            self.phase = BallotPhase.IDLE

    def can_lead(self) -> bool:
        """Return whether this node owns ballot 0 and has not started or been refused a ballot."""
        return self._leader == self._me and self.ballot is None and self._highest_refusal is None

    def start_leading(self) -> Ballot:
        """Start ballot 0."""
        assert self.can_lead(), "only the leader starts ballot 0, and only once"
        self.ballot = Ballot(0, self._me)
        self.phase = BallotPhase.OPEN
        return self.ballot

    def start_higher(self, promised: Ballot | None) -> Ballot:
        """Start the prepare phase of a ballot above all that this node used or knows of."""
        known = [b.number for b in (self.ballot, self._highest_refusal, promised) if b is not None]
        ballot = Ballot(max([0, *known]) + 1, self._me)
        assert self.ballot is None or ballot > self.ballot, "a ballot is never started twice"
        self.ballot = ballot
        self.phase = BallotPhase.PREPARING
        self.value = None
        self.holder = self._me
        self._promises = {}
        self._acks = set()
        return ballot

    def on_promise(self, sender: MemberId, ballot: Ballot, promise: ReceivedPromise) -> bool:
        """Count a promise and return True if it completes the quorum.

        ``value`` is then the entry that must be proposed, or None if the ballot may proceed with
        its own plan.
        """
        if self.phase is not BallotPhase.PREPARING or ballot != self.ballot:
            return False
        if sender not in self._config:
            return False
        self._promises[sender] = promise
        if not self._config.is_quorum(self._promises):
            return False
        self.phase = BallotPhase.OPEN
        self.value, self.holder = self._highest_accepted()
        return True

    def propose(self, entry: Entry) -> None:
        """Set this ballot's value and enter the accept phase."""
        assert self.phase is BallotPhase.OPEN, "only an open ballot may propose, and only once"
        assert self.value is None or self.value == entry, "an accepted value is proposed unchanged"
        self.value = entry
        self.phase = BallotPhase.ACCEPTING

    def on_ack(self, sender: MemberId, ballot: Ballot) -> bool:
        """Count an acknowledgement and return True if a quorum has chosen the value."""
        if self.phase is not BallotPhase.ACCEPTING or ballot != self.ballot:
            return False
        if sender not in self._config:
            return False
        self._acks.add(sender)
        return self._config.is_quorum(self._acks)

    def pending_members(self) -> tuple[MemberId, ...]:
        """Return the members that have not replied in the current phase, oldest first."""
        answered = self._acks if self.phase is BallotPhase.ACCEPTING else set(self._promises)
        return tuple(member for member in self._config.ids if member not in answered)

    def _highest_accepted(self) -> tuple[Entry | None, NodeId]:
        """Return the promises' highest-ballot accepted entry and a node that holds it."""
        best: tuple[Ballot, Entry, NodeId] | None = None
        for member in self._config.ids:
            promise = self._promises.get(member)
            if promise is None or promise.ballot is None or promise.entry is None:
                continue
            mine = member.node == self._me
            if best is None or promise.ballot > best[0] or (promise.ballot == best[0] and mine):
                best = (promise.ballot, promise.entry, member.node)
        return (None, self._me) if best is None else best[1:]
