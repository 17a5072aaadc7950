"""What a node tells of itself: plain values for ``greedw status``, ``jobs`` and ``topology``.

``telling.report`` fills them in. The daemon adds what only it knows: ``status()`` in its
``runtime.py``.
"""

from enum import StrEnum

import msgspec

from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.jobs.spec import Reduction
from greedw_p2p.plan.trees.shape import Form


class NodeState(StrEnum):
    """What the node is doing, in one word."""

    JOINING = "joining"
    MEMBER = "member"
    FROZEN = "frozen"
    LEAVING = "leaving"
    LEFT = "left"


class MemberStatus(msgspec.Struct, frozen=True):
    """One member as this node sees it.

    ``state``: alive; leaving (it said so, and still takes part); suspected (silent for too long);
    indirect (nothing of it comes in here, but ``through`` reach it: the link is down); unknown (not
    heard yet since this node woke up); failed (its connection has ended, or there never was one);
    restarted (its daemon is back, in another life); other version (up, but it runs another version
    of greedw); apart (up, but it follows another history);
    left. ``behind`` is how many entries it has to
    catch up with, as far as known; ``can_compute`` whether it can take part in the next round.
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
    """How much of its speed its host lets the running job use, as it said with its last round."""

    dials_only: bool = False
    """It can dial others, and nobody can dial it: a router or a firewall is in the way."""

    left_out: bool = False
    """The running job was started without it (``--without``)."""

    rests: bool = False
    """The running job is sooner done without it: it keeps a copy, and waits."""


class NewcomerStatus(msgspec.Struct, frozen=True):
    """A node that is connected and wants to be a member.

    ``behind`` is how many entries it has to catch up with; ``pace_ms`` how long one round's result
    takes to come in there, 0 where it has not said.
    """

    id: NodeId
    name: str
    incarnation: int
    address: str
    committed: int
    behind: int
    pace_ms: float


class EventStatus(msgspec.Struct, frozen=True):
    """The newest event of the feed; ``time`` in UTC, for people."""

    sequence: int
    time: str
    severity: str
    event: str
    fields: dict[str, str | int | float | None]
    age_ms: int


class WaysStatus(msgspec.Struct, frozen=True):
    """How a job is trained, and what a round takes either way.

    One node trains ``alone``, by name, or all do together where that is empty, without those that
    are ``resting``; ``fastest`` is the one that would. With all members a round takes
    ``everybody_ms``.
    """

    alone: str
    fastest: str
    alone_ms: float
    together_ms: float
    resting: tuple[str, ...] = ()
    everybody_ms: float = 0.0


class SkipStatus(msgspec.Struct, frozen=True):
    """A warning about skipped rounds, local steps or held-out samples.

    ``text`` may name more machines as the job continues; ``cause`` stays the same.
    """

    cause: str
    text: str


class JobStatus(msgspec.Struct, frozen=True):
    """One job. ``digests`` maps a node's name to its state digest after its newest round.

    ``state``: preparing, running, waiting, paused, finished, stopped, failed, or interrupted: it
    ran when this node stopped. What is waiting goes on by itself, what is paused if a user resumes
    it. ``reason`` says why it does not run: which peer, which link, which phase. The rounds before
    ``first_round`` were those of the job ``resumed_from``. ``warnings`` are what the members said
    when it began, known where it was submitted, and then the texts of ``skips``.
    """

    id: JobId
    kind: str
    state: str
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
    ways: WaysStatus | None = None
    """Of a running job of several members, as soon as their speeds are known."""

    handing_over: bool = False
    """Whether it is finished on this machine alone, and a quorum is still to get the result."""

    skipped_rounds: int = 0
    skipped_samples: int = 0
    """Samples of skipped local steps, in rounds that were applied."""

    held_out_skipped: int = 0
    """Held-out samples that ``held_out_loss`` omits because their loss is not finite."""

    skips: tuple[SkipStatus, ...] = ()


class EdgeStatus(msgspec.Struct, frozen=True):
    """One edge of a tree, with the costs that the view holds for both directions.

    ``up_mbit`` is what goes from the node to its parent, ``down_mbit`` what comes back.
    """

    node: str
    parent: str
    up_mbit: float | None
    down_mbit: float | None
    latency_ms: float | None


class TopologyStatus(msgspec.Struct, frozen=True):
    """The plan in force, nodes by name, and what is expected of it.

    ``edges`` are those of the tree that the first of ``stripes`` stripes is summed along,
    ``down_edges`` of the one that its result is spread along, empty where it is the same; ``form``
    says what all the stripes' trees look like. The ``unreachable`` are in the trees while they are
    members; they have no share.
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
    form: Form = Form.TREE
    stripes: int = 0


class CheckpointStatus(msgspec.Struct, frozen=True):
    """The newest checkpoint that this node has written in this life, and what failed since.

    ``error`` is empty where the last try went well.
    """

    job: JobId | None
    round: int
    age_ms: int
    error: str


class Concern(msgspec.Struct, frozen=True):
    """Something that is wrong although work may go on; ``advice`` says what to do.

    ``subject`` is one word, by which ``greedw status`` and ``greedw doctor`` head the line.
    """

    subject: str
    text: str
    advice: str


class NodeStatus(msgspec.Struct, frozen=True):
    """The whole status. ``pause`` says why nothing moves, empty when it does.

    ``advice`` says what brings a quorum back, empty where one is in sight.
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
    """How far this node is on its way to the running job's state; empty if it has it."""

    identity_conflict: str = ""
    """Two processes run as this node, as seen within the last minute: which, and what to do."""

    last_event: EventStatus | None = None
    apart: tuple[str, ...] = ()
    """The nodes that are up and follow another history for good, by name."""

    why_apart: str = ""
    """How there came to be two histories, for people."""

    concerns: tuple[Concern, ...] = ()
