"""Records: the immutable values that nodes exchange, and their one encoding.

A record is written as a msgpack array of its fields in order, so equal records have equal bytes on
every host, and a digest of the bytes identifies the value. Parsing checks every field against its
declared type and bounds.

A new field goes last and has a default: records on the disk lack it. Nodes that do not know the
field refuse the record, so it changes the protocol (CONTRIBUTING.md).
"""

import hashlib
from functools import cache
from typing import Any, Final, TypeVar

import msgspec

from greedw_p2p.errors import MalformedMessageError

DIGEST_BYTES: Final = 16

_encode: Final = msgspec.msgpack.Encoder().encode


class Record(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Base of every value that crosses the wire or is hashed."""


RecordT = TypeVar("RecordT", bound=Record)


def pack(record: Record) -> bytes:
    """Return the record's canonical bytes: those that msgpack's reference implementation writes.

    msgspec gives each number, text and array the same shortest form, and takes a third of the time.
    """
    return _encode(record)


def unpack(data: bytes | memoryview, kind: type[RecordT]) -> RecordT:
    """Parse bytes from a peer as a record of the given kind.

    The bytes are parsed against the declared fields, never into a generic tree first: what does
    not fit is refused where it stands, so nesting is as deep as the types nest, and memory grows
    with the bytes and not with the lengths they announce. That is why msgspec reads what msgpack
    wrote: a generic parse of 64 KiB of nested array headers took 80 MB.

    Raises:
        MalformedMessageError: if the bytes are not msgpack, or do not match the record's fields
            and their bounds.
    """
    try:
        record: RecordT = _decoder_of(kind).decode(data)
    except msgspec.DecodeError as error:  # malformed msgpack, and its subclass for mismatches
        raise MalformedMessageError(f"not a {kind.__name__}: {error}") from error
    return record


@cache
def _decoder_of(kind: type[Record]) -> "msgspec.msgpack.Decoder[Any]":
    return msgspec.msgpack.Decoder(kind)


def digest(record: Record) -> bytes:
    """Return the 16-byte BLAKE2b digest of the record's canonical bytes."""
    return hashlib.blake2b(pack(record), digest_size=DIGEST_BYTES).digest()
