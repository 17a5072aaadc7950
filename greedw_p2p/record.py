"""Records: the immutable values that nodes exchange, and their canonical encoding.

A record is encoded as a msgpack array of its fields in order. Equal records therefore have equal
bytes on every host, and a digest of the bytes identifies the value. Decoding checks every field
against its declared type and bounds.

A new field must come last and have a default, because records already on disk lack it. Nodes that
do not know the field reject the record, so adding one is a protocol change (CONTRIBUTING.md).
"""

import hashlib
from functools import cache
from typing import Any, Final, TypeVar, cast

import msgspec

from greedw_p2p.errors import MalformedMessageError

DIGEST_BYTES: Final = 16

_encode: Final = msgspec.msgpack.Encoder().encode


class Record(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Base class of every value that is sent over the wire or hashed."""


RecordT = TypeVar("RecordT", bound=Record)


def pack(record: Record) -> bytes:
    """Return the record's canonical bytes, as msgpack's reference implementation writes them.

    msgspec produces the same shortest form for every number, string and array, in a third of the
    time.
    """
    return _encode(record)


def pack_without_defaults(record: Record) -> bytes:
    """Encode a record without the trailing fields that have their defaults, at every depth.

    ``unpack`` reads the result, and so does a release that lacks only those fields.
    """
    return _encode(_without_defaults(record))


def _without_defaults(value: object) -> object:
    if isinstance(value, tuple):
        return [_without_defaults(item) for item in cast("tuple[object, ...]", value)]
    if not isinstance(value, Record):
        return value
    fields = list(msgspec.structs.astuple(value))
    for default in reversed(value.__struct_defaults__):
        if fields[-1] != default:
            break
        fields.pop()
    return [_without_defaults(field) for field in fields]


def unpack(data: bytes | memoryview, kind: type[RecordT]) -> RecordT:
    """Decode bytes from a peer as a record of the given kind.

    The bytes are decoded directly against the declared fields, never into a generic tree, and
    decoding stops at the first mismatch. Nesting depth is therefore bounded by the types, and
    memory use by the input size rather than by the lengths that the input announces. This is why
    msgspec is used: a generic msgpack parse of 64 KiB of nested array headers took 80 MB.

    Raises:
        MalformedMessageError: the bytes are not msgpack, or do not match the record's fields and
            their bounds.
    """
    try:
        record: RecordT = _decoder_of(kind).decode(data)
    except msgspec.DecodeError as error:  # malformed msgpack, or (a subclass) a type mismatch
        raise MalformedMessageError(f"not a {kind.__name__}: {error}") from error
    return record


@cache
def _decoder_of(kind: type[Record]) -> "msgspec.msgpack.Decoder[Any]":
    return msgspec.msgpack.Decoder(kind)


def digest(record: Record) -> bytes:
    """Return the 16-byte BLAKE2b digest of the record's canonical bytes."""
    return hashlib.blake2b(pack(record), digest_size=DIGEST_BYTES).digest()
