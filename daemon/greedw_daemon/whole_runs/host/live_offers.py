"""The host's side of the live copy: it offers the files of a running command to the origin.

Each list and each group is served under its digest, so the origin never gets a mixture of two
versions. No failure here affects the run.
"""

import asyncio
import os
import threading
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from typing import Final

from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.whole_runs.context import GROWING_BYTES, WholeRunContext, served_as
from greedw_daemon.whole_runs.directories import HostedFiles, read_command
from greedw_daemon.whole_runs.host.live_scan import LiveScan
from greedw_daemon.whole_runs.live_rules import (
    NEWEST_LIST,
    NEWEST_LIST_NAME,
    PASS_INTERVAL_S,
    group_name,
    live_state,
    log_name,
    size_in,
)
from greedw_daemon.whole_runs.path_lists import PathState
from greedw_p2p.cluster.whole_runs.records import RunOrder
from greedw_p2p.compute.shipping.bundle import digest_of
from greedw_p2p.compute.shipping.manifest import DataStream
from greedw_p2p.errors import GreedwError
from greedw_p2p.record import pack

_PAUSE_FACTOR: Final = 100
_FULL_PAUSE_FACTOR: Final = 200
"""Pauses as multiples of a pass's CPU time. All passes together take at most 1.5 % of one core."""

_KEPT_S: Final = 30.0
"""Time for which an outdated offer, or a group that is not being read, stays available."""

_OPEN_FILES_MAX: Final = 100


class OpenGroup:
    """Keeps open the group that is being sent, so that its transfer survives a rotation."""

    def __init__(self, root: bytes) -> None:
        self.states: Sequence[PathState] = ()
        self.used_s = 0.0
        self._root = root
        self._descriptors: dict[bytes, int] = {}
        self._lock = threading.RLock()

    def stream(self, states: Sequence[PathState]) -> DataStream:
        """Return the contents of a group. A read fails if its file has changed."""
        return DataStream((_GroupFile(self, states, one), 0, size_in(one)) for one in states)

    def read(self, states: Sequence[PathState], file: PathState, start: int, nbytes: int) -> bytes:
        """Return a range of a group's file; raises OSError."""
        with self._lock:
            self.used_s = time.monotonic()
            if states is not self.states:
                self.close()
                self.states = states
                for state in sorted(states, key=size_in)[-_OPEN_FILES_MAX:]:
                    with suppress(OSError):  # the origin may not need this one
                        self._descriptors[state.path] = self._open(state)
            held = self._descriptors.get(file.path)
            descriptor = self._open(file) if held is None else os.dup(held)
        try:
            content = os.pread(descriptor, nbytes, start)
            status = os.fstat(descriptor)
        finally:
            os.close(descriptor)
        is_unchanged = live_state(file.path, status.st_size, status.st_mtime_ns) == file
        if not is_unchanged or len(content) < nbytes:
            raise OSError(f"{file.name} has changed")
        return content

    def close(self) -> None:
        """Close the files."""
        with self._lock:
            self.states = ()
            while self._descriptors:
                os.close(self._descriptors.popitem()[1])

    def _open(self, state: PathState) -> int:
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        return os.open(self._root + state.path, flags)


@dataclass(frozen=True, slots=True, eq=False)
class _GroupFile:
    group: OpenGroup
    states: Sequence[PathState]
    file: PathState

    def read(self, start: int, nbytes: int) -> bytes:
        return self.group.read(self.states, self.file, start, nbytes)


class LiveOffers:
    """The offers of one attempt."""

    def __init__(self, order: RunOrder, context: WholeRunContext, scan: LiveScan) -> None:
        self._order = order
        self._store = context.store
        self._scan = scan
        self._group = OpenGroup(scan.root)
        self._listed_s: dict[str, float] = {}
        self._full_pass_s = 0.0

    async def renew(self) -> float:
        """Offer the current files, and return the pause until the next pass; raises OSError."""
        sources, pause_s = await asyncio.to_thread(self._pass)
        now_s = time.monotonic()
        for name, source in sources.items():
            if name not in self._listed_s or name == NEWEST_LIST_NAME:
                self._store.server.offer(*served_as(self._order, name), source)
            self._listed_s[name] = now_s
        self._listed_s[group_name(self._group.states)] = now_s
        self._withdraw([name for name, at_s in self._listed_s.items() if at_s < now_s - _KEPT_S])
        return pause_s

    def close(self) -> None:
        """End all offers."""
        self._withdraw(list(self._listed_s))
        self._group.close()

    def _withdraw(self, names: Sequence[str]) -> None:
        for name in names:
            self._store.server.withdraw(*served_as(self._order, name))
            del self._listed_s[name]

    def _pass(self) -> tuple[dict[str, DataStream | bytes], float]:
        # A deleted file occupies the disk while it is open, and the next save may need that space.
        needs_space = self._store.room() < 2 * sum(map(size_in, self._group.states))
        if needs_space or time.monotonic() > self._group.used_s + _KEPT_S:
            self._group.close()
        if is_full := time.monotonic() >= self._full_pass_s:
            self._scan.forget_directories()
        started_s = time.thread_time()
        sources = self._sources()
        cpu_s = time.thread_time() - started_s
        if is_full:
            self._full_pass_s = time.monotonic() + _FULL_PAUSE_FACTOR * cpu_s
            return sources, PASS_INTERVAL_S
        return sources, max(PASS_INTERVAL_S, _PAUSE_FACTOR * cpu_s)

    def _sources(self) -> dict[str, DataStream | bytes]:
        scan, listed = self._scan, self._scan.list_files()
        sources: dict[str, DataStream | bytes] = {
            log_name(one.path): DataStream([(scan.root + one.path, 0, GROWING_BYTES)])
            for one in listed.states
            if scan.rules.is_log(one.path)
        }
        for states in scan.rules.groups(one for one in listed.states if one.content).values():
            sources[group_name(states)] = self._group.stream(states)
        packed = pack(listed)
        sources[digest_of(packed).hex()] = packed
        sources[NEWEST_LIST_NAME] = NEWEST_LIST.pack(digest_of(packed), len(packed))
        return sources


@asynccontextmanager
async def offering_files(order: RunOrder, context: WholeRunContext) -> AsyncGenerator[None]:
    """Offer a running attempt's files for the duration of a block."""
    tasks = TaskSet()
    tasks.start(_offer_files(order, context), "offering a run's files")
    try:
        yield
    finally:
        await tasks.close()


async def _offer_files(order: RunOrder, context: WholeRunContext) -> None:
    files = HostedFiles.of(context.state_dir, order.attempt)
    scan = await _wait_for_start(order, files)
    # A short command needs no copy, and a pass would slow the listing of its results.
    await asyncio.sleep(PASS_INTERVAL_S)
    if files.collecting.exists():
        return
    with closing(LiveOffers(order, context, scan)) as offers:
        pause_s = PASS_INTERVAL_S
        while True:
            # A checkpoint may be too deep for os.walk.
            with suppress(OSError, GreedwError, RecursionError):
                pause_s = await offers.renew()
            await asyncio.sleep(pause_s)


async def _wait_for_start(order: RunOrder, files: HostedFiles) -> LiveScan:
    """Return an attempt's scan once its project has been copied."""
    while True:
        await asyncio.sleep(PASS_INTERVAL_S)
        with suppress(OSError, GreedwError):
            command = await asyncio.to_thread(read_command, files.state_dir, order.submission)
            return LiveScan(files, command)
