"""Chooses the file that a process of a rank above 0 uses: the mirror's, or its machine's own."""

import errno
import os
import shutil
import tempfile
import threading
import time
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from os.path import dirname, join
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_cli.scripts.member_supervisor.mirror import Mirror, copy_attributes
from greedw_cli.scripts.rank_files.paths import (
    TEMPORARY_DIRECTORIES,
    is_lock_name,
    is_machine_local,
    original,
    signature,
    status_of,
    version_of,
)
from greedw_cli.scripts.rank_files.process_records import Locate, Location
from greedw_cli.scripts.rank_files.records import OriginEntry, OriginReply, SharedKind
from greedw_p2p.compute.interception.policy import Use
from greedw_p2p.compute.shipping.file_layout import is_below, is_within, replace_prefix
from greedw_p2p.disk_limit import require_room

_WAIT_S: Final = 30.0
"""Time for rank 0 to use a path too, before an operation is refused."""

_EXISTING_WAIT_S: Final = 600.0
"""The same for a path that only the user's machine has, so that the result would differ."""

_OPTIONAL_WAITS_S: Final = 10.0
"""Total time of such waits for the operations that can use this machine's own files instead."""

_TESTED_MAX: Final = 32
_POLL_S: Final = 0.05
_READS: Final = (Use.LIST, Use.READ, Use.READ_ALL)
_OPENS: Final = (Use.READ, Use.READ_ALL, Use.UPDATE, Use.APPEND, Use.REPLACE, Use.CREATE)
_CHANGES_OF_NAME: Final = (Use.REMOVE, Use.MOVE, Use.UPDATE, Use.REPLACE)
_COMPLETE: Final = (SharedKind.FILE, SharedKind.WHOLE)


class Locator:
    """Answers a rank's processes. Callers hold ``lock``, which also protects the mirror."""

    def __init__(self, mirror: Mirror, shared: Iterable[str], home: str) -> None:
        self.lock: Final = threading.Condition()
        self.local_outputs: Final[set[str]] = set()
        """The paths in the temporary directory that only this rank has written."""

        self.withheld: Final[dict[str, OriginReply]] = {}
        """The paths that this rank could not find although the user has them, with the reasons."""

        self.tested: Final = deque[str](maxlen=_TESTED_MAX)
        """The newest files that have been tested without being fetched."""

        self._missing: set[str] = set()
        """The paths that this rank has found missing since its last collective."""

        self._seen: set[str] = set()
        """The paths that it has read since then, or has found after they were missing."""

        self._missing_after = 0
        self._targets: dict[str, tuple[str, bytes]] = {}
        """The path and the text of the origin's links that processes have read, by their target."""

        self._above_targets: set[str] = set()

        self._mirror, self._shared, self._temporary = mirror, set(shared), set[str]()
        self._homes = {os.path.expanduser("~"): home} | {one: one for one in (home, *self._shared)}
        self._homes.pop(os.sep, None)
        self._temporary_roots = {tempfile.gettempdir(), *TEMPORARY_DIRECTORIES}
        self._optional_s = _OPTIONAL_WAITS_S
        self._stand_ins = Path(mirror.root).with_name("stand-ins")
        self._stand_ins.mkdir()

    def origin_path(self, given: str) -> str:
        """Return the origin's name for a process's path."""
        path = original(given)
        return (replace_prefix(given, self._homes) or given) if path == given else path

    def locate(self, request: Locate) -> Location:
        """Prepare a process's operation on an absolute path; raises OSError and DaemonError."""
        given, use = os.fsdecode(request.path), request.use
        mirror, path = self._mirror, self.origin_path(given)
        if original(given) == given:
            if use is Use.MAKE_TEMPORARY and dirname(given) in self._temporary_roots:
                self._temporary.add(given)
            if is_below(given, self._temporary):
                return Location()
        mirror.synchronize()
        if use is Use.TEST and path in self._above_targets and not self._is_shared(path, use):
            return Location() if os.path.lexists(given) else Location(bytes(self._stand_ins))
        if (alias := self._through_link(path, use)) != path:
            follows = request.follows or path in self._targets
            request = replace(request, path=os.fsencode(mirror.root + alias), follows=follows)
        if is_below(alias, mirror.links) or self._adopt_link(alias, use):
            return self._at_local_link(alias, request)
        return self._at_plain_path(alias, request, named=path)

    def _through_link(self, path: str, use: Use) -> str:
        """Return the name under which a path is shared, if a process has resolved that link."""
        target = path
        while self._targets and target and target not in self._targets:
            target = target.rpartition(os.sep)[0]
        if target not in self._targets or is_below(path, self._shared):
            return path
        link, text = self._targets[target]
        alias, entry = link + path.removeprefix(target), self._mirror.entry(link)
        is_valid = entry and entry.link == text and link not in self._mirror.links
        return alias if is_valid and self._is_shared(alias, use) else path

    def _adopt_link(self, path: str, use: Use) -> bool:
        """Make the first link in a path a local one, unless the mirror has files under its name."""
        mirror, links = self._mirror, list[tuple[str, OriginEntry]]()
        while path != os.sep:
            if (entry := mirror.entry(path)) and entry.link:
                links.append((path, entry))
            path = dirname(path)
        if not links:
            return False
        path, entry = links[-1]
        target = os.path.normpath(join(dirname(path), text := os.fsdecode(entry.link)))
        found, is_written = mirror.entry(target), not entry.kind and use >= Use.UPDATE
        if not found or found.kind not in _COMPLETE or (mirror.has_copies(path) and not is_written):
            return False
        mirror.make_link(
            path, os.fsencode(mirror.root + text) if os.path.isabs(text) else entry.link
        )
        return True

    def _at_local_link(self, path: str, request: Locate) -> Location:
        local = self._mirror.root + path
        if request.follows:
            target = os.path.realpath(local)
        else:
            target = join(os.path.realpath(dirname(local)), os.path.basename(local))
        if target == local and request.link:
            return self._at_plain_path(path, request, named=path)
        if target == local or (request.follows and os.path.islink(target)):  # it may be a loop
            return Location(os.fsencode(local))
        found = self.locate(replace(request, path=os.fsencode(target)))
        return found if found.path else Location(os.fsencode(local))

    def _at_origin_link(self, path: str, entry: OriginEntry, named: str) -> Location:
        """Return a link with an entry's target. ``named`` is the process's name for ``path``."""
        target = os.path.normpath(join(dirname(named), os.fsdecode(entry.link)))
        # Files that were sent under the link's name need no second transfer.
        is_needed = not entry.is_recent or not self._is_shared(target, Use.READ_ALL)
        if is_needed and not is_below(target, self._shared):
            self._targets[target] = path, entry.link
            self._above_targets.update(map(str, Path(target).parents))
        stand_in = self._stand_ins / version_of(os.fsdecode(entry.link), None).hex()
        with suppress(FileExistsError):
            os.symlink(entry.link, bytes(stand_in := stand_in.with_suffix(".link")))
        return Location(bytes(stand_in))

    def _at_plain_path(self, path: str, request: Locate, named: str) -> Location:
        mirror, given, use = self._mirror, os.fsdecode(request.path), request.use
        if not self._is_shared(path, use) and not self._admit(given, path, use):
            return Location()
        if not self._is_complete(path, use):
            self._await_rank_0(path, use)
        entry = mirror.entry(path)
        is_passage = entry and entry.kind is SharedKind.PARTIAL and not is_below(path, self._shared)
        if original(given) == given and is_passage and os.path.isdir(given):
            return Location()
        if entry and entry.link and not request.link:
            if entry.is_dangling or (not request.follows and use in _CHANGES_OF_NAME):
                mirror.make_link(path, entry.link)
                return self._at_local_link(path, request)
            if not request.follows and use is Use.TEST:
                return self._at_origin_link(path, entry, named)
        if (parent := mirror.entry(dirname(path))) and parent.kind:
            is_directory = entry and entry.kind and path not in mirror.links
            mirror.make_directory(path if is_directory else dirname(path))
        if use >= Use.UPDATE:
            require_room(self._stand_ins, 1)
        return self._prepare(path, entry, request)

    def _prepare(self, path: str, entry: OriginEntry | None, request: Locate) -> Location:
        """Prepare an operation on a path in the mirror."""
        mirror, local = self._mirror, self._mirror.root + path
        use, process = request.use, request.process
        if use in {Use.CREATE, Use.MAKE_DIRECTORY} and self._create(path, request):
            return Location(os.fsencode(local), is_created=True)
        self._record_use(path, entry, use)
        if entry and not entry.kind:
            is_suspect = entry.has_conflict and not mirror.is_rewritten(path)
            suspects = (os.fsencode(path),) if is_suspect else ()
            found = Location(os.fsencode(self._file(path, entry, use)), suspects=suspects)
        elif os.path.isdir(local):
            return self._directory(path, entry, request)
        else:
            found = Location(os.fsencode(local))
        if use in _OPENS and (entry or use >= Use.UPDATE or os.path.exists(local)):
            mirror.record_open(path, use, process)
        return found

    def _record_use(self, path: str, entry: OriginEntry | None, use: Use) -> None:
        if self._missing_after != (ended := self._mirror.collectives.ended):
            self._missing, self._seen, self._missing_after = set(), set(), ended
        if entry and ((use is Use.READ and not entry.kind) or path in self._missing):
            self._seen.add(path)
        if entry and use is Use.REMOVE and path in self._seen:
            self._mirror.consumed[path] = entry.version
        if use is Use.TEST:
            (self._missing.discard if entry else self._missing.add)(path)

    def _create(self, path: str, request: Locate) -> bool:
        """Return whether the mirror has created an entry; raises FileExistsError."""
        mirror, use, was_missing = self._mirror, request.use, path in self._missing
        self._missing.discard(path)
        if not os.path.isdir(mirror.root + dirname(path)):
            return False
        if request.is_hard:
            return mirror.claim_with(path, os.fsdecode(request.link))
        try:
            is_directory = use is Use.MAKE_DIRECTORY
            is_created = mirror.claim(path, is_directory=is_directory, link=request.link)
        except FileExistsError:
            # Scripts test for a directory and then create it. On a local disk, that race is so
            # short that they do not handle it.
            is_race = was_missing and self._missing_after == mirror.collectives.ended
            if not is_race or use is Use.CREATE or is_lock_name(path):
                raise
            if not (entry := mirror.entry(path)) or not entry.kind:
                raise
            mirror.make_directory(path)
            return True
        if is_created and use is Use.CREATE and not request.link:
            mirror.record_open(path, use, request.process)
        return is_created

    def _is_complete(self, path: str, use: Use) -> bool:
        """Return whether the origin can have nothing at a path that the mirror does not know."""
        known, entry = self._nearest(path)
        if known == path:
            return entry.kind in _COMPLETE or use not in {Use.LIST, Use.READ_ALL}
        if use is Use.APPEND and "/." in path[len(known) :]:
            return False  # the origin accepts a hidden log only once rank 0 has opened it
        if entry.kind in _COMPLETE or use in {Use.IMPORT, Use.MAKE_DIRECTORY, Use.MAKE_TEMPORARY}:
            return True
        if entry.kind is SharedKind.PARTIAL and not is_below(known, self._shared):
            return True  # the command names the path, or rank 0 has used it
        return os.path.lexists(self._mirror.root + path)

    def _await_rank_0(self, path: str, use: Use) -> None:
        """Wait for rank 0 to use an entry of a directory that is shared only in part."""
        reply = self._mirror.refresh(path) if use in {Use.TEST, Use.UPDATE, *_READS} else None
        if reply and reply.is_withheld:
            self._require(path, Use.READ if use is Use.UPDATE else use)
        elif reply and reply.problem and use is Use.READ and not self._mirror.entry(path):
            raise OSError(errno.ENOENT, os.fsdecode(reply.problem))  # it may be in a repository
        elif use is Use.APPEND:
            self._wait(path, None, _WAIT_S)
        elif use in {Use.UPDATE, Use.CREATE} and is_lock_name(path):
            self._wait_optionally(path, Use.READ)  # rank 0 must be first to use the files behind it

    def _require(self, path: str, use: Use) -> bool:
        """Wait for a path that the user's machine has. If it is withheld, the run ends."""
        reply = self._final_reply(path, use, _EXISTING_WAIT_S)
        if problem := os.fsdecode(reply.problem):
            self.withheld[path] = reply
            if use is not Use.TEST:
                raise OSError(errno.ENOENT, problem)
        return not problem

    def _nearest(self, path: str) -> tuple[str, OriginEntry]:
        """Return a path or else its nearest parent that the mirror knows, with its entry."""
        while (entry := self._mirror.entry(path)) is None:
            path = dirname(path)
        return path, entry

    def _is_shared(self, path: str, use: Use) -> bool:
        """Return whether an operation must use the mirror, and not this machine's own files."""
        known, entry = self._nearest(path)
        if entry.kind in _COMPLETE or is_below(path, self._shared):
            return True
        if known == path:
            return use not in {Use.LIST, Use.READ_ALL}
        if entry.kind is SharedKind.WRITABLE and use >= Use.UPDATE and known == dirname(path):
            self._shared.add(path)
            return True
        if entry.kind is SharedKind.WRITABLE and use is Use.MAKE_DIRECTORY:
            return True  # it fails, and the caller creates the parents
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
            return self._require(path, use)
        if self._is_shared(path, use):  # that refresh has brought an output of an earlier run
            return True
        if use is Use.TEST or (is_present and use in {*_READS, Use.MAKE_DIRECTORY}):
            return self._wait_optionally(path, use)
        problem = self._wait(path, use, _WAIT_S)
        # Rank 0 may have opened the directory for new entries, without using this one.
        if not problem or (use >= Use.UPDATE and self._is_shared(path, use)):
            self._shared.update([path] * (use >= Use.UPDATE))
            return True
        if is_temporary and use >= Use.UPDATE:
            self.local_outputs.add(given)
            return False
        raise OSError(errno.EACCES if use >= Use.UPDATE or is_present else errno.ENOENT, problem)

    def _wait_optionally(self, path: str, use: Use) -> bool:
        started_s = time.monotonic()
        is_shared = self._optional_s > 0 and not self._wait(path, use, self._optional_s)
        self._optional_s -= 0 if is_shared else time.monotonic() - started_s
        return is_shared

    def _wait(self, path: str, use: Use | None, wait_s: float) -> str:
        """Let rank 0 catch up, and return the reason if the path is not shared by then."""
        return os.fsdecode(self._final_reply(path, use, wait_s).problem)

    def _final_reply(self, path: str, use: Use | None, wait_s: float) -> OriginReply:
        """Let rank 0 catch up, and return the last reply; an empty one once the path is shared."""
        deadline_s = time.monotonic() + wait_s
        while True:
            reply = self._mirror.refresh(path)
            is_shared = use and self._is_shared(path, use)
            if use and is_shared and (use is Use.REPLACE or self._is_complete(path, use)):
                return OriginReply()
            if not reply.is_pending or time.monotonic() > deadline_s:
                return reply
            self.lock.wait(_POLL_S)

    def _file(self, path: str, entry: OriginEntry, use: Use) -> str:
        mirror = self._mirror
        if use in {Use.TEST, Use.LIST, Use.MAKE_DIRECTORY} and not mirror.has_origin_status(
            path, entry
        ):
            self.tested.append(path)
            return self._stand_in(path, entry)
        try:
            if use is Use.READ and not mirror.is_current(path) and mirror.has_twin(path, entry):
                return path
            mirror.provide(path, entry, use)
        except PermissionError:  # a suspicious configuration is shared once rank 0 has read it
            if mirror.refresh(path).problem or use is Use.IMPORT or self._wait(path, None, _WAIT_S):
                raise
            self._provide_or_report(path, entry, use)
        return mirror.root + path

    def _provide_or_report(self, path: str, entry: OriginEntry, use: Use) -> None:
        """A data set may skip a sample that it cannot read, so the error is not enough."""
        try:
            self._mirror.provide(path, entry, use)
        except PermissionError as error:
            if (reply := self._mirror.refresh(path)).is_withheld:
                problem = os.fsencode(str(error.strerror))
                self.withheld[path] = replace(reply, problem=problem, is_private=True)
            raise

    def _stand_in(self, path: str, entry: OriginEntry) -> str:
        """Return a sparse file with an entry's size and time."""
        stand_in = self._stand_ins / version_of(path, None).hex()
        if not signature(status_of(str(stand_in))).endswith(f"-{entry.size}-{entry.mtime_ns}"):
            stand_in.touch()
            os.truncate(stand_in, entry.size)
            copy_attributes(entry, stand_in)
        return str(stand_in)

    def _directory(self, path: str, entry: OriginEntry | None, request: Locate) -> Location:
        local, use = self._mirror.root + path, request.use
        suspects = (os.fsencode(path),)
        if use in {Use.LIST, Use.IMPORT}:
            names = self._mirror.names(path)
            inner = {name: self._mirror.entry(join(path, name)) for name in names}
            entries = entry, *inner.values()
            links = (
                os.fsencode(name)
                for name, one in inner.items()
                if (one and one.link) or join(path, name) in self._mirror.links
            )
            return Location(
                os.fsencode(local),
                {os.fsencode(name): kind for name, kind in names.items()},
                tuple(links),
                suspects=suspects
                * (use is Use.LIST and any(e and e.has_conflict for e in entries)),
            )
        if use is Use.TEST and entry:  # scripts find the newest checkpoint by this time
            os.utime(local, ns=(entry.mtime_ns, entry.mtime_ns))
            return Location(os.fsencode(local), suspects=suspects * entry.has_conflict)
        if use is Use.REMOVE:
            if self._mirror.names(path):
                raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY))
            shutil.rmtree(join(local, "__pycache__"), ignore_errors=True)  # listings omit it
        elif use in {Use.READ_ALL, Use.MOVE}:
            for name in self._mirror.names(path):
                child, is_hidden = join(path, name), name.startswith(".")
                is_private = is_hidden and not self._is_complete(child, Use.READ_ALL)
                if not (is_private or child in self._mirror.links or is_machine_local(child)):
                    with suppress(*[PermissionError] * is_hidden):
                        self.locate(replace(request, path=os.fsencode(join(local, name))))
            return Location(os.fsencode(local), suspects=suspects)
        return Location(os.fsencode(local))
