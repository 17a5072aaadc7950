"""Processes of ours that are forked instead of started: they cost a tenth of the processor time.

``ForkedPopen`` is a ``subprocess.Popen``, and the process is a child of the one that asks, with its
own command line and environment, in /proc as well. Only what is read while modules load would not
be as after a true start; so where that could differ, there is one.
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
"""A packet of this size passes with the limits that Linux has for buffers."""

DESCRIPTORS_MAX: Final = 64
END_S: Final = 10.0

_ROOM: Final = "GREEDW_ROOM"
_ROOM_BYTES: Final = 4 * 1024
"""How much longer the command line and the environment of a forked process may be, to be shown."""

_THREAD_CAP: Final = "_NUM_THREADS"
_READ_LATE: Final = frozenset(
    {"COLUMNS", "HOME", "KMP_DUPLICATE_LIB_OK", "LINES", "PWD", "TERM", "TMPDIR"}
)
"""Where they differ, a process that was forked is as good. numba itself sets the one of KMP."""

_READ_LATE_PREFIXES: Final = ("GREEDW_", "PYTEST_", "XDG_")

_GIVEN: Final = (
    "args", "executable", "preexec_fn", "close_fds", "pass_fds", "cwd", "env", "startupinfo",
    "creationflags", "shell", "p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite",
    "restore_signals", "gid", "gids", "uid", "umask", "start_new_session", "process_group",
)  # fmt: skip
_FIRST_PIPE: Final = _GIVEN.index("p2cread")


@dataclass(frozen=True, slots=True)
class Request:
    """What a process is to be: ``descriptors`` are its numbers for those that come along."""

    command: Sequence[str]
    environment: Mapping[str, str]
    descriptors: Sequence[int]
    group: int
    """As for ``setpgid``; -1 for that of the parent."""
    is_session: bool


@dataclass(frozen=True, slots=True)
class ForkServer:
    """The way to this process's fork server, and what that has loaded."""

    channel: socket.socket
    modules: frozenset[str]
    """Those that it can run as ``python -P -m MODULE`` does."""
    read_early: Mapping[str, str]
    """Variables that may have had an influence when it loaded them."""

    def can_start(self, command: Sequence[str], environment: Mapping[str, str]) -> bool:
        """Tell whether a forked process would do the same as one that is started."""
        start = [sys.executable, "-P", "-m"]
        is_loaded = list(command[:3]) == start and command[3] in self.modules
        return is_loaded and read_early(environment) == self.read_early

    def start(self, request: Request, descriptors: Sequence[int]) -> int:
        """Return the id of the new process, which is about to run its module.

        ``descriptors`` are those of the request, and that of the working directory.

        Raises:
            OSError: there is none, or it has ended already.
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
            raise OSError(f"no process was forked for {request.command}: see what it printed")
        return int(text)


def read_early(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that libraries may read while they load, but for caps of one thread."""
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
    """Tell whether a process is one; also where it has ended, and nothing is known of it."""
    try:
        command = Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return True
    return not command or SERVER_MODULE.encode() in command


class ForkedPopen(subprocess.Popen[AnyStr]):
    """Forks a process where ``server`` can do it, and starts it like any other where not.

    Limits, mask and niceness are those of the server, not of the process that asks.
    """

    server: ClassVar[ForkServer | None] = None

    def _execute_child(self, *given: Any) -> None:
        """Take the place of ``fork`` and ``exec``; Popen itself does all the rest."""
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
    """Let this process fork for a while what runs these modules, and after it what it could before.

    Args:
        modules: their names, as after ``python -m``.
        libraries: packages to load whole, as they would load parts of themselves late.
        kinds: kinds of jobs of which the kernels are loaded as well.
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
