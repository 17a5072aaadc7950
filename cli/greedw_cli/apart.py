"""Running a user's program in a process of its own: it may crash, print, or take all memory."""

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
from pathlib import Path
from typing import Any, Final

import msgspec

from greedw_daemon.configuration.settings import read_settings, told_settings
from greedw_daemon.control.client import ControlClient
from greedw_daemon.system.terminal_text import plain
from greedw_daemon.worker.equipment import threads_of
from greedw_daemon.worker.hosting.process import ProcessEnd, worker_environment
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.limits import MIB

_FLAGS: Final = ("-P", "-m")

_READ_BYTES: Final = 1 * MIB
"""The largest capacity of a pipe, so that one read empties it."""

_ASK_S: Final = 2.0
_POLL_S: Final = 0.05
_PARTIAL_LINE_S: Final = 1.0
"""An unfinished line, such as a progress bar, is shown at most once in this interval."""

_LINE_CHARS_MAX: Final = 65_536
"""A longer line is written in pieces."""


def daemon_environment(state_dir: Path, *, as_owner: bool = False) -> dict[str, str] | None:
    """Return the environment that a job's program gets on this machine; None without a daemon.

    Another user's daemon must not choose the environment of this user's process. So that gives
    None too, unless the process is to run ``as_owner`` of the state directory.
    """
    try:
        if not as_owner and state_dir.stat().st_uid != os.geteuid():
            return None
        answer = ControlClient(state_dir, _ASK_S, starting_s=0).call("environment")
    except (DaemonError, OSError):
        return None
    return dict(answer["variables"])


def answer_of(
    module: str,
    order: msgspec.Struct,
    *,
    given: Sequence[int] = (),
    owner: Path | None = None,
    state_dir: Path | None = None,
    environment: Mapping[str, str] = os.environ,
) -> bytes:
    """Run a module that calls ``serve`` with an order, and return its answer.

    It computes where and with as many threads as this machine's daemon lets programs do it. Its
    stdout and stderr are copied to this process's stderr, without control characters.

    Args:
        module: its name.
        order: what it is to do.
        given: descriptors that it has under the same numbers.
        owner: whose file or folder this is does not get more rights by it: root's command runs the
            program as that user.
        state_dir: that of the daemon whose settings count, if not the usual one.
        environment: that of the daemon, or what stands in for it.

    Raises:
        ConfigError: a setting cannot be used.
        DaemonError: the program has ended that process.
    """
    options = {} if state_dir is None else {"state-dir": str(state_dir)}
    settings = read_settings(told_settings(options))
    equipment = settings.equipment
    answer, end = os.pipe()
    try:
        arguments = str(end), msgspec.json.encode(order).decode(), equipment.device
        process = subprocess.Popen(  # noqa: S603 - the interpreter of this machine's owner
            [equipment.interpreter, *_FLAGS, module, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            pass_fds=(end, *given),
            env=worker_environment(threads_of(settings.threads), equipment, environment),
            **_rights_of(owner),
        )
    except OSError as error:
        os.close(answer)
        os.close(end)
        raise DaemonError(f"no process can be started for the program: {error.strerror}") from error
    with process:
        try:
            os.close(end)
            found = _collect(process, answer)
            code = process.wait()
        finally:
            os.close(answer)
            process.kill()
    if found:
        return found
    if code == -signal.SIGINT:
        raise KeyboardInterrupt
    raise DaemonError(
        f"the program's process {ProcessEnd(code, '')}",
        hint="what it said is above",
        exit_code=Exit.FAILED,
    )


def _collect(process: subprocess.Popen[Any], answer: int) -> bytes:
    """Relay a process's output until it exits, and return the bytes from the pipe ``answer``.

    End of file is not enough: children that the program leaves behind keep both pipes open.
    """
    assert process.stdout is not None
    found, output = bytearray(), _OutputRelay()
    with selectors.DefaultSelector() as pipes, contextlib.closing(output):
        pipes.register(answer, selectors.EVENT_READ, found.extend)
        pipes.register(process.stdout, selectors.EVENT_READ, output.feed)
        has_exited = False
        while pipes.get_map() and not has_exited:
            has_exited = process.poll() is not None  # before the reads, which then get the rest
            for pipe, _ in pipes.select(0 if has_exited else _POLL_S):
                if data := os.read(pipe.fd, _READ_BYTES):
                    pipe.data(data)
                else:
                    pipes.unregister(pipe.fileobj)
            output.show_partial_line()
    return bytes(found)


class _OutputRelay:
    """Copies a program's output to stderr as plain text."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")(errors="backslashreplace")
        self._line = ""
        self._shown = ""
        self._due_s = time.monotonic() + _PARTIAL_LINE_S

    def feed(self, data: bytes) -> None:
        """Write the lines that these bytes complete."""
        *lines, self._line = (self._line + self._decoder.decode(data)).split("\n")
        for line in lines:
            self._show(line, end="\n")
            self._shown, self._due_s = "", time.monotonic() + _PARTIAL_LINE_S
        if len(self._line) > _LINE_CHARS_MAX:
            self._show(self._line)
            self._line = self._shown = ""

    def show_partial_line(self) -> None:
        """Write the unfinished line, if it is due."""
        if self._line and time.monotonic() >= self._due_s:
            self._show(self._line)
            self._due_s = time.monotonic() + _PARTIAL_LINE_S

    def close(self) -> None:
        """Write the last line, even if it has no newline."""
        if line := self._line + self._decoder.decode(b"", final=True):
            self._show(line, end="\n")

    def _show(self, line: str, end: str = "") -> None:
        """Write the new part of a line; a line that was overwritten starts on the next one."""
        text = plain(line)
        new = text.removeprefix(self._shown) if text.startswith(self._shown) else f"\n{text}"
        self._shown = text
        with contextlib.suppress(OSError):  # a closed stderr must not cost the answer
            sys.stderr.write(new + end)
            sys.stderr.flush()


def _rights_of(owner: Path | None) -> dict[str, Any]:
    """Return what makes a process one of the user that a path belongs to, where that is needed."""
    found = None if owner is None or os.geteuid() != 0 else owner.stat()
    if found is None or found.st_uid == 0:
        return {}
    return {"user": found.st_uid, "group": found.st_gid, "extra_groups": (), "cwd": owner}


def serve(work: Callable[[bytes], msgspec.Struct]) -> None:
    """Do what the command asks for, answer, and end."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C is for the command to tell of
    threading.Thread(target=_end_with_the_command, args=(os.dup(0),), daemon=True).start()
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)  # as in a worker, input() finds nothing
    # Not at the top: it brings numpy, which the command itself does without.
    from greedw_p2p.programs.machine import HERE  # noqa: PLC0415

    descriptor, order, HERE.device = int(sys.argv[1]), sys.argv[2].encode(), sys.argv[3]
    found = work(order)
    with open(descriptor, "wb") as answer:
        answer.write(msgspec.json.encode(found))
    sys.stdout.flush()
    os._exit(0)  # whatever threads and processes the program has left


def _end_with_the_command(pipe: int) -> None:
    while os.read(pipe, 1):
        pass
    os._exit(1)
