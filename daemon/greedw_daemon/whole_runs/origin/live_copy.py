"""The origin's side of the live copy: it fetches the files of a running command.

Logs and groups have separate tasks, so that a large checkpoint delays no line. A failure only
leaves the copy as it is until the next pass.
"""

import asyncio
import errno
import os
import time
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Collection,
    Generator,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager, contextmanager
from typing import Final, NamedTuple

from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.whole_runs.context import GROWING_BYTES, WholeRunContext
from greedw_daemon.whole_runs.directories import SentFiles, read_submission, size_of
from greedw_daemon.whole_runs.live_rules import (
    LIVE_FILES_MAX,
    NEWEST_LIST,
    NEWEST_LIST_NAME,
    OPEN_LOG_MODE,
    PASS_INTERVAL_S,
    group_name,
    is_pointer,
    live_state,
    log_name,
    numbers_in,
    series_of,
    size_in,
)
from greedw_daemon.whole_runs.origin.live_files import LiveFiles
from greedw_daemon.whole_runs.origin.result_download import ResultDownload
from greedw_daemon.whole_runs.origin.run_view import create_view, extend_output_log, record_restart
from greedw_daemon.whole_runs.origin.view_link import link_view
from greedw_daemon.whole_runs.path_lists import PathKind, PathList, PathState
from greedw_daemon.whole_runs.result_choice import paths_that_fit
from greedw_p2p.cluster.whole_runs.sent_run import SentRun
from greedw_p2p.compute.shipping.manifest import read_exactly
from greedw_p2p.errors import GreedwError, PeerError
from greedw_p2p.limits import KIB, MIB

_LIST_BYTES_MAX: Final = 16 * MIB
_LOG_PART_BYTES: Final = 4 * MIB
_COMPARED_BYTES: Final = 4 * KIB
"""The bytes at each end of a log that are fetched again, because some loggers rewrite it."""

_UNPAUSED_S_MAX: Final = 0.5
_PAUSE_FACTOR: Final = 9
_PAUSE_S_MAX: Final = 600.0
"""The pause of a series after a transfer. Checkpoints then take a tenth of the link's time."""

_Group = tuple[bytes, Sequence[PathState]]

log = get_logger()


class _Offer(NamedTuple):
    """A host's list. The ``accepted`` files are ready, and may be in the copy."""

    paths: Collection[bytes]
    accepted: Collection[PathState]
    logs: Sequence[PathState]
    series: Mapping[bytes, Sequence[_Group]]
    links: Sequence[PathState]


class LiveCopy:
    """The transfers of one running attempt. Its methods raise OSError and GreedwError."""

    def __init__(self, run: SentRun, context: WholeRunContext) -> None:
        """Read the command and the copy. This blocks."""
        command, project = read_submission(context.state_dir, run.order.submission)
        self._programs = {one.path for one in project.states if one.content and one.mode & 0o100}
        self._copy = LiveFiles(SentFiles.of(context.state_dir, run), command)
        self._context = context
        self._download = ResultDownload(run, context)
        self._digest = b""
        self._offer = _Offer((), (), (), {}, ())
        # Only a file that the host has listed can vanish; any other one may be the user's.
        self._listed = set[bytes]()
        self._copied_logs: dict[bytes, PathState] = {}
        self._paused_until_s: dict[bytes, float] = {}
        self._problems = _Problems(run)

    async def copy_logs(self) -> None:
        """Fetch the host's list, and the new ends of the logs."""
        read = self._download.read
        digest, nbytes = NEWEST_LIST.unpack(await read(NEWEST_LIST_NAME, NEWEST_LIST.size))
        if nbytes > _LIST_BYTES_MAX:
            raise PeerError(f"the list of the run's files has {nbytes:,} bytes, which is too long")
        if digest != self._digest:
            packed = await read(digest.hex(), nbytes)
            self._offer = await asyncio.to_thread(self._decode, packed)
            self._digest = digest
            self._listed.update(self._offer.paths)
        changed = [one for one in self._offer.logs if self._copied_logs.get(one.path) != one]
        # Thousands of new text files, or one huge table, must not delay the other logs.
        changed.sort(key=lambda one: (one.path not in self._copy.logs, size_in(one)))
        deadline_s = time.monotonic() + PASS_INTERVAL_S
        for state in changed:
            with self._problems.noted():
                await self._extend_log(state)
            if time.monotonic() > deadline_s:
                return

    async def copy_groups(self) -> None:
        """Fetch the changed groups: the smallest series first, and of each the newest group."""
        await asyncio.to_thread(self._copy.forget_missing)
        for series in self._offer.series:
            # The offer is read again, because an earlier transfer may have taken minutes.
            for directory, states in self._offer.series.get(series, ()):
                if (started_s := time.monotonic()) < self._paused_until_s.get(series, 0):
                    break
                with self._problems.noted():
                    await self._copy_group(directory, states)
                if (elapsed_s := time.monotonic() - started_s) > _UNPAUSED_S_MAX:
                    pause_s = min(_PAUSE_FACTOR * elapsed_s, _PAUSE_S_MAX)
                    self._paused_until_s[series] = time.monotonic() + pause_s
        if (offer := self._offer).links:
            await asyncio.to_thread(self._add_links, offer.links)
        if offer.paths:
            await asyncio.to_thread(self._copy.drop_incoming, offer.accepted)
            await asyncio.to_thread(self._copy.remove_replaced, offer.paths)
        if vanished := self._listed.difference(self._offer.paths):
            await asyncio.to_thread(self._copy.remove_vanished, vanished, self._offer.accepted)
            for name in vanished:
                self._copied_logs.pop(name, None)
                if not self._copy.has(name) and name not in self._offer.paths:
                    self._listed.discard(name)

    def _add_links(self, links: Sequence[PathState]) -> None:
        for link in links:
            with self._problems.noted():
                self._copy.add_link(link, self._context.store.make_room)

    def _decode(self, packed: bytes) -> _Offer:
        rules, states = self._copy.rules, PathList.decode(packed).states
        stored = len(self._copy.states) + len(self._copy.logs)
        if len(states) > LIVE_FILES_MAX or stored > 2 * LIVE_FILES_MAX:
            raise PeerError("the run has too many files")
        rules.open_logs = {one.path for one in states if one.mode == OPEN_LOG_MODE}
        allowed = [o for o in states if rules.is_copied(o.path) and o.path not in self._programs]
        accepted = {
            one
            for one in allowed
            if one == live_state(one.path, size_in(one), one.modified_ns, one.mode & OPEN_LOG_MODE)
        }
        # A log is written in place, which would also change the link's target.
        links = [one for one in allowed if one.kind is PathKind.LINK and not rules.is_log(one.path)]
        groups = list(rules.groups(one for one in states if one.content).items())
        groups.sort(key=lambda group: -max(one.modified_ns for one in group[1]))
        series: dict[bytes, list[_Group]] = {}
        for group in groups:
            series.setdefault(series_of(group[0]), []).append(group)
        by_size = sorted(series.items(), key=lambda item: sum(map(size_in, item[1][0][1])))
        logs = [one for one in accepted if rules.is_log(one.path)]
        logs = [one for one in logs if size_in(one) or self._copy.has(one.path)]
        return _Offer({one.path for one in states}, accepted, logs, dict(by_size), links)

    def _is_early(self, pointer: PathState) -> bool:
        """Return whether the newest checkpoint directory beside a pointer has yet to arrive."""
        rules, prefix = self._copy.rules, os.path.dirname(pointer.path) + b"/"
        parts: dict[bytes, list[bytes]] = {}
        for path in (one for one in self._offer.paths if one.startswith(prefix)):
            name, _, inner = path[len(prefix) :].partition(b"/")
            if inner and numbers_in(name) and rules.is_state(path) and not rules.is_log(path):
                parts.setdefault(name, []).append(path)
        newest = {series_of(name): parts[name] for name in sorted(parts, key=numbers_in)}
        # A group arrives as a whole, so one of its files is sufficient evidence.
        return any(self._copy.states.keys().isdisjoint(paths) for paths in newest.values())

    async def _copy_group(self, directory: bytes, states: Sequence[PathState]) -> None:
        copy, accepted = self._copy, self._offer.accepted
        new = [one for one in states if one in accepted and copy.states.get(one.path) != one]
        new = [one for one in new if not (is_pointer(one) and self._is_early(one))]
        if not new:
            return
        self._require_inodes(len(new))
        places = {one: copy.incoming(one) for one in new}
        files = [(places.get(one, ""), size_in(one)) for one in states]
        await self._download.copy_group(group_name(states), files)
        await asyncio.to_thread(copy.add, directory, new)

    async def _extend_log(self, state: PathState) -> None:
        name, path, nbytes = log_name(state.path), self._copy.path_of(state.path), size_in(state)
        self._require_inodes(1)
        stored = size_of(path)
        offset, content = 0, b""
        # A new time with the same size means a change anywhere in the file.
        copied = self._copied_logs.get(state.path)
        is_rewritten = copied is not None and size_in(copied) == stored == nbytes
        if 0 < stored <= nbytes and not is_rewritten and await self._has_same_start(state, stored):
            start, end = max(stored - _COMPARED_BYTES, 0), min(nbytes, stored + _LOG_PART_BYTES)
            part = await self._download.read(name, GROWING_BYTES, start, end)
            own = await asyncio.to_thread(read_exactly, os.fsencode(path), start, stored - start)
            if part.startswith(own):
                offset, content = stored, part[len(own) :]
        if nbytes and not offset:
            end = min(nbytes, _LOG_PART_BYTES)
            content = await self._download.read(name, GROWING_BYTES, 0, end)
        await asyncio.to_thread(self._context.store.make_room, len(content))
        await asyncio.to_thread(self._copy.write_log, state.path, offset, content)
        if offset + len(content) == nbytes:
            self._copied_logs[state.path] = state

    def _require_inodes(self, count: int) -> None:
        if count > paths_that_fit(self._context.state_dir):
            raise OSError(errno.ENOSPC, "the disk has too few inodes")

    async def _has_same_start(self, state: PathState, stored: int) -> bool:
        if stored <= _COMPARED_BYTES:  # the comparison of the end covers it
            return True
        path = os.fsencode(self._copy.path_of(state.path))
        start = await self._download.read(log_name(state.path), GROWING_BYTES, 0, _COMPARED_BYTES)
        return start == await asyncio.to_thread(read_exactly, path, 0, _COMPARED_BYTES)


class _Problems:
    """Logs each kind of this machine's failures once. A host's refusals are routine."""

    def __init__(self, run: SentRun) -> None:
        self._run = run.id
        self._logged = set[type]()

    @contextmanager
    def noted(self) -> Generator[None]:
        """Suppress the errors of a block."""
        try:
            yield
        except (OSError, GreedwError) as error:
            if not isinstance(error, PeerError) and type(error) not in self._logged:
                self._logged.add(type(error))
                log.warning("files of a running run not copied", run=self._run, reason=str(error))


@asynccontextmanager
async def copying_files(run: SentRun, context: WholeRunContext) -> AsyncGenerator[None]:
    """Keep a running attempt's view current for the duration of a block."""
    tasks = TaskSet()
    tasks.start(_keep_view(run, context, tasks), "copying a run's files")
    try:
        yield
    finally:
        await tasks.close()


async def _keep_view(run: SentRun, context: WholeRunContext, tasks: TaskSet) -> None:
    files, problems = SentFiles.of(context.state_dir, run), _Problems(run)

    async def repeat(step: Callable[[], Awaitable[object]]) -> None:
        while True:
            with problems.noted():
                await step()
            await asyncio.sleep(PASS_INTERVAL_S)

    async def extend() -> None:
        await asyncio.to_thread(extend_output_log, files, context.store.make_room)

    copy = None
    while copy is None:
        await asyncio.sleep(PASS_INTERVAL_S)  # a short run needs no copy
        with problems.noted():
            await create_view(run, context)
            await record_restart(run, context)
            copy = await asyncio.to_thread(LiveCopy, run, context)
    for step in (extend, copy.copy_logs, copy.copy_groups):
        tasks.start(repeat(step), "copying a run's files")
    with problems.noted():
        await link_view(files, run.order.submission)
