"""Prepares a project's next submission, which has the large results that have just arrived.

That submission would hash each of them, pass it to the daemon, and have it hashed again. The
delivery knows their digests, so it records those, and lets the kernel copy the files into the
store. The copies are evicted like any unused entry. None is made during a sweep, whose further
results need the space, or on a disk with little room.

All functions block. A failure only costs the next submission time.
"""

import os
import shutil
from collections.abc import Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from greedw_daemon.store.entries import COMPLETE, data_entry
from greedw_daemon.store.local import LocalStore
from greedw_daemon.store.packs import INDEX, PACK, PACK_BYTES_MAX, PackIndex, locate
from greedw_daemon.store.project_copies import version_of
from greedw_daemon.whole_runs.directories import SentFiles, read_sent_run, sent_run_ids
from greedw_daemon.whole_runs.live_rules import size_in
from greedw_daemon.whole_runs.path_lists import PathState
from greedw_daemon.whole_runs.sparse_files import holes_in
from greedw_p2p.cluster.whole_runs.sent_run import SentPhase
from greedw_p2p.compute.shipping.file_cache import DIGESTS, FileCache
from greedw_p2p.compute.shipping.file_layout import is_within
from greedw_p2p.compute.shipping.ignore_rules import IgnoredPaths
from greedw_p2p.compute.shipping.manifest import FileContent
from greedw_p2p.disk_limit import missing_bytes
from greedw_p2p.errors import GreedwError
from greedw_p2p.record import digest, pack

_ROOM_FACTOR: Final = 4
"""The copies may take one of this many parts of the space above ``free-disk``."""


def prepare_submission(files: SentFiles, project: str, arrived: Iterable[PathState]) -> None:
    """Take the results that a delivery with a receipt has moved to their only paths."""
    large = [one for one in arrived if size_in(one) >= PACK_BYTES_MAX]
    if not large:
        return
    with suppress(OSError, GreedwError):
        paths = _remember_digests(project, large)
        if _has_spare_room(files, paths):
            _store_missing(files, paths)


def _remember_digests(project: str, results: Iterable[PathState]) -> dict[FileContent, PathState]:
    """Return the unchanged results that a submission sends by default."""
    ignored = IgnoredPaths([project])
    sent: dict[FileContent, PathState] = {}
    with closing(FileCache(DIGESTS, project)) as cache:
        for state in results:
            assert state.content is not None, "it is a large file"
            name = state.name
            if not is_within(name, project) or "/." in name[len(project) :] or name in ignored:
                continue
            status = os.lstat(name)
            if _is_as_delivered(state, status):
                cache.put_backdated(name, status, state.content.digest)
                sent[state.content] = state
    return sent


def _has_spare_room(files: SentFiles, contents: Iterable[FileContent]) -> bool:
    state_dir = files.state_dir
    if state_dir.stat().st_uid != os.geteuid():  # a system service could not read the copies
        return False
    if missing_bytes(state_dir, _ROOM_FACTOR * sum(one.nbytes for one in contents)):
        return False
    others = (read_sent_run(state_dir, one) for one in sent_run_ids(state_dir) if one != files.run)
    return all(run is None or run.phase is SentPhase.ENDED for run in others)


def _store_missing(files: SentFiles, results: dict[FileContent, PathState]) -> None:
    store = LocalStore(files.state_dir)
    for content, location in locate(files.state_dir, results).items():
        state = results[content]
        if location is None and not holes_in(state.name):
            files.activity.report(f"storing {os.path.basename(state.name)} for the next run")
            _store(store, state, PackIndex((content,)))


def _store(store: LocalStore, state: PathState, index: PackIndex) -> None:
    """Add a pack by one rename, because the daemon may evict an entry that it has not pinned."""
    entry = store.path(data_entry(digest(index)))
    with store.temporary_file(entry.parent) as draft:
        draft.mkdir(mode=0o700, parents=True)
        before = os.lstat(state.path)
        _copy_privately(state.name, draft / PACK)
        (draft / INDEX).write_bytes(pack(index))
        (draft / COMPLETE).touch()
        is_unchanged = version_of(os.lstat(state.path)) == version_of(before)
        if is_unchanged and _is_as_delivered(state, before):
            draft.rename(entry)


def _is_as_delivered(state: PathState, status: os.stat_result) -> bool:
    return (status.st_size, status.st_mtime_ns) == (size_in(state), state.modified_ns)


def _copy_privately(source: str, target: Path) -> None:
    target.touch(0o600)
    shutil.copyfile(source, target)
