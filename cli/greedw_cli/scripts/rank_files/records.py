"""The records of the shared disk. Paths are those of the user's machine, and are absolute."""

from enum import IntEnum
from typing import Annotated, Final

import msgspec

from greedw_daemon.system.file_locks import FileLock
from greedw_p2p.compute.interception.policy import Use
from greedw_p2p.limits import KIB
from greedw_p2p.record import Record

CHUNK_BYTES: Final = 64 * KIB
PATH_BYTES_MAX: Final = 4 * KIB
_LOCKS_MAX: Final = 256
"""The locked ranges of one file. Their comparison takes quadratic time."""

_Path = Annotated[bytes, msgspec.Meta(max_length=PATH_BYTES_MAX)]
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**60)]


class SharedKind(IntEnum):
    """A file, or the extent to which a directory is shared."""

    FILE = 0
    PARTIAL = 1
    """Only some entries are visible."""

    WRITABLE = 2
    """Only some entries are visible, and ranks can add others."""

    WHOLE = 3


class OriginEntry(Record, frozen=True, gc=False):
    """A file or directory of the origin.

    Attributes:
        identity: stays the same while a file is changed in place, so that open descriptors see it.
        is_recent: the entry has been changed during the run.
        link: the target of a symbolic link. The other attributes are those of the target.
        is_dangling: that target is neither a file nor a directory.
    """

    kind: SharedKind
    version: bytes
    size: int = 0
    mtime_ns: int = 0
    is_executable: bool = False
    identity: bytes = b""
    is_recent: bool = False
    has_conflict: bool = False
    link: bytes = b""
    is_dangling: bool = False


class _Request(Record, frozen=True, tag=True):
    path: _Path


class Changes(_Request, frozen=True):
    """Asks for the changes in the listed directories, and whether rank 0 may yet use the path."""

    collectives: _Count


class List(_Request, frozen=True):
    """Asks for the first or the next entries of a directory, and subscribes to its changes."""

    is_first: bool


class ReadChunk(_Request, frozen=True):
    """Asks for a chunk of a file."""

    offset: _Count


class Digest(_Request, frozen=True):
    """Asks for the hash of a file's first bytes."""

    size: _Count


class CheckRead(_Request, frozen=True):
    """Asks for the ``problem`` with reading a file, or the files below a directory.

    ``is_open`` means that a process of rank 0 has opened the file before the last synchronization.
    With a ``use`` other than READ, only removals matter: of the path, or for LIST of its entries.
    ``target`` is the new path, if rank 0 is about to rename the file.
    """

    collectives: _Count
    is_open: bool = False
    use: Use = Use.READ
    target: _Path = b""


class CompareWork(_Request, frozen=True):
    """Asks for a directory in which the rank has repeated work before the last collective.

    The reply has its path as ``data``.
    """


class CompareHome(_Request, frozen=True):
    """Compares a hidden path in the user's home with that on the rank's machine.

    The reply ``is_withheld`` if the rank's result differs, and ``has_more`` if that depends on the
    ``digest``. Its ``data`` is then the version of the user's entry.

    Attributes:
        mtime_ns: that of the rank's entry, or None if it is missing.
        must_be_recent: whether a missing entry matters only if the run has changed the user's.
    """

    collectives: _Count
    mtime_ns: int | None
    must_be_recent: bool
    digest: bytes = b""


class Announce(_Request, frozen=True):
    """Adds paths to the rank's batch of changes. A request without paths ends the batch."""

    paths: tuple[_Path, ...]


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
        mtime_ns: the file's modification time, by the origin's clock.
        identity: that of the origin's file, if the rank has changed its copy in place.
        is_append: the bytes after ``kept`` belong at the end of the origin's file, whatever it has.
    """

    size: _Count
    digest: bytes
    kept: _Count
    tail: bytes
    base: bytes | None
    collectives: _Count
    mtime_ns: int
    identity: bytes = b""
    is_append: bool = False


class MakeDirectory(_Request, frozen=True):
    """Creates a directory unless it exists."""


class Create(_Request, frozen=True):
    """Creates an empty file, a directory or a symbolic link, and fails if the path exists."""

    is_directory: bool
    collectives: _Count
    link: _Path = b""


class DeliverLink(_Request, frozen=True):
    """Creates or replaces a symbolic link that the rank has renamed, or made in native code."""

    link: _Path
    collectives: _Count


class Remove(_Request, frozen=True):
    """Removes a file or an empty directory, if the rank may do so.

    Attributes:
        version: that of the entry, if the rank has read it or has waited for it.
        target: the new path, if the rank has renamed a file that it has not written.
    """

    collectives: _Count
    version: bytes = b""
    target: _Path = b""


class SetLocks(_Request, frozen=True):
    """Replaces the locks that a rank holds through one local file. It fails if one is busy.

    ``inode`` and ``ctime_ns`` are those of the local file, which can be the origin's own.
    """

    inode: int
    ctime_ns: int
    locks: Annotated[tuple[FileLock, ...], msgspec.Meta(max_length=_LOCKS_MAX)]
    is_acquisition: bool
    collectives: _Count


class Overwrite(_Request, frozen=True):
    """Says that rank 0 is about to replace or remove a file that another rank has written."""


class Rename(_Request, frozen=True):
    """Says that rank 0 has renamed an entry that may have conflicts."""

    target: _Path


class NextOrder(_Request, frozen=True):
    """Asks for the ``LaunchOrder`` after some others. ``data`` is empty until there is one."""

    done: _Count


Request = (
    Changes
    | List
    | ReadChunk
    | Digest
    | CheckRead
    | CompareWork
    | CompareHome
    | Announce
    | WriteChunk
    | DeliverFile
    | MakeDirectory
    | Create
    | DeliverLink
    | Remove
    | SetLocks
    | Overwrite
    | Rename
    | NextOrder
)


class OriginReply(Record, frozen=True):
    """The answer to any request.

    Attributes:
        entries: by name for ``List``, and otherwise by path. None stands for a missing one.
        problem: the text of an error, or for ``Changes`` the reason why the path is not shared.
        is_pending: rank 0 has neither used the path nor reached the next collective. For
            ``ReadChunk`` and ``Create``, the path belongs to a batch.
        is_withheld: the path exists, or the directory has entries, that the rank cannot see.
        is_aside: the file has been stored under a name with the rank.
        is_current: readers of the path get the delivered content, or the entry has been created
            or removed.
        time_ns: for ``Changes``, the origin's clock.
        is_private: the problem is that of a ``PrivatePathError``.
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
    time_ns: int = 0
    errno: int = 0
    problem: bytes = b""
    is_private: bool = False
