"""Status structs for ``greedw status``, ``jobs`` and ``topology``.

``report.py`` fills them in. ``NodeRuntime.status`` in the daemon adds the values that only the
daemon knows.
"""

from enum import StrEnum

import msgspec

from greedw_p2p.cluster.log.history import RunTimes, TimeParts
from greedw_p2p.config import is_secondary_name
from greedw_p2p.description.baseline import MajorityBaseline
from greedw_p2p.description.mode import Reduction
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.plan.explain.responses import LimitStatus, LinkStatus, StripeStatus
from greedw_p2p.plan.trees.shape import TreeShape


class NodeState(StrEnum):
    """The node's membership state."""

    NO_CLUSTER = "unprepared"
    JOINING = "joining"
    MEMBER = "member"
    FROZEN = "frozen"
    LEAVING = "leaving"
    LEFT = "left"


class JobStage(StrEnum):
    """A job's state as users see it. It extends ``JobPhase``, the state in the log."""

    QUEUED = "queued"
    PREPARING = "preparing"
    RUNNING = "running"
    WAITING = "waiting"
    """The cluster cannot make progress. The job continues automatically once it can."""

    PAUSED = "paused"
    """The job has ended, and is meant to be resumed with other settings."""

    FINISHED = "finished"
    STOPPED = "stopped"
    FAILED = "failed"
    INTERRUPTED = "interrupted"
    """The job was running when this node stopped, and this node has not seen its end."""

    @property
    def is_in_progress(self) -> bool:
        """Whether the job has started and has not ended. At most one job is in progress."""
        return self in {JobStage.RUNNING, JobStage.WAITING}

    @property
    def is_busy(self) -> bool:
        """Whether the job occupies workers: it is being prepared or is in progress."""
        return self is JobStage.PREPARING or self.is_in_progress

    @property
    def has_started(self) -> bool:
        """Whether the job is in progress or has ended. Until then, its length may be unknown."""
        return self not in {JobStage.QUEUED, JobStage.PREPARING}

    @property
    def has_ended(self) -> bool:
        """Whether the job is neither queued nor busy."""
        return self is not JobStage.QUEUED and not self.is_busy


class MemberStatus(msgspec.Struct, frozen=True):
    """One member as this node sees it.

    ``state`` is one of:

    - alive.
    - leaving: it announced its departure but still participates.
    - suspected: it has been silent for too long.
    - indirect: the direct link is down, but the members in ``through`` reach it.
    - unknown: no message from it has arrived since this node resumed from a suspension.
    - failed: its connection closed or was never established.
    - restarted: its daemon is running as a new incarnation.
    - other version: it is running a different version of greedw.
    - apart: it is running but follows a different lineage.
    - left.

    ``heard_ms`` is the time since this node last received data from the member. ``behind`` is the
    number of log entries that the member is known to lack. ``can_compute`` is whether it can
    participate in the next round; a standby member counts as able to.
    """

    id: NodeId
    name: str
    incarnation: int
    address: str
    state: str
    heard_ms: int | None
    is_leader: bool
    is_self: bool
    committed: int
    share: int
    compute_ms: float
    wait_ms: float
    transfer_ms: float
    sent_bytes: int
    """Bytes this member sent over bulk connections since the job began, as it reported them."""

    through: tuple[str, ...] = ()
    behind: int = 0
    can_compute: bool = True
    allowed_percent: int = 100
    """The member's newest known CPU throttle, in percent of full speed."""

    dials_only: bool = False
    """Whether a router or firewall blocks inbound connections to the member."""

    left_out: bool = False
    """Whether the running job excludes the member (``--without``)."""

    is_standby: bool = msgspec.field(default=False, name="rests")
    """Whether the member is on standby: it keeps a replica, but the job is faster without it."""

    device: str = ""
    """The device of the newest job's PyTorch model on the member; empty if none or unknown."""

    is_vote_suspended: bool = False
    """Whether the member has no vote for now, so that a job without it has a quorum."""

    no_share: str = ""
    """The planner's reason for giving the member no share of the running job; otherwise empty."""


class NewcomerStatus(msgspec.Struct, frozen=True):
    """A connected node that is waiting for admission.

    ``behind`` is the number of log entries that it lacks. ``pace_ms`` is always 0; it remains
    because it is a released JSON key.
    """

    id: NodeId
    name: str
    incarnation: int
    address: str
    committed: int
    behind: int
    pace_ms: float


class ReportedEvent(msgspec.Struct, frozen=True):
    """An event in the feed. ``time`` is a human-readable UTC timestamp."""

    sequence: int
    time: str
    severity: str
    event: str
    fields: dict[str, str | int | float | None]


class EventStatus(ReportedEvent, frozen=True):
    """The latest event in the feed."""

    age_ms: int


class ModeStatus(msgspec.Struct, frozen=True):
    """A job's execution mode and the estimated round time in each mode."""

    solo_trainer: str = msgspec.field(name="alone")
    """Name of the solo trainer; empty in data-parallel mode."""

    fastest: str
    """Name of the member that trains, or would train, in single-node mode."""

    solo_ms: float = msgspec.field(name="alone_ms")
    """Round time of ``fastest`` in single-node mode, in milliseconds."""

    active_ms: float = msgspec.field(name="together_ms")
    """Round time of the active set in data-parallel mode, in milliseconds."""

    standby: tuple[str, ...] = msgspec.field(default=(), name="resting")
    """Names of the standby members, which keep a replica but do not compute."""

    all_ms: float = msgspec.field(default=0.0, name="everybody_ms")
    """Round time in data-parallel mode with no member on standby, in milliseconds."""

    worth_excluding: tuple[str, ...] = ()
    """Names of the members to exclude, if only the quorum prevents clearly faster rounds."""


class SkipStatus(msgspec.Struct, frozen=True):
    """A warning about skipped rounds, local steps or held-out samples.

    ``text`` may name more machines as the job continues; ``cause`` stays the same.
    """

    cause: str
    text: str
    is_in_reason: bool = False
    """Whether the job's ``reason`` reports the same cause."""


class AdviceStatus(msgspec.Struct, frozen=True):
    """The parts of a paused job's reason: the problem, and a command with its purpose."""

    problem: str
    purpose: str
    command: str


class LiveStatus(msgspec.Struct, frozen=True):
    """The solo trainer's newest round and that round's loss, which are not committed yet."""

    round: int
    loss: float | None


class TimeBudget(msgspec.Struct, frozen=True):
    """The parts of a job's or a run's time, in seconds and in the order of ``TimeParts``."""

    start_up: float
    computing: float
    communicating: float
    stragglers: float
    state_transfers: float
    evaluations: float
    end: float

    @staticmethod
    def of(parts: TimeParts | None) -> "TimeBudget | None":
        """Convert a record's parts, which records of earlier releases lack."""
        if parts is None:
            return None
        return TimeBudget(*(part_us / 1e6 for part_us in msgspec.structs.astuple(parts)))


class _Budgeted(msgspec.Struct, frozen=True, kw_only=True):
    """Makes ``budget`` keyword-only, so that subclasses can add fields without defaults."""

    budget: TimeBudget | None = None


class TimeComparison(_Budgeted, frozen=True):
    """The time of a job or a run, and the estimate for the machine ``best`` alone.

    ``seconds`` excludes ``queued_seconds``. ``best`` is empty if there is no estimate. With
    ``training_only``, neither time has a script's own loading, evaluations and saving. The
    parts of ``budget`` add up to ``seconds``.
    """

    seconds: float
    alone_seconds: float
    queued_seconds: float
    best: str
    training_only: bool

    @staticmethod
    def of_run(times: RunTimes) -> "TimeComparison":
        """Return the comparison of an ended run."""
        seconds = times.total_us / 1e6, times.alone_us / 1e6, times.queued_us / 1e6
        budget = TimeBudget.of(times.parts)
        return TimeComparison(*seconds, times.best, times.is_training_only, budget=budget)


class JobTiming(TimeComparison, frozen=True):
    """A job's time so far, and the machines of its newest rounds."""

    start_up_seconds: float
    alone_step_ms: float
    machines: tuple[str, ...]
    single_node: bool
    parallel_rounds: int
    regrouped: bool = False
    """Whether shared rounds group the samples by their size, and so compute less padding."""


class Activity(StrEnum):
    """The kind of work with which a node prepares for a job."""

    FETCHING_DATA = "fetching-data"
    INSTALLING = "installing"
    LOADING = "loading"
    DEVICE_WAIT = "device-wait"


class JobStatus(msgspec.Struct, frozen=True):
    """One job. ``digests`` maps a node's name to its state digest after its latest round.

    ``reason`` explains why the job is not running, naming the peer, link and phase. Rounds before
    ``first_round`` belong to the job ``resumed_from``.
    ``warnings`` holds the members' warnings from job startup, known only on the submitting node,
    followed by the texts of ``skips``.
    """

    id: JobId
    kind: str
    state: JobStage
    round: int
    rounds: int
    epochs: int
    batch: int
    samples: int
    held_out: int
    loss: float | None
    accuracy: float | None
    accuracy_round: int
    digests: dict[str, str]
    reason: str
    first_round: int = 0
    resumed_from: JobId | None = None
    reduction: Reduction = Reduction.FLOAT32
    held_out_loss: float | None = None
    warnings: tuple[str, ...] = ()
    mode: ModeStatus | None = msgspec.field(default=None, name="ways")
    """The execution mode of a running multi-member job, once throughput has been measured."""

    handing_over: bool = False
    """Whether the job finished in single-node mode and its state is still being transferred to a
    quorum. The result is provisional until then."""

    skipped_rounds: int = 0
    skipped_samples: int = 0
    """Samples of skipped local steps, in rounds that were applied."""

    held_out_skipped: int = 0
    """Held-out samples that ``held_out_loss`` omits because their loss is not finite."""

    skips: tuple[SkipStatus, ...] = ()
    steps: int = 0
    """The job's length in optimizer steps, if it was given with ``--steps``; otherwise 0."""

    metrics: dict[str, float | None] = {}
    """The values of a program's ``metrics()`` after round ``accuracy_round``; None if unknown."""

    steps_done: int = 0
    """The optimizer steps of the first ``round`` rounds; with local SGD, those of all nodes."""

    live: LiveStatus | None = None
    """The solo trainer's progress beyond ``round``. It is lost if the trainer fails."""

    run: JobId | None = None
    """The run whose script follows the job."""

    position: int | None = None
    """The job's position in the queue, from 1 for the next job to start; None if it has none."""

    waits_for: str = ""
    """The resource that a running job is waiting for, such as "disk space on desk and shed"."""

    rank: int = 0
    """The rank to which data-parallel rounds compress the gradient; 0 if they do not."""

    compression: float = 1.0
    """The size of the float32 gradient, divided by that of the vector that rounds reduce."""

    local_steps: int = 0
    """The mean steps per member and round of local SGD; 0 in other modes."""

    # The daemon fills in the remaining fields.
    timing: JobTiming | None = None
    """None unless the job trains a model, and this node has seen its start."""

    ended: int | None = None
    """The Unix time at which this node recorded the job's end; 0 in records of older releases."""

    saving: bool = False
    """Whether the job has ended but is shown as running until its last checkpoint is written."""

    save_error: str = ""
    """The error that prevented writing the last checkpoint on this machine."""

    data_description: tuple[str, ...] = msgspec.field(default=(), name="about")
    """Lines that describe the job's data, on the node where the job was submitted."""

    baseline: MajorityBaseline | None = msgspec.field(default=None, name="guess")
    """Accuracy and loss of the best constant prediction; None for programs, graphs and old jobs."""

    cause: str = ""
    """The ``Cause`` of a failed or paused job; a string, because later releases add values."""

    subject: str = ""
    activities: tuple[str, ...] = ()
    """The ``Activity`` values of the nodes that ``reason`` describes."""

    advice: AdviceStatus | None = None

    @property
    def newest_round(self) -> int:
        """The number of trained rounds, including those that are not committed yet."""
        return self.round if self.live is None else self.live.round


class EdgeStatus(msgspec.Struct, frozen=True):
    """One tree edge with the view's bandwidth in both directions.

    ``up_mbit`` is the bandwidth from the node to its parent, and ``down_mbit`` the reverse.
    """

    node: str
    parent: str
    up_mbit: float | None
    down_mbit: float | None
    latency_ms: float | None


class TopologyStatus(msgspec.Struct, frozen=True):
    """The current plan and its predicted time, with nodes identified by name.

    ``trees`` describes all stripes, ``stripes`` is their number, and ``form`` their shape.
    ``edges`` is the first stripe's reduce tree, and ``down_edges`` its broadcast tree, or empty if
    the two are the same. ``unreachable`` members are in no tree. ``root`` is None without a plan.
    """

    entry: int
    root: str | None
    edges: tuple[EdgeStatus, ...]
    shares: dict[str, int]
    predicted_ms: float | None
    bound_ms: float | None
    links_known: int
    links_wanted: int
    unreachable: tuple[str, ...] = ()
    down_edges: tuple[EdgeStatus, ...] = ()
    form: TreeShape = TreeShape.TREE
    stripes: int = 0
    trees: tuple[StripeStatus, ...] = ()
    links: tuple[LinkStatus, ...] = ()
    limit: LimitStatus | None = None
    """The bottleneck of the all-reduce; None for a single node."""

    replica_links: tuple[LinkStatus, ...] = ()
    """In single-node mode, the links over which the followers fetch the solo trainer's state."""


class CheckpointStatus(msgspec.Struct, frozen=True):
    """The latest checkpoint that this incarnation wrote, and any later failure.

    ``error`` is empty if the last write succeeded.
    """

    job: JobId | None
    round: int
    age_ms: int
    error: str


class HealthWarning(msgspec.Struct, frozen=True):
    """A health warning about a problem that need not stop training.

    ``subject`` is the one-word heading of the line in ``greedw status`` and ``greedw doctor``.
    ``advice`` is the suggested remedy.
    """

    subject: str
    text: str
    advice: str


class NodeStatus(msgspec.Struct, frozen=True):
    """The complete status of a node.

    ``hears_quorum`` is whether the node reaches a quorum, or a leader that does. ``pause`` explains
    why the node makes no progress, and is otherwise empty. ``advice`` explains how to restore a
    quorum, and is empty while one is reachable.
    """

    node: NodeId
    name: str
    incarnation: int
    address: str
    cluster: str
    lineage: str
    state: NodeState
    committed: int
    leader: str | None
    quorum: int
    hears_quorum: bool
    pause: str
    members: tuple[MemberStatus, ...]
    jobs: tuple[JobStatus, ...]
    topology: TopologyStatus
    advice: str = ""
    checkpoint: CheckpointStatus | None = None
    newcomers: tuple[NewcomerStatus, ...] = ()
    catching_up: str = ""
    """This node's progress in fetching the running job's state; empty if it has the state."""

    identity_conflict: str = ""
    """Description and remedy if two processes used this node's identity within the last minute."""

    last_event: EventStatus | None = None
    apart: tuple[str, ...] = ()
    """Names of the running nodes that permanently follow a different lineage."""

    why_apart: str = ""
    """Human-readable explanation of why the lineages diverged."""

    health_warnings: tuple[HealthWarning, ...] = msgspec.field(default=(), name="concerns")
    """This node's health warnings."""

    tie_breaker: str = ""
    """Name of the member that breaks ties in a quorum; empty while the members are unknown."""

    is_tie_breaker_chosen: bool = False
    """Whether a user has chosen a node for that vote, even if the node is no member now."""

    @property
    def voters(self) -> tuple[MemberStatus, ...]:
        """The members with a vote, even a suspended one, as in ``Config.machines``."""
        return tuple(m for m in self.members if not is_secondary_name(m.name)) or self.members[:1]
