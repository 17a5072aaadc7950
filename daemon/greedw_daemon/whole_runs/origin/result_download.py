"""Copies an attempt's output and results from its host to the origin's state directory.

An interrupted transfer continues after the stored bytes. Only regular files are written, so a
host's list cannot lead out of the attempt's directory.

A result that does not fit, cannot be created or does not match its digest stays on the host
(``unfetched``). Only a disk that has no room at all makes the transfer wait. Output gets the same
share of the disk as on the host, and keeps its last bytes.
"""

import asyncio
import math
import os
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from greedw_daemon.cluster.state_files import is_disk_full, remove_tree
from greedw_daemon.runs.output_recorder import gap_notice, headroom_for
from greedw_daemon.store.download import DataDownload
from greedw_daemon.store.local import NoRoomError
from greedw_daemon.store.server import file_key
from greedw_daemon.system.file_systems import sync_paths
from greedw_daemon.whole_runs.context import (
    CONTENTS_NAME,
    GROWING_BYTES,
    LIST_NAME,
    STREAM_NAMES,
    WholeRunContext,
    served_as,
    share_text,
)
from greedw_daemon.whole_runs.directories import SentFiles, read_command, size_of
from greedw_daemon.whole_runs.origin.live_files import LiveFiles
from greedw_daemon.whole_runs.origin.unfetched import leave_results
from greedw_daemon.whole_runs.path_lists import PathKind, PathList
from greedw_daemon.whole_runs.result_choice import (
    BLOCK_BYTES,
    STOP_REASON,
    paths_that_fit,
    ranks_by_size,
    without_room,
)
from greedw_daemon.whole_runs.sparse_files import Holes, data_ranges, excess_of, hash_sparse
from greedw_p2p.cluster.whole_runs.records import StoredBytes
from greedw_p2p.cluster.whole_runs.sent_run import SentRun
from greedw_p2p.compute.programs.marked_lines import marked
from greedw_p2p.compute.shipping.bundle import UNPACKED_BYTES_MAX, digest_of
from greedw_p2p.compute.shipping.manifest import FileContent
from greedw_p2p.disk_limit import RECORD_BYTES_MAX, growth_bytes
from greedw_p2p.errors import PeerError
from greedw_p2p.limits import MIB, OUTPUT_ROOM_PARTS, OUTPUT_TAIL_BYTES, RESULT_HOLE_BYTES_MAX

_QUIET_S: Final = 1.5
_NO_ROOM: Final = "this machine has no room for it within free-disk"
_CHANGED: Final = "it has changed there since the command's end, or cannot be read"


class _Result(NamedTuple):
    """A listed file with its path here. ``start`` is its position in the served stream."""

    name: bytes
    path: str
    content: FileContent
    holes: Holes
    start: int


class _MissingPart(NamedTuple):
    """A range of a file, from ``offset`` on. ``start`` is its position in the served stream."""

    path: str
    offset: int
    start: int
    nbytes: int


class _GivenUpError(Exception):
    """The time after a user's stop has passed."""


class ResultDownload:
    """One attempt's transfers. Its methods raise PeerError, GreedwError and OSError."""

    def __init__(
        self,
        run: SentRun,
        context: WholeRunContext,
        is_given_up: Callable[[], bool] = lambda: False,
    ) -> None:
        """Once it ``is_given_up``, results and output end with the bytes that are here."""
        assert run.host is not None, "the attempt has started"
        self._progress = ""
        self._shown_s = time.monotonic() + _QUIET_S
        self._order = run.order
        self._store = context.store
        self._is_stopped = is_given_up
        self._deadline_s = math.inf
        self._files = SentFiles.of(context.state_dir, run)
        fetch = context.store.server.read_offered if run.host == context.me.node else context.fetch
        self._download = DataDownload(fetch, run.host, is_busy=lambda: False)

    @property
    def progress(self) -> str:
        """The current step with the results; empty for a transfer that has just begun."""
        return self._progress if time.monotonic() >= self._shown_s else ""

    async def copy_output(self, sizes: tuple[int, int], nbytes_max: int = GROWING_BYTES) -> bool:
        """Extend each stream by at most ``nbytes_max``. Return whether both have these sizes."""
        files = self._files
        if files.output_gap.exists():
            return True
        for name, path, nbytes in zip(STREAM_NAMES, files.outputs, sizes, strict=True):
            try:
                end = await asyncio.to_thread(self._admitted_end, path, nbytes, nbytes_max)
                await self._complete(name, [(str(path), end)], GROWING_BYTES)
            except (OSError, NoRoomError, _GivenUpError) as error:
                if isinstance(error, OSError) and not is_disk_full(error):
                    raise
        return all(size_of(path) >= n for path, n in zip(files.outputs, sizes, strict=True))

    async def finish_output(self, sizes: tuple[int, int], timeout_s: float = math.inf) -> None:
        """Store the streams of an ended command, if necessary with a gap."""
        files = self._files
        self._deadline_s = time.monotonic() + timeout_s
        if not await self.copy_output(sizes):
            self._progress = ""
            streams = zip(STREAM_NAMES, files.outputs, sizes, strict=True)
            ends = {path: await self._end_of(name, path, n) for name, path, n in streams}
            await asyncio.to_thread(self._append_ends, ends)
        await asyncio.to_thread(sync_paths, list(map(str, files.outputs)), files.state_dir)

    async def copy_results(self, listed: StoredBytes) -> None:
        """Store and verify the results, and make them durable."""
        files = self._files
        if listed.nbytes > UNPACKED_BYTES_MAX:
            raise PeerError(f"the list of results has {listed.nbytes:,} bytes, which is too long")
        try:
            await self._complete(LIST_NAME, [(str(files.results), listed.nbytes)])
        except NoRoomError:
            await asyncio.to_thread(self._remove_copy)
            await self._complete(LIST_NAME, [(str(files.results), listed.nbytes)])
        listing, results = await asyncio.to_thread(self._read_list, listed)
        total = sum(one.content.nbytes for one in results)
        verified = await asyncio.to_thread(self._reuse_copy, listing, results)
        left = await asyncio.to_thread(self._without_room, listing, results)
        pending = [one for one in results if one.name not in left and one.path not in verified]
        for _ in range(2):  # a log's copy need not be the beginning of the final file
            left |= await asyncio.to_thread(self._create, pending)
            pending = [one for one in pending if one.name not in left]
            left |= await self._fetch_contents(pending, total)
            pending = [one for one in pending if one.name not in left]
            pending = await asyncio.to_thread(self._remove_damaged, pending)
        left |= {one.name: _CHANGED for one in pending}
        await asyncio.to_thread(leave_results, files, listing, left)
        paths = [*(one.path for one in results if one.name not in left), str(files.results)]
        self._progress = "writing them to the disk"
        await asyncio.to_thread(sync_paths, paths, files.state_dir)
        self._progress = ""

    async def copy_group(self, name: str, files: Sequence[tuple[str, int]]) -> None:
        """Complete the files of a running command's group, except those with an empty path."""
        await self._complete(name, files)

    async def read(self, name: str, total: int, start: int = 0, end: int | None = None) -> bytes:
        """Return a range of a served file with ``total`` bytes; by default all of them."""
        content = bytearray()
        ranges = [(start, (total if end is None else end) - start)]
        key = file_key(*served_as(self._order, name))
        await self._download.run(key, total, ranges, content.extend, lambda: None)
        return bytes(content)

    # -- output -----------------------------------------------------------------------------------

    def _admitted_end(self, path: Path, nbytes: int, nbytes_max: int) -> int:
        stored = size_of(path)
        end = min(nbytes, stored + nbytes_max)
        if not (growth := growth_bytes(stored, end)):
            return end
        missing = self._store.evict_for(growth + headroom_for(end))
        end -= math.ceil(missing / OUTPUT_ROOM_PARTS)
        if end > stored and not self._store.evict_for(growth_bytes(stored, end)):
            return end
        return stored | (RECORD_BYTES_MAX - 1)  # the rest of its block

    async def _end_of(self, name: str, path: Path, nbytes: int) -> tuple[int, bytes]:
        """Return the size of a stream's gap, and the bytes after it."""
        stored = size_of(path)
        start = max(nbytes - OUTPUT_TAIL_BYTES, stored)
        try:
            tail = await self.read(name, GROWING_BYTES, start, max(nbytes, start))
        except PeerError:
            if not self._is_given_up():
                raise
            return max(nbytes - stored, 0), b""
        return start - stored, tail

    def _append_ends(self, ends: dict[Path, tuple[int, bytes]]) -> None:
        if any(gap for gap, _ in ends.values()):
            self._files.output_gap.touch()  # first, because sizes no longer show what is missing
        for path, (gap, tail) in ends.items():
            with suppress(OSError), path.open("ab") as file:
                file.write(marked(gap_notice(gap)) + tail if gap else tail)

    # -- results ----------------------------------------------------------------------------------

    def _read_list(self, listed: StoredBytes) -> tuple[PathList, list[_Result]]:
        packed = self._files.results.read_bytes()
        if digest_of(packed) != listed.digest:
            self._files.results.unlink()
            raise PeerError("the received list of results does not match its digest")
        listing, top = PathList.decode(packed), str(self._files.files)
        holes, results, start = dict(listing.holes), list[_Result](), 0
        for one in listing.states:
            if one.content is not None:
                own = holes.get(one.path, ())
                results.append(_Result(one.path, top + one.name, one.content, own, start))
                start += one.content.nbytes
        if sum(excess_of(one.content.nbytes, one.holes) for one in results) > RESULT_HOLE_BYTES_MAX:
            raise PeerError("the list of results has too large holes")
        return listing, results

    def _reuse_copy(self, listing: PathList, results: Sequence[_Result]) -> set[str]:
        """Take results from the live copy, and return the verified ones."""
        files, verified = self._files, set[str]()
        if not (files.copy.exists() or files.outside_copy.exists() or files.incoming.exists()):
            return verified
        if not files.files.exists() and len(listing.states) > paths_that_fit(files.path):
            self._remove_copy()
        copy = self._live_copy()
        if not files.files.exists():
            count = self._counter("finding copies of", results)
            verified = copy.reuse(listing, self._store.make_room, count)
        needed = sum(part.nbytes for one in results for part in _parts_of(one))
        # Outdated checkpoints must not keep the results from arriving.
        if self._store.evict_for(needed) and copy.unshared_bytes():
            copy.remove()
        return verified

    def _live_copy(self) -> LiveFiles:
        return LiveFiles(self._files, read_command(self._files.state_dir, self._order.submission))

    def _remove_copy(self) -> None:
        remove_tree(self._files.incoming)
        self._live_copy().remove()

    def _without_room(self, listing: PathList, results: Sequence[_Result]) -> dict[bytes, str]:
        costs = {one.path: BLOCK_BYTES for one in listing.states if one.kind is not PathKind.ABSENT}
        has_begun, data_bytes = False, 0
        for one in results:
            nbytes = sum(part.nbytes for part in _parts_of(one))
            costs[one.name] += nbytes
            data_bytes += nbytes
            if os.path.lexists(one.path):
                costs[one.name] -= BLOCK_BYTES
                has_begun = True
        needed = sum(costs.values())
        room = needed - self._store.evict_for(needed)
        if room <= 0 and not (has_begun or self._is_given_up()):
            self._store.make_room(needed, is_record=not data_bytes)
            room = needed
        return dict.fromkeys(without_room(costs, room, self._files.path), _NO_ROOM)

    def _create(self, results: Sequence[_Result]) -> dict[bytes, str]:
        """Create the files, and return the reason for each one that this disk refuses."""
        refused: dict[bytes, str] = {}
        directories = set[str]()
        for number, one in enumerate(results):
            self._progress = f"creating {number:,} of {len(results):,} files"
            try:
                if (directory := os.path.dirname(one.path)) not in directories:
                    os.makedirs(directory, exist_ok=True)
                    directories.add(directory)
                _touch(one.path)
            except OSError as error:
                refused[one.name] = f"this machine cannot store it ({error.strerror})"
        return refused

    async def _fetch_contents(self, results: Sequence[_Result], total: int) -> dict[bytes, str]:
        """Complete some files, and return the reason for each one that stays incomplete."""
        missing = await asyncio.to_thread(_parts_in_order, results)
        try:
            await self._fetch_parts(CONTENTS_NAME, total, missing)
        except _GivenUpError:
            incomplete = {part.path for part in missing}
            return {one.name: STOP_REASON for one in results if one.path in incomplete}
        return {}

    def _counter(self, action: str, results: Sequence[_Result]) -> Callable[[int], None]:
        total = sum(one.content.nbytes for one in results)
        done = 0

        def count(nbytes: int) -> None:
            nonlocal done
            done += nbytes
            self._progress = f"{action} {share_text(min(done, total), total)}"

        return count

    def _remove_damaged(self, results: Sequence[_Result]) -> list[_Result]:
        count = self._counter("verifying", results)
        damaged = [one for one in results if hash_sparse(one.path, one.holes, count) != one.content]
        for one in damaged:
            os.unlink(one.path)
        return damaged

    # -- transfers --------------------------------------------------------------------------------

    def _is_given_up(self) -> bool:
        return self._is_stopped() or time.monotonic() > self._deadline_s

    async def _complete(self, name: str, files: Sequence[tuple[str, int]], total: int = 0) -> None:
        """Fetch the missing ends of some files, which the host serves as one stream."""
        missing = await asyncio.to_thread(self._missing_parts, files)
        await self._fetch_parts(name, total or sum(nbytes for _, nbytes in files), missing)

    async def _fetch_parts(self, name: str, total: int, missing: deque[_MissingPart]) -> None:
        """Fetch parts in order, and remove each one from ``missing`` when it is written."""
        needed, done = sum(part.nbytes for part in missing), 0
        ranges: list[tuple[int, int]] = []
        for part in missing:
            start = ranges.pop()[0] if ranges and sum(ranges[-1]) == part.start else part.start
            ranges.append((start, part.start + part.nbytes - start))

        def check_stop() -> None:
            if missing and name != LIST_NAME and self._is_given_up():
                raise _GivenUpError

        def write(content: memoryview) -> None:
            nonlocal done
            self._store.make_room(len(content), is_record=name in {*STREAM_NAMES, LIST_NAME})
            _write_parts(missing, content)
            done += len(content)
            self._progress = share_text(done, needed) if name == CONTENTS_NAME else ""

        check_stop()
        key = file_key(*served_as(self._order, name))
        await self._download.run(key, total, ranges, write, check_stop)

    def _missing_parts(self, files: Sequence[tuple[str, int]]) -> deque[_MissingPart]:
        missing = deque[_MissingPart]()
        start = 0
        for path, nbytes in files:
            if path and (stored := size_of(path)) < nbytes:
                missing.append(_MissingPart(path, stored, start + stored, nbytes - stored))
            start += nbytes
        self._store.make_room(sum(one.nbytes + BLOCK_BYTES for one in missing), is_record=True)
        paths = [path for path, _ in files if path]
        for directory in set(map(os.path.dirname, paths)):
            os.makedirs(directory, exist_ok=True)
        for path in paths:
            _touch(path)
        return missing


def _touch(path: str) -> None:
    os.close(os.open(path, os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))


def _parts_of(result: _Result) -> Iterable[_MissingPart]:
    try:
        stored = os.path.getsize(result.path)
    except OSError:
        stored = 0
    ranges = data_ranges(result.content.nbytes, result.holes, stored)
    return (_MissingPart(result.path, at, result.start + at, nbytes) for at, nbytes in ranges)


def _parts_in_order(results: Sequence[_Result]) -> deque[_MissingPart]:
    """Put small files first. Those of a similar rank stay in order, and form long ranges."""
    parts = {one.name: list(_parts_of(one)) for one in results}
    ranks = ranks_by_size({name: sum(one.nbytes for one in own) for name, own in parts.items()})
    names = sorted(parts, key=lambda name: max(ranks[name], MIB).bit_length() // 2)
    return deque(part for name in names for part in parts[name])


def _write_parts(missing: deque[_MissingPart], content: memoryview) -> None:
    while content:
        part = missing.popleft()
        size = min(len(content), part.nbytes)
        with open(part.path, "r+b") as file:
            file.seek(part.offset)
            file.write(content[:size])
        content = content[size:]
        if size < part.nbytes:
            missing.appendleft(part._replace(offset=part.offset + size, nbytes=part.nbytes - size))
