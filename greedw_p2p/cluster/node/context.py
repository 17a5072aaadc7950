"""State shared by a node's components: its identity, log, peers and outbox."""

import random
from dataclasses import dataclass, field

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.durable import AcceptedConfig, DurableState
from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.cluster.log.job_queue import JobQueue, stored_jobs
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.membership.heartbeat import (
    DEVICE_CHARS_MAX,
    LiveProgress,
    StorageReport,
    Timing,
)
from greedw_p2p.cluster.membership.peers import Peers
from greedw_p2p.cluster.membership.roster import Roster
from greedw_p2p.cluster.node.effects import Persist
from greedw_p2p.cluster.node.outbox import Outbox
from greedw_p2p.cluster.node.stats.ages import MeasurementAges
from greedw_p2p.cluster.node.stats.failed_shares import FailedShares
from greedw_p2p.cluster.node.stats.measurements import Measurements
from greedw_p2p.cluster.node.stats.slow_rounds import SlowRoundDetector
from greedw_p2p.cluster.node.stats.stall_reason import OtherVersion, StallReason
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


@dataclass(frozen=True, slots=True)
class Boot:
    """A node's startup state, read from disk or taken from an invitation.

    ``durable.config`` contains only the founder in a new cluster, is None for a joining node, and
    contains an earlier incarnation of this node after a restart. ``contacts`` are the nodes to dial
    first. ``checkpoint`` is the lineage's newest checkpoint that passes verification; the runtime
    finds its bytes by their digest. ``follows_upgrade`` is set if the previous incarnation ended
    for an upgrade; it affects only diagnostic messages.
    """

    cluster: ClusterId
    cluster_name: str
    durable: DurableState
    contacts: tuple[Member, ...]
    checkpoint: Checkpoint | None = None
    follows_upgrade: bool = False

    @property
    def lineage(self) -> LineageId:
        """The lineage in the durable record."""
        return self.durable.lineage


@dataclass(slots=True)
class Context:
    """State that several of the node's components read. Each field has one writer."""

    me: Member
    boot: Boot
    rng: random.Random
    out: Outbox
    peers: Peers
    roster: Roster
    links: LinkTable
    lineage: LineageId
    ledger: Ledger | None
    durable: DurableState
    now_us: int
    leaving: bool = False
    restart_after: EntryIndex | None = None
    """The entry after which this node restarts for an upgrade, if one was requested."""

    follows_upgrade: bool = False
    """Whether this incarnation started with an upgrade and has not been a member yet."""

    state: StateDigest | None = NO_STATE
    """Digest of the running job's state after the newest committed entry; None until computed."""

    reported_state: StateDigest = NO_STATE
    """Digest of the newest job's state; kept after the job has ended."""

    progress: int = 0
    """The running attempt's progress counter, as last reported by the runtime."""

    allowed_percent: int = 100
    """Percentage of the host's CPU speed that this node may use."""

    loaded_job: JobId | None = None
    """The most recently loaded job."""

    timing: Timing | None = None
    """This node's newest timing outside the rounds."""

    loaded_device: tuple[JobId, str] | None = None
    """The most recently loaded job, and the description of its device on this node."""

    live: LiveProgress | None = None
    """This node's progress in single-node mode, as last reported by the runtime."""

    rounding_signature: int = 0
    """The signature of the optimizer's rounding on this machine, for the running job. Members with
    different signatures need a parameter broadcast after each data-parallel round."""

    requests_hold: bool = False
    """Whether this node asks the leader to start no attempt until it has caught up."""

    held_for: NodeId | None = None
    """A node that this node, as the leader, is waiting for with no attempt running."""

    checks_links: bool = False
    """Whether this node requests a pause for a link check."""

    is_paused_for_check: bool = False
    """Whether this node or a reachable peer requests such a pause."""

    is_quiet: bool = False
    """Whether this node's links are idle during such a pause."""

    storage: StorageReport | None = None
    """This node's disk space for a script's kept states, as last reported by the runtime."""

    disk_shortage: tuple[NodeId, ...] = ()
    """The members for whose disk space this node, as the leader, is waiting."""

    job_waits_for: str = ""
    """The running job's ``JobStatus.waits_for``; diagnostic only."""

    stored_jobs: tuple[JobId, ...] = ()
    """The queued jobs whose files are on this node's disk."""

    submitted_job: JobId | None = None
    """The newest job that was submitted on this node and has started."""

    lost_job: JobId | None = None
    """The newest job whose state this node does not maintain, because its worker has failed or the
    job excludes this node."""

    lost_job_reason: str = ""
    """The worker's failure, or the reason why there is no worker; diagnostic only."""

    released_job: JobId | None = None
    """The running job, while this node has unloaded it for a whole run."""

    lacks_state: bool = False
    """Whether the running job's state is missing, so that entries are committed without it."""

    awaits_state: bool = False
    """Whether a state is being fetched; no round is committed until it arrives."""

    worker_down: JobId | None = None
    """The job whose worker died and is being restarted."""

    lost_states: dict[JobId, LineageId] = field(default_factory=dict[JobId, LineageId])
    """The jobs whose state was lost with this node's worker, and the lineage at that time."""

    has_minority_state: bool = False
    """Whether a quorum of the other members has a different state, but this node has accepted an
    entry that starts from its own state and cannot withdraw that vote. The node then neither
    proposes, computes nor promises."""

    is_behind: bool = False
    """Whether this node is catching up and has not seen the newest entry yet."""

    known_commit_index: int = 0
    """Highest entry index that a consensus message has shown to be committed."""

    no_round_reason: str = ""
    """The reason why no node can start a round of the running job, if known; diagnostic only."""

    catch_up_status: str = ""
    """This node's progress in catching up with the running job's state; diagnostic only."""

    stall_reason: StallReason | None = None
    """The stall reason while no live quorum is visible."""

    diverged_nodes: dict[NodeId, str] = field(default_factory=dict[NodeId, str])
    """Connected nodes whose lineage has permanently diverged, with the cause; diagnostic only."""

    other_versions: dict[NodeId, OtherVersion] = field(default_factory=dict[NodeId, OtherVersion])
    """Running nodes of this cluster with a different version of greedw; diagnostic only."""

    measurements: Measurements = field(default_factory=Measurements)
    failed_shares: FailedShares = field(default_factory=FailedShares)
    slow_rounds: SlowRoundDetector = field(default_factory=SlowRoundDetector)
    final_digests: dict[JobId, dict[str, str]] = field(
        default_factory=dict[JobId, "dict[str, str]"]
    )
    """Final state digests of finished jobs, by the members that reported one; diagnostic only."""

    link_ages: MeasurementAges = field(default_factory=MeasurementAges)
    """Ages of the link measurements; diagnostic only."""

    id: MemberId = field(init=False)
    """The member id of this incarnation."""

    def __post_init__(self) -> None:
        self.id = self.me.id

    @property
    def config(self) -> Config | None:
        """The committed config, or None before the first entry is known."""
        return None if self.ledger is None else self.ledger.config

    @property
    def queue(self) -> JobQueue:
        """The committed job queue, or the one on disk before the first entry is known."""
        return stored_jobs(self.durable.queue) if self.ledger is None else self.ledger.entry.queue

    @property
    def is_member(self) -> bool:
        """Whether this incarnation is in the committed config."""
        return self.ledger is not None and self.id in self.ledger.config

    @property
    def state_bytes(self) -> int:
        """The size of the newest job's state, even if that job has ended; 0 without a job."""
        job = None if self.ledger is None else self.ledger.job
        return 0 if job is None else job.spec.state_bytes

    @property
    def is_log_only(self) -> bool:
        """Whether a job is running and this node follows the log without computing its state."""
        job = None if self.ledger is None else self.ledger.running_job
        return job is not None and not self.computes_state(job.spec.id)

    def computes_state(self, job: JobId) -> bool:
        """Return whether this node has, or is about to have, the state of a job.

        This is independent of membership: a member may lack the state, and a joining node may
        compute it by applying the results.
        """
        return job != self.lost_job and not self.lacks_state

    @property
    def device(self) -> str:
        """The device of the newest job on this node; empty unless it has loaded a PyTorch model."""
        job, loaded = None if self.ledger is None else self.ledger.job, self.loaded_device
        return loaded[1][:DEVICE_CHARS_MAX] if job and loaded and loaded[0] == job.spec.id else ""

    def job_excludes(self, node: NodeId) -> bool:
        """Return whether the running job excludes ``node``."""
        job = None if self.ledger is None else self.ledger.running_job
        return job is not None and job.excludes(node)

    def is_minority_state(self, state: StateDigest) -> bool:
        """Return whether this node has no state digest and most peers contradict ``state``.

        Only reachable peers that report a digest after the same entry count. A vote for a wrong
        state would bind later proposers to an entry that the other members reject.
        """
        if self.state is not None or not state or self.ledger is None:
            return False
        reported = [
            peer.heartbeat.state
            for peer in self.peers.all()
            if peer.heartbeat is not None
            and peer.heartbeat.entry_id == self.ledger.entry_id
            and self.peers.is_reachable(peer.member.id)
        ]
        known = sum(map(bool, reported))
        return 2 * reported.count(state) < known

    @property
    def is_on_standby(self) -> bool:
        """Whether this node is on standby, because rounds are faster without it."""
        job = None if self.ledger is None else self.ledger.running_job
        return (
            job is not None and self.ledger is not None and self.me.node in self.ledger.view.standby
        )

    @property
    def is_in_active_set(self) -> bool:
        """Whether a job is running and this node is not on standby, so rounds may use its links."""
        return (
            self.ledger is not None
            and self.ledger.running_job is not None
            and not self.is_on_standby
        )

    @property
    def is_capable(self) -> bool:
        """Whether this node can take part in the next round of the running job."""
        job = None if self.ledger is None else self.ledger.running_job
        return (
            job is not None
            and self.computes_state(job.spec.id)
            and job.spec.id != self.worker_down
            and not self.awaits_state
            and not self.is_behind
            and not self.has_minority_state
        )

    def drop_state(self) -> None:
        """Continue without the running job's state until another state is installed."""
        self.state = None
        self.reported_state = NO_STATE
        self.lacks_state = True
        self.awaits_state = False

    @property
    def leader(self) -> MemberId | None:
        """The leader of the next entry according to the local log."""
        member = None if self.ledger is None else self.ledger.config.find(self.ledger.leader)
        return None if member is None else member.id

    @property
    def leader_has_quorum(self) -> bool:
        """Whether the leader is reachable and reaches a quorum, so that it can serve requests."""
        leader = self.leader
        if leader is None or not self.peers.is_reachable(leader):
            return False
        if leader == self.id:
            return self.reaches_quorum
        peer = self.peers.get(leader)
        return peer is not None and peer.heartbeat is not None and peer.heartbeat.reaches_quorum

    @property
    def announced_disk_shortage(self) -> tuple[NodeId, ...]:
        """The members for whose disk space the running job waits, according to the leader."""
        job = None if self.ledger is None else self.ledger.running_job
        if job is None or (leader := self.leader) is None:
            return ()
        if leader == self.id:
            return self.disk_shortage
        peer = self.peers.get(leader) if self.peers.is_reachable(leader) else None
        return () if peer is None or peer.heartbeat is None else peer.heartbeat.disk_shortage

    @property
    def is_leader_paused_for_check(self) -> bool:
        """Whether the leader starts no attempt because of a link check, according to the leader."""
        leader = self.leader
        if leader is None or leader == self.id:
            return self.is_paused_for_check
        peer = self.peers.get(leader) if self.peers.is_reachable(leader) else None
        return peer is not None and peer.heartbeat is not None and peer.heartbeat.is_quiet

    @property
    def takeover_candidates(self) -> tuple[MemberId, ...]:
        """The members that may finish the running job's round for a failed leader.

        Empty unless the leader is unreachable from a quorum. The takeover lasts as long as the
        round, because only the round's entry names a new leader.
        """
        leader, ledger = self.leader, self.ledger
        if leader is None or ledger is None or ledger.running_job is None:
            return ()
        if not self.peers.is_unreachable_from_quorum(leader, ledger.config):
            return ()
        return tuple(member for member in ledger.config.ids if self.peers.is_reachable(member))

    @property
    def can_serve_requests(self) -> bool:
        """Whether requests will be served once the current round has ended."""
        return self.leader_has_quorum or bool(self.takeover_candidates)

    @property
    def reaches_quorum(self) -> bool:
        """Whether this node reaches a quorum of the committed config in both directions.

        A non-member relies on the members' heartbeats instead, because the members may reach it
        without reaching each other.
        """
        if self.ledger is None:
            return False
        config = self.ledger.config
        if self.id in config:
            return self.peers.reaches_quorum(config)
        reachable = (
            self.peers.get(member) for member in config.ids if self.peers.is_reachable(member)
        )
        return any(p is not None and p.heartbeat and p.heartbeat.reaches_quorum for p in reachable)

    @property
    def my_name(self) -> str:
        """This node's display name."""
        return self.name_of(self.me.node)

    def name_of(self, node: NodeId) -> str:
        """Return a node's display name, with its short id if two members share the name."""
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
        # Without a quorum the log may be unknown, so fall back to the config on disk.
        known = (config.find(node) for config in (self.config, self.durable.config) if config)
        return next((member.name for member in known if member is not None), None)

    def persist(self, entry: Entry) -> None:
        """Persist a committed entry's config and job queue, if either has changed."""
        queue = stored_jobs(entry.queue)
        self._write_if_changed(self.durable.with_committed(entry.index, entry.config, queue))

    def persist_vote(
        self, index: EntryIndex, config: Config, accepted: AcceptedConfig | None
    ) -> None:
        """Persist the config that votes on the entry after ``index``, and the accepted change."""
        self._write_if_changed(self.durable.with_vote(index, config, accepted))

    def _write_if_changed(self, new: DurableState) -> None:
        old = self.durable
        if (new.config, new.accepted, new.queue) != (old.config, old.accepted, old.queue):
            # The index of an unchanged config need not be written, so normal rounds need no fsync.
            self.write(new)

    def write(self, durable: DurableState) -> None:
        """Replace the durable record; the runtime syncs it before the next effect."""
        self.durable = durable
        self.out.emit(Persist(durable))
