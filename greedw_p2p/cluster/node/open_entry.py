"""State of the open entry, the next one to be chosen: votes, attempt and pending messages."""

from dataclasses import dataclass, field

from greedw_p2p.cluster.log.acceptor import Acceptor
from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.log.proposer import Proposer
from greedw_p2p.cluster.node.events import AttemptFinished
from greedw_p2p.ids import Ballot, ContentDigest, EntryId, EntryIndex, MemberId, NodeId, StateDigest
from greedw_p2p.plan.plan import Plan
from greedw_p2p.wire.messages import Accept, NodePair, Prepare, Start


@dataclass(slots=True)
class Attempt:
    """An all-reduce in which this node takes part."""

    ballot: Ballot
    kind: EntryKind
    plan: Plan
    participants: tuple[MemberId, ...]
    failure: str = ""
    failed_peer: NodeId | None = None
    """The peer at the other end of the failed edge, or this node if the failure is local."""

    finished: bool = False


@dataclass(slots=True)
class LeaderState:
    """A node's proposer-side state for the ballots that it owns in one entry."""

    start: Start | None = None
    """The ``Start`` of the current ballot's attempt, once the attempt has started."""

    result: AttemptFinished | None = None
    """The result of that attempt, until it is proposed."""

    attempts: int = 0
    promised: set[MemberId] = field(default_factory=set[MemberId])
    """Members that have promised the current ballot."""

    gather_until_us: int = 0
    """Time until which the attempt waits for more promises."""

    failure_reports: dict[MemberId, str] = field(default_factory=dict[MemberId, str])
    """Participants that reported the current attempt as failed, with their reasons."""

    incapable: set[MemberId] = field(default_factory=set[MemberId])
    """Members that reported that they cannot take part in this entry."""

    failed_edges: set[NodePair] = field(default_factory=set[NodePair])
    retry_us: int = 0
    resend_us: int = 0


@dataclass(slots=True)
class OpenEntry:
    """All state of the entry after the newest committed one; discarded when it commits."""

    index: EntryIndex
    previous: EntryId
    acceptor: Acceptor
    proposer: Proposer
    leader_state: LeaderState = field(default_factory=LeaderState)
    attempt: Attempt | None = None
    newest_start: Start | None = None
    """The ``Start`` of the newest attempt that this node has joined."""

    started_us: int | None = None
    """Arrival time of the first ``Start``."""

    active_ballot: Ballot | None = None
    """The highest ballot seen to start an attempt or propose a value."""

    held_results: set[ContentDigest] = field(default_factory=set[ContentDigest])
    """Digests of this entry's results whose bytes this node has."""

    deferred_prepare: tuple[MemberId, Prepare] | None = None
    """A ``Prepare`` left unanswered while the current proposer is reachable and makes progress."""

    waiting_accept: tuple[MemberId, Accept] | None = None
    cannot_vote_on_round: bool = False
    """Whether a round was proposed that this node cannot vote on, as it lacks the prior state."""

    state_refusal: tuple[int, Ballot] | None = None
    """Time of the first refusal of a proposal with a different state, and the highest refused
    ballot."""

    expected_state: StateDigest | None = None
    """The state that replaces a diverged one: that of the highest refused ballot, or a quorum's."""

    waiting_commit: Entry | None = None
    holder: NodeId | None = None
    missing_since_us: int | None = None
    """Time since which an accepted or chosen result has been missing without any progress."""

    progress_when_missing: int = 0
    """The progress counter at ``missing_since_us``."""

    fetching: ContentDigest | None = None
    fetching_from: NodeId | None = None
    fetch_started_us: int = 0
    """Start time of the current fetch."""

    fetch_retry_us: int = 0
    failed_holders: set[NodeId] = field(default_factory=set[NodeId])
    """Holders that failed to deliver the result in the current pass over all holders."""

    failed_fetch_passes: int = 0
    is_result_lost: bool = False
    """Whether all reachable holders have repeatedly failed to deliver the result."""

    kept: Entry | None = None
    """The value whose result the executor keeps, to apply it if the value is chosen."""

    @classmethod
    def after(cls, ledger: Ledger, member: MemberId) -> "OpenEntry":
        """Open the entry after the ledger's newest."""
        proposer = Proposer(member.node, ledger.config, ledger.leader)
        return cls(EntryIndex(ledger.index + 1), ledger.entry_id, Acceptor(), proposer)

    def holds(self, entry: Entry) -> bool:
        """Return whether this node has the result that the entry refers to, if there is one."""
        return not entry.kind.trains or entry.result in self.held_results

    def record_ballot(self, ballot: Ballot) -> None:
        """Record a ballot that starts an attempt or proposes a value."""
        if self.active_ballot is None or ballot > self.active_ballot:
            self.active_ballot = ballot

    def record_refusal(self, ballot: Ballot, state: StateDigest, now_us: int) -> None:
        """Record the refusal of a proposal that starts from a different state than this node's."""
        since_us, newest = self.state_refusal or (now_us, ballot)
        self.state_refusal = since_us, max(newest, ballot)
        if ballot >= newest:
            self.expected_state = state

    def should_drop_state(self, now_us: int, after_us: int) -> bool:
        """Return whether refusals have lasted ``after_us`` and no accepted value can be chosen.

        A value accepted below the highest refused ballot cannot have been chosen, because that
        ballot would have proposed it again.
        """
        if self.state_refusal is None or now_us - self.state_refusal[0] < after_us:
            return False
        accepted = self.acceptor.accepted_ballot
        return accepted is None or accepted < self.state_refusal[1]

    def keep(self, value: Entry) -> None:
        """Record that the executor keeps the result of ``value`` instead of an earlier one."""
        if self.kept is not None and self.kept.result != value.result:
            self.held_results.discard(self.kept.result)  # it may be overwritten from now on
        self.kept = value

    def discard_unaccepted_results(self) -> None:
        """Discard all held results except the accepted one, as the others may be overwritten."""
        accepted = self.acceptor.accepted
        self.held_results &= set() if accepted is None else {accepted.result}
