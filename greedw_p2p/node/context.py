"""What the parts of a node share: who it is, what it knows, and where its effects go."""

import random
from dataclasses import dataclass, field

from greedw_p2p.config import Config, Member
from greedw_p2p.ids import (
    NO_STATE,
    ClusterId,
    EntryIndex,
    JobId,
    LineageId,
    MemberId,
    NodeId,
    StateDigest,
    short,
)
from greedw_p2p.links.table import LinkTable
from greedw_p2p.log.checkpoint import Checkpoint
from greedw_p2p.log.durable import AcceptedConfig, Durable
from greedw_p2p.log.ledger import Ledger
from greedw_p2p.membership.peers import Peers
from greedw_p2p.membership.roster import Roster
from greedw_p2p.node.effects import Persist
from greedw_p2p.node.noted.ages import FigureAges
from greedw_p2p.node.noted.measurements import Measurements
from greedw_p2p.node.noted.outlook import OtherVersion, Outlook
from greedw_p2p.node.noted.troubles import Troubles
from greedw_p2p.node.outbox import Outbox


@dataclass(frozen=True, slots=True)
class Boot:
    """The durable part of a node's state, or what an invitation told.

    ``durable.config`` is the founder's own at the beginning, None for a newcomer, and one with an
    older life of this node after a restart. ``contacts`` are whom to dial first. ``checkpoint`` is
    the newest one of the lineage that verifies; the shell finds its bytes by their digest.
    ``follows_upgrade`` is set if the previous life ended for an upgrade; it affects messages only.
    """

    cluster: ClusterId
    cluster_name: str
    durable: Durable
    contacts: tuple[Member, ...]
    checkpoint: Checkpoint | None = None
    follows_upgrade: bool = False

    @property
    def lineage(self) -> LineageId:
        """The history that this node knows of."""
        return self.durable.lineage


@dataclass(slots=True)
class Context:
    """State that more than one part of the node reads. Each field has one part that writes it."""

    me: Member
    boot: Boot
    rng: random.Random
    out: Outbox
    peers: Peers
    roster: Roster
    links: LinkTable
    lineage: LineageId
    ledger: Ledger | None
    durable: Durable
    now_us: int
    leaving: bool = False
    follows_upgrade: bool = False
    """This life began with an upgrade, and has not been a member yet."""

    state: StateDigest | None = NO_STATE
    """Digest of the running job's state after the newest committed entry; None until computed."""

    shown_state: StateDigest = NO_STATE
    """Digest of the newest job's state, also after the job has ended."""

    progress: int = 0
    """What the shell last told of its progress in the running attempt."""

    allowed_percent: int = 100
    """How much of its speed the host gives."""

    free_mib: int = 0
    """How much memory a job could have here; 0 where that is not known."""

    timed: tuple[JobId, int] | None = None
    """The job that was loaded last, and the microseconds that a round of it would take here."""

    pace_us: int = 0
    """How fast rounds may follow each other while this node catches up; 0 while it does not."""

    lost_job: JobId | None = None
    """The newest job that goes on without this node, which does not compute its state: the worker
    has failed, or the job was started without it."""

    why_lost: str = ""
    """What became of that worker, or why there is none; for people."""

    lacks_state: bool = False
    """The running job's state is not here: entries are committed without it until it comes."""

    awaits_state: bool = False
    """A state is on its way into the worker: rounds are not committed until it is here."""

    worker_down: JobId | None = None
    """The job whose worker died and is being started again; its state is in memory."""

    is_outvoted: bool = False
    """A quorum of the others has another state than this node, which keeps out of their way."""

    is_behind: bool = False
    """This node catches up, and has not seen the newest entry yet."""

    newest_heard: int = 0
    """The newest entry that a message of the agreement has shown to be committed."""

    no_round: str = ""
    """Why nobody can start a round of the running job, as far as known here; for people."""

    catching_up: str = ""
    """How far this node is on its way to the running job's state; for people."""

    outlook: Outlook | None = None
    """What this node waits for while no quorum is in sight."""

    apart: dict[NodeId, str] = field(default_factory=dict[NodeId, str])
    """Nodes that were met and follow another history for good, and how that came; for people."""

    other_versions: dict[NodeId, OtherVersion] = field(default_factory=dict[NodeId, OtherVersion])
    """Nodes of this cluster that are up and run another version of greedw; for people."""

    measurements: Measurements = field(default_factory=Measurements)
    troubles: Troubles = field(default_factory=Troubles)
    final_digests: dict[JobId, dict[str, str]] = field(
        default_factory=dict[JobId, "dict[str, str]"]
    )
    """State digests of ended jobs by member, as far as they were heard; for people."""

    ages: FigureAges = field(default_factory=FigureAges)
    """How old the links' figures are; for people."""

    id: MemberId = field(init=False)
    """This very life."""

    def __post_init__(self) -> None:
        self.id = self.me.id

    @property
    def config(self) -> Config | None:
        """The committed config, None before the first entry is known."""
        return None if self.ledger is None else self.ledger.config

    @property
    def is_member(self) -> bool:
        """Tell whether this very life is in the committed config."""
        return self.ledger is not None and self.id in self.ledger.config

    @property
    def is_blind(self) -> bool:
        """Tell whether the running job is one whose state this node does not compute."""
        job = None if self.ledger is None else self.ledger.running_job
        return job is not None and not self.computes(job.spec.id)

    def computes(self, job: JobId) -> bool:
        """Tell whether this node has, or is about to have, the state of a job.

        A member need not, and who is not admitted yet may: it follows the results.
        """
        return job != self.lost_job and not self.lacks_state

    def leaves_out(self, node: NodeId) -> bool:
        """Tell whether the running job was started without this node."""
        job = None if self.ledger is None else self.ledger.running_job
        return job is not None and node in job.spec.without

    def doubts(self, state: StateDigest) -> bool:
        """Tell whether more members have another state, where this node has none to compare.

        Its vote for a wrong one would bind those who propose next, and the others refuse it.
        """
        if self.state is not None or not state or self.ledger is None:
            return False
        told = [
            peer.heartbeat.state
            for peer in self.peers.all()
            if peer.heartbeat is not None
            and peer.heartbeat.entry_id == self.ledger.entry_id
            and self.peers.is_reachable(peer.member.id)
        ]
        known = sum(map(bool, told))
        return 2 * told.count(state) < known

    @property
    def rests(self) -> bool:
        """Tell whether the running job's rounds are made without this node, to be sooner done."""
        job = None if self.ledger is None else self.ledger.running_job
        return (
            job is not None and self.ledger is not None and self.me.node in self.ledger.view.resting
        )

    @property
    def works(self) -> bool:
        """Tell whether a job runs whose rounds may use this node's links."""
        return self.ledger is not None and self.ledger.running_job is not None and not self.rests

    @property
    def is_capable(self) -> bool:
        """Tell whether this node can take part in the next round of the running job."""
        job = None if self.ledger is None else self.ledger.running_job
        return (
            job is not None
            and self.computes(job.spec.id)
            and job.spec.id != self.worker_down
            and not self.awaits_state
            and not self.is_behind
            and not self.is_outvoted
        )

    def lack_state(self) -> None:
        """Go on without the running job's state, until another one comes."""
        self.state = None
        self.shown_state = NO_STATE
        self.lacks_state = True
        self.awaits_state = False

    @property
    def leader(self) -> MemberId | None:
        """The leader of the next entry, as far as known here."""
        member = None if self.ledger is None else self.ledger.config.find(self.ledger.leader)
        return None if member is None else member.id

    @property
    def leader_acts(self) -> bool:
        """Tell whether the leader is heard and hears a quorum, so that it does what is asked."""
        leader = self.leader
        if leader is None or not self.peers.is_reachable(leader):
            return False
        if leader == self.id:
            return self.hears_quorum
        peer = self.peers.get(leader)
        return peer is not None and peer.heartbeat is not None and peer.heartbeat.hears_quorum

    @property
    def successors(self) -> tuple[MemberId, ...]:
        """Who may end the running job's round in the place of a leader that is gone for a quorum.

        That takes as long as the round does, and only its entry names another leader.
        """
        leader, ledger = self.leader, self.ledger
        if leader is None or ledger is None or ledger.running_job is None:
            return ()
        if not self.peers.is_gone(leader, ledger.config):
            return ()
        return tuple(member for member in ledger.config.ids if self.peers.is_reachable(member))

    @property
    def leader_will_act(self) -> bool:
        """Tell whether what is asked for is done once the round in progress has ended."""
        return self.leader_acts or bool(self.successors)

    @property
    def hears_quorum(self) -> bool:
        """Tell whether this node hears a quorum of the committed config, both ways.

        Who is no member hears of one: members may reach it, and not each other.
        """
        if self.ledger is None:
            return False
        config = self.ledger.config
        if self.id in config:
            return self.peers.hears_quorum(config)
        heard = (self.peers.get(member) for member in config.ids if self.peers.is_reachable(member))
        return any(p is not None and p.heartbeat and p.heartbeat.hears_quorum for p in heard)

    @property
    def my_name(self) -> str:
        """This node's name for people."""
        return self.name_of(self.me.node)

    def name_of(self, node: NodeId) -> str:
        """Return a node's name for people, with its short id where two members share a name."""
        name = self._own_name_of(node)
        if name is None:
            return short(node)
        config = self.config or self.durable.config
        named = () if config is None else config.nodes_named(name)
        shared = any(other != node for other in named)
        return f"{name}-{short(node)}" if shared else name

    def _own_name_of(self, node: NodeId) -> str | None:
        if node == self.me.node:
            return self.me.name
        peer = self.peers.find(node)
        if peer is not None:
            return peer.member.name
        # While too few are here, the log may not be known, but what is on the disk is.
        known = (config.find(node) for config in (self.config, self.durable.config) if config)
        return next((member.name for member in known if member is not None), None)

    def persist(self, index: EntryIndex, config: Config) -> None:
        """Write a committed config, if it is news; the shell syncs before the next effect."""
        self._write_news(self.durable.knowing(index, config))

    def persist_vote(
        self, index: EntryIndex, config: Config, accepted: AcceptedConfig | None
    ) -> None:
        """Write the config that votes on the entry after ``index``, and the change voted for."""
        self._write_news(self.durable.voting(index, config, accepted))

    def _write_news(self, new: Durable) -> None:
        old = self.durable
        if (new.config, new.accepted) != (old.config, old.accepted):
            # The index of an unchanged config need not be written: no fsync in normal rounds.
            self.write(new)

    def write(self, durable: Durable) -> None:
        """Replace what is on the disk; it is synced before the next effect."""
        self.durable = durable
        self.out.emit(Persist(durable))
