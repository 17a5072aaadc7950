"""The control calls and their replies.

Every command imports this module. The calls whose types are slower to import are in
``job_calls.py`` and ``diagnostic_calls.py``.
"""

from enum import StrEnum
from typing import Annotated

import msgspec

from greedw_daemon.cleaning.stored_item import StoredItem
from greedw_daemon.cluster.invite_status import InviteStatus, IssuedInvite
from greedw_daemon.configuration.program_permission import ProgramPolicy
from greedw_daemon.control.call import Call, EmptyReply
from greedw_daemon.control.status import DaemonStatus
from greedw_daemon.upgrading.readiness import UpgradeStatus
from greedw_p2p.cluster.node.status import JobStatus, ReportedEvent, TopologyStatus
from greedw_p2p.description.spec import STEPS_MAX
from greedw_p2p.ids import ClusterId, Counter, JobId, JobIdField, NodeId

# -- the daemon ------------------------------------------------------------------------------------


class StartupProgress(msgspec.Struct, frozen=True):
    """A starting daemon's activity; ``text`` is empty once it is ready."""

    text: str
    compiling: int = 0
    kernels: int = 0


class GetStartupProgress(Call[StartupProgress], frozen=True):
    """Ask for the progress of the daemon's start, without waiting until it is ready."""

    NAME = "starting"


class GetStatus(Call[DaemonStatus], frozen=True):
    """Ask for the complete status. The use of GPUs may be old unless the caller ``shows_gpus``."""

    NAME = "status"

    shows_gpus: bool = False


class GetTopology(Call[TopologyStatus], frozen=True):
    """Ask for the current plan."""

    NAME = "topology"


class EventBatch(msgspec.Struct, frozen=True):
    """Consecutive events; ``dropped`` counts the discarded ones before them."""

    feed: str
    newest: int
    dropped: int
    restarted: bool
    events: tuple[ReportedEvent, ...]


class GetEvents(Call[EventBatch], frozen=True, omit_defaults=True):
    """Ask for the events after number ``since``, and wait up to ``wait_s`` seconds for one.

    Without ``since``, the reply has the newest ``last`` events. If ``feed`` is the id of a feed
    from before a daemon restart, its numbers are invalid: the reply then starts with the first
    event after the restart, and sets ``restarted``.
    """

    NAME = "events"
    WAIT_REASON = ""
    CANCELS_ON_DISCONNECT = True

    feed: str = ""
    since: Counter | None = None
    last: Counter | None = None
    wait_s: Counter = 0


class SettingsReply(msgspec.Struct, frozen=True):
    """Each setting's value and origin."""

    settings: dict[str, dict[str, str | None]]


class GetSettings(Call[SettingsReply], frozen=True):
    """Ask for the settings with which the daemon was started."""

    NAME = "settings"


class EnvironmentReply(msgspec.Struct, frozen=True):
    """The workers' environment variables."""

    variables: dict[str, str]


class GetEnvironment(Call[EnvironmentReply], frozen=True):
    """Ask for the environment, in order to run a program as a worker would."""

    NAME = "environment"


class Permissions(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """The effective permissions to run programs and install packages; None if not reported."""

    programs: ProgramPolicy | None = None
    packages: bool | None = None


class UpdatePermissions(Call[Permissions], frozen=True, omit_defaults=True):
    """Store the permissions that are given, if any. An explicit setting takes precedence."""

    NAME = "consent"

    programs: bool | None = None
    packages: bool | None = None


class CleanReply(msgspec.Struct, frozen=True):
    """The items that remain in the state directory."""

    items: list[StoredItem]


class Clean(Call[CleanReply], frozen=True):
    """Remove the named items from the state directory."""

    NAME = "clean"

    names: tuple[str, ...] = ()


class ShutDown(Call[EmptyReply], frozen=True):
    """Stop the daemon after the current round. The reply does not wait for that."""

    NAME = "shutdown"
    WAIT_REASON = "finishing the current round and notifying the other members"


# -- membership ------------------------------------------------------------------------------------


class MembershipReply(Permissions, frozen=True):
    """A node and the cluster that it has just founded or joined."""

    node: NodeId
    name: str
    cluster: ClusterId
    cluster_name: str


class FoundCluster(Call[MembershipReply], frozen=True):
    """Make this node the first member of a new cluster."""

    NAME = "init"
    WAIT_REASON = "greedwd is creating the cluster"

    name: str = "greedw"
    programs: bool | None = None
    packages: bool | None = None


class JoinCluster(Call[MembershipReply], frozen=True):
    """Redeem an invitation."""

    NAME = "join"
    WAIT_REASON = "asking the cluster to admit this machine"

    token: str = ""
    programs: bool | None = None
    packages: bool | None = None


class LeaveReply(msgspec.Struct, frozen=True):
    """The cluster that the node has left."""

    cluster_name: str


class LeaveCluster(Call[LeaveReply], frozen=True):
    """Remove this node from its cluster."""

    NAME = "leave"
    WAIT_REASON = "the current round must finish, and the other members must agree"
    SENDS_KEEPALIVES = True


class CreateInvite(Call[IssuedInvite], frozen=True):
    """Create an invitation."""

    NAME = "invite"

    ttl_s: int = 3600
    uses: int = 1


class InvitesReply(msgspec.Struct, frozen=True):
    """This node's unexpired invitations."""

    invites: list[InviteStatus]


class GetInvites(Call[InvitesReply], frozen=True):
    """Ask for the invitations."""

    NAME = "invites"


class RevokeReply(msgspec.Struct, frozen=True):
    """The nodes that have joined with a revoked invitation."""

    redeemed_by: tuple[NodeId, ...]


class RevokeInvite(Call[RevokeReply], frozen=True):
    """Cancel the invitation whose id starts with ``id``."""

    NAME = "revoke"

    id: str = ""


class EvictReply(msgspec.Struct, frozen=True):
    """An evicted node, as it was named in the call."""

    node: str
    was_member: bool


class EvictNode(Call[EvictReply], frozen=True):
    """Remove a node permanently, given its name or id."""

    NAME = "evict"
    WAIT_REASON = "the other members must agree"
    SENDS_KEEPALIVES = True

    node: str = ""


class TieBreakerReply(msgspec.Struct, frozen=True):
    """The new tie-breaker, as it was named in the call."""

    node: str


class SetTieBreaker(Call[TieBreakerReply], frozen=True):
    """Give the tie-breaking vote to a member, given its name or id."""

    NAME = "tie_breaker"

    node: Annotated[str, msgspec.Meta(min_length=1)]


class RecoveryReply(msgspec.Struct, frozen=True):
    """The effects of a forced recovery."""

    text: str


class ForceRecovery(Call[RecoveryReply], frozen=True):
    """Continue without the lost members. Unless it is confirmed, only describe the effects."""

    NAME = "recover"
    WAIT_REASON = "collecting the state of all reachable members"

    confirmed: bool = False


class UpgradeReply(UpgradeStatus, frozen=True):
    """The members' builds, and the entry after which they restart; None if they do not."""

    after: int | None


class Upgrade(Call[UpgradeReply], frozen=True):
    """Restart all members into the installed build, or only check their readiness."""

    NAME = "upgrade"
    WAIT_REASON = "each machine is test-starting its installed version and compiling its kernels"

    check: bool = False
    leave_out: bool = False


# -- jobs and runs ---------------------------------------------------------------------------------


class JobsReply(msgspec.Struct, frozen=True):
    """The jobs that the node knows. The running or newest one is last."""

    jobs: tuple[JobStatus, ...]


class GetJobs(Call[JobsReply], frozen=True):
    """Ask for the jobs."""

    NAME = "jobs"


class StopReply(msgspec.Struct, frozen=True):
    """The job that has ended."""

    job: str


class Stop(Call[StopReply], frozen=True, omit_defaults=True):
    """Stop a job after the current round, or remove it from the queue."""

    NAME = "stop"
    WAIT_REASON = "the current round must finish"
    SENDS_KEEPALIVES = True

    job: str = ""
    cause: str = ""
    """The reason for which greedw itself ends the job; empty for a user's request."""


class OutputPage(msgspec.Struct, frozen=True):
    """A program's output up to line number ``newest``; ``dropped`` lines before it are lost."""

    newest: int
    dropped: int
    lines: list[str]
    ended: bool


class GetOutput(Call[OutputPage], frozen=True):
    """Ask for what a job's program has printed on this machine after line number ``after``."""

    NAME = "printed"

    job: str = ""
    after: int = 0


class ExpectJob(Call[EmptyReply], frozen=True):
    """Announce a run's job, so that workers import its libraries while the script is loading."""

    NAME = "expect_job"

    run: JobIdField
    modules: Annotated[tuple[str, ...], msgspec.Meta(max_length=128)]
    variables: dict[str, bytes] = msgspec.field(default_factory=dict[str, bytes])
    without: tuple[str, ...] = ()
    may_wait: bool = True
    """Whether this machine's worker starts at once, in case the script waits for its job."""

    named: tuple[NodeId, ...] = ()


class OpenRankSocket(Call[EmptyReply], frozen=True):
    """Make the daemon listen for a run with ranks."""

    NAME = "open_rank_socket"


class RefreshRuns(Call[EmptyReply], frozen=True):
    """Make the daemon read the local runs now."""

    NAME = "refresh_runs"


class StopRun(Call[EmptyReply], frozen=True):
    """End a run's script, on any machine."""

    NAME = "stop_script"
    WAIT_REASON = "the script must exit"

    run: JobId


class StepResult(StrEnum):
    """A result that a script needs from its job."""

    LOSS = "loss"
    STATE = "state"
    MODEL_FILE = "model file"
    VALUES = "values"


class FetchReply(msgspec.Struct, frozen=True):
    """The members' errors if none has a result, or else what the local copy still waits for."""

    failures: tuple[str, ...]
    waits_for: str = ""


class FetchStepResult(Call[FetchReply], frozen=True):
    """Fetch a step's result from another member into the state directory."""

    NAME = "script_fetch"

    run: JobIdField = msgspec.field(name="job")
    step: Annotated[int, msgspec.Meta(ge=1, le=STEPS_MAX)]
    subject: StepResult = StepResult.LOSS
    result_offset: Counter = 0


class ReleaseStates(Call[EmptyReply], frozen=True):
    """Let all members delete a run's states before the result number ``step``."""

    NAME = "script_release"

    run: JobIdField = msgspec.field(name="job")
    step: Counter
