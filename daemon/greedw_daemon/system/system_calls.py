"""Linux-only system calls for memory files, processes and Unix sockets.

The standard library provides ``memfd_create`` and ``pidfd_open`` only if it is built against a
recent glibc, which conda-forge's and older standalone builds are not. Both need Linux 5.3.
"""

import ctypes
import fcntl
import mmap
import os
import select
import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

MFD_CLOEXEC: Final = 0x1
MFD_ALLOW_SEALING: Final = 0x2
F_ADD_SEALS: Final = 1033
F_SEAL_SEAL: Final = 0x1
F_SEAL_SHRINK: Final = 0x2
F_SEAL_GROW: Final = 0x4

MAP_PREFAULT: Final[int] = getattr(mmap, "MAP_POPULATE", 0)
RECEIVE_CLOEXEC: Final = socket.MSG_CMSG_CLOEXEC
"""Flag of ``recvmsg`` that keeps received descriptors from being inherited."""

HANGUP: Final = select.POLLRDHUP
"""Event of ``poll`` for a socket whose other end has stopped writing."""

_PEER_CREDENTIALS: Final = struct.Struct("3i")  # pid, uid, gid: struct ucred
_MEMFD_CREATE: Final = {"x86_64": 319, "aarch64": 279}
_PIDFD_OPEN: Final = {"x86_64": 434, "aarch64": 434}
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_MMAP_THRESHOLD_MAX: Final = 32 * 2**20
"""glibc raises its threshold up to this size by itself, until any threshold is set."""


def memfd_create(name: str, flags: int) -> int:
    """Return the descriptor of a new, empty anonymous file.

    Raises:
        OSError: the host is out of descriptors or memory, or a sandbox forbids the call.
    """
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, flags)
    return _call(_MEMFD_CREATE, ctypes.c_char_p(name.encode()), ctypes.c_uint(flags))


def seal_size(descriptor: int) -> None:
    """Fix the size of a memory file that was created with ``MFD_ALLOW_SEALING``."""
    fcntl.fcntl(descriptor, F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL)


def reserve(descriptor: int, nbytes: int) -> None:
    """Allocate a file's first bytes, so that a later write cannot fail; raises OSError."""
    os.posix_fallocate(descriptor, 0, nbytes)


def punch_hole(mapping: mmap.mmap, start: int, nbytes: int) -> None:
    """Free pages of a shared mapping, which then read as zeros; raises OSError."""
    mapping.madvise(mmap.MADV_REMOVE, start, nbytes)


def open_unnamed(directory: Path) -> int:
    """Create a file without a name, which can be linked later; raises OSError, as on NFS."""
    return os.open(directory, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)


def allocate(descriptor: int, start: int, nbytes: int) -> None:
    """Allocate disk space for a range of a file; raises OSError."""
    os.posix_fallocate(descriptor, start, nbytes)


def trim_heap() -> None:
    """Return the allocator's free memory to the system, if the C library is glibc."""
    with suppress(AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


def retain_heap(nbytes: int) -> None:
    """Let glibc keep this much free memory at the end of its heap, if that exceeds its default."""
    with suppress(AttributeError):
        mallopt = ctypes.CDLL(None).mallopt
        if nbytes > 2 * _MMAP_THRESHOLD_MAX and mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_MAX):
            mallopt(_M_TRIM_THRESHOLD, nbytes)


def packet_socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return two connected sockets that preserve message boundaries."""
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def packet_socket() -> socket.socket:
    """Return a Unix socket that preserves message boundaries."""
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def watch_ends(pidfd: int, channel: socket.socket) -> select.epoll:
    """Return a poller that is readable once a process has exited or a socket has been closed."""
    poller = select.epoll()
    poller.register(pidfd, select.EPOLLIN)
    poller.register(channel, select.EPOLLRDHUP)
    return poller


def wait_for_hangup(channel: socket.socket) -> None:
    """Block until the other end of a socket is closed, without reading from it."""
    poller = select.poll()
    poller.register(channel, HANGUP)
    poller.poll()


def peer_uid(connection: socket.socket) -> int:
    """Return the user id of the process at the other end of a Unix socket."""
    data = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    return int(_PEER_CREDENTIALS.unpack(data)[1])


def peer_pid(connection: socket.socket) -> int:
    """Return the id of the process at the other end of a Unix socket."""
    data = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    return int(_PEER_CREDENTIALS.unpack(data)[0])


def pidfd_open(process: int) -> int:
    """Return a descriptor that becomes readable when the process exits.

    Raises:
        OSError: the process does not exist, no descriptor is left, or a sandbox forbids the call.
    """
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(process)
    return _call(_PIDFD_OPEN, ctypes.c_int(process), ctypes.c_uint(0))


def _call(numbers: dict[str, int], *arguments: object) -> int:
    """Make a system call that returns a descriptor; raise OSError from errno on failure."""
    number = numbers.get(os.uname().machine, -1)  # -1 fails with ENOSYS
    result = int(ctypes.CDLL(None, use_errno=True).syscall(ctypes.c_long(number), *arguments))
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
