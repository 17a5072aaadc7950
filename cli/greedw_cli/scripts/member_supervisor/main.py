"""Runs the command of a rank above 0, and serves its file operations.

The daemon starts ``python -m greedw_cli.scripts.member_supervisor.main DIRECTORY SCRATCH`` in a new
session, with the ``RankSettings`` on standard input. The exit status is the command's.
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

from greedw_cli.scripts.member_supervisor.locator import Locator
from greedw_cli.scripts.member_supervisor.member_command import MemberCommand
from greedw_cli.scripts.member_supervisor.mirror import Mirror
from greedw_cli.scripts.member_supervisor.mirror_locks import MirrorLocks
from greedw_cli.scripts.member_supervisor.native_reads import ErrorTail, native_remedy
from greedw_cli.scripts.rank_files import process_records, records
from greedw_cli.scripts.rank_files.homes import HomeComparison
from greedw_cli.scripts.rank_files.member_credentials import remove_credentials
from greedw_cli.scripts.rank_files.paths import (
    PrivatePathError,
    original,
    printable,
    socket_path,
)
from greedw_cli.scripts.rank_files.process_records import Location, receive_frame, send_frame
from greedw_cli.scripts.rank_files.repeated_work import FILES_MIN
from greedw_cli.scripts.rank_files.transfers import Origin
from greedw_cli.scripts.rank_start.environment import kill_command
from greedw_cli.scripts.rank_start.orders import LaunchFiles, LaunchOrder
from greedw_daemon.ranks.connection import RankConnection
from greedw_daemon.ranks.protocol import RankSettings
from greedw_daemon.runs.termination import Termination
from greedw_daemon.system.parent_death import die_with_parent
from greedw_daemon.worker.process.child_processes import clean_up_at_exit
from greedw_p2p.compute.program_errors import format_names
from greedw_p2p.compute.shipping.packages import check_installed
from greedw_p2p.errors import DaemonError, GreedwError
from greedw_p2p.record import pack

_EXCHANGE_INTERVAL_S: Final = 1.0
"""Changes also travel without a collective, for scripts that wait for a file to appear."""

_SETTLE_INTERVAL_S: Final = 0.05
"""The delay with which other ranks get a lock that has ended through ``close`` or an exit."""

_ORDER_INTERVAL_S: Final = 0.2
_FOLLOWER_MODULE: Final = "greedw_cli.scripts.rank_process.launching.follower"

_DECODER: "msgspec.msgpack.Decoder[process_records.ProcessRequest]" = msgspec.msgpack.Decoder(
    process_records.ProcessRequest
)


class _Member:
    def __init__(
        self, directory: Path, scratch: Path, settings: RankSettings, daemon: RankConnection
    ) -> None:
        self._scratch, self._settings, self._daemon = scratch, settings, daemon
        self._command = MemberCommand(directory, scratch)
        self._origin = Origin(daemon.ask_origin)
        self._mirror = Mirror(scratch, self._origin)
        self._locks = MirrorLocks(self._mirror, self._origin)
        self._home = HomeComparison(self._origin, self._mirror.collectives)
        self._locator = Locator(self._mirror, self._command.shared, self._command.home)
        self._errors: ErrorTail | None = None
        self._termination: Termination | None = None
        self._reported: set[bool] = set()
        """The kinds of withheld paths that have been reported, by whether they are private."""

    def run(self) -> int:
        """Return the command's status, after delivering its files."""
        command, listener = self._command, socket.socket(socket.AF_UNIX)
        command.fill(self._mirror)
        with socket_path(self._scratch) as path:
            listener.bind(path)
        listener.listen()
        environment = command.environment(self._settings)
        signal.signal(signal.SIGTERM, lambda _number, _frame: self._terminate())
        threading.Thread(target=self._accept, args=(listener,), daemon=True).start()
        threading.Thread(target=self._exchange, daemon=True).start()
        status = self._follow_orders(environment)
        kill_command(self._scratch)
        remove_credentials(self._scratch)
        errors = self._errors.finish() if self._errors else ""
        self._locator.lock.acquire()  # the other threads must not use the connection again
        try:
            try:
                self._deliver(is_last=True)
            finally:
                self._locks.release_all()
            self._report_local_files()
            if status and not self._reported:  # a withheld file has its own remedy
                self._explain(errors)
        except (OSError, DaemonError) as error:
            if status == 0:
                raise
            sys.stderr.write(f"greedw: {error}\n")
        return status

    def _terminate(self) -> None:
        """End the command. Its other processes keep their grace period if its launcher exits."""
        self._termination = self._termination or Termination(self._scratch)
        self._termination.finish()

    def _follow_orders(self, environment: dict[str, str]) -> int:
        """Run the launches of a script on rank 0, or the command itself, and return the status."""
        follower = [sys.executable, "-P", "-m", _FOLLOWER_MODULE, str(self._scratch)]
        while (order := self._next_order()) is LaunchOrder.LAUNCH:
            if status := self._call(follower, environment):
                return status
        if order is LaunchOrder.EXIT:
            return 0
        return self._call(self._command.arguments(), environment)

    def _next_order(self) -> LaunchOrder:
        """Wait for rank 0. The request fails once the run has ended."""
        if self._command.launches is None:
            return LaunchOrder.RUN_AS_RANK
        files = LaunchFiles(self._scratch)
        request = records.NextOrder(b"/", len(files.orders()))
        with self._locator.lock:
            while not (data := self._origin.call(request).data):
                self._locator.lock.wait(_ORDER_INTERVAL_S)
        order = LaunchOrder(data[0])
        files.add(order)
        return order

    def _call(self, words: list[str], environment: dict[str, str]) -> int:
        process = subprocess.Popen(  # noqa: S603 - the job's command
            words,
            cwd=self._command.working,
            env=environment,
            stdin=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
        )
        assert process.stderr is not None, "the errors go to a pipe"
        self._errors = ErrorTail(process.stderr)
        return process.wait()

    def _explain(self, errors: str) -> None:
        working = self._command.working
        with suppress(OSError):  # a word of the errors is no valid path
            if remedy := native_remedy(errors, self._locator.tested, self._mirror, working):
                sys.stderr.write(f"greedw: {remedy}\n")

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
                return self._perform(_DECODER.decode(request))
        except OSError as error:
            return Location(
                errno=error.errno or errno.EIO, problem=os.fsencode(str(error.strerror))
            )
        except GreedwError as error:
            return Location(errno=errno.ENOTCONN, problem=os.fsencode(str(error)))

    def _perform(self, request: process_records.ProcessRequest) -> Location:
        answer = Location()
        match request:
            case process_records.Locate():
                try:
                    answer = self._locator.locate(request)
                finally:
                    self._report_withheld()
            case process_records.RecordRename(path, target):
                self._mirror.record_rename(os.fsdecode(path), os.fsdecode(target))
            case process_records.BeginCollective():
                self._deliver()
                self._locks.settle()
                count, self._mirror.delivered_files = self._mirror.delivered_files, 0
                has_open_files = self._mirror.has_open_files()
                answer = Location(has_open_files=has_open_files, has_work=count >= FILES_MIN)
            case process_records.CheckWork():
                answer = Location(problem=os.fsencode(self._repeated_work()))
            case process_records.CheckHome():
                origin_path = self._locator.origin_path(os.fsdecode(request.path))
                answer = Location(differs=self._home.differs(origin_path, request))
            case process_records.UpdateOpenFiles():
                suspects = self._mirror.update_open_files()
                answer = Location(suspects=tuple(map(os.fsencode, suspects)))
            case process_records.AcquireLock():
                answer = self._acquire(request)
            case process_records.SettleLocks():
                self._locks.settle()
        return answer

    def _repeated_work(self) -> str:
        """Return the error for repeated work, or an empty text."""
        reply = self._origin.call(records.CompareWork(b"/"))
        if path := os.fsdecode(reply.data):
            return (
                f"it has repeated work of rank 0 with another result, so {path} is a mixture of "
                "the files of both"
            )
        return ""

    def _acquire(self, request: process_records.AcquireLock) -> Location:
        """A lock stays on this machine if its file does."""
        path = self._locator.origin_path(given := os.fsdecode(request.path))
        if original(given) != given or given in self._locator.local_outputs:
            with suppress(PermissionError):
                return Location(kept_locks=self._locks.acquire(path, request))
        return Location()

    def _report_withheld(self) -> None:
        """End the run, because many data sets would skip a missing sample."""
        while self._locator.withheld:
            path, reply = self._locator.withheld.popitem()
            if reply.is_private not in self._reported:
                self._reported.add(reply.is_private)
                reason = os.fsdecode(reply.problem)
                text = f"rank {self._settings.rank} cannot read {path}: {reason}"
                self._daemon.refuse(printable(text))

    def _exchange(self) -> None:
        due_s = time.monotonic() + _EXCHANGE_INTERVAL_S
        while True:
            time.sleep(_SETTLE_INTERVAL_S)
            with self._locator.lock, suppress(OSError, GreedwError):  # a collective reports it
                self._locks.settle()
                if time.monotonic() > due_s:
                    due_s = time.monotonic() + _EXCHANGE_INTERVAL_S
                    self._mirror.refresh()
                    if self._mirror.has_due_change(_EXCHANGE_INTERVAL_S):
                        self._mirror.deliver()

    def _deliver(self, *, is_last: bool = False) -> None:
        try:
            self._mirror.deliver(is_last=is_last)
        except OSError as error:
            raise _undelivered(error.errno, error.filename, error.strerror) from error
        for path, refusal in self._mirror.refused.items():
            if not isinstance(refusal, PrivatePathError) and is_last:
                raise _undelivered(errno.EACCES, path, refusal.strerror)

    def _report_local_files(self) -> None:
        mirror = self._mirror
        private = (one for one in mirror.refused if not mirror.entry(one))
        if names := sorted({*private, *filter(os.path.exists, self._locator.local_outputs)}):
            self._daemon.notify(
                printable(
                    "note: the other ranks' hidden files, credentials, links to them and "
                    f"temporary files are not collected: {format_names(names)}"
                )
            )


def _undelivered(code: int | None, path: str, reason: str | None) -> OSError:
    return OSError(code, f"{path} cannot be stored on the machine of rank 0: {reason}")


def main() -> None:
    """Run the rank that the arguments and standard input describe."""
    directory, scratch = (Path(os.path.realpath(one)) for one in sys.argv[1:])

    def abandon(*_: object) -> None:
        kill_command(scratch)
        remove_credentials(scratch)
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
            daemon.refuse(printable(str(error)), printable(getattr(error, "hint", "")))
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
