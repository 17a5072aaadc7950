"""The records of the shared disk. Paths are those of the user's machine, and are absolute."""

import socket
from enum import IntEnum
from typing import Annotated, Final

import msgspec

from greedw_daemon.ranks.protocol import LENGTH_BYTES, RankSettings
from greedw_p2p.limits import KIB
from greedw_p2p.record import Record

CHUNK_BYTES: Final = 64 * KIB

_Path = Annotated[bytes, msgspec.Meta(max_length=4 * KIB)]
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**60)]


class RankCommand(Record, frozen=True):
    """A program's ``SCRIPT_FILE``. The command's words are the arguments of its launch settings.

    ``versions`` has the ``version_of`` each file that is sent. ``accelerate_defaults`` is the
    user's default configuration of Accelerate, or empty.
    """

    is_python: bool
    search_path: tuple[bytes, ...]
    console_scripts: dict[bytes, bytes]
    shell_scripts: tuple[bytes, ...]
    home: bytes
    versions: bytes
    accelerate_defaults: bytes


class HookSettings(Record, frozen=True):
    """The settings of a rank's processes.

    Attributes:
        modules: as in ``FileLayout``, but with absolute paths; likewise ``import_path``.
        accelerate_defaults: on a member, the place for the user's configuration of Accelerate.
        gpu_variables: the variables that select the rank's GPU, before a shell can change them.
    """

    rank: RankSettings
    shared: tuple[bytes, ...] = ()
    modules: dict[str, bytes] = msgspec.field(default_factory=dict[str, bytes])
    import_path: tuple[bytes, ...] = ()
    accelerate_defaults: bytes = b""
    gpu_variables: dict[str, str] = msgspec.field(default_factory=dict[str, str])


class Location(Record, frozen=True):
    """The mirror's answer to a process: the path to use, or an error.

    ``names`` has the entries of a listed directory, each with whether it is a directory.
    """

    path: bytes = b""
    names: dict[bytes, bool] | None = None
    errno: int = 0
    problem: bytes = b""


class SharedKind(IntEnum):
    """A file, or the extent to which a directory is shared."""

    FILE = 0
    PARTIAL = 1
    """Only some entries are visible."""

    WRITABLE = 2
    """Only some entries are visible, and ranks can add others."""

    WHOLE = 3


class OriginEntry(Record, frozen=True, gc=False):
    """A file or directory of the origin."""

    kind: SharedKind
    version: bytes
    size: int = 0
    mtime_ns: int = 0
    is_executable: bool = False


class _Request(Record, frozen=True, tag=True):
    path: _Path


class Changes(_Request, frozen=True):
    """Asks for the changes in the listed directories, and whether rank 0 may yet use the path."""

    collectives: _Count


class List(_Request, frozen=True):
    """Asks for the first or the next entries of a directory, and subscribes to its changes."""

    is_first: bool


class ReadChunk(_Request, frozen=True):
    """Asks for a chunk of a file, or for the file's digest if there is no offset."""

    offset: _Count | None


class WriteChunk(_Request, frozen=True):
    """Stores a chunk for the next ``DeliverFile`` of a path."""

    offset: _Count
    data: bytes


class DeliverFile(_Request, frozen=True):
    """Delivers a file. The reply ``has_more`` if the origin lacks some of its content.

    Attributes:
        kept: the size of the rank's previous delivery, if the file has only grown since.
        tail: the file's end. ``WriteChunk`` requests carry the bytes between ``kept`` and it.
        base: the version that the rank has modified; None if it has written the whole file.
    """

    size: _Count
    digest: bytes
    kept: _Count
    tail: bytes
    base: bytes | None
    collectives: _Count


class MakeDirectory(_Request, frozen=True):
    """Creates a directory unless it exists."""


class Remove(_Request, frozen=True):
    """Removes a file or an empty directory, if the rank has created it."""


Request = Changes | List | ReadChunk | WriteChunk | DeliverFile | MakeDirectory | Remove


class OriginReply(Record, frozen=True):
    """The answer to any request.

    Attributes:
        entries: by name for ``List``, and otherwise by path. None stands for a missing one.
        problem: the text of an error, or for ``Changes`` the reason why the path is not shared.
        is_pending: rank 0 has neither used the path nor reached the next collective.
        is_withheld: the path exists, and would be shared if rank 0 used it.
        is_aside: the file has been stored under a name with the rank.
        is_current: readers of the path get the delivered content.
    """

    entries: dict[bytes, OriginEntry | None] = msgspec.field(
        default_factory=dict[bytes, OriginEntry | None]
    )
    has_more: bool = False
    data: bytes = b""
    size: int = 0
    inode: int = 0
    is_pending: bool = False
    is_withheld: bool = False
    is_aside: bool = False
    is_current: bool = False
    errno: int = 0
    problem: bytes = b""


def send_frame(connection: socket.socket, body: bytes) -> None:
    """Send a message between a process and its rank's mirror."""
    connection.sendall(len(body).to_bytes(LENGTH_BYTES) + body)


def receive_frame(connection: socket.socket) -> bytes:
    """Return the peer's only outstanding message; raises ConnectionError at the end."""
    frame = bytearray()
    while len(frame) < LENGTH_BYTES + int.from_bytes(frame[:LENGTH_BYTES]):
        if not (part := connection.recv(CHUNK_BYTES)):
            raise ConnectionResetError
        frame += part
    return bytes(frame[LENGTH_BYTES:])
