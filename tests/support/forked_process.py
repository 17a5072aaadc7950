"""Start greedw processes by forking, which takes a tenth of the CPU time of a normal start.

``ForkedPopen`` is a ``subprocess.Popen``. The new process is a child of the caller and has its own
command line and environment, in /proc too. Only state read at import time can differ from a normal
start, so the process is started normally whenever that state might differ.

Scripts are forked only where ``SCRIPTS_VARIABLE`` is set, because they can tell the difference:
their libraries are already imported when they start.
"""

import contextlib
import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, AnyStr, ClassVar, Final

from greedw_daemon.system.parent_death import die_with_parent

SERVER_MODULE: Final = "tests.support.fork_server"

SCRIPTS_VARIABLE: Final = "PYTEST_FORK_SCRIPTS"
"""Permits forking ``python FILE``, ``python -c CODE`` and the subprocesses of greedw's commands."""

_SCRIPT_VARIABLES: Final = frozenset({"PATH", "PYTHONPATH"})
"""Variables that the supervisor sets for a script. ``forked_script`` applies ``PYTHONPATH``."""

HELPERS_VARIABLE: Final = "PYTEST_FORK_HELPERS"
"""Permits forking a daemon's helper processes, and with ``SCRIPTS_VARIABLE`` also rank 0."""

_HELPER_MODULES: Final = frozenset(
    {"greedw_cli.scripts.member_supervisor.main", "greedw_daemon.whole_runs.supervisor"}
)

_RANK_VARIABLES: Final = re.compile(
    r"(\w+_)?(RANK|WORLD_SIZE)|ROLE_NAME|(MASTER|TORCHELASTIC|TORCH_DIST)_\w+|CUDA_VISIBLE_DEVICES"
)
"""Variables that greedw sets for a rank."""

_SERVER_PROGRAM: Final = (
    f"import sys; sys.path[: not sys.flags.safe_path] = [{str(Path(__file__).parents[2])!r}];"
    f" import tests.support; del sys.path[0]; from {SERVER_MODULE} import main; main()"
)
"""The server's start-up code. The repository is on ``sys.path`` only to find this package, so that
forked processes import the installed greedw, as started processes do. It replaces the working
directory there, because scripts would inherit the flag ``-P``."""

REQUEST_BYTES_MAX: Final = 128 * 1024
"""Maximum request size. It fits in Linux's default socket buffers."""

DESCRIPTORS_MAX: Final = 64

_PADDING_VARIABLE: Final = "GREEDW_ROOM"
_PADDING_BYTES: Final = 4 * 1024
"""Padding that reserves space in /proc for a fork's longer command line and environment."""

_THREAD_CAP: Final = "_NUM_THREADS"
_RUN_TIME_VARIABLES: Final = frozenset(
    {"COLUMNS", "HOME", "LINES", "PWD", "TERM", "TMPDIR", "TORCHINDUCTOR_CACHE_DIR"}
)
"""Variables that are not read at import time, so they may differ in a forked process.

Libraries set ``TORCHINDUCTOR_CACHE_DIR`` and the ``KMP_`` variables themselves.
"""

_RUN_TIME_PREFIXES: Final = ("_GREEDW_", "GREEDW_", "KMP_", "PYTEST_", "XDG_")

_EXECUTE_CHILD_PARAMETERS: Final = (
    "args", "executable", "preexec_fn", "close_fds", "pass_fds", "cwd", "env", "startupinfo",
    "creationflags", "shell", "p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite",
    "restore_signals", "gid", "gids", "uid", "umask", "start_new_session", "process_group",
)  # fmt: skip
_FIRST_PIPE: Final = _EXECUTE_CHILD_PARAMETERS.index("p2cread")


@dataclass(frozen=True, slots=True)
class Request:
    """A fork request. ``descriptors`` are the target numbers of the descriptors sent with it."""

    command: Sequence[str]
    environment: Mapping[str, str]
    descriptors: Sequence[int]
    group: int
    """The process group, as for ``setpgid``; -1 means the parent's group."""
    is_session: bool
    dies_with_parent: bool


@dataclass(frozen=True, slots=True)
class ForkServer:
    """The connection to this process's fork server, and the server's preloaded state."""

    channel: socket.socket
    modules: frozenset[str]
    """Modules that the server can run like ``python -P -m MODULE``."""
    import_time_variables: Mapping[str, str]
    """Environment variables that may have affected the import of those modules."""
    is_single_use: bool = False

    def can_start(self, command: Sequence[str], environment: Mapping[str, str]) -> bool:
        """Return whether a forked process would behave like a normally started one."""
        changes = import_time_variables(environment).items() ^ self.import_time_variables.items()
        changed, has_scripts = {name for name, _ in changes}, SCRIPTS_VARIABLE in environment
        if has_helpers := HELPERS_VARIABLE in environment:
            changed = {name for name in changed if not _RANK_VARIABLES.fullmatch(name)}
        match command:
            case [_, "-P", "-m", "greedw_cli.scripts.supervisor.restart_tracer", *_]:
                return False  # its supervisor would warn of a process with PyTorch but no hook
            case [sys.executable, "-P", "-m", module, *_]:
                is_subprocess = has_scripts and module.startswith("greedw_cli.")
                is_helper = has_helpers and module in _HELPER_MODULES
                return (is_subprocess or is_helper or module in self.modules) and not changed
            case [sys.executable, *words] if has_scripts and script_words(words):
                return changed <= _SCRIPT_VARIABLES
            case _:
                return False

    def start(self, request: Request, descriptors: Sequence[int]) -> int:
        """Fork a process and return its PID just before it runs its module.

        ``descriptors`` are the request's descriptors, followed by the working directory's.

        Raises:
            OSError: the fork failed, or the process exited during setup.
        """
        fields = [getattr(request, name) for name in Request.__slots__]
        message = json.dumps(fields, default=os.fsdecode).encode()
        reply_fd, write_fd = os.pipe()
        try:
            socket.send_fds(self.channel, [message], [write_fd, *descriptors])
        finally:
            os.close(write_fd)
        with open(reply_fd, encoding="ascii") as lines:
            text = lines.read()
        if not text:
            raise OSError(f"could not fork {request.command}; see its standard error")
        return int(text)


def script_words(arguments: Sequence[str]) -> list[str]:
    """Return Python's arguments from the file or ``-c`` on, or none if it gets other options."""
    words = list(map(os.fsdecode, arguments))
    if words[:2] == ["-X", "faulthandler"]:
        del words[:2]
    return words if words and (words[0] == "-c" or words[0].endswith(".py")) else []


def import_time_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that libraries may read at import, except thread limits of 1."""
    return {
        name: text
        for name, text in environment.items()
        if not (
            name in _RUN_TIME_VARIABLES
            or name.startswith(_RUN_TIME_PREFIXES)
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
        self._fork_or_spawn(given)
        if self.server is not None and self.server.is_single_use:
            self.server.channel.close()
            type(self).server = None

    def _fork_or_spawn(self, given: Sequence[Any]) -> None:
        options: Any = SimpleNamespace(**dict(zip(_EXECUTE_CHILD_PARAMETERS, given, strict=True)))
        environment = dict(os.environ if options.env is None else options.env)
        server = type(self).server
        # A forked script skips the tracer of a restart, so tests of that start theirs normally.
        preparation = getattr(getattr(options.preexec_fn, "func", None), "__name__", "")
        dies_with_parent = preparation in {die_with_parent.__name__, "_prepare_command"}
        preexec_fn = None if dies_with_parent else options.preexec_fn
        unsupported = options.executable, preexec_fn, options.gid, options.gids, options.uid
        if (
            server is None
            or any(one is not None for one in unsupported)
            or options.shell
            or options.umask >= 0
            or not server.can_start(options.args, environment)
        ):
            super()._execute_child(*given)
            return
        child_fds = options.p2cread, options.c2pwrite, options.errwrite
        standard: list[int] = [
            number if number >= 0 else default for default, number in enumerate(child_fds)
        ]
        numbers = [0, 1, 2, *options.pass_fds]
        group, is_session = options.process_group, options.start_new_session
        request = Request(options.args, environment, numbers, group, is_session, dies_with_parent)
        cwd_fd = os.open(options.cwd or ".", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            self.pid = server.start(request, [*standard, *options.pass_fds, cwd_fd])
        finally:
            os.close(cwd_fd)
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
    command = [sys.executable, "-c", _SERVER_PROGRAM, str(theirs.fileno())]
    command += [*map(",".join, (modules, libraries, kinds)), " " * _PADDING_BYTES]
    caps = {f"{name}{_THREAD_CAP}": "1" for name in ("OMP", "OPENBLAS", "MKL", "NUMBA")}
    with ours, theirs:
        server = subprocess.Popen(
            command,
            env=os.environ | caps | {_PADDING_VARIABLE: " " * _PADDING_BYTES},
            pass_fds=(theirs.fileno(),),
            process_group=0,
        )
        theirs.close()
        previous = ForkedPopen.server
        ForkedPopen.server = ForkServer(ours, frozenset(modules), import_time_variables(os.environ))
        try:
            yield
        finally:
            ForkedPopen.server = previous
            ours.close()
            server.kill()  # it may still be importing
            server.wait()
