"""A process that has loaded our code and forks on request; see ``forked_process``.

Theory of operation. It has a single thread, so that a fork is a whole copy of it. It does not fork
children but siblings (CLONE_PARENT): the process that asks is their parent, which gets their exit
codes and whose death they notice. Each of them has, before it runs anything, a fork server of its
own, forked as well: a daemon asks that one for its workers.
"""

import atexit
import ctypes
import gc
import importlib
import json
import os
import pkgutil
import signal
import socket
import subprocess
import sys
import threading
import traceback
from collections.abc import Iterable, Sequence
from dataclasses import replace
from fcntl import F_DUPFD_CLOEXEC, fcntl
from io import TextIOWrapper
from pathlib import Path
from types import ModuleType
from typing import IO, Any, Final, NoReturn

from tests.support.forked_process import (
    DESCRIPTORS_MAX,
    REQUEST_BYTES_MAX,
    SERVER_MODULE,
    ForkedPopen,
    ForkServer,
    Request,
    read_early,
)

_CLONE: Final = {"x86_64": 56, "aarch64": 220}
_CLONE_PARENT: Final = 0x8000

_ARGUMENTS: Final = 45
_ENVIRONMENT: Final = 47
"""Where /proc/self/stat says where they are in memory, counted after the program's name."""

_DESCRIPTORS: Final = 1024
"""More than a process has open that has just begun."""

_CANNOT_FLUSH: Final = 120
"""Python's own exit code for that."""


def main() -> None:
    """Load what was named, and serve the process that started this one until it ends."""
    channel, modules, libraries, kinds = sys.argv[1:5]
    names = modules.split(",")
    for name in (*names, *filter(None, libraries.split(","))):
        _load_all(name)
    for name in names:
        _load_main(name)
    if kinds:
        importlib.import_module("greedw_daemon.warming").warm(kinds.split(","))
    gc.collect()
    gc.freeze()  # or each process would copy all of it at its first collection
    asked = socket.socket(fileno=int(channel))
    _serve(ForkServer(asked, frozenset(names), read_early(os.environ)))


def _serve(server: ForkServer) -> None:
    while True:
        told, descriptors, _, _ = socket.recv_fds(
            server.channel, REQUEST_BYTES_MAX, DESCRIPTORS_MAX
        )
        if not told:
            return
        if _fork_sibling() == 0:
            _become(Request(*json.loads(told)), server, descriptors)
        for descriptor in descriptors:
            os.close(descriptor)


def _fork_sibling() -> int:
    """Fork as ``os.fork`` does, but a child of this process's parent; -1 where that fails."""
    number = ctypes.c_long(_CLONE[os.uname().machine])
    flags = ctypes.c_long(_CLONE_PARENT | signal.SIGCHLD)
    ctypes.pythonapi.PyOS_BeforeFork()
    # Not by way of CDLL, which lets go of the interpreter meanwhile.
    pid = int(ctypes.PyDLL(None).syscall(number, flags, *[ctypes.c_long(0)] * 4))
    if pid == 0:
        ctypes.pythonapi.PyOS_AfterFork_Child()
    else:
        ctypes.pythonapi.PyOS_AfterFork_Parent()
    return pid


def _become(request: Request, server: ForkServer, descriptors: Sequence[int]) -> NoReturn:
    """Be the process that was asked for, from its first moment to its end."""
    try:
        if request.is_session:
            os.setsid()
        else:
            os.setpgid(0, os.getpgid(os.getppid()) if request.group < 0 else request.group)
        server.channel.close()
        answer = _place(descriptors, request.descriptors)
        os.environ.clear()
        os.environ.update(request.environment)
        _show(_ENVIRONMENT, (f"{name}={text}" for name, text in request.environment.items()))
        _fork_own_server(server)
        _open_streams()
        module = _load_main(request.command[3])
        sys.orig_argv[:] = request.command
        sys.argv[:] = [str(module.__file__), *request.command[4:]]
        # Whoever finds it by its command line may kill it at once: then it has answered already.
        os.write(answer, str(os.getpid()).encode())
        _show(_ARGUMENTS, request.command)
        os.close(answer)
    except BaseException:  # noqa: BLE001 - two processes must never return from one fork
        traceback.print_exc()
        os._exit(1)
    _run(module)


def _place(descriptors: Sequence[int], wanted: Sequence[int]) -> int:
    """Have what came along under the numbers that are wanted, and nothing else open.

    The first one is returned, under some number; the last one is the working directory.
    """
    above = max(*descriptors, *wanted) + 1
    answer, *given, place = [fcntl(one, F_DUPFD_CLOEXEC, above) for one in descriptors]
    os.fchdir(place)
    os.closerange(3, above)
    for descriptor, number in zip(given, wanted, strict=True):
        os.dup2(descriptor, number)
    os.closerange(answer + 1, place + 1)
    return answer


def _show(what: int, texts: Iterable[str]) -> None:
    """Let /proc tell these texts: a fork is shown with what its first ancestor was started with.

    What is left of the room is one more text, of blanks: as thousands of empty ones it would keep
    busy whoever looks for a daemon.
    """
    fields = Path("/proc/self/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
    begin, end = int(fields[what]), int(fields[what + 1])
    shown = b"".join(os.fsencode(text) + b"\0" for text in texts)
    ctypes.memmove(begin, shown[: end - begin - 1].ljust(end - begin - 1), end - begin - 1)


def _fork_own_server(server: ForkServer) -> None:
    """Let this process fork others as well, from what it is now."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    _show(_ARGUMENTS, [sys.executable, "-P", "-m", SERVER_MODULE])
    if os.fork() == 0:
        os.setpgid(0, 0)
        nothing = os.open(os.devnull, os.O_RDWR)
        for number in (0, 1, 2):
            os.dup2(nothing, number)
        os.closerange(3, theirs.fileno())
        os.closerange(theirs.fileno() + 1, _DESCRIPTORS)
        _serve(replace(server, channel=theirs))
        os._exit(0)
    theirs.close()
    ForkedPopen.server = replace(server, channel=ours)
    subprocess.Popen = ForkedPopen


def _open_streams() -> None:
    """Open the standard streams as Python does for what they lead to now."""
    is_direct = bool(os.environ.get("PYTHONUNBUFFERED"))
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        usual = getattr(sys, f"__{name}__")
        stream: IO[Any]
        if number and is_direct:
            raw = open(number, "wb", buffering=0, closefd=False)  # noqa: SIM115 - for good
            stream = TextIOWrapper(raw, usual.encoding, usual.errors, write_through=True)
        else:
            mode, buffering = "w" if number else "r", 1 if name == "stderr" else -1
            stream = open(  # noqa: SIM115
                number, mode, buffering, usual.encoding, usual.errors, closefd=False
            )
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _load_all(name: str) -> None:
    """Load a module, and of a package all modules in it."""
    folders = getattr(importlib.import_module(name), "__path__", ())
    for found in pkgutil.iter_modules(folders):
        if not found.name.startswith("__"):
            importlib.import_module(f"{name}.{found.name}")


def _load_main(name: str) -> ModuleType:
    """Return the module that ``python -m`` runs, which has a ``main``."""
    is_package = hasattr(sys.modules[name], "__path__")
    return importlib.import_module(f"{name}.__main__" if is_package else name)


def _run(module: ModuleType) -> NoReturn:
    """Run a program and end as Python does; only that it frees no memory, which takes it long."""
    code: object = 0
    try:
        module.main()
    except SystemExit as end:
        code = end.code
    except BaseException:  # noqa: BLE001
        traceback.print_exc()
        code = 1
    if not isinstance(code, int | None):
        sys.stderr.write(f"{code}\n")
        code = 1
    threading._shutdown()  # joins threads
    atexit._run_exitfuncs()
    try:
        sys.stdout.flush()
    except OSError:
        code = _CANNOT_FLUSH
    os._exit(code or 0)
