"""Linux's /proc file system: descriptors, processes, memory and the processor."""

import io
import os
import platform
import posix
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from greedw_p2p.limits import KIB

_PROC: Final = Path("/proc")
_SELF: Final = _PROC / "self"

TCP_TABLES: Final = (_SELF / "net" / "tcp", _SELF / "net" / "tcp6")
"""The TCP sockets of this network namespace, with their owners."""


def descriptor_path(descriptor: int, pid: int | None = None) -> Path:
    """Return a short path that opens the file or directory of a descriptor, even an unnamed one."""
    return _PROC / str(pid or "self") / "fd" / str(descriptor)


def resolved_path(path: str, *, follows: bool) -> str:
    """Return an existing path without links, and without intercepted calls; raises OSError."""
    descriptor = posix.open(path, os.O_PATH | (0 if follows else os.O_NOFOLLOW))
    try:
        return posix.readlink(descriptor_path(descriptor))
    finally:
        os.close(descriptor)


class OpenFile(NamedTuple):
    """A descriptor of a process, with its file's path and the flags of ``os.open``."""

    path: str
    descriptor: int
    flags: int


def open_files(pid: int, is_wanted: Callable[[str], bool]) -> list[OpenFile]:
    """Return some of a process's open files, or none if it has ended. This bypasses all hooks."""
    found: list[OpenFile] = []
    with suppress(OSError):
        for name in posix.listdir(f"{_PROC}/{pid}/fd"):
            with suppress(OSError):  # it has been closed
                path = posix.readlink(f"{_PROC}/{pid}/fd/{name}")
                if path.startswith(os.sep) and is_wanted(path):
                    with io.FileIO(f"{_PROC}/{pid}/fdinfo/{name}") as file:
                        words = file.read().split()
                    flags = int(words[words.index(b"flags:") + 1], 8)
                    found.append(OpenFile(path, int(name), flags))
    return found


def open_descriptors() -> list[int]:
    """Return this process's descriptors. One of them, which read the list, is already closed."""
    return [int(name) for name in os.listdir(_SELF / "fd")]


def mount_hint() -> str:
    """Return the advice for a machine without /proc; empty on any other machine."""
    return "" if (_SELF / "fd").exists() else f"mount {_PROC}, which greedw needs"


def all_processes() -> list[psutil.Process]:
    """Return all visible processes; none on a machine without /proc."""
    with suppress(OSError):
        return list(psutil.process_iter())
    return []


def processes_with_variable(name: str, value: str) -> list[int]:
    """Return the ids of the processes that have started with a variable."""
    found: list[int] = []
    for process in all_processes():
        with suppress(psutil.Error, OSError):  # it has exited, or belongs to another user
            if process.environ().get(name) == value:
                found.append(process.pid)
    return found


def children_of(pid: int) -> list[int]:
    """Return the children of a process's main thread; raises OSError."""
    path = _PROC / str(pid) / "task" / str(pid) / "children"
    return [int(word) for word in path.read_text(encoding="ascii").split()]


def path_seen_by(pid: int, path: Path) -> Path:
    """Return a name for the file that a process finds at an absolute path, also in a container."""
    return _PROC / str(pid) / "root" / path.relative_to(os.sep)


def stderr_of(pid: int) -> Path:
    """Return a path that opens a process's standard error."""
    return _PROC / str(pid) / "fd" / "2"


def is_user_service(pid: int) -> bool:
    """Return whether a process belongs to a systemd user instance, not the system one."""
    return "/user@" in (_PROC / str(pid) / "cgroup").read_text(encoding="utf-8")


def is_in_unit(pid: int, unit: str) -> bool:
    """Return whether a process belongs to a systemd unit, such as a service or a slice."""
    with suppress(OSError):
        groups = (_PROC / str(pid) / "cgroup").read_bytes().splitlines()
        return any(unit.encode() in group.split(b"/") for group in groups)
    return False


def restricted_processors() -> str:
    """Return this process's CPU affinity, such as ``0-3,8``; empty if it may use all processors."""
    is_free = len(os.sched_getaffinity(0)) == os.cpu_count()
    return "" if is_free else _field_in(_SELF / "status", "Cpus_allowed_list")


def same_container_test() -> list[str]:
    """Return a command that succeeds only with this process's network and root directory."""
    own = _PROC / str(os.getpid())
    network, root = ([str(_SELF / name), "-ef", str(own / name)] for name in ("ns/net", "root"))
    return ["test", *network, "-a", *root]


def schedstat_path() -> Path:
    """Return the scheduler statistics of the calling thread."""
    return _PROC / "thread-self" / "schedstat"


def boot_id() -> str:
    """Return an id of the running kernel that is unique across machines; raises OSError."""
    return (_PROC / "sys/kernel/random/boot_id").read_text(encoding="ascii").strip()


def pid_namespace_id() -> str:
    """Return an id of this PID namespace that is unique across machines; raises OSError."""
    return f"{boot_id()} {os.readlink(_SELF / 'ns/pid')}"


def set_oom_score(adjustment: int) -> None:
    """Make the OOM killer prefer this process, by thousandths of the memory, if permitted."""
    _try_write("oom_score_adj", adjustment)


def set_session_niceness(niceness: int) -> None:
    """Set the niceness of this process's session, which counts under autogroup scheduling."""
    _try_write("autogroup", niceness)


def reset_peak_rss() -> None:
    """Lower the peak resident set size to the current one, if permitted."""
    _try_write("clear_refs", 5)


def _try_write(name: str, value: int) -> None:
    with suppress(OSError):  # the kernel may lack the file, or a sandbox may deny access
        (_SELF / name).write_text(str(value), encoding="ascii")


def peak_rss_bytes() -> int:
    """Return this process's peak resident set size, or 0 if the kernel does not report it."""
    return _size_in(_SELF / "status", "VmHWM") or 0


def anonymous_rss_bytes() -> int:
    """Return this process's resident memory that no file backs, or 0 if that is not reported."""
    return _size_in(_SELF / "status", "RssAnon") or 0


def available_memory_bytes() -> int | None:
    """Return the kernel's estimate of the memory that is available without swapping, if any."""
    with suppress(OSError):
        return psutil.virtual_memory().available
    return None


def processor_name() -> str:
    """Return the processor's model name, or else the machine's architecture."""
    return _field_in(_PROC / "cpuinfo", "model name") or platform.machine()


def _size_in(path: Path, name: str) -> int | None:
    text = _field_in(path, name)
    return int(text.split()[0]) * KIB if text else None


def _field_in(path: Path, name: str) -> str:
    with suppress(OSError):
        for line in path.read_text(encoding="utf-8", errors="replace").splitlines():
            key, _, value = line.partition(":")
            if key.strip() == name:
                return value.strip()
    return ""
