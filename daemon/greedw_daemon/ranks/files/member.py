"""Runs the command of a rank above 0, and serves its file operations.

The daemon starts ``python -m greedw_daemon.ranks.files.member DIRECTORY SCRATCH`` in a new session,
with the ``RankSettings`` on standard input. The exit status is the command's.
"""

import errno
import os
import resource
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from greedw_daemon.ranks.connection import RankConnection
from greedw_daemon.ranks.files.access import OUTSIDE, PRIVATE
from greedw_daemon.ranks.files.environment import kill_command
from greedw_daemon.ranks.files.locator import Locator
from greedw_daemon.ranks.files.member_command import MemberCommand
from greedw_daemon.ranks.files.mirror import Mirror
from greedw_daemon.ranks.files.paths import socket_path
from greedw_daemon.ranks.files.records import Location, receive_frame, send_frame
from greedw_daemon.ranks.files.transfers import Origin
from greedw_daemon.ranks.protocol import RankSettings
from greedw_daemon.system.parent_death import die_with_parent
from greedw_daemon.worker.child_processes import clean_up_at_exit
from greedw_p2p.errors import DaemonError, GreedwError
from greedw_p2p.interception.policy import Use
from greedw_p2p.program_errors import format_names
from greedw_p2p.record import pack
from greedw_p2p.shipping.packages import check_installed

_EXCHANGE_INTERVAL_S: Final = 1.0
"""Changes also travel without a collective, for scripts that wait for a file to appear."""


class _Member:
    def __init__(
        self, directory: Path, scratch: Path, settings: RankSettings, daemon: RankConnection
    ) -> None:
        self._scratch, self._settings, self._daemon = scratch, settings, daemon
        self._command = MemberCommand(directory, scratch)
        self._mirror = Mirror(scratch, Origin(daemon.ask_origin))
        self._locator = Locator(self._mirror, self._command.shared, self._command.home)
        self._has_reported_refusal = False

    def run(self) -> int:
        """Return the command's status, after delivering its files."""
        command, listener = self._command, socket.socket(socket.AF_UNIX)
        command.fill(self._mirror)
        with socket_path(self._scratch) as path:
            listener.bind(path)
        listener.listen()
        environment = command.environment(self._settings)
        process = subprocess.Popen(  # noqa: S603 - the job's command
            command.arguments(), cwd=command.working, env=environment, stdin=subprocess.DEVNULL
        )
        signal.signal(signal.SIGTERM, lambda _number, _frame: None)  # the whole group gets it
        threading.Thread(target=self._accept, args=(listener,), daemon=True).start()
        threading.Thread(target=self._exchange, daemon=True).start()
        status = process.wait()
        kill_command(self._scratch)
        self._locator.lock.acquire()  # the other threads must not use the connection again
        try:
            self._deliver(is_last=True)
            self._report_local_files()
        except (OSError, DaemonError) as error:
            if status == 0:
                raise
            sys.stderr.write(f"greedw: {error}\n")
        return status

    def _accept(self, listener: socket.socket) -> None:
        while True:
            threading.Thread(target=self._serve, args=listener.accept()[:1], daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with connection, suppress(ConnectionError):
            while True:
                send_frame(connection, pack(self._answer(receive_frame(connection))))

    def _answer(self, request: bytes) -> Location:
        try:
            with self._locator.lock:
                if request:
                    return self._locate(os.fsdecode(request[1:]), Use(request[0]))
                self._deliver()
        except OSError as error:
            return Location(
                errno=error.errno or errno.EIO, problem=os.fsencode(str(error.strerror))
            )
        except GreedwError as error:
            return Location(errno=errno.ENOTCONN, problem=os.fsencode(str(error)))
        return Location()

    def _locate(self, path: str, use: Use) -> Location:
        try:
            return self._locator.locate(path, use)
        finally:
            # Many data sets skip a missing sample, and the user sees only rank 0's output.
            if self._locator.withheld and not self._has_reported_refusal:
                self._has_reported_refusal = True
                text = f"warning: rank {self._settings.rank} cannot read {self._locator.withheld}"
                self._daemon.notify(_printable(f"{text}: {OUTSIDE}"))

    def _exchange(self) -> None:
        while True:
            time.sleep(_EXCHANGE_INTERVAL_S)
            with self._locator.lock, suppress(OSError, GreedwError):  # a collective reports it
                self._mirror.refresh()
                self._mirror.deliver(_EXCHANGE_INTERVAL_S)

    def _deliver(self, *, is_last: bool = False) -> None:
        try:
            self._mirror.deliver(is_last=is_last)
        except OSError as error:
            raise _undelivered(error.errno, error.filename, error.strerror) from error
        for path, reason in self._mirror.refused.items():
            if reason != PRIVATE and is_last:
                raise _undelivered(errno.EACCES, path, reason)

    def _report_local_files(self) -> None:
        mirror = self._mirror
        private = (one for one in (*mirror.refused, *mirror.links) if not mirror.entry(one))
        if names := sorted({*private, *filter(os.path.exists, self._locator.local_outputs)}):
            self._daemon.notify(
                _printable(
                    "note: the other ranks' hidden files, credentials, symbolic links and "
                    f"temporary files are not collected: {format_names(names)}"
                )
            )


def _undelivered(code: int | None, path: str, reason: str | None) -> OSError:
    return OSError(code, f"{path} cannot be stored on the machine of rank 0: {reason}")


def _printable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


def main() -> None:
    """Run the rank that the arguments and standard input describe."""
    directory, scratch = (Path(os.path.realpath(one)) for one in sys.argv[1:])

    def abandon(*_: object) -> None:
        kill_command(scratch)
        os._exit(1)

    signal.signal(signal.SIGHUP, abandon)
    die_with_parent(os.getppid(), signal.SIGHUP)
    _cleaner = clean_up_at_exit()
    settings = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=RankSettings)
    machine, status = settings.machines[settings.rank], 1
    try:
        daemon = RankConnection(settings)
        try:
            if differences := check_installed(directory):
                daemon.notify(f"warning: {machine} {differences}")
            status = _Member(directory, scratch, settings, daemon).run()
        except (OSError, GreedwError) as error:
            if isinstance(error, DaemonError):
                raise
            daemon.refuse(_printable(str(error)), _printable(getattr(error, "hint", "")))
    except DaemonError as error:
        sys.stderr.write(f"greedw: {error}\n")
    if status < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        with suppress(OSError):  # SIGKILL has no handler
            signal.signal(-status, signal.SIG_DFL)
        signal.raise_signal(-status)
    sys.exit(status)


if __name__ == "__main__":
    main()
