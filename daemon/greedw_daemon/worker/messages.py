"""What the daemon and its worker process say to each other, until the job is open and after.

The channel is a socket pair of sequenced packets: the kernel keeps the boundaries of messages, so
that one message is one system call, none is ever half there when a process dies, and no framing is
needed. Gradients and state never travel here; they are in shared memory, or in a memory of their
own whose descriptor comes with ``TrainedToEnd``.

What is asked of a worker that has its job, and what it answers then, is in the library
(``greedw_p2p.work.requests``). Here is what comes before: ``DataProbed``, ``StepTimed``,
``JobOpened`` and ``DataRefused`` answer the oldest of these requests that waits for one. ``Failed``
is the last word of a worker.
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
"""Largest message; two texts of the greatest length in UTF-8 fit."""

assert PACKET_BYTES_MAX > 2 * 4 * TEXT_CHARS_MAX
assert PACKET_BYTES_MAX > RANGES_MAX * 24 + 4 * KIB


CopyField = Annotated[int, msgspec.Meta(ge=0, lt=2)]
"""One of the two copies of the state."""


Samples = Annotated[float, msgspec.Meta(ge=0)]
"""A cost, as how many samples cost as much."""


# -- requests ---------------------------------------------------------------------------------


class Preload(Record, frozen=True, tag="preload"):
    """Asks to load greedw's code for a kind of job, of which no more is known yet. No answer."""

    kind: Text


class ProbeData(Record, frozen=True, tag="probe-data"):
    """Asks which data set is in a folder; answered by DataProbed or Refused.

    ``use`` tells what else decides what is made of it.
    """

    kind: Text
    data_dir: Text
    use: DataUse | None = None


class TimeStep(Record, frozen=True, tag="time-step"):
    """Asks how long a step takes in a job with local steps, of one in each round; StepTimed.

    The job that is opened after it may have other rounds.
    """

    spec: JobSpec


class OpenJob(Record, frozen=True, tag="open-job"):
    """Asks to load and compile a job, and to write its initial state if ``initialise``.

    Answered by JobOpened or Refused.
    """

    spec: JobSpec
    initialise: bool


class ReopenJob(Record, frozen=True, tag="reopen-job"):
    """Asks to load and compile the job of a worker that died, and to go on in its memory.

    ``current`` is the committed copy of the state. Answered by JobOpened or Refused.
    """

    spec: JobSpec
    current: CopyField


Request = Preload | ProbeData | TimeStep | OpenJob | ReopenJob | WorkRequest

# -- reports ----------------------------------------------------------------------------------


class Started(Record, frozen=True, tag="started"):
    """The process runs and takes requests.

    ``python`` is its interpreter, and ``build`` the greedw that it runs: empty where that is the
    daemon's own, as it takes a tenth of a second to find out.
    """

    python: Text
    build: Text


class DataProbed(Record, frozen=True, tag="data-probed"):
    """Which data set it is; ``about`` tells people in lines what was found."""

    digest: ContentDigestField
    samples: Counter
    held_out: Counter
    payload_bytes: Counter = 0
    text: TextSettings | None = None
    about: tuple[Text, ...] = ()
    findings: Findings | None = None


class StepTimed(Record, frozen=True, tag="step-timed"):
    """How long a step takes here."""

    step_ns: Counter


class JobOpened(Record, frozen=True, tag="job-opened"):
    """The job can compute; its memory is allocated for this layout.

    ``state`` is the digest of the initial state, empty where none was asked for; ``fixed_units``
    what a computation costs before its first sample and ``apply_units`` what it costs to apply a
    result, both in samples (``calibration``) and 0 where that was not measured; ``begins_early``
    whether it can begin a round on a part of a result; ``order`` is that of the buckets
    (``BucketLayout``); ``note`` what the job's user should know of this machine, after its name.
    It would take ``round_us`` for a whole round by itself.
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
    """The data set cannot be used; the worker goes on."""

    message: Text
    hint: Text


class TrainedToEnd(Record, frozen=True, tag="trained-to-end"):
    """Training alone has come to the job's end, whether a stretch is wanted or not.

    ``losses``, ``weights`` and ``evaluations`` are as in a stretch, and of all rounds that may not
    be in the log yet, which took ``took_us``. The memory that comes with it has the last state.
    """

    job: JobState
    losses: bytes
    evaluations: tuple[Evaluation, ...]
    took_us: Counter
    weights: bytes = b""


class Failed(Record, frozen=True, tag="failed"):
    """Something was raised; the process ends. ``detail`` has the end of the traceback."""

    message: Text
    detail: Text


Report = (
    Started | DataProbed | StepTimed | JobOpened | DataRefused | TrainedToEnd | Failed | WorkReport
)

# -- bytes ------------------------------------------------------------------------------------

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
        MalformedMessageError: if it is no request.
    """
    try:
        return _REQUESTS.decode(packet)
    except msgspec.DecodeError as error:
        raise MalformedMessageError(f"not a request to a worker: {error}") from error


def decode_report(packet: bytes) -> Report:
    """Parse a packet from the worker.

    Raises:
        MalformedMessageError: if it is no report.
    """
    try:
        return _REPORTS.decode(packet)
    except msgspec.DecodeError as error:
        raise MalformedMessageError(f"not a report of a worker: {error}") from error


def clipped(text: str) -> str:
    """Return the end of a text that may be too long to travel: the last lines say most.

    Paths that are no UTF-8 come with lone surrogates, which no message can carry.
    """
    return text[-TEXT_CHARS_MAX:].encode(errors="replace").decode()


class Inbox:
    """Requests that wait, in their order; one that was taken too early can be put back."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._waiting = deque[Request]()

    def next(self) -> Request | None:
        """Wait for the next request; None when the daemon has closed the socket."""
        return self._waiting.popleft() if self._waiting else self._received(0)

    def look(self) -> Request | None:
        """Return the next request if there is one already."""
        return self._waiting.popleft() if self._waiting else self._received_already()

    def put_back(self, request: Request) -> None:
        """Have the request that was taken last come next."""
        self._waiting.appendleft(request)

    def calls_off(self) -> bool:
        """Tell whether nobody wants any more what is computed now."""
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
