"""The paths on which an attempt's results may depend, as its host reports them."""

import zlib
from enum import Enum
from typing import Self

from greedw_p2p.compute.shipping.bundle import UNPACKED_BYTES_MAX
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.record import Record, pack, unpack


class PathUse(bytes, Enum):
    """The letters in the log of ``startup/greedw_use_log.py``."""

    READ = b"R"
    EXAMINED = b"E"
    LISTED = b"L"
    PATTERN = b"P"
    APPENDED = b"A"
    WRITTEN = b"W"


class RunInputs(Record, frozen=True):
    """Paths of the origin, which need not exist.

    Attributes:
        read: the files whose content the command may have used.
        examined: the paths whose existence it has tested.
        listed: the directories that it has listed.
        patterns: the glob patterns that it has expanded.
        appended: the files that it has written only by appending.
        unsent: those of ``WholeCommand.unsent`` that the host lacks too.
    """

    read: tuple[bytes, ...] = ()
    examined: tuple[bytes, ...] = ()
    listed: tuple[bytes, ...] = ()
    patterns: tuple[bytes, ...] = ()
    appended: tuple[bytes, ...] = ()
    unsent: tuple[bytes, ...] = ()

    @classmethod
    def decode(cls, packed: bytes) -> Self:
        """Undo ``encode``; no bytes mean no inputs. Raises MalformedMessageError."""
        if not packed:
            return cls()
        try:
            return unpack(zlib.decompressobj().decompress(packed, UNPACKED_BYTES_MAX), cls)
        except zlib.error as error:
            raise MalformedMessageError(f"the list of inputs is damaged: {error}") from error

    def encode(self) -> bytes:
        """Compress the paths, because each later run of a sweep loads this run's list."""
        return zlib.compress(pack(self))
