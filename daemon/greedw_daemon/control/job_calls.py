"""The control calls that submit a job."""

from collections.abc import Sequence
from typing import Annotated, Any, Generic, Self, TypeVar, get_args

import msgspec

from greedw_daemon.control.call import Call, EmptyReply, ReplyT_co
from greedw_daemon.jobs.job_request import (
    AllReduceRequest,
    JobRequest,
    PageRankRequest,
    given_fields,
)
from greedw_daemon.jobs.pending.records import (
    DeviceUser,
    FleetForecasts,
    GpuClaim,
    PendingStatus,
    PendingUpdate,
    SavedState,
)
from greedw_daemon.jobs.replies import ResumeReply, SubmissionReply
from greedw_daemon.jobs.resumption import ResumeRequest
from greedw_p2p.compute.shipping.bundle import PACKED_BYTES_MAX
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import Counter, JobId, JobIdField

_RequestT_co = TypeVar("_RequestT_co", bound=msgspec.Struct, covariant=True)


class SubmissionCall(Call[ReplyT_co], Generic[_RequestT_co, ReplyT_co], frozen=True):
    """A submission. On the socket, the request's fields and ``queue`` form one object."""

    WAIT_REASON = "the machines are preparing the job"
    SUBMITS_JOB = True
    CANCELS_ON_DISCONNECT = True

    request: _RequestT_co
    may_queue: bool = True

    def arguments(self) -> dict[str, Any]:
        """Return the request's own options, and ``queue`` unless that has its default."""
        given = given_fields(self.request)
        return given if self.may_queue else given | {"queue": False}

    @classmethod
    def parse(cls, arguments: dict[str, Any]) -> Self:
        """Validate the arguments with the request's own rules; raises DaemonError (exit 2)."""
        options = dict(arguments)
        may_queue = options.pop("queue", True)
        if not isinstance(may_queue, bool):
            raise DaemonError(
                f"queue must be a boolean, not {may_queue!r}", exit_code=Exit.WRONG_USAGE
            )
        request_type = get_args(vars(cls)["__orig_bases__"][0])[0]
        return cls(request_type.parse(options), may_queue)


class SubmitTraining(SubmissionCall[JobRequest, SubmissionReply], frozen=True):
    """Start or queue a training job."""

    NAME = "train"


class SubmitPageRank(SubmissionCall[PageRankRequest, SubmissionReply], frozen=True):
    """Start or queue a PageRank job."""

    NAME = "pagerank"


class SubmitResume(SubmissionCall[ResumeRequest, ResumeReply], frozen=True):
    """Start or queue a job that continues from a checkpoint."""

    NAME = "resume"


class AllReduceReply(msgspec.Struct, frozen=True):
    """A benchmark job and the names of its participants."""

    job: JobId
    nodes: list[str]


class SubmitAllReduce(SubmissionCall[AllReduceRequest, AllReduceReply], frozen=True):
    """Start an all-reduce benchmark, which is never queued."""

    NAME = "allreduce"


class UploadReply(msgspec.Struct, frozen=True):
    """The ranges of a program's data that the store lacks, as offsets and sizes."""

    missing: Sequence[tuple[int, int]]


class Upload(Call[UploadReply], frozen=True, forbid_unknown_fields=True):
    """Send a part of an upload, which follows ``position`` bytes of earlier parts.

    An upload is the packed program, of ``nbytes`` bytes, followed by the data that the store lacks.
    """

    NAME = "upload"

    digest: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]
    nbytes: Annotated[int, msgspec.Meta(ge=1, le=PACKED_BYTES_MAX)]
    position: Annotated[int, msgspec.Meta(ge=0)]
    body: bytes
    is_hosted: bool = False
    """Whether the script of a whole run uploads it."""

    is_project: bool = False
    """Whether it is the project of a whole run that has no workers."""

    def arguments(self) -> dict[str, Any]:
        """Keep ``body`` binary; it follows the line of JSON."""
        arguments = msgspec.structs.asdict(self)
        for name in ("is_hosted", "is_project"):
            if not arguments[name]:  # earlier daemons refuse the field
                del arguments[name]
        return arguments


class ProvideCredentials(Call[EmptyReply], frozen=True):
    """Give the daemon the values of an uploaded program's credential variables."""

    NAME = "credentials"

    digest: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]
    values: dict[str, bytes]


class SetInterpreter(Call[EmptyReply], frozen=True):
    """Choose the interpreter with which this machine runs an uploaded program."""

    NAME = "interpreter"

    digest: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]
    python: bytes

    def __post_init__(self) -> None:
        if not self.python.startswith(b"/") or b"\0" in self.python:
            raise ValueError("python must be an absolute path")


class ClaimGpu(Call[DeviceUser], frozen=True):
    """Return the run for which a local script must wait before it uses a GPU."""

    NAME = "claim_gpu"

    claim: GpuClaim


class UpdatePendingJob(Call[PendingStatus], frozen=True):
    """Begin or keep the pending job of a script that computes its own steps."""

    NAME = "pending_update"

    update: PendingUpdate


class ForecastCheck(Call[FleetForecasts], frozen=True):
    """Forecast the pending job of ``greedw check``, whose script has waited for its members."""

    NAME = "pending_forecast"

    job: JobIdField
    waited_us: Counter = 0


class HandOver(Call[SubmissionReply], frozen=True):
    """Start a pending job from its script's state; None stands for the job's own start."""

    NAME = "pending_start"
    WAIT_REASON = "the other machines are fetching the script's state"
    SUBMITS_JOB = True

    job: JobIdField
    state: SavedState | None = None


class WithdrawPendingJob(Call[EmptyReply], frozen=True):
    """End a pending job, also if the members have started it."""

    NAME = "pending_withdraw"

    job: JobIdField


class JobStartReply(msgspec.Struct, frozen=True):
    """The step after which a script's job has started; None if it has not."""

    first_step: int | None


class GetJobStart(Call[JobStartReply], frozen=True):
    """Ask whether the members have started a pending job. This fails without a quorum."""

    NAME = "pending_outcome"

    job: JobIdField
