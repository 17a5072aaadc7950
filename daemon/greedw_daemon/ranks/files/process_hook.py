"""The part of ``greedw run --ranks`` inside each Python process of a rank's command."""

import errno
import fcntl
import io
import mmap
import os
import posix
import socket
import sys
import traceback
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from greedw_daemon.ranks.distributed import hooks
from greedw_daemon.ranks.files import paths
from greedw_daemon.ranks.files.environment import HOOK_MODULE, SETTINGS_FILE
from greedw_daemon.ranks.files.mirror_policy import MirrorPolicy
from greedw_daemon.ranks.files.records import HookSettings, Location, receive_frame, send_frame
from greedw_daemon.runs.hook_variables import pass_to_children, take_execution
from greedw_daemon.system.proc_files import descriptor_path
from greedw_daemon.worker.script_isolation import keep_own_gpu
from greedw_p2p.errors import DaemonError
from greedw_p2p.interception import interceptor
from greedw_p2p.interception.policy import Use
from greedw_p2p.record import unpack
from greedw_p2p.shipping.file_access import is_library_path

_RECORDED_MAX: Final = 10_000


def install() -> None:
    """Prepare this process. Python would only print an exception, and run without the hooks."""
    if (scratch := take_execution()) is None or not (scratch / SETTINGS_FILE).exists():
        return
    try:
        _RankProcess(scratch).start()
    except Exception:  # noqa: BLE001
        traceback.print_exc()
        os._exit(1)


class _RankProcess:
    """Rank 0 records the paths that it uses, and the other ranks ask their mirror for them."""

    def __init__(self, scratch: Path) -> None:
        self._scratch, self._collectives = scratch, paths.Collectives(scratch)
        self._settings = unpack((scratch / SETTINGS_FILE).read_bytes(), HookSettings)
        self._rank = self._settings.rank.rank
        self._installed = [one for one in sys.path if self._rank and paths.original(one) == one]
        self._paths, self._has_new_caches = self._shared_paths(), False
        self._record_once = lru_cache(_RECORDED_MAX)(self._record)
        self._idle: list[socket.socket] = []
        """Connections to the mirror. Threads and signal handlers each take their own."""

        self._mapped: dict[str, str] = {}
        """The signature of each file that has been mapped for writing."""

    def start(self) -> None:
        pass_to_children(self._scratch, HOOK_MODULE)
        keep_own_gpu(self._settings.gpu_variables)
        defaults = os.fsdecode(self._settings.accelerate_defaults)
        hooks.install(self._settings.rank, self._before_collective, self._collectives.end, defaults)
        if self._settings.rank.world_size == 1:
            return
        interceptor.add(MirrorPolicy(self._locate, self._settings.modules if self._rank else {}))
        sys.addaudithook(self._on_event)
        if self._rank:
            os.register_at_fork(after_in_child=self._disconnect)
            sys.path.extend(map(os.fsdecode, self._settings.import_path))

    def _shared_paths(self) -> paths.SharedPaths:
        local = str(self._scratch), os.fsdecode(self._settings.rank.state_dir), *self._installed
        return paths.SharedPaths(map(os.fsdecode, self._settings.shared), local)

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "os.putenv":
            self._has_new_caches = True
        elif event == "mmap.__new__" and arguments[2] in {mmap.ACCESS_WRITE, mmap.ACCESS_DEFAULT}:
            with suppress(OSError):
                path = posix.readlink(descriptor_path(arguments[0]))
                if path != paths.original(path) or (not self._rank and self._paths.may_share(path)):
                    self._mapped.setdefault(path, "")

    def _locate(self, given: str, use: Use) -> Location:
        if (path := paths.original(given)) == given:
            if is_library_path(path + os.sep):
                return Location()
            if self._has_new_caches:
                self._has_new_caches = False
                self._paths = self._shared_paths()
            is_setting = self._rank and "/." in path and self._paths.inner(path) == path
            if is_setting or not self._paths.may_share(path):
                return Location()
        if self._rank:
            return self._ask(bytes([use]) + os.fsencode(given))
        if use is not Use.IMPORT:
            # A search for package metadata lists all of sys.path.
            is_search = use is Use.LIST and path in sys.path and _is_in_importlib()
            self._record_once(path, Use.TEST if is_search else use)
        if use in {Use.TEST, Use.READ, Use.UPDATE}:
            path = paths.newest(self._scratch, path)
        return Location(b"" if path == given else os.fsencode(path))

    def _record(self, path: str, use: Use) -> None:
        # The scratch directory is gone if the process has outlived the run.
        with (
            suppress(FileNotFoundError),
            paths.locked_journal(self._scratch, fcntl.LOCK_SH) as file,
        ):
            file.write(bytes([use]) + os.fsencode(path) + b"\0")

    def _before_collective(self) -> None:
        for path in tuple(self._mapped):
            self._report_mapped(path)
        if self._rank and (answer := self._ask(b"")).errno:
            raise OSError(answer.errno, os.fsdecode(answer.problem))
        self._collectives.begin()

    def _report_mapped(self, path: str) -> None:
        """Writes through a mapping only change the file's time. Closing it causes an event."""
        current = paths.signature(paths.status_of(path))
        if current != self._mapped.pop(path, current):
            with suppress(OSError), io.FileIO(path, "r+") as file:
                os.fsync(file)  # the next write to each page changes the time again
        if current:
            self._mapped[path] = current

    def _ask(self, request: bytes) -> Location:
        """Send a ``Use`` and a path to the mirror, or nothing to have the changes delivered."""
        try:
            try:
                connection = self._idle.pop()
            except IndexError:
                connection = socket.socket(socket.AF_UNIX)
                connection.settimeout(None)  # a script may have set a default
                with paths.socket_path(self._scratch) as path:
                    connection.connect(path)
            send_frame(connection, request)
            answer = unpack(receive_frame(connection), Location)
        except (ConnectionError, FileNotFoundError):
            answer = Location(errno=errno.ENOTCONN, problem=b"the run has ended")
        else:
            self._idle.append(connection)
        if answer.errno == errno.ENOTCONN:  # os.path.exists would turn an OSError into False
            raise DaemonError(os.fsdecode(answer.problem))
        return answer

    def _disconnect(self) -> None:
        while self._idle:
            self._idle.pop().close()


def _is_in_importlib() -> bool:
    names = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(None))
    return any(name.endswith(("metadata", "pkg_resources", "pkgutil")) for name in names)
