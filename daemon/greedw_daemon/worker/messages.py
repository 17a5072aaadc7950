"""Messages between the daemon and its worker process.

The channel is a SOCK_SEQPACKET socket pair. The kernel preserves message boundaries, so each
message is one system call, a dying process never leaves a partial message, and no framing is
needed. Gradients and states never cross the socket. Gradients are in shared memory, and a
state is a snapshot file whose descriptor accompanies a message (``SCM_RIGHTS``).

The requests and reports for an open job are defined in ``greedw_p2p.cluster.executor.requests``.
This module adds the messages for starting a worker and opening a job. ``ProgramLoaded``,
``DataProbed``, ``JobOpened`` and ``DataRefused`` are replies to the oldest request that still
awaits one. ``Failed`` or ``DeviceLost`` is the last message of a worker.
"""

import os
import socket
import sys
from collections import deque
from typing import Annotated, Final, Protocol

import msgspec

from greedw_daemon.system.system_calls import RECEIVE_CLOEXEC
from greedw_daemon.worker.snapshot_files import open_snapshot
from greedw_p2p.cluster.executor.reports import Applied as Applied
from greedw_p2p.cluster.executor.reports import BucketReady as BucketReady
from greedw_p2p.cluster.executor.reports import Computed as Computed
from greedw_p2p.cluster.executor.reports import Report as WorkReport
from greedw_p2p.cluster.executor.reports import SegmentTrained as SegmentTrained
from greedw_p2p.cluster.executor.reports import ShareTimed as ShareTimed
from greedw_p2p.cluster.executor.reports import SnapshotSaved as SnapshotSaved
from greedw_p2p.cluster.executor.reports import Stage as Stage
from greedw_p2p.cluster.executor.reports import StageReached as StageReached
from greedw_p2p.cluster.executor.requests import RANGES_MAX
from greedw_p2p.cluster.executor.requests import Adopt as Adopt
from greedw_p2p.cluster.executor.requests import Apply as Apply
from greedw_p2p.cluster.executor.requests import CancelComputation as CancelComputation
from greedw_p2p.cluster.executor.requests import Compute as Compute
from greedw_p2p.cluster.executor.requests import Evaluate as Evaluate
from greedw_p2p.cluster.executor.requests import FinishSegment as FinishSegment
from greedw_p2p.cluster.executor.requests import Request as WorkRequest
from greedw_p2p.cluster.executor.requests import SaveSnapshot as SaveSnapshot
from greedw_p2p.cluster.executor.requests import ShareBlocks as ShareBlocks
from greedw_p2p.cluster.executor.requests import TimeShare as TimeShare
from greedw_p2p.cluster.executor.requests import TrainSegment as TrainSegment
from greedw_p2p.compute.jobs.job import DataOptions
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.program_settings import ProgramFindings, ProgramOptions
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import JobSpec, Text
from greedw_p2p.description.text_settings import TextSettings
from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.ids import NO_STATE, ContentDigestField, Counter, StateDigestField
from greedw_p2p.limits import KIB, TEXT_CHARS_MAX
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.record import Record
from greedw_p2p.reduction.layout import ElementKind
from greedw_p2p.reduction.parts import Evaluation, FaultText

PACKET_BYTES_MAX: Final = 64 * KIB
"""Maximum message size. It fits two UTF-8 strings of the maximum length."""

assert PACKET_BYTES_MAX > 2 * 4 * TEXT_CHARS_MAX
assert PACKET_BYTES_MAX > RANGES_MAX * 24 + 4 * KIB

LOSSES_MAX: Final = 32
"""Maximum number of device losses that a new worker is given. A rollback repeats only the newest
rounds, and the losses must fit into one message."""

_DESCRIPTOR_BYTES: Final = 4

Samples = Annotated[float, msgspec.Meta(ge=0)]
"""A cost, expressed as the number of samples that take the same time."""


class DeviceLost(Record, frozen=True, tag="device-lost"):
    """Report that a computation made the device unusable, which ends the worker.

    ``round_number`` is None unless the computation was a training round (``device_loss.py``).
    """

    round_number: Counter | None
    fault: FaultText
    diagnosis: Diagnosis = NO_DIAGNOSIS


# -- requests ---------------------------------------------------------------------------------


class Preload(Record, frozen=True, tag="preload"):
    """Request to import greedw's code for a job kind before the spec is known. No reply.

    ``modules`` are a script's libraries, which are imported with the environment ``variables``.
    ``credentials`` enter the worker's environment when the request is received.
    """

    kind: Text
    modules: tuple[str, ...] = ()
    variables: tuple[tuple[str, bytes], ...] = ()
    credentials: tuple[tuple[str, bytes], ...] = ()


class LoadProgram(Record, frozen=True, tag="load-program"):
    """Request to load a program before the spec is known, and with ``options`` also its model.

    The reply is ``ProgramLoaded``. The worker exits instead if its preloaded modules do not suit
    the program (``programs/early_imports.py``).
    """

    path: Text
    options: ProgramOptions | None = None


class ProbeData(Record, frozen=True, tag="probe-data"):
    """Request to identify the data set in a directory.

    ``options`` holds the options that affect how the data is read. The reply is ``DataProbed`` or
    ``DataRefused``.
    """

    kind: Text
    data_dir: Text
    options: DataOptions | None = None


class OpenJob(Record, frozen=True, tag="open-job"):
    """Request to load and compile a job, and to set its initial state if ``initialise``.

    The reply is ``JobOpened`` or ``DataRefused``.

    Attributes:
        directory: the encoded path of the directory for large snapshots. If it is empty, all
            snapshots are in memory.
        device_losses: the rounds of this job in which earlier workers lost their device.
        script_state: as for ``ChangeMode``.
    """

    spec: JobSpec
    initialise: bool
    directory: bytes = b""
    device_losses: tuple[DeviceLost, ...] = ()
    script_state: bytes = b""


class ReopenJob(Record, frozen=True, tag="reopen-job"):
    """Request to load and compile a dead worker's job, reusing its shared memory.

    The new worker has no state until it receives ``Adopt``. ``micro_batch_max`` is from the dead
    worker's ``JobOpened``. The other fields and the reply are as for ``OpenJob``.
    """

    spec: JobSpec
    directory: bytes = b""
    device_losses: tuple[DeviceLost, ...] = ()
    micro_batch_max: Counter = 0


class ChangeMode(Record, frozen=True, tag="change-mode"):
    """Request to open a job that has not started again, in the execution mode of ``spec``.

    The job keeps its program and its initial parameters. New shared memory accompanies the request,
    and the ``Inbox`` sets ``memory`` to its descriptor. The reply is as for ``OpenJob``.
    """

    spec: JobSpec
    memory: int = -1
    script_state: bytes = b""
    """The path of a script's own state. A job that gets a later first step starts from this file,
    and has no state without it."""


class PassKeptStep(Record, frozen=True, tag="pass-kept-step"):
    """Reply to ``KeptStepReached``: the state is stored, so the segment need not end there."""

    rounds_done: Counter


Request = (
    PassKeptStep
    | Preload
    | LoadProgram
    | ProbeData
    | OpenJob
    | ReopenJob
    | ChangeMode
    | WorkRequest
)

# -- reports ----------------------------------------------------------------------------------


class Started(Record, frozen=True, tag="started"):
    """Report that the worker process is running and accepts requests.

    ``python`` is its interpreter and ``build`` its greedw build. ``build`` is empty if the worker
    uses the daemon's installation, because the lookup takes 0.1 s.
    """

    python: Text
    build: Text


class ProgramLoaded(Record, frozen=True, tag="program-loaded"):
    """Report that a program's load has ended. Its error is reported when the program is used."""


class DataProbed(Record, frozen=True, tag="data-probed"):
    """Identity and size of a data set. ``description`` holds human-readable description lines."""

    digest: ContentDigestField
    samples: Counter
    held_out: Counter
    payload_bytes: Counter = 0
    text: TextSettings | None = None
    description: tuple[Text, ...] = ()
    findings: ProgramFindings | None = None
    warnings: tuple[Text, ...] = ()


class JobOpened(Record, frozen=True, tag="job-opened"):
    """Report that the job is ready to compute and its memory is allocated for this layout.

    Attributes:
        state: digest of the initial state; empty if none was requested.
        fixed_units: fixed cost of a computation, in samples (``calibration``); 0 if not measured.
        apply_units: cost of applying a result, in samples; 0 if not measured.
        warning: a warning about this machine for the job's user, shown after the machine's name.
        step_time: the time that this machine alone needs for a whole round.
        rounding_signature: signature of the optimizer's floating-point rounding
            (``Replica.rounding_signature``).
        device: human-readable device of a PyTorch model; empty for other models.
        micro_batch_max: the most samples whose activations fit in memory; 0 if unlimited.
    """

    buckets: tuple[Annotated[int, msgspec.Meta(ge=1, lt=2**40)], ...]
    kind: ElementKind
    state_bytes: Counter
    state: StateDigestField
    fixed_units: Samples
    apply_units: Samples
    warning: Text = ""
    step_time: StepTime = StepTime()
    rounding_signature: Annotated[int, msgspec.Meta(ge=0)] = 0
    device: Text = ""
    micro_batch_max: Counter = 0


class DataRefused(Record, frozen=True, tag="refused"):
    """Report that the data set cannot be used. The worker keeps running."""

    message: Text
    hint: Text
    diagnosis: Diagnosis = NO_DIAGNOSIS


class SoloJobFinished(Record, frozen=True, tag="trained-to-end"):
    """Report that solo training reached the job's end. Sent even if no segment is requested.

    ``losses``, ``weights`` and ``evaluations`` have the same format as in a segment. They cover all
    rounds that may be uncommitted, which took ``compute_us``. The accompanying snapshot holds
    the final state.
    """

    job: JobState
    losses: bytes
    evaluations: tuple[Evaluation, ...]
    compute_us: Counter
    weights: bytes = b""


class KeptStepReached(Record, frozen=True, tag="kept-step-reached"):
    """Report of a solo trainer's kept state, with its snapshot and all uncommitted losses."""

    rounds_done: Counter
    losses: bytes


class Failed(Record, frozen=True, tag="failed"):
    """Report of an exception that ends the worker. ``detail`` is the end of the traceback.

    ``saved`` is the digest of the accompanying snapshot of the committed state, if there is one.
    """

    message: Text
    detail: Text
    saved: StateDigestField = NO_STATE
    diagnosis: Diagnosis = NO_DIAGNOSIS


class ThreadSettings(Record, frozen=True):
    """The daemon's first packet to a worker thread. ``lab`` names an emulated machine."""

    loaders: Counter
    device: Text
    lab: bytes


Report = (
    Started
    | ProgramLoaded
    | DataProbed
    | JobOpened
    | DataRefused
    | SoloJobFinished
    | KeptStepReached
    | Failed
    | DeviceLost
    | WorkReport
)


class SendReport(Protocol):
    """A worker's function that sends a report to the daemon."""

    def __call__(self, report: Report, snapshot: Snapshot | None = None) -> None:
        """Send a report, and with it a snapshot."""
        ...


# -- encoding ---------------------------------------------------------------------------------

_ENCODER: Final = msgspec.msgpack.Encoder()
_REQUESTS: Final[msgspec.msgpack.Decoder[Request]] = msgspec.msgpack.Decoder(Request)
_REPORTS: Final[msgspec.msgpack.Decoder[Report]] = msgspec.msgpack.Decoder(Report)


def encode(message: Request | Report) -> bytes:
    """Return the message as one packet."""
    packet = _ENCODER.encode(message)
    assert len(packet) <= PACKET_BYTES_MAX
    return packet


def send_message(
    channel: socket.socket, message: Request | Report, attachment: Snapshot | int | None = None
) -> None:
    """Send a message, and with it a snapshot or another descriptor; raises OSError."""
    if attachment is None:
        channel.send(encode(message))
    else:
        descriptor = attachment if isinstance(attachment, int) else attachment.descriptor
        socket.send_fds(channel, [encode(message)], [descriptor])


def receive_packet(channel: socket.socket, flags: int = 0) -> tuple[bytes, Snapshot | None]:
    """Return the next packet and its snapshot. The packet is empty at the end of the stream.

    The kernel drops the snapshot if this process has no descriptors left.

    Raises:
        OSError: the socket has no packet or is disconnected.
        CheckpointError: the snapshot cannot be read.
    """
    packet, descriptor = _receive_with_descriptor(channel, flags)
    return packet, None if descriptor is None else open_snapshot(descriptor)


def _receive_with_descriptor(channel: socket.socket, flags: int) -> tuple[bytes, int | None]:
    space = socket.CMSG_LEN(_DESCRIPTOR_BYTES)
    packet, ancillary, _, _ = channel.recvmsg(PACKET_BYTES_MAX, space, flags | RECEIVE_CLOEXEC)
    data = ancillary[0][2] if ancillary else b""
    return packet, int.from_bytes(data, sys.byteorder) if data else None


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


def truncate_text(text: str) -> str:
    """Truncate a text to fit a message, keeping the end, which is most informative.

    Lone surrogates, which come from paths that are not valid UTF-8, cannot be encoded and are
    replaced.
    """
    return text[-TEXT_CHARS_MAX:].encode(errors="replace").decode()


class Inbox:
    """FIFO queue of the daemon's requests."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._queue = deque[Request]()
        self._snapshots: list[tuple[Request, Snapshot]] = []

    @property
    def has_queued(self) -> bool:
        """Whether a request has already been read from the socket."""
        return bool(self._queue)

    def take_snapshot(self, request: Request) -> Snapshot | None:
        """Remove and return the snapshot that accompanied a request, if any."""
        for position, (owner, _) in enumerate(self._snapshots):
            if owner is request:
                return self._snapshots.pop(position)[1]
        return None

    def next(self) -> Request | None:
        """Wait for the next request; return None once the daemon has closed the socket."""
        return self._queue.popleft() if self._queue else self._receive(0)

    def poll(self) -> Request | None:
        """Return the next request without blocking, or None if there is none."""
        return self._queue.popleft() if self._queue else self._receive_nowait()

    def has_cancellation(self) -> bool:
        """Return whether a queued request cancels the current computation."""
        while (request := self._receive_nowait()) is not None:
            self._queue.append(request)
        return CancelComputation() in self._queue

    def _receive_nowait(self) -> Request | None:
        try:
            return self._receive(socket.MSG_DONTWAIT)
        except BlockingIOError:
            return None

    def _receive(self, flags: int) -> Request | None:
        packet, descriptor = _receive_with_descriptor(self._channel, flags)
        if not packet:
            return None
        request = decode_request(packet)
        if isinstance(request, Preload):
            os.environ.update({name: os.fsdecode(value) for name, value in request.credentials})
        if descriptor is None:
            return request
        if isinstance(request, ChangeMode):
            return msgspec.structs.replace(request, memory=descriptor)
        self._snapshots.append((request, open_snapshot(descriptor)))
        return request
