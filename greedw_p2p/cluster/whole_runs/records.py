"""The values that the origin and the host of a whole run exchange."""

from enum import IntEnum, StrEnum
from typing import Annotated, Final

import msgspec

from greedw_p2p.config import Name
from greedw_p2p.errors import with_hint
from greedw_p2p.ids import NO_CONTENT, ContentDigestField, Counter, JobIdField, NodeIdField
from greedw_p2p.limits import MIB, OPEN_RUNS_MAX
from greedw_p2p.record import Record

ATTEMPTS_MAX: Final = OPEN_RUNS_MAX
"""An open run has one attempt at a time."""

COMMAND_CHARS_MAX: Final = 200
REASON_CHARS_MAX: Final = 800
DEVICE_NAME_CHARS_MAX: Final = 64
SERIES_BYTES: Final = 6

WARNINGS_MAX: Final = 4
"""With more, the report of a full queue would not fit into one message."""

QUICK_FAILURE_S: Final = 60
"""Time in which a script usually imports its framework and reaches the device."""

GIB: Final = 1024 * MIB
"""The unit that the makers of GPUs call GB."""

DELETED_RESULTS: Final = "its results were deleted on that machine"

Reason = Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)]
_PER_ATTEMPT: Final = msgspec.Meta(max_length=2 * ATTEMPTS_MAX)


def as_reason(text: str) -> str:
    """Return a text that a ``Reason`` can hold. A file's name need not be valid UTF-8."""
    return text.encode(errors="backslashreplace").decode()[:REASON_CHARS_MAX]


def as_device_name(text: str) -> str:
    """Return a driver's or a peer's text as one short line without control characters."""
    printable = "".join(one for one in text if one.isprintable())
    return printable.strip()[:DEVICE_NAME_CHARS_MAX]


def gigabytes(nbytes: int) -> str:
    """Format an amount of a GPU's memory, without the unit."""
    return f"{nbytes / GIB:.1f}".removesuffix(".0")


class AttemptId(Record, frozen=True, order=True):
    """One offer of a run to one host. It starts the command at most once."""

    origin: NodeIdField
    run: JobIdField
    number: Counter


class StoredBytes(Record, frozen=True):
    """The digest and the size of a packed program or of a list of results."""

    digest: ContentDigestField = NO_CONTENT
    nbytes: Counter = 0


class Submission(Record, frozen=True):
    """The programs with a run's command and project, and the run's description for display."""

    command: StoredBytes
    project: StoredBytes
    command_line: Annotated[str, msgspec.Meta(max_length=COMMAND_CHARS_MAX)]
    machine: Name
    started_s: Counter
    is_attended: bool = False
    """Whether the submitting command waits for the run, and may pass detached runs."""

    is_shared: bool = False
    """Whether the command is a training that the host shares with other devices."""

    needs_quorum: bool = False
    """Whether that training cannot start on its host alone."""

    series: Annotated[bytes, msgspec.Meta(max_length=SERIES_BYTES)] = b""
    """Equal for the runs of one project."""

    inherits: bool = False
    """Whether the run names its host, and so gets the results of its project's runs there."""


class Goal(IntEnum):
    """The origin's request for an attempt. It only rises."""

    RUN = 0
    WITHDRAW = 1
    """Applies only if the command has not started."""

    STOP = 2
    RELEASE = 3
    """The origin has a durable copy of the results, or has given up some of them."""


class RunOrder(Record, frozen=True):
    """The origin's side of an attempt. ``interrupts`` counts the user's requests for SIGINT."""

    attempt: AttemptId
    submission: Submission
    goal: Goal = Goal.RUN
    interrupts: Counter = 0
    needs_gpu: bool = False
    """Whether the host is to return the run if its framework cannot use the GPU."""

    only_results: bool = False
    """Whether the command has succeeded before, so that the host only returns its results again."""


class Ending(StrEnum):
    """The ways in which an attempt ends."""

    EXITED = "exited"
    STOPPED = "stopped"
    LOST = "lost"
    """The command was killed, for example by a reboot."""

    WITHDRAWN = "withdrawn"
    REFUSED = "refused"
    NO_GPU = "no-gpu"
    """The host has returned an order that ``needs_gpu``."""
    OUTDATED = "outdated"
    """The origin has found that the command lacked a result of an earlier run."""

    INCOMPLETE = "incomplete"
    """The command has succeeded, but some results have stayed on the host."""


class AttemptOutcome(Record, frozen=True):
    """The end of an attempt. ``results`` is None if the host has no files to return."""

    ending: Ending
    reason: Reason = ""
    exit_code: Annotated[int, msgspec.Meta(ge=0, le=255)] | None = None
    results: StoredBytes | None = None
    output_bytes: tuple[Counter, Counter] = (0, 0)
    duration_s: Counter | None = None
    """None if the attempt has not started, or if the host's daemon has restarted since."""

    @property
    def is_quick_failure(self) -> bool:
        """Whether the command has failed soon after its start."""
        is_quick = self.duration_s is not None and self.duration_s < QUICK_FAILURE_S
        return is_quick and self.ending is not Ending.STOPPED and not self.is_success

    @property
    def is_success(self) -> bool:
        """Whether the command has ended by itself with exit code 0."""
        return self.ending is Ending.EXITED and self.exit_code == 0


class HostPhase(IntEnum):
    """The states of an attempt on its host, in order."""

    RECEIVING = 0
    QUEUED = 1
    RUNNING = 2
    ENDED = 3
    RELEASED = 4


class HostedAttempt(Record, frozen=True):
    """The host's side of an attempt. Each warning is worded to follow the host's name."""

    order: RunOrder
    phase: HostPhase = HostPhase.RECEIVING
    outcome: AttemptOutcome | None = None
    warnings: Annotated[tuple[Reason, ...], msgspec.Meta(max_length=WARNINGS_MAX)] = ()
    started_s: Counter = 0
    ended_s: Counter = 0
    """The host's Unix times of the command's start and end; 0 before that."""

    yields: Counter = 0
    """The number of attached runs that have taken its place in the queue."""

    @property
    def id(self) -> AttemptId:
        """The attempt's id."""
        return self.order.attempt


class GpuUsage(Record, frozen=True):
    """A GPU's rounded use. ``other_bytes`` is 0 unless another program occupies the GPU."""

    used_bytes: Counter = 0
    load_percent: Annotated[int, msgspec.Meta(ge=0, le=100)] | None = None
    other_bytes: Counter = 0


class HostDevice(Record, frozen=True):
    """A host's device, and its owner's limits for other machines."""

    has_gpu: bool = False
    memory_bytes: Counter = 0
    cores: Counter = 0
    has_other_gpus: bool = False
    allows_members: bool = True
    accepted_bytes: Counter = 0
    is_limited: bool = False
    """Whether ``share`` or ``pause-load`` applies now."""

    user: Reason = ""
    """The job or the other kind of run that has the device; empty if there is none."""

    name: Annotated[str, msgspec.Meta(max_length=DEVICE_NAME_CHARS_MAX)] = ""
    usage: GpuUsage | None = None
    """None unless NVIDIA's driver answers."""

    is_outdated: bool = False
    """Whether ``usage`` is old, so that a ``GpuRequest`` will lead to a new report."""

    suspend_remedy: Reason = ""
    """The command that permits the lock against a suspend; empty unless that was refused."""

    @property
    def model(self) -> str:
        """The kind of device, for display."""
        return as_device_name(self.name) or ("GPU" if self.has_gpu else "CPU")

    @property
    def description(self) -> str:
        """The model with its size, such as ``NVIDIA GeForce RTX 3090, 24 GB``."""
        if not self.has_gpu:
            return f"CPU, {self.cores} {'core' if self.cores == 1 else 'cores'}"
        size = f", {gigabytes(self.memory_bytes)} GB" if self.memory_bytes else ""
        return f"{self.model}{size}"

    @property
    def other_bytes(self) -> int:
        """The memory of the program that occupies the GPU; 0 if there is none."""
        return 0 if self.usage is None else min(self.usage.other_bytes, self.memory_bytes)

    @property
    def occupation(self) -> str:
        """A text on that program, worded to follow the host's name; empty if there is none."""
        if not self.other_bytes:
            return ""
        amount = f"{gigabytes(self.other_bytes)} of {gigabytes(self.memory_bytes)} GB"
        return f"has another program on its GPU, which uses {amount}"

    @property
    def is_available(self) -> bool:
        """Whether whole runs may start."""
        return not (self.is_limited or self.user)


_Position = Annotated[int, msgspec.Meta(ge=0, le=4 * ATTEMPTS_MAX)]
_Ranges = Annotated[tuple[tuple[_Position, _Position], ...], _PER_ATTEMPT]


class ListEdit(Record, frozen=True):
    """Marks a message whose lists have only the items that the previous one of its kind lacked.

    For each list, ``ranges`` has the starts and the lengths of its parts among the previous items,
    followed by the new ones. ``digest`` is that of the complete message.
    """

    ranges: Annotated[tuple[_Ranges, ...], msgspec.Meta(max_length=4)]
    digest: ContentDigestField


class RunOrders(Record, frozen=True):
    """All of the sender's orders for the receiver. Sent when they change, and at intervals.

    The receiver keeps the results of the ``needed`` runs, because a later run may inherit them.
    Some results of the ``incomplete`` runs exist only there, so only a user may delete them.
    """

    orders: Annotated[tuple[RunOrder, ...], _PER_ATTEMPT]
    needed: Annotated[tuple[JobIdField, ...], _PER_ATTEMPT] = ()
    incomplete: Annotated[tuple[JobIdField, ...], _PER_ATTEMPT] = ()
    edit: ListEdit | None = None


class HostReport(Record, frozen=True):
    """The sender's device and queue. Sent to all peers when they change, and at intervals.

    The ``stalled`` attempts cannot start now, although they are in the queue.
    """

    device: HostDevice
    attempts: Annotated[tuple[HostedAttempt, ...], _PER_ATTEMPT] = ()
    stalled: Annotated[tuple[AttemptId, ...], _PER_ATTEMPT] = ()
    edit: ListEdit | None = None


class AttemptProgress(Record, frozen=True):
    """The host's current work for an attempt, or its obstacle, and the size of the output."""

    attempt: AttemptId
    waits_for: Reason = ""
    output_bytes: tuple[Counter, Counter] = (0, 0)

    @property
    def is_notable(self) -> bool:
        """Whether there is anything to report."""
        return bool(self.waits_for) or any(self.output_bytes)


class HostProgress(Record, frozen=True):
    """The progress of the receiver's attempts. Sent when it changes."""

    attempts: Annotated[tuple[AttemptProgress, ...], _PER_ATTEMPT]
    edit: ListEdit | None = None


class StopWholeRun(Record, frozen=True):
    """A user's stop on any machine. Sent to the origin and to the host, as either may be absent."""

    run: JobIdField


class RepeatWholeRuns(Record, frozen=True):
    """Asks for complete messages. Sent if an edit does not fit the previous message."""


class GpuRequest(Record, frozen=True):
    """Asks for a current reading. Sent each second while a user or a waiting run needs one."""


WholeRunMessage = (
    RunOrders | HostReport | HostProgress | StopWholeRun | RepeatWholeRuns | GpuRequest
)


def explained(error: Exception) -> str:
    """Return an error with its remedy."""
    return as_reason(with_hint(error, getattr(error, "hint", "")) or repr(error))
