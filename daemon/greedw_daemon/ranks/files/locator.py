"""Chooses the file that a process of a rank above 0 uses: the mirror's, or its machine's own."""

import errno
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from os.path import dirname, join
from pathlib import Path
from typing import Final

from greedw_daemon.ranks.files.mirror import Mirror, copy_attributes
from greedw_daemon.ranks.files.paths import original, signature, status_of, version_of
from greedw_daemon.ranks.files.records import Location, OriginEntry, SharedKind
from greedw_p2p.disk_limit import require_room
from greedw_p2p.interception.policy import Use
from greedw_p2p.shipping.file_layout import is_below, is_within, replace_prefix

_WAIT_S: Final = 30.0
"""Time for rank 0 to use a path too, before an operation is refused."""

_EXISTING_WAIT_S: Final = 600.0
"""The same for a path that only the user's machine has, so that the result would differ."""

_OPTIONAL_WAITS_S: Final = 10.0
"""Total time of such waits for the operations that can use this machine's own files instead."""

_POLL_S: Final = 0.05
_READS: Final = (Use.LIST, Use.READ, Use.READ_ALL)


class Locator:
    """Answers a rank's processes. Callers hold ``lock``, which also protects the mirror."""

    def __init__(self, mirror: Mirror, shared: Iterable[str], home: str) -> None:
        self.lock: Final = threading.Condition()
        self.local_outputs: Final[set[str]] = set()
        """The paths in the temporary directory that only this rank has written."""

        self.withheld = ""
        """The last path that this rank could not find, although the user's machine has it."""

        self._mirror, self._shared, self._temporary = mirror, set(shared), set[str]()
        self._homes = {os.path.expanduser("~"): home} | {one: one for one in (home, *self._shared)}
        self._homes.pop(os.sep, None)
        self._temporary_roots = {tempfile.gettempdir(), "/tmp", "/var/tmp"}  # noqa: S108
        self._optional_s = _OPTIONAL_WAITS_S
        self._stand_ins = Path(mirror.root).with_name("stand-ins")
        self._stand_ins.mkdir()

    def locate(self, given: str, use: Use) -> Location:
        """Prepare an operation on an absolute path; raises OSError and DaemonError."""
        mirror, path = self._mirror, original(given)
        if is_own := path == given:
            if use is Use.MAKE_TEMPORARY and dirname(given) in self._temporary_roots:
                self._temporary.add(given)
            if is_below(given, self._temporary):
                return Location()
            path = replace_prefix(given, self._homes) or given
        mirror.synchronize()
        local = mirror.root + path
        if is_below(dirname(path) if use in {Use.REMOVE, Use.MOVE} else path, mirror.links):
            target = os.path.realpath(local)
            found = Location() if os.path.islink(target) else self.locate(target, use)
            is_link_needed = use in {Use.TEST, Use.REPLACE} and path in mirror.links
            if is_link_needed and use is Use.TEST and found.path:
                self.locate(target, Use.IMPORT)
            return found if found.path and not is_link_needed else Location(os.fsencode(local))
        if not self._is_shared(path, use) and not self._admit(given, path, use):
            return Location()
        entry = mirror.entry(path)
        is_passage = entry and entry.kind is SharedKind.PARTIAL and not is_below(path, self._shared)
        if is_own and is_passage and os.path.isdir(given):
            return Location()
        if (parent := mirror.entry(dirname(path))) and parent.kind:
            mirror.make_directory(path if entry and entry.kind else dirname(path))
        if use >= Use.UPDATE:
            require_room(self._stand_ins, 1)
        if entry and not entry.kind:
            return Location(os.fsencode(self._file(path, entry, use)))
        return (
            self._directory(path, entry, use)
            if os.path.isdir(local)
            else Location(os.fsencode(local))
        )

    def _is_shared(self, path: str, use: Use) -> bool:
        """Return whether the mirror knows all that an operation needs."""
        known = path
        while (entry := self._mirror.entry(known)) is None:
            known = dirname(known)
        if entry.kind in {SharedKind.FILE, SharedKind.WHOLE} or is_below(path, self._shared):
            return True
        if known == path:
            return use not in {Use.LIST, Use.READ_ALL}
        if entry.kind is SharedKind.WRITABLE and use >= Use.UPDATE and known == dirname(path):
            self._shared.add(path)
            return True
        return use is Use.MAKE_DIRECTORY and any(is_within(one, path) for one in self._shared)

    def _admit(self, given: str, path: str, use: Use) -> bool:
        """Return whether rank 0 uses a path too. If not, this machine's own file must suffice."""
        is_in_mirror = given != original(given)
        is_temporary = is_below(given, self._temporary_roots) and not is_in_mirror
        is_present = not is_in_mirror and os.path.exists(given)
        is_discarded = is_temporary and is_present and use in {Use.REMOVE, Use.MOVE}
        if use is Use.IMPORT or is_discarded or is_below(given, self.local_outputs):
            return False
        if use in {Use.TEST, *_READS} and not is_present and self._mirror.refresh(path).is_withheld:
            if problem := self._wait(path, use, _EXISTING_WAIT_S):
                self.withheld = path
                if use is not Use.TEST:
                    raise OSError(errno.ENOENT, problem)
            return not problem
        if use is Use.TEST or (is_present and use in {*_READS, Use.MAKE_DIRECTORY}):
            started_s = time.monotonic()
            is_shared = self._optional_s > 0 and not self._wait(path, use, self._optional_s)
            self._optional_s -= 0 if is_shared else time.monotonic() - started_s
            return is_shared
        if not (problem := self._wait(path, use, _WAIT_S)):
            self._shared.update([path] * (use >= Use.UPDATE))
            return True
        if is_temporary and use >= Use.UPDATE:
            self.local_outputs.add(given)
            return False
        raise OSError(errno.EACCES if use >= Use.UPDATE or is_present else errno.ENOENT, problem)

    def _wait(self, path: str, use: Use | None, wait_s: float) -> str:
        """Let rank 0 catch up, and return the reason if the path is not shared by then."""
        deadline_s = time.monotonic() + wait_s
        while True:
            reply = self._mirror.refresh(path)
            if use and self._is_shared(path, use):
                return ""
            if not reply.is_pending or time.monotonic() > deadline_s:
                return os.fsdecode(reply.problem)
            self.lock.wait(_POLL_S)

    def _file(self, path: str, entry: OriginEntry, use: Use) -> str:
        mirror = self._mirror
        if use in {Use.TEST, Use.LIST, Use.MAKE_DIRECTORY} and not mirror.has_origin_status(
            path, entry
        ):
            return self._stand_in(path, entry)
        try:
            if use is Use.READ and not mirror.is_current(path) and mirror.has_twin(path, entry):
                return path
            mirror.provide(path, entry, use)
        except PermissionError:  # a suspicious configuration is shared once rank 0 has read it
            if mirror.refresh(path).problem or use is Use.IMPORT or self._wait(path, None, _WAIT_S):
                raise
            mirror.provide(path, entry, use)
        return mirror.root + path

    def _stand_in(self, path: str, entry: OriginEntry) -> str:
        """Return a sparse file with an entry's size and time."""
        stand_in = self._stand_ins / version_of(path, None).hex()
        if not signature(status_of(str(stand_in))).endswith(f"-{entry.size}-{entry.mtime_ns}"):
            stand_in.touch()
            os.truncate(stand_in, entry.size)
            copy_attributes(entry, stand_in)
        return str(stand_in)

    def _directory(self, path: str, entry: OriginEntry | None, use: Use) -> Location:
        local = self._mirror.root + path
        if use is Use.LIST:
            names = self._mirror.names(path).items()
            return Location(os.fsencode(local), {os.fsencode(name): kind for name, kind in names})
        if use is Use.TEST and entry:  # scripts find the newest checkpoint by this time
            os.utime(local, ns=(entry.mtime_ns, entry.mtime_ns))
        elif use is Use.REMOVE:
            if self._mirror.names(path):
                raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY))
            shutil.rmtree(join(local, "__pycache__"), ignore_errors=True)  # listings omit it
        elif use in {Use.READ_ALL, Use.MOVE}:
            for name in self._mirror.names(path):
                with suppress(*[PermissionError] * name.startswith(".")):
                    if join(path, name) not in self._mirror.links:
                        self.locate(join(local, name), use)
        return Location(os.fsencode(local))
