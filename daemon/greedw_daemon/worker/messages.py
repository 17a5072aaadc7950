"""Messages between the daemon and its worker process.

The channel is a SOCK_SEQPACKET socket pair. The kernel preserves message boundaries, so each
message is one system call, a dying process never leaves a partial message, and no framing is
needed. Gradients and states never cross the socket. They are in shared memory, or in a separate
memory file whose descriptor accompanies ``TrainedToEnd``.

The requests and reports for an open job are defined in ``greedw_p2p.work.requests``. This module
adds those that are needed before the job is open. ``DataProbed``, ``StepTimed``, ``JobOpened`` and
``DataRefused`` answer the oldest such request that is still unanswered. ``Failed`` is the last
message of a worker.
"""

import socket
from collections import deque
from typing import Annotated, Final

import msgspec

from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.ids import ContentDigestField, Counter, StateDigestField
from greedw_p2p.jobs.job import DataUse
from greedw_p2p.jobs.spec import JobSpec, JobState, Text
from greedw_p2p.limits import KIB, TEXT_CHARS_MAX
from greedw_p2p.models.text_settings import TextSettings
from greedw_p2p.programs.settings import Findings
from greedw_p2p.record import Record
from greedw_p2p.reduction.layout import ElementKind
from greedw_p2p.reduction.parts import Evaluation
from greedw_p2p.work.requests import RANGES_MAX
from greedw_p2p.work.requests import Adopt as Adopt
from greedw_p2p.work.requests import Applied as Applied
from greedw_p2p.work.requests import Apply as Apply
from greedw_p2p.work.requests import BeginEarly as BeginEarly
from greedw_p2p.work.requests import BucketArrived as BucketArrived
from greedw_p2p.work.requests import BucketReady as BucketReady
from greedw_p2p.work.requests import CallOff as CallOff
from greedw_p2p.work.requests import Compute as Compute
from greedw_p2p.work.requests import Computed as Computed
from greedw_p2p.work.requests import Cut as Cut
from greedw_p2p.work.requests import DigestState as DigestState
from greedw_p2p.work.requests import Evaluate as Evaluate
from greedw_p2p.work.requests import Flip as Flip
from greedw_p2p.work.requests import HandOver as HandOver
from greedw_p2p.work.requests import Report as WorkReport
from greedw_p2p.work.requests import Request as WorkRequest
from greedw_p2p.work.requests import Stage as Stage
from greedw_p2p.work.requests import StageReached as StageReached
from greedw_p2p.work.requests import StateDigested as StateDigested
from greedw_p2p.work.requests import TrainAlone as TrainAlone
from greedw_p2p.work.requests import TrainedAlone as TrainedAlone
from greedw_p2p.work.requests import WorkedEarly as WorkedEarly

PACKET_BYTES_MAX: Final = 64 * KIB
"""Maximum message size. It fits two UTF-8 strings of the maximum length."""

assert PACKET_BYTES_MAX > 2 * 4 * TEXT_CHARS_MAX
assert PACKET_BYTES_MAX > RANGES_MAX * 24 + 4 * KIB


CopyField = Annotated[int, msgspec.Meta(ge=0, lt=2)]
"""Index of one of the two copies of the state."""


Samples = Annotated[float, msgspec.Meta(ge=0)]
"""A cost, expressed as the number of samples that take the same time."""


# -- requests ---------------------------------------------------------------------------------


class Preload(Record, frozen=True, tag="preload"):
    """Request to import greedw's code for a job kind before the spec is known. No reply."""

    kind: Text


class ProbeData(Record, frozen=True, tag="probe-data"):
    """Request to identify the data set in a directory.

    ``use`` holds the options that affect how the data is read. The reply is ``DataProbed`` or
    ``DataRefused``.
    """

    kind: Text
    data_dir: Text
    use: DataUse | None = None


class TimeStep(Record, frozen=True, tag="time-step"):
    """Request to time one step of a local SGD job that has one step per round.

    The reply is ``StepTimed`` or ``DataRefused``. The job that is opened afterward may have a
    different round size.
    """

    spec: JobSpec


class OpenJob(Record, frozen=True, tag="open-job"):
    """Request to load and compile a job, and to write its initial state if ``initialise``.

    The reply is ``JobOpened`` or ``DataRefused``.
    """

    spec: JobSpec
    initialise: bool


class ReopenJob(Record, frozen=True, tag="reopen-job"):
    """Request to load and compile a dead worker's job and resume from its shared memory.

    ``current`` is the committed copy of the state. The reply is ``JobOpened`` or ``DataRefused``.
    """

    spec: JobSpec
    current: CopyField


Request = Preload | ProbeData | TimeStep | OpenJob | ReopenJob | WorkRequest

# -- reports ----------------------------------------------------------------------------------


class Started(Record, frozen=True, tag="started"):
    """Report that the worker process is running and accepts requests.

    ``python`` is its interpreter and ``build`` its greedw build. ``build`` is empty if the worker
    uses the daemon's installation, because the lookup takes 0.1 s.
    """

    python: Text
    build: Text


class DataProbed(Record, frozen=True, tag="data-probed"):
    """Identity and size of a data set. ``about`` holds human-readable description lines."""

    digest: ContentDigestField
    samples: Counter
    held_out: Counter
    payload_bytes: Counter = 0
    text: TextSettings | None = None
    about: tuple[Text, ...] = ()
    findings: Findings | None = None


class StepTimed(Record, frozen=True, tag="step-timed"):
    """Duration of one local step on this machine."""

    step_ns: Counter


class JobOpened(Record, frozen=True, tag="job-opened"):
    """Report that the job is ready to compute and its memory is allocated for this layout.

    Attributes:
        state: digest of the initial state; empty if none was requested.
        fixed_units: fixed cost of a computation, in samples (``calibration``); 0 if not measured.
        apply_units: cost of applying a result, in samples; 0 if not measured.
        begins_early: whether the job can start a speculative round on a partial result.
        order: the order of the buckets (``BucketLayout``).
        note: a warning about this machine for the job's user, shown after the machine's name.
        round_us: the time that this machine alone needs for a whole round.
    """

    buckets: tuple[Annotated[int, msgspec.Meta(ge=1, lt=2**40)], ...]
    kind: ElementKind
    state_bytes: Counter
    state: StateDigestField
    fixed_units: Samples
    apply_units: Samples
    begins_early: bool = False
    order: tuple[Counter, ...] = ()
    note: Text = ""
    round_us: Counter = 0


class DataRefused(Record, frozen=True, tag="refused"):
    """Report that the data set cannot be used. The worker keeps running."""

    message: Text
    hint: Text


class TrainedToEnd(Record, frozen=True, tag="trained-to-end"):
    """Report that solo training reached the job's end, even if no segment is requested.

    ``losses``, ``weights`` and ``evaluations`` have the same format as in a segment. They cover all
    rounds that may be uncommitted, which took ``took_us``. The accompanying memory file holds the
    final state.
    """

    job: JobState
    losses: bytes
    evaluations: tuple[Evaluation, ...]
    took_us: Counter
    weights: bytes = b""


class Failed(Record, frozen=True, tag="failed"):
    """Report of an exception that ends the worker. ``detail`` is the end of the traceback."""

    message: Text
    detail: Text


Report = (
    Started | DataProbed | StepTimed | JobOpened | DataRefused | TrainedToEnd | Failed | WorkReport
)

# -- encoding ---------------------------------------------------------------------------------

_ENCODER: Final = msgspec.msgpack.Encoder()
_REQUESTS: Final[msgspec.msgpack.Decoder[Request]] = msgspec.msgpack.Decoder(Request)
_REPORTS: Final[msgspec.msgpack.Decoder[Report]] = msgspec.msgpack.Decoder(Report)


def encode(message: Request | Report) -> bytes:
    """Return the message as one packet."""
    packet = _ENCODER.encode(message)
    assert len(packet) <= PACKET_BYTES_MAX
    return packet


def decode_request(packet: bytes) -> Request:
    """Parse a packet from the daemon.

    Raises:
        MalformedMessageError: the packet is not a valid request.
    """
    try:
        return _REQUESTS.decode(packet)
    except msgspec.DecodeError as error:
        raise MalformedMessageError(f"invalid worker request: {error}") from error


def decode_report(packet: bytes) -> Report:
    """Parse a packet from the worker.

    Raises:
        MalformedMessageError: the packet is not a valid report.
    """
    try:
        return _REPORTS.decode(packet)
    except msgspec.DecodeError as error:
        raise MalformedMessageError(f"invalid worker report: {error}") from error


def clipped(text: str) -> str:
    """Truncate a text to fit a message, keeping the end, which is most informative.

    Lone surrogates, which come from paths that are not valid UTF-8, cannot be encoded and are
    replaced.
    """
    return text[-TEXT_CHARS_MAX:].encode(errors="replace").decode()


class Inbox:
    """FIFO queue of the daemon's requests. A request that was taken can be put back."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._waiting = deque[Request]()

    def next(self) -> Request | None:
        """Wait for the next request; return None once the daemon has closed the socket."""
        return self._waiting.popleft() if self._waiting else self._received(0)

    def look(self) -> Request | None:
        """Return the next request without blocking, or None if there is none."""
        return self._waiting.popleft() if self._waiting else self._received_already()

    def put_back(self, request: Request) -> None:
        """Return a request to the front of the queue."""
        self._waiting.appendleft(request)

    def calls_off(self) -> bool:
        """Return whether a queued request cancels the current computation."""
        while (request := self._received_already()) is not None:
            self._waiting.append(request)
        return CallOff() in self._waiting

    def _received_already(self) -> Request | None:
        try:
            return self._received(socket.MSG_DONTWAIT)
        except BlockingIOError:
            return None

    def _received(self, flags: int) -> Request | None:
        packet = self._channel.recv(PACKET_BYTES_MAX, flags)
        return decode_request(packet) if packet else None
