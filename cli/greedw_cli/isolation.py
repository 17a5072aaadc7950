"""Run a user's program in a subprocess, where it can crash, print or exhaust memory."""

import codecs
import contextlib
import os
import selectors
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import msgspec

from greedw_daemon.configuration.settings import collect_raw_settings, read_settings
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.system.terminal_text import plain
from greedw_daemon.worker.hosting.process import ProcessExit, worker_environment
from greedw_daemon.worker.resources import resolve_threads
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.limits import MIB

_FLAGS: Final = ("-P", "-m")

_READ_BYTES: Final = 1 * MIB
"""The largest capacity of a pipe, so that one read empties it."""

_CALL_TIMEOUT_S: Final = 2.0
_POLL_S: Final = 0.05
_PARTIAL_LINE_S: Final = 1.0
"""An unfinished line, such as a progress bar, is shown at most once in this interval."""

_LINE_CHARS_MAX: Final = 65_536
"""A longer line is written in pieces."""


def daemon_environment(state_dir: Path, *, as_owner: bool = False) -> dict[str, str] | None:
    """Return the environment variables that the daemon gives to programs; None without a daemon.

    Another user's daemon must not control the environment of this user's process. In that case the
    result is also None, unless ``as_owner`` indicates that the process will run as the owner of the
    state directory.
    """
    try:
        if not as_owner and state_dir.stat().st_uid != os.geteuid():
            return None
        client = ControlClient(state_dir, _CALL_TIMEOUT_S, starting_s=0)
        return client.send(calls.GetEnvironment()).variables
    except (DaemonError, OSError):
        return None


def run_isolated(
    module: str,
    request: msgspec.Struct,
    *,
    pass_fds: Sequence[int] = (),
    owner: Path | None = None,
    state_dir: Path | None = None,
    environment: Mapping[str, str] = os.environ,
    python: str = "",
    variables: Mapping[str, bytes] | None = None,
) -> bytes:
    """Run a module that calls ``serve`` in a subprocess, and return its JSON response.

    The subprocess uses the interpreter, device and thread count that the local daemon's settings
    give to programs. Its stdout and stderr are copied to this process's stderr, without control
    characters.

    Args:
        module: the name of the module to run.
        request: the request, passed to the module as JSON.
        pass_fds: file descriptors that the subprocess inherits under the same numbers.
        owner: if the command runs as root, the subprocess runs as the owner of this path, so that
            the owner's code gains no privileges.
        state_dir: the state directory of the daemon whose settings apply; None for the default.
        environment: the daemon's environment, or a substitute for it.
        python: the interpreter of a job environment, which replaces that of the settings.
        variables: the program's variables, of which the subprocess gets the start variables.

    Raises:
        ConfigError: a setting is invalid.
        DaemonError: the subprocess cannot be started, or exited without a response.
    """
    options = {} if state_dir is None else {"state-dir": str(state_dir)}
    settings = read_settings(collect_raw_settings(options))
    resources = settings.worker_resources.with_variables(variables or {})
    if python not in {"", resources.interpreter}:
        resources = replace(resources, python=python)
    read_fd, write_fd = os.pipe()
    try:
        arguments = str(write_fd), msgspec.json.encode(request).decode(), resources.device
        process = subprocess.Popen(  # noqa: S603 - interpreter from the local settings
            [resources.interpreter, *_FLAGS, module, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            pass_fds=(write_fd, *pass_fds),
            env=worker_environment(resolve_threads(settings.threads), resources, environment),
            **_drop_privileges(owner),
        )
    except OSError as error:
        os.close(read_fd)
        os.close(write_fd)
        raise DaemonError(f"cannot start a process for the program: {error.strerror}") from error
    with process:
        try:
            os.close(write_fd)
            response = _collect(process, read_fd)
            code = process.wait()
        finally:
            os.close(read_fd)
            process.kill()
    if response:
        return response
    if code == -signal.SIGINT:
        raise KeyboardInterrupt
    raise DaemonError(
        f"the program's process {ProcessExit(code, '')}",
        hint="see its output above",
        exit_code=Exit.FAILED,
    )


def _collect(process: subprocess.Popen[Any], response_fd: int) -> bytes:
    """Relay a process's output until it exits, and return the bytes from the pipe ``response_fd``.

    Waiting for end of file could hang: orphaned children of the program keep both pipes open.
    """
    assert process.stdout is not None
    response, output = bytearray(), _OutputRelay()
    with selectors.DefaultSelector() as pipes, contextlib.closing(output):
        pipes.register(response_fd, selectors.EVENT_READ, response.extend)
        pipes.register(process.stdout, selectors.EVENT_READ, output.feed)
        has_exited = False
        while pipes.get_map() and not has_exited:
            has_exited = process.poll() is not None  # poll first, so the reads drain the pipes
            for pipe, _ in pipes.select(0 if has_exited else _POLL_S):
                if data := os.read(pipe.fd, _READ_BYTES):
                    pipe.data(data)
                else:
                    pipes.unregister(pipe.fileobj)
            output.show_partial_line()
    return bytes(response)


class _OutputRelay:
    """Copies a program's output to stderr as plain text."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")(errors="backslashreplace")
        self._line = ""
        self._written_text = ""
        self._next_write_s = time.monotonic() + _PARTIAL_LINE_S

    def feed(self, data: bytes) -> None:
        """Write the lines that these bytes complete."""
        *lines, self._line = (self._line + self._decoder.decode(data)).split("\n")
        for line in lines:
            self._show(line, end="\n")
            self._written_text, self._next_write_s = "", time.monotonic() + _PARTIAL_LINE_S
        if len(self._line) > _LINE_CHARS_MAX:
            self._show(self._line)
            self._line = self._written_text = ""

    def show_partial_line(self) -> None:
        """Write the unfinished line, at most once per ``_PARTIAL_LINE_S``."""
        if self._line and time.monotonic() >= self._next_write_s:
            self._show(self._line)
            self._next_write_s = time.monotonic() + _PARTIAL_LINE_S

    def close(self) -> None:
        """Write the last line, even if it has no newline."""
        if line := self._line + self._decoder.decode(b"", final=True):
            self._show(line, end="\n")

    def _show(self, line: str, end: str = "") -> None:
        """Write the new part of a line; if the program overwrote the line, start a new one."""
        text = plain(line)
        new = (
            text.removeprefix(self._written_text)
            if text.startswith(self._written_text)
            else f"\n{text}"
        )
        self._written_text = text
        with contextlib.suppress(OSError):  # still return the response if stderr is closed
            sys.stderr.write(new + end)
            sys.stderr.flush()


def _drop_privileges(owner: Path | None) -> dict[str, Any]:
    """Return ``Popen`` arguments that drop root privileges to a path's owner, if needed."""
    stat = None if owner is None or os.geteuid() != 0 else owner.stat()
    if stat is None or stat.st_uid == 0:
        return {}
    return {"user": stat.st_uid, "group": stat.st_gid, "extra_groups": (), "cwd": owner}


def serve(handler: Callable[[bytes], msgspec.Struct]) -> None:
    """Handle the parent command's request in the subprocess, write the response and exit."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # the parent command reports Ctrl-C
    threading.Thread(target=_exit_with_parent, args=(os.dup(0),), daemon=True).start()
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)  # as in a worker, input() gets end of file
    descriptor, request = int(sys.argv[1]), sys.argv[2].encode()
    response = handler(request)
    with open(descriptor, "wb") as response_file:
        response_file.write(msgspec.json.encode(response))
    sys.stdout.flush()
    os._exit(0)  # do not wait for threads or processes that the program left running


def configured_device() -> str:
    """Return the subprocess's PyTorch device. Call this before a program replaces ``sys.argv``."""
    return sys.argv[3]


def _exit_with_parent(pipe: int) -> None:
    while os.read(pipe, 1):
        pass
    os._exit(1)
