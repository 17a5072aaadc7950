"""Message encoding and decoding: kind numbers, and the messages allowed per connection.

Decoding checks that the connection may carry the message kind, that the header matches the record's
fields and bounds, and that the body size fits the message. Every failure is a PeerError that names
the message type, so the log shows what the peer got wrong.
"""

from collections.abc import Collection
from typing import Any, Final, TypeVar, cast, get_args

from greedw_p2p.cluster.whole_runs import records as whole_runs
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.ids import LineageId
from greedw_p2p.limits import (
    BULK_HEADER_BYTES_MAX,
    CHUNK_BYTES_MAX,
    CONTROL_BODY_BYTES_MAX,
    CONTROL_HEADER_BYTES_MAX,
    KIB,
)
from greedw_p2p.record import Record, pack, unpack
from greedw_p2p.wire import messages, pending_messages
from greedw_p2p.wire.framing import Frame, FrameLimits, pack_prefix
from greedw_p2p.wire.messages import (
    BulkMessage,
    ContentMessage,
    ControlMessage,
    HandshakeMessage,
    Message,
)

LINEAGE_BYTES: Final = 16
"""Size of the sender's raw lineage id, which precedes the record in a control header."""

HANDSHAKE_LIMITS: Final = FrameLimits(header_bytes_max=8 * KIB, body_bytes_max=0)
"""Limits for frames from an unauthenticated client, and for the response to a Hello."""

JOIN_ANSWER_LIMITS: Final = FrameLimits(header_bytes_max=CONTROL_HEADER_BYTES_MAX, body_bytes_max=0)
"""Limits for the response to a JoinRequest, which lists all members.

A larger limit is acceptable because the joining node chose the peer that it reads from.
"""

CONTROL_LIMITS: Final = FrameLimits(
    header_bytes_max=LINEAGE_BYTES + CONTROL_HEADER_BYTES_MAX,
    body_bytes_max=CONTROL_BODY_BYTES_MAX,
)
BULK_LIMITS: Final = FrameLimits(
    header_bytes_max=BULK_HEADER_BYTES_MAX, body_bytes_max=CHUNK_BYTES_MAX
)

KIND_OF: Final[dict[type[Record], int]] = {
    # Handshake, on every connection: 1 to 15.
    messages.Hello: 1,
    messages.Welcome: 2,
    messages.Refused: 3,
    messages.JoinChallenge: 6,
    messages.JoinRequest: 7,
    messages.JoinAccepted: 8,
    messages.VersionRefused: 9,
    # Control connections: 16 to 63. Membership and measurement, then consensus, then requests.
    messages.Heartbeat: 16,
    messages.Gossip: 17,
    messages.ProbeChunk: 18,
    messages.Ping: 19,
    messages.Pong: 20,
    messages.IndirectPing: 21,
    messages.IndirectPong: 22,
    messages.ProbeTiming: 23,
    messages.Prepare: 24,
    messages.Promise: 25,
    messages.Start: 26,
    messages.Accept: 27,
    messages.Ack: 28,
    messages.Nack: 29,
    messages.Commit: 30,
    messages.CatchUp: 31,
    messages.Entries: 32,
    messages.NewLineage: 33,
    messages.AttemptFailureReport: 34,
    messages.GetSnapshot: 35,
    messages.SnapshotOffer: 36,
    messages.ProbeResult: 39,
    messages.Propose: 40,
    messages.PrepareJob: 42,
    messages.JobPrepared: 43,
    messages.Evict: 44,
    messages.ProbeRequest: 45,
    messages.UpgradeCheck: 46,
    messages.UpgradeCheckResult: 47,
    messages.RecoveryPrepare: 50,
    messages.RecoveryPromise: 51,
    messages.RecoveryAccept: 52,
    messages.RecoveryAck: 53,
    messages.RecoveryNack: 54,
    messages.GetBytes: 48,
    messages.Bytes: 49,
    messages.RestartAfter: 55,
    messages.DialBackRequest: 56,
    messages.DialBackResult: 57,
    messages.StragglerNotice: 58,
    messages.StealRequest: 59,
    messages.StealGrant: 60,
    messages.TraceRequest: 61,
    messages.TraceResponse: 62,
    messages.Evicted: 63,
    # Bulk connections: 64 to 79.
    messages.StreamOpen: 64,
    messages.PartChunk: 65,
    messages.PartSummary: 66,
    messages.ResultSummary: 67,
    messages.ResultChunk: 68,
    # Further control messages, because 16 to 63 are all taken: 80 to 127.
    messages.DataFetchStatus: 80,
    messages.JobExpected: 81,
    messages.InstallStatus: 82,
    messages.TieBreakerRequest: 83,
    pending_messages.JobPending: 86,
    pending_messages.PendingJobLoaded: 87,
    messages.StatesReleased: 90,
    messages.SoloLosses: 91,
    messages.GetHistory: 100,
    messages.HistoryUpdate: 101,
    messages.StopScript: 102,
    messages.RankMessage: 103,
    messages.PathSlow: 104,
    messages.FailedSharesNotice: 110,
    whole_runs.RunOrders: 111,
    whole_runs.HostReport: 112,
    whole_runs.HostProgress: 113,
    whole_runs.StopWholeRun: 114,
    whole_runs.RepeatWholeRuns: 115,
    whole_runs.GpuRequest: 120,
}
"""The wire number of each message type.

Numbers are never reused: a removed message leaves a gap, and an incompatible change takes a new
number.
"""

TYPE_OF: Final[dict[int, type[Record]]] = {kind: of for of, kind in KIND_OF.items()}
assert len(TYPE_OF) == len(KIND_OF)

HANDSHAKE_TYPES: Final[frozenset[type[Record]]] = frozenset(get_args(HandshakeMessage))
CONTROL_TYPES: Final[frozenset[type[Record]]] = frozenset(
    get_args(ControlMessage) + get_args(ContentMessage)
)
BULK_TYPES: Final[frozenset[type[Record]]] = frozenset(get_args(BulkMessage))

TYPES_WITH_BODY: Final[frozenset[type[Record]]] = frozenset(
    {
        messages.ProbeChunk,
        messages.Bytes,
        messages.DialBackRequest,
        messages.DialBackResult,
        messages.PartChunk,
        messages.ResultChunk,
    }
)

RecordT = TypeVar("RecordT", bound=Record)


def encode(message: Message, body: "bytes | bytearray | memoryview[Any]" = b"") -> bytes:
    """Return prefix and header of a frame without a lineage; the caller then sends ``body``.

    The body is not copied; only its size is written to the prefix.
    """
    header = pack(message)
    body_bytes = memoryview(body).nbytes  # len() would count the elements of a float view
    return pack_prefix(KIND_OF[type(message)], len(header), body_bytes) + header


def encode_control(
    lineage: LineageId, message: ControlMessage | ContentMessage, body_bytes: int = 0
) -> bytes:
    """Return prefix and header of a control frame; the caller then sends the body."""
    header = bytes.fromhex(lineage) + pack(message)
    return pack_prefix(KIND_OF[type(message)], len(header), body_bytes) + header


def decode(
    frame_kind: int, header: bytes | memoryview, expected: Collection[type[RecordT]]
) -> RecordT:
    """Decode the header of a frame whose kind must be one of ``expected``.

    Raises:
        MalformedMessageError: the kind is unexpected or the header does not match it; the error
            names the message type.
    """
    found = TYPE_OF.get(frame_kind)
    if found is None or found not in expected:
        name = f"kind {frame_kind}" if found is None else f"a {found.__name__}"
        expected_names = ", ".join(sorted(kind.__name__ for kind in expected))
        raise MalformedMessageError(
            f"{name} is not allowed here, expected one of: {expected_names}"
        )
    return unpack(header, cast("type[RecordT]", found))


def lineage_of(frame: Frame) -> LineageId:
    """Return the sender's lineage from the start of a control frame's header."""
    return LineageId(frame.header[:LINEAGE_BYTES].hex())


def decode_control(frame: Frame) -> tuple[LineageId, ControlMessage | ContentMessage]:
    """Decode a control frame into the sender's lineage and the message.

    Raises:
        MalformedMessageError: the kind is not a control message, the header does not match the
            kind, or the body size does not fit the message.
    """
    lineage = lineage_of(frame)
    record = decode(frame.kind, memoryview(frame.header)[LINEAGE_BYTES:], CONTROL_TYPES)
    message = cast("ControlMessage | ContentMessage", record)
    _check_body(message, len(frame.body))
    return lineage, message


def _check_body(message: ControlMessage | ContentMessage, body_bytes: int) -> None:
    """Raise MalformedMessageError if the message does not allow a body of this size."""
    least, most = 0, 0
    match message:
        case messages.ProbeChunk(size=size):
            least = most = size
        case messages.Bytes(offset=offset, total=total):
            most = max(total - offset, 0)
        case messages.DialBackRequest() | messages.DialBackResult():
            most = CONTROL_BODY_BYTES_MAX
        case _:
            pass
    if not least <= body_bytes <= most:
        raise MalformedMessageError(
            f"a {type(message).__name__} came with a body of {body_bytes} bytes, expected {least} "
            f"to {most}"
        )
