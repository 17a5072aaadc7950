"""The messages between a rank's processes and its mirror."""

import socket

from greedw_cli.scripts.rank_files.records import CHUNK_BYTES
from greedw_daemon.ranks.protocol import LENGTH_BYTES
from greedw_daemon.system.file_locks import FileLock
from greedw_p2p.compute.interception.policy import Use
from greedw_p2p.record import Record


class _ProcessRequest(Record, frozen=True, tag=True):
    pass


class Locate(_ProcessRequest, frozen=True):
    """Asks the mirror to prepare an operation of a process on a path, as the process has it.

    Attributes:
        follows: whether the operation follows a symbolic link in the last component.
        link: the target, if the operation creates a link. That of a hard link is a local path.
    """

    path: bytes
    use: Use
    process: int
    follows: bool = True
    link: bytes = b""
    is_hard: bool = False


class RecordRename(_ProcessRequest, frozen=True):
    """Says that a process is about to rename a file in the mirror."""

    path: bytes
    target: bytes


class BeginCollective(_ProcessRequest, frozen=True):
    """Asks the mirror to deliver all changes."""


class CheckWork(_ProcessRequest, frozen=True):
    """Asks for the ``problem`` with the files that the rank has written before a collective."""


class CheckHome(_ProcessRequest, frozen=True):
    """Asks whether a hidden path in this machine's home ``differs`` from that of rank 0."""

    path: bytes
    must_be_recent: bool


class UpdateOpenFiles(_ProcessRequest, frozen=True):
    """Asks the mirror to bring the other ranks' changes into the files that are open."""


class AcquireLock(_ProcessRequest, frozen=True):
    """Asks the mirror to extend a lock that a process has on one of its descriptors."""

    path: bytes
    process: int
    descriptor: int
    lock: FileLock


class SettleLocks(_ProcessRequest, frozen=True):
    """Asks the mirror to release the locks that no process holds any more."""


ProcessRequest = (
    Locate
    | RecordRename
    | BeginCollective
    | CheckWork
    | CheckHome
    | UpdateOpenFiles
    | AcquireLock
    | SettleLocks
)


class Location(Record, frozen=True):
    """The mirror's answer to a process: the path to use, or an error.

    Attributes:
        names: the entries of a listed directory, each with whether it is a directory.
        links: the names that are symbolic links.
        is_created: the mirror has created the path exclusively, in place of the process.
        suspects: the origin's paths that need a ``CheckRead`` before the process reads them.
        has_open_files: the process must send ``UpdateOpenFiles`` after its collective.
        has_work: the same for ``CheckWork``.
        kept_locks: if a lock is busy, the other locks of the process on that file.
    """

    path: bytes = b""
    names: dict[bytes, bool] | None = None
    links: tuple[bytes, ...] = ()
    errno: int = 0
    problem: bytes = b""
    is_created: bool = False
    suspects: tuple[bytes, ...] = ()
    has_open_files: bool = False
    has_work: bool = False
    differs: bool = False
    kept_locks: tuple[FileLock, ...] | None = None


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
