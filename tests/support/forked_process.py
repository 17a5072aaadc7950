"""Start greedw processes by forking, which takes a tenth of the CPU time of a normal start.

``ForkedPopen`` is a ``subprocess.Popen``. The new process is a child of the caller and has its own
command line and environment, in /proc too. Only state read at import time can differ from a normal
start, so the process is started normally whenever that state might differ.
"""

import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, AnyStr, ClassVar, Final

SERVER_MODULE: Final = "tests.support.fork_server"

_SERVER_PROGRAM: Final = (
    f"import sys; sys.path.insert(0, {str(Path(__file__).parents[2])!r});"
    f" import tests.support; del sys.path[0]; from {SERVER_MODULE} import main; main()"
)
"""The server's start-up code. The repository is on ``sys.path`` only to find this package, so that
forked processes import the installed greedw, as started processes do."""

REQUEST_BYTES_MAX: Final = 128 * 1024
"""Maximum request size. It fits in Linux's default socket buffers."""

DESCRIPTORS_MAX: Final = 64
END_S: Final = 10.0

_ROOM: Final = "GREEDW_ROOM"
_ROOM_BYTES: Final = 4 * 1024
"""Padding that reserves space in /proc for a fork's longer command line and environment."""

_THREAD_CAP: Final = "_NUM_THREADS"
_READ_LATE: Final = frozenset(
    {"COLUMNS", "HOME", "KMP_DUPLICATE_LIB_OK", "LINES", "PWD", "TERM", "TMPDIR"}
)
"""Variables that are not read at import time, so they may differ in a forked process.

numba itself sets ``KMP_DUPLICATE_LIB_OK``.
"""

_READ_LATE_PREFIXES: Final = ("GREEDW_", "PYTEST_", "XDG_")

_GIVEN: Final = (
    "args", "executable", "preexec_fn", "close_fds", "pass_fds", "cwd", "env", "startupinfo",
    "creationflags", "shell", "p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite",
    "restore_signals", "gid", "gids", "uid", "umask", "start_new_session", "process_group",
)  # fmt: skip
_FIRST_PIPE: Final = _GIVEN.index("p2cread")


@dataclass(frozen=True, slots=True)
class Request:
    """A fork request. ``descriptors`` are the target numbers of the descriptors sent with it."""

    command: Sequence[str]
    environment: Mapping[str, str]
    descriptors: Sequence[int]
    group: int
    """The process group, as for ``setpgid``; -1 means the parent's group."""
    is_session: bool


@dataclass(frozen=True, slots=True)
class ForkServer:
    """The connection to this process's fork server, and the server's preloaded state."""

    channel: socket.socket
    modules: frozenset[str]
    """Modules that the server can run like ``python -P -m MODULE``."""
    read_early: Mapping[str, str]
    """Environment variables that may have affected the import of those modules."""

    def can_start(self, command: Sequence[str], environment: Mapping[str, str]) -> bool:
        """Return whether a forked process would behave like a normally started one."""
        start = [sys.executable, "-P", "-m"]
        is_loaded = list(command[:3]) == start and command[3] in self.modules
        return is_loaded and read_early(environment) == self.read_early

    def start(self, request: Request, descriptors: Sequence[int]) -> int:
        """Fork a process and return its PID just before it runs its module.

        ``descriptors`` are the request's descriptors, followed by the working directory's.

        Raises:
            OSError: the fork failed, or the process exited during setup.
        """
        told = json.dumps([getattr(request, name) for name in Request.__slots__]).encode()
        answer, end = os.pipe()
        try:
            socket.send_fds(self.channel, [told], [end, *descriptors])
        finally:
            os.close(end)
        with open(answer, encoding="ascii") as lines:
            text = lines.read()
        if not text:
            raise OSError(f"could not fork {request.command}; see its standard error")
        return int(text)


def read_early(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that libraries may read at import, except thread limits of 1."""
    return {
        name: text
        for name, text in environment.items()
        if not (
            name in _READ_LATE
            or name.startswith(_READ_LATE_PREFIXES)
            or (name.endswith(_THREAD_CAP) and text == "1")
        )
    }


def is_fork_server(pid: int) -> bool:
    """Return whether a process is a fork server, or has exited and cannot be identified."""
    try:
        command = Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return True
    return not command or SERVER_MODULE.encode() in command


class ForkedPopen(subprocess.Popen[AnyStr]):
    """A ``Popen`` that forks through ``server`` if possible, and otherwise starts normally.

    A forked process inherits its resource limits, mask and niceness from the server, not from the
    caller.
    """

    server: ClassVar[ForkServer | None] = None

    def _execute_child(self, *given: Any) -> None:
        """Replace the ``fork`` and ``exec`` step. ``Popen`` does the rest."""
        told: Any = SimpleNamespace(**dict(zip(_GIVEN, given, strict=True)))
        environment = dict(os.environ if told.env is None else told.env)
        server = type(self).server
        unusual = told.executable, told.preexec_fn, told.gid, told.gids, told.uid
        if (
            server is None
            or any(one is not None for one in unusual)
            or told.shell
            or told.umask >= 0
            or not server.can_start(told.args, environment)
        ):
            super()._execute_child(*given)
            return
        theirs = told.p2cread, told.c2pwrite, told.errwrite
        standard: list[int] = [
            number if number >= 0 else usual for usual, number in enumerate(theirs)
        ]
        numbers = [0, 1, 2, *told.pass_fds]
        request = Request(
            told.args, environment, numbers, told.process_group, told.start_new_session
        )
        place = os.open(told.cwd or ".", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            self.pid = server.start(request, [*standard, *told.pass_fds, place])
        finally:
            os.close(place)
        self._child_created = True
        self._close_pipe_fds(*given[_FIRST_PIPE : _FIRST_PIPE + 6])


@contextlib.contextmanager
def fork_server(
    modules: Sequence[str], libraries: Sequence[str] = (), kinds: Sequence[str] = ()
) -> Generator[None]:
    """Run a fork server for these modules during the block, then restore the previous one.

    Args:
        modules: module names, as for ``python -m``.
        libraries: packages whose submodules are preloaded too, because they import them lazily.
        kinds: job kinds whose kernels are preloaded.
    """
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    command = [sys.executable, "-P", "-c", _SERVER_PROGRAM, str(theirs.fileno())]
    command += [*map(",".join, (modules, libraries, kinds)), " " * _ROOM_BYTES]
    caps = {f"{name}{_THREAD_CAP}": "1" for name in ("OMP", "OPENBLAS", "MKL", "NUMBA")}
    with ours, theirs:
        server = subprocess.Popen(
            command,
            env=os.environ | caps | {_ROOM: " " * _ROOM_BYTES},
            pass_fds=(theirs.fileno(),),
            process_group=0,
        )
        theirs.close()
        before = ForkedPopen.server
        ForkedPopen.server = ForkServer(ours, frozenset(modules), read_early(os.environ))
        try:
            yield
        finally:
            ForkedPopen.server = before
            ours.close()
            server.wait(END_S)
