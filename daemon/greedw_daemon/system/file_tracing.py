"""Observes the system calls with which a process and its descendants change files.

``ptrace`` works for any program, including a shell's redirections, and never sees an unrelated
process. The tracing ends without a remainder when the tracer exits. It needs Linux 5.3. It misses
32-bit programs and io_uring. A setuid program is released, because it would lose its privileges.
"""

import ctypes
import errno
import os
import signal
import stat
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, Protocol

from greedw_daemon.system.proc_files import descriptor_path, open_files

_CONTINUE: Final = 7
_DETACH: Final = 17
_CONTINUE_TO_CALL: Final = 24
_SEIZE: Final = 0x4206
_INTERRUPT: Final = 0x4207
_LISTEN: Final = 0x4208
_GET_CALL: Final = 0x420E
_OPTIONS: Final = 0x5F
"""TRACESYSGOOD, TRACEFORK, TRACEVFORK, TRACECLONE, TRACEEXEC and TRACEEXIT."""

_EXEC_EVENT: Final = 4
_EXIT_EVENT: Final = 6
_STOP_EVENT: Final = 128
_CALL_SIGNAL: Final = signal.SIGTRAP | 0x80
_WAIT_FOR_THREADS: Final = 0x40000000
_PR_SET_PTRACER: Final = 0x59616D61
_AT_FDCWD: Final = -100
_PATH_BYTES_MAX: Final = 4096
_CALL: Final = struct.Struct("B3xI16x7q")
"""``ptrace_syscall_info``: the phase, the architecture, the number or result, and the arguments."""

_ENTRY: Final = 1
_CALL_NAMES: Final = {
    0xC000003E: {  # x86-64
        2: "open", 3: "close", 33: "dup2", 59: "execve", 76: "truncate", 77: "ftruncate",
        82: "rename", 83: "mkdir", 84: "unlink", 85: "creat", 86: "link", 87: "unlink", 88: "link",
        257: "openat", 258: "mkdirat", 263: "unlinkat", 264: "renameat", 265: "linkat",
        266: "symlinkat", 292: "dup2", 316: "renameat", 437: "openat2",
    },
    0xC00000B7: {  # AArch64
        24: "dup2", 34: "mkdirat", 35: "unlinkat", 36: "symlinkat", 37: "linkat", 38: "renameat",
        45: "truncate", 46: "ftruncate", 56: "openat", 57: "close", 221: "execve", 276: "renameat",
        437: "openat2",
    },
}  # fmt: skip
"""The calls by architecture and number. Variants with the same relevant arguments share a name."""

_LIBC: Final = ctypes.CDLL(None, use_errno=True)

AfterSuccess = Callable[[], object] | None


class FileObserver(Protocol):
    """Gets each call before it happens. Paths are absolute, and their directories are resolved."""

    def before_write(self, path: str, *, truncates: bool) -> AfterSuccess:
        """Handle the creation of any entry, or the opening of a file for writing."""

    def before_removal(self, path: str) -> AfterSuccess:
        """Handle the removal of a file or an empty directory."""

    def before_rename(self, old: str, new: str) -> AfterSuccess:
        """Handle a move, which may replace its target."""

    def before_close(self, path: str) -> None:
        """Handle the end of a writable descriptor."""


class _NoFileError(Exception):
    """An argument is invalid or names a kernel's object, or its process has been killed."""


def allow_tracer(pid: int) -> None:
    """Let a process trace this one without being its ancestor, which Yama demands by default."""
    _LIBC.prctl(_PR_SET_PTRACER, ctypes.c_ulong(pid), 0, 0, 0)


class FileTracer:
    """Traces one command. All methods must be called from the same thread."""

    def __init__(self, observer: FileObserver, exempting_file: str) -> None:
        """A program that has opened ``exempting_file`` runs unobserved, and at its full speed."""
        self._observer = observer
        self._exempting_file = exempting_file
        self._requests: dict[int, int] = {}
        """The request that continues each thread."""

        self._pending: dict[int, AfterSuccess] = {}

    def attach(self, pid: int) -> None:
        """Begin to trace a process; raises OSError if the host does not support that."""
        _ptrace(_SEIZE, pid, 0, _OPTIONS)
        _ptrace(_INTERRUPT, pid)
        os.waitpid(pid, _WAIT_FOR_THREADS)
        request = _DETACH
        try:
            if _current_call(pid)[1] not in _CALL_NAMES:
                raise OSError(errno.ENOSYS, "unknown architecture")
            request = _CONTINUE_TO_CALL
        finally:
            _ptrace(request, pid)

    def wait(self) -> tuple[int, int] | None:
        """Return the next thread that has stopped or exited, with its status; None at the end."""
        try:
            return os.waitpid(-1, _WAIT_FOR_THREADS)
        except ChildProcessError:
            return None

    def handle(self, thread: int, status: int) -> None:
        """Continue a thread. It stays stopped if the observer raises an exception."""
        if not os.WIFSTOPPED(status):
            self._requests.pop(thread, None)
            return
        with suppress(ProcessLookupError):  # it has been killed meanwhile
            self._handle_stop(thread, os.WSTOPSIG(status), status >> 16)

    def kill(self) -> None:
        """Kill all traced processes. A stopped one does not execute its call."""
        for thread in self._requests:
            with suppress(ProcessLookupError):
                os.kill(thread, signal.SIGKILL)

    def _handle_stop(self, thread: int, number: int, event: int) -> None:
        if thread not in self._requests or event == _EXEC_EVENT:
            is_exempt = open_files(thread, self._exempting_file.__eq__)
            self._requests[thread] = _CONTINUE if is_exempt else _CONTINUE_TO_CALL
        if event == _STOP_EVENT and number != signal.SIGTRAP:  # suspended until SIGCONT
            _ptrace(_LISTEN, thread)
            return
        if event == _EXIT_EVENT:
            for file in open_files(thread, bool):
                if file.flags & os.O_ACCMODE:
                    self._observer.before_close(file.path)
        elif number == _CALL_SIGNAL:
            self._handle_call(thread)
        request = self._requests[thread]
        if request == _DETACH:
            del self._requests[thread]
        _ptrace(request, thread, 0, 0 if event or number == _CALL_SIGNAL else number)

    def _handle_call(self, thread: int) -> None:
        phase, architecture, value, *arguments = _current_call(thread)
        after_success = self._pending.pop(thread, None)
        if phase != _ENTRY:
            if after_success and value >= 0:
                after_success()
        elif name := _CALL_NAMES.get(architecture, {}).get(value):
            with suppress(_NoFileError):
                self._pending[thread] = self._report(thread, *_general_form(name, arguments))

    def _report(self, thread: int, name: str, arguments: Sequence[int]) -> AfterSuccess:
        observer = self._observer
        result: AfterSuccess = None
        match name, *arguments:
            case "openat", int(directory), int(address), int(flags), *_:
                result = self._report_open(thread, directory, address, flags)
            case "openat2", int(directory), int(address), int(options), *_:
                flags = int.from_bytes(_read(thread, options)[:8], "little")
                result = self._report_open(thread, directory, address, flags)
            case "truncate", int(address), 0, *_:
                result = self._report_open(thread, _AT_FDCWD, address, os.O_TRUNC)
            case "ftruncate", int(descriptor), 0, *_:
                result = observer.before_write(_written_file(thread, descriptor), truncates=True)
            case "mkdirat", int(directory), int(address), *_:
                result = observer.before_write(_path(thread, directory, address), truncates=False)
            case "unlinkat", int(directory), int(address), *_:
                result = observer.before_removal(_path(thread, directory, address))
            case "renameat", *_:
                old = _path(thread, *arguments[:2])
                result = observer.before_rename(old, _path(thread, *arguments[2:4]))
            case "close", int(descriptor), *_:
                observer.before_close(_written_file(thread, descriptor))
            case "execve", int(address), *_ if _is_privileged(_path(thread, _AT_FDCWD, address)):
                self._requests[thread] = _DETACH
            case _:
                pass
        return result

    def _report_open(self, thread: int, directory: int, address: int, flags: int) -> AfterSuccess:
        if not flags & (os.O_ACCMODE | os.O_CREAT | os.O_TRUNC):
            return None
        path = os.path.realpath(_path(thread, directory, address))
        if path == self._exempting_file:
            self._requests[thread] = _CONTINUE
        return self._observer.before_write(path, truncates=bool(flags & os.O_TRUNC))


def _general_form(name: str, arguments: Sequence[int]) -> tuple[str, Sequence[int]]:
    """Express a call by another one with the same effect. ``mkdirat`` stands for any new entry."""
    first, second, *_ = arguments
    forms: dict[str, tuple[str, Sequence[int]]] = {
        "open": ("openat", (_AT_FDCWD, first, second)),
        "creat": ("openat", (_AT_FDCWD, first, os.O_TRUNC)),
        "unlink": ("unlinkat", (_AT_FDCWD, first)),
        "rename": ("renameat", (_AT_FDCWD, first, _AT_FDCWD, second)),
        "mkdir": ("mkdirat", (_AT_FDCWD, first)),
        "link": ("mkdirat", (_AT_FDCWD, second)),
        "linkat": ("mkdirat", arguments[2:]),
        "symlinkat": ("mkdirat", arguments[1:]),
        "dup2": ("close", (second,)),
    }
    return forms.get(name, (name, arguments))


def _path(thread: int, directory: int, address: int) -> str:
    given = os.fsdecode(_read(thread, address).partition(b"\0")[0])
    # The tracer would resolve these links to its own descriptors.
    if not given or given.startswith(("/dev/fd/", "/dev/std", "/proc/", "/sys/")):
        raise _NoFileError
    descriptor = ctypes.c_int(directory).value
    base = f"/proc/{thread}/cwd" if descriptor == _AT_FDCWD else descriptor_path(descriptor, thread)
    parent, name = os.path.split(os.path.join(base, given).rstrip(os.sep))
    try:
        return os.path.normpath(os.path.join(os.path.realpath(parent, strict=True), name))
    except OSError as error:
        raise _NoFileError from error


def _written_file(thread: int, descriptor: int) -> str:
    link = f"/proc/{thread}/fd/{descriptor}"
    with suppress(OSError):
        if os.lstat(link).st_mode & stat.S_IWUSR:  # the link shows the descriptor's access mode
            return os.readlink(link)
    raise _NoFileError


def _is_privileged(program: str) -> bool:
    try:
        return bool(os.stat(program).st_mode & (stat.S_ISUID | stat.S_ISGID))
    except OSError:
        return False


def _read(thread: int, address: int) -> bytes:
    """Return a process's memory from an address on. It is shorter at the end of a mapping."""
    try:
        with open(f"/proc/{thread}/mem", "rb", buffering=0) as memory:
            return os.pread(memory.fileno(), _PATH_BYTES_MAX, address)
    except OSError as error:
        raise _NoFileError from error


def _current_call(thread: int) -> tuple[int, ...]:
    buffer = ctypes.create_string_buffer(_CALL.size)
    _ptrace(_GET_CALL, thread, _CALL.size, ctypes.addressof(buffer))
    return _CALL.unpack(buffer.raw)


def _ptrace(request: int, thread: int, address: int = 0, data: int = 0) -> None:
    if _LIBC.ptrace(request, thread, ctypes.c_void_p(address), ctypes.c_void_p(data)) < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
