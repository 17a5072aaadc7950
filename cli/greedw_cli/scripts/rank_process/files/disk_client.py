"""The shared disk inside one Python process of a rank.

Rank 0 records the paths that it uses in a journal, and the other ranks ask their mirror for them.
A process asks the origin's server itself only about files that may have a conflict.
"""

import errno
import mmap
import os
import posix
import socket
import stat
import sys
import traceback
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from fcntl import F_GETFL, LOCK_SH, fcntl
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, NoReturn

from greedw_cli.scripts.rank_files import homes, paths, process_records, records
from greedw_cli.scripts.rank_files.batches import await_batches
from greedw_cli.scripts.rank_files.conflicts import CONFLICT_HINT, REMOVAL_HINT, RENAME_HINT
from greedw_cli.scripts.rank_files.member_credentials import record_setting
from greedw_cli.scripts.rank_files.process_records import Location, receive_frame, send_frame
from greedw_cli.scripts.rank_files.repeated_work import ONCE_HINT
from greedw_cli.scripts.rank_files.transfers import Origin
from greedw_cli.scripts.rank_start.start_records import HookSettings
from greedw_daemon.ranks.connection import RankConnection
from greedw_daemon.system.file_locks import FileLock
from greedw_daemon.system.proc_files import descriptor_path, open_files
from greedw_p2p.compute.interception.policy import Use
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES, is_library_path
from greedw_p2p.errors import DaemonError
from greedw_p2p.record import pack, unpack

_RECORDED_MAX: Final = 10_000
_PREPARING: Final = frozenset({"makedirs", "mkdir", "realpath", "resolve"})
"""The functions of the standard library whose tests of a path do not reach their caller."""


class DiskClient:
    """Serves the mirror's policy, the lock functions and the collectives of a process."""

    def __init__(self, scratch: Path, settings: HookSettings) -> None:
        self._scratch, self._settings, self._rank = scratch, settings, settings.rank.rank
        self._collectives = paths.Collectives(scratch)
        self._installed = [one for one in sys.path if self._rank and paths.original(one) == one]
        self._library_parents = _library_parents(self._installed)
        self._paths, self._has_new_caches = self._shared_paths(), False
        self._record_once = lru_cache(_RECORDED_MAX)(self._record)
        self._idle: list[socket.socket] = []
        """Connections to the mirror. Threads and signal handlers each take their own."""

        self._mapped: dict[str, str] = {}
        """The signature of each file that has been mapped for writing."""

        self._rewritten: set[str] = set()
        """The files that were truncated when they were last opened, as logs with ``w+`` are."""

        self._delivery = Location()
        """The mirror's answer at the start of the last collective."""

        os.register_at_fork(after_in_child=self._disconnect)

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Handle an audit event."""
        if event == "os.putenv":
            self._has_new_caches = True
        elif event == "mmap.__new__" and arguments[2] in {mmap.ACCESS_WRITE, mmap.ACCESS_DEFAULT}:
            with suppress(OSError):
                path = posix.readlink(descriptor_path(arguments[0]))
                if path != paths.original(path) or (not self._rank and self._paths.may_share(path)):
                    self._mapped.setdefault(path, "")

    # -- paths ------------------------------------------------------------------------------------

    def locate(
        self, given: str, use: Use, *, follows: bool = True, link: str = "", is_hard: bool = False
    ) -> Location:
        """Prepare an operation on an absolute path. The keywords are those of ``Locate``."""
        if use is Use.TEST and not follows and given in self._library_parents:
            return Location()
        if not self.is_shared(given):
            if Use.TEST <= use <= Use.READ_ALL:
                self._check_home(given, use)
            elif self._rank and Use.MOVE <= use <= Use.CREATE:
                record_setting(given, self._scratch)
            return Location()
        path = paths.original(given)
        if use is Use.REPLACE:
            self._rewritten.add(path)
        elif use in {Use.READ, Use.UPDATE, Use.APPEND}:
            self._rewritten.discard(path)
        # A search for package metadata lists all of sys.path.
        is_search = use is Use.LIST and path in sys.path and _is_in_importlib()
        if self._rank:
            use = Use.IMPORT if is_search else Use.CREATE if link else use
            name, target = os.fsencode(given), os.fsencode(link)
            return self._ask(
                process_records.Locate(name, use, os.getpid(), follows, target, is_hard)
            )
        await_batches(self._scratch, path, use)
        if use >= Use.UPDATE:
            self._record(path, use)
        elif use is not Use.IMPORT:
            self._record_once(path, Use.TEST if is_search else use)
        if use > Use.LIST:
            is_suspect = paths.may_have_conflicts(self._scratch, path)
        else:
            is_suspect = not is_search and paths.may_have_removals(self._scratch, path)
        if use is Use.REPLACE and (is_suspect or self._is_delivered(path)):
            self._tell_origin(records.Overwrite(os.fsencode(path)))
        found = path
        if use in {Use.TEST, Use.READ, Use.UPDATE, Use.APPEND}:
            found = paths.newest(self._scratch, path)
        suspects = (os.fsencode(path),) if is_suspect else ()
        return Location(b"" if found == given else os.fsencode(found), suspects=suspects)

    def is_shared(self, given: str) -> bool:
        """Return whether an absolute path can belong to the shared disk."""
        if paths.original(given) != given:
            return True
        if is_library_path(given + os.sep):
            return False
        if self._has_new_caches:
            self._has_new_caches = False
            self._paths = self._shared_paths()
        is_setting = self._rank and "/." in given and self._paths.inner(given) == given
        return (not is_setting or _is_lock_beside_data(given)) and self._paths.may_share(given)

    def check_read(self, suspects: Sequence[bytes], *, is_open: bool = False) -> None:
        """End the run if ranks have conflicting versions of a file that this process reads."""
        for path in suspects:
            request = records.CheckRead(path, self._collectives.ended, is_open)
            if problem := self._call_origin(request).problem:
                is_removal = self._removal_problem(path, Use.LIST) == problem
                self.stop(os.fsdecode(problem), REMOVAL_HINT if is_removal else CONFLICT_HINT)

    def check_removals(self, suspects: Sequence[bytes], use: Use) -> None:
        """End the run if an operation would find a file that another rank has removed."""
        for path in () if self._collectives.has_run_ended else suspects:  # rank 0 can still save
            if problem := self._removal_problem(path, use):
                self.stop(os.fsdecode(problem), REMOVAL_HINT)

    def _removal_problem(self, path: bytes, use: Use) -> bytes:
        return self._call_origin(records.CheckRead(path, self._collectives.ended, use=use)).problem

    def unlisted_names(self, directory: str, names: Iterable[str]) -> set[str]:
        """Return the copies and backups that a listing must omit. A mirror does not have them."""
        if self._rank:
            return set()
        earlier = {name for name in names if paths.is_earlier_copy(f"{directory}/{name}")}
        return earlier | paths.unlisted_names(self._scratch, directory)

    def local_remedy(self, given: str) -> str:
        """Return the reason why a file of rank 0 can be missing in this machine's home."""
        if not self._rank or self.is_shared(given) or not (top := homes.hidden_entry(given)):
            return ""
        return (
            f"rank {self._rank} uses the caches and settings of its own machine. If another rank "
            f"writes this one, share it: --with ~/{top}"
        )

    def _check_home(self, given: str, use: Use) -> None:
        """End the run if a script's cache differs from that of rank 0, as ``homes`` states."""
        top = homes.hidden_entry(given) if self._rank else ""
        if not top or self._paths.is_software(given):
            return
        is_present, is_library = paths.status_of(given) is not None, homes.is_of_library(top)
        if is_present and use is Use.TEST:
            return
        if (is_library or not is_present) and not _is_called_by_script():
            return
        if self._demand(process_records.CheckHome(os.fsencode(given), is_library)).differs:
            self.stop(
                f"{given} {'differs from that of' if is_present else 'exists only for'} rank 0, "
                "because each machine has its own caches and settings",
                f"share it with --with ~/{top}",
            )

    def link_target(self, path: str, target: str) -> str:
        """Return an absolute target in the mirror if the link's path is, as ``getcwd`` would."""
        root = path.removesuffix(paths.original(path))
        is_shared = self._rank and target.startswith(os.sep) and self.is_shared(target)
        return root + paths.original(target) if is_shared else target

    def before_rename(self, old: str, new: str) -> None:
        """Check that no other rank renames the same file. For a mirror, its delivery does that."""
        path, target = os.fsencode(paths.original(old)), os.fsencode(paths.original(new))
        if self._rank:
            if paths.original(old) != old and paths.original(new) != new:
                self._demand(process_records.RecordRename(path, target))
        elif paths.may_have_removals(self._scratch, old) and not self._collectives.has_run_ended:
            self.check_removals([path], Use.TEST)
            request = records.CheckRead(path, self._collectives.ended, target=target)
            if problem := self._call_origin(request).problem:
                self.stop(f"{old} cannot be renamed: {os.fsdecode(problem)}", RENAME_HINT)

    def on_rename(self, old: str, new: str) -> None:
        """Let the conflicts of an entry follow it."""
        if not self._rank and paths.may_have_conflicts(self._scratch, old):
            self._tell_origin(records.Rename(os.fsencode(old), os.fsencode(new)))

    def _shared_paths(self) -> paths.SharedPaths:
        local = str(self._scratch), os.fsdecode(self._settings.rank.state_dir), *self._installed
        working = os.fsdecode(self._settings.working)
        return paths.SharedPaths(working, map(os.fsdecode, self._settings.shared), local)

    def _record(self, path: str, use: Use) -> None:
        is_new = use >= Use.UPDATE and _is_missing_or_empty_directory(path)
        # The scratch directory is gone if the process has outlived the run.
        with suppress(FileNotFoundError), paths.locked_journal(self._scratch, LOCK_SH) as file:
            file.write(b"%d %d %d %s\0" % (use, is_new, os.getpid(), os.fsencode(path)))

    def _is_delivered(self, path: str) -> bool:
        status, ranks = paths.status_of(path), range(1, self._settings.rank.world_size)
        return status is not None and any(paths.is_marked(rank, status) for rank in ranks)

    # -- synchronization --------------------------------------------------------------------------

    def before_collective(self) -> None:
        """Publish this rank's writes; raises OSError."""
        self._report_mapped()
        if self._rank:
            self._delivery = self._demand(process_records.BeginCollective())
        self._collectives.begin()

    def after_collective(self) -> None:
        """Make the other ranks' writes visible."""
        self._collectives.end()
        if self._delivery.has_work and (
            problem := self._demand(process_records.CheckWork()).problem
        ):
            self.stop(os.fsdecode(problem), ONCE_HINT)
        if self._delivery.has_open_files or not self._rank:
            self._update_open_files()

    def _update_open_files(self) -> None:
        """Reads through a descriptor or a mapping have no hook, so any open file counts as read."""
        is_suspect: Callable[[str], bool]
        if self._rank:
            if not (suspects := self._demand(process_records.UpdateOpenFiles()).suspects):
                return
            is_suspect = lambda path: os.fsencode(paths.original(path)) in suspects  # noqa: E731
        elif paths.may_have_conflicts(self._scratch):
            is_suspect = lambda path: paths.may_have_conflicts(self._scratch, path)  # noqa: E731
        else:
            return
        for file in open_files(os.getpid(), is_suspect):
            path = paths.original(file.path)
            is_log = path in self._rewritten and file.path not in self._mapped
            if file.flags & os.O_ACCMODE != os.O_WRONLY and not is_log and _is_file(file.path):
                self.check_read([os.fsencode(path)], is_open=True)

    def _report_mapped(self) -> None:
        """Writes through a mapping only change the file's time, which causes no event."""
        current = {path: paths.signature(paths.status_of(path)) for path in tuple(self._mapped)}
        changed = {path for path, found in current.items() if found != self._mapped.get(path)}
        # Closing another descriptor would release the process's record locks.
        for file in open_files(os.getpid(), changed.__contains__) if changed else ():
            with suppress(OSError):
                os.fsync(file.descriptor)  # the next write to each page changes the time again
                status = os.fstat(file.descriptor)
                posix.utime(file.descriptor, ns=(status.st_atime_ns, status.st_mtime_ns))
        for path, found in current.items():
            if found:
                self._mapped[path] = found
            else:
                self._mapped.pop(path, None)

    # -- locks ------------------------------------------------------------------------------------

    def path_of(self, descriptor: int) -> str:
        """Return the path of an open file of the shared disk, or else an empty one."""
        try:
            given, status = posix.readlink(descriptor_path(descriptor)), os.fstat(descriptor)
        except OSError:
            return ""
        # A file that another rank has removed must still exclude those that opened it later.
        given = given if status.st_nlink else given.removesuffix(" (deleted)")
        is_entry = stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)
        if not is_entry or not given.startswith(os.sep) or not self.is_shared(given):
            return ""
        is_foreign = given == paths.original(given) or status.st_nlink > 1
        if self._rank and is_foreign and stat.S_ISREG(status.st_mode):
            return self._reopen_in_mirror(descriptor, given)
        return given

    def _reopen_in_mirror(self, descriptor: int, given: str) -> str:
        """A reader may have got this machine's equal file, which the mirror cannot update."""
        if fcntl(descriptor, F_GETFL) & os.O_ACCMODE or not self.locate(given, Use.IMPORT).path:
            return given
        found = os.fsdecode(self.locate(given, Use.MOVE).path)
        if not os.path.samestat(posix.stat(found), os.fstat(descriptor)):
            copy = posix.open(found, os.O_RDONLY)
            os.lseek(copy, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
            os.dup2(copy, descriptor, inheritable=os.get_inheritable(descriptor))
            os.close(copy)
        return found

    def settle(self) -> None:
        """Publish the writes under the locks that have ended, and release those for all ranks."""
        self._report_mapped()
        if self._rank:
            self._demand(process_records.SettleLocks())

    def extend(self, path: str, descriptor: int, lock: FileLock) -> Sequence[FileLock] | None:
        """Extend a local lock to all ranks. If it is busy, return the process's other locks."""
        if not self._rank:  # the other ranks' locks are on the same file
            return None
        request = process_records.AcquireLock(os.fsencode(path), os.getpid(), descriptor, lock)
        return self._demand(request).kept_locks

    def on_attempt(self, *, is_acquired: bool) -> None:
        """Take note of an attempt to take a lock, or to create an entry exclusively."""
        self._collectives.record_attempt(is_acquired=is_acquired)
        if is_acquired:
            self._update_open_files()

    # -- connections ------------------------------------------------------------------------------

    def notify(self, text: str) -> None:
        """Print a line in the user's terminal."""
        with closing(RankConnection(self._settings.rank)) as connection:
            connection.notify(paths.printable(text))

    def stop(self, text: str, hint: str) -> NoReturn:
        """End the run with an error, because a script may ignore an exception."""
        with suppress(DaemonError), closing(RankConnection(self._settings.rank)) as connection:
            connection.refuse(paths.printable(text), hint)
        raise DaemonError(text, hint=hint)

    def _call_origin(self, request: records.Request) -> records.OriginReply:
        if self._collectives.has_run_ended:
            raise DaemonError(
                f"the run has ended, and ranks may disagree on {os.fsdecode(request.path)}"
            )
        with closing(RankConnection(self._settings.rank)) as connection:
            return Origin(connection.ask_origin).call(request)

    def _tell_origin(self, request: records.Request) -> None:
        with suppress(DaemonError):  # rank 0 can still save after the run has ended
            self._call_origin(request)

    def _demand(self, request: process_records.ProcessRequest) -> Location:
        if (answer := self._ask(request)).errno:
            raise OSError(answer.errno, os.fsdecode(answer.problem))
        return answer

    def _ask(self, request: process_records.ProcessRequest) -> Location:
        try:
            try:
                connection = self._idle.pop()
            except IndexError:
                connection = socket.socket(socket.AF_UNIX)
                connection.settimeout(None)  # a script may have set a default
                with paths.socket_path(self._scratch) as path:
                    connection.connect(path)
            send_frame(connection, pack(request))
            answer = unpack(receive_frame(connection), Location)
        except (ConnectionError, FileNotFoundError):
            answer = Location(errno=errno.ENOTCONN, problem=b"the run has ended")
        else:
            self._idle.append(connection)
        if answer.errno == errno.ENOTCONN:  # os.path.exists would turn an OSError into False
            raise DaemonError(os.fsdecode(answer.problem))
        if answer.errno == errno.ESTALE:
            self.stop(os.fsdecode(answer.problem), "close the database while another rank writes")
        return answer

    def _disconnect(self) -> None:
        while self._idle:
            self._idle.pop().close()


def _is_lock_beside_data(path: str) -> bool:
    parent = os.path.dirname(path)
    return paths.is_lock_name(path) and "/." not in parent and parent != os.path.expanduser("~")


def _is_file(path: str) -> bool:
    return (status := paths.status_of(path)) is not None and stat.S_ISREG(status.st_mode)


def _is_missing_or_empty_directory(path: str) -> bool:
    try:
        with posix.scandir(path) as entries:
            return next(entries, None) is None
    except OSError as error:
        return error.errno == errno.ENOENT


def _library_parents(search_path: Iterable[str]) -> set[str]:
    """Return the directories above the installed packages, whose ``lstat`` needs no request.

    PyTorch's import resolves the path of every loaded module, which would take thousands of them.
    """
    libraries = (Path(one) for one in search_path if is_library_path(one + os.sep))
    parents = {str(parent) for one in libraries for parent in one.parents}
    return {one for one in parents if os.path.isdir(one) and not os.path.islink(one)}


def _is_in_importlib() -> bool:
    """Return whether the caller searches for the metadata of packages."""
    names = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(None))
    return any(name.endswith(("metadata", "pkg_resources", "pkgutil")) for name in names)


def _is_called_by_script() -> bool:
    """Return whether the result goes to the script's own code, and not to an installed package."""
    for frame, _ in traceback.walk_stack(None):
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in GREEDW_MODULES and package not in sys.stdlib_module_names:
            return not is_library_path(frame.f_code.co_filename)
        if frame.f_code.co_name in _PREPARING:
            break
    return False
