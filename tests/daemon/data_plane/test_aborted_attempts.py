"""Attempts aborted while a peer does not read, and stalled connections."""

from functools import partial
from typing import Any

import numpy as np
import pytest

from greedw_daemon.data_plane import plane as plane_module
from greedw_daemon.data_plane.links import STALL_TIMEOUT_US
from greedw_daemon.data_plane.plane import AttemptMemory, AttemptSpec
from greedw_daemon.system.clock import boot_time_s
from greedw_p2p.cluster.node.events import AttemptFinished
from greedw_p2p.ids import Ballot, EntryIndex
from greedw_p2p.limits import KIB
from greedw_p2p.reduction.layout import BucketLayout
from greedw_p2p.wire.codec import encode
from greedw_p2p.wire.messages import PartChunk, StreamOpen

from .conftest import (
    FIRST,
    KEY,
    ME,
    OPEN,
    RawPeer,
    Vector,
    part_summary,
    raw_spec,
    run_raw,
    until,
)

BIG = BucketLayout((1 << 20,) * 4)
"""A layout larger than the socket buffers of a loopback connection."""


async def fill_up(raw: RawPeer, spec: AttemptSpec) -> Vector:
    """Start an attempt whose chunks the peer does not read, so that they queue locally."""
    own = np.full(spec.layout.elements, 3.0, np.float32)
    raw.plane.begin(spec, AttemptMemory(own, np.zeros(spec.layout.elements, np.float32)))
    for bucket in range(len(spec.layout.buckets)):
        raw.plane.own_bucket_ready(spec.index, spec.ballot, bucket)
    before = raw.plane.progress
    await until(lambda: raw.plane.progress > before)
    return own


def has_progressed(raw: RawPeer, progress: int) -> bool:
    return raw.plane.progress > progress


def leaf_spec(**changes: Any) -> AttemptSpec:
    big: dict[str, Any] = {"layout": BIG, "chunk_bytes": 262_144, "window_chunks": 1000}
    return raw_spec(is_root=False, **(big | changes))


def test_queued_chunks_of_an_aborted_attempt_are_never_sent() -> None:
    async def test(raw: RawPeer) -> None:
        await raw.connect()
        own = await fill_up(raw, leaf_spec())
        raw.plane.cancel(EntryIndex(5), FIRST)  # returns although the peer has read nothing
        own[:] = 4.0  # the next attempt overwrites the buffer
        received = await raw.read_until_closed()
        assert KIB < len(received) < BIG.nbytes
        assert np.float32(4.0).tobytes() * 8 not in received
        assert np.float32(3.0).tobytes() * 8 in received

    run_raw(test)


def test_process_that_was_stalled_sends_no_partial_sums_of_the_old_attempt(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(raw: RawPeer) -> None:
        await raw.connect()
        spec = raw_spec(is_root=False)
        raw.plane.tick(0)
        later_s = boot_time_s() + 10
        monkeypatch.setattr(plane_module, "boot_time_s", lambda: later_s)
        raw.begin(spec)  # all its sums are ready
        opening, _ = await raw.read_frame()
        assert isinstance(opening, StreamOpen)
        assert opening.ballot == spec.ballot
        raw.plane.cancel(spec.index, spec.ballot)  # as the node does at the next tick
        raw.plane.tick(10_000_000)
        second = raw_spec(is_root=False, ballot=Ballot(1, ME.node))
        raw.begin(second)
        opening, _ = await raw.read_frame()
        assert isinstance(opening, StreamOpen)
        assert opening.ballot == second.ballot
        chunk, _ = await raw.read_frame()
        assert isinstance(chunk, PartChunk)
        assert chunk.ballot == second.ballot

    run_raw(test)


def test_node_that_was_stalled_closes_its_connections_so_that_neighbors_do_not_wait(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(raw: RawPeer) -> None:
        await raw.connect()
        raw.plane.tick(0)
        raw.begin(raw_spec(is_root=True))
        raw.writer.write(OPEN)
        await until(partial(has_progressed, raw, 0))
        later_s = boot_time_s() + 10
        monkeypatch.setattr(plane_module, "boot_time_s", lambda: later_s)
        raw.plane.tick(10_000_000)
        assert raw.plane.phase() == "idle"
        assert raw.events.empty()  # the node detects its own stall
        await raw.end_of_file()

    run_raw(test)


def test_new_attempt_opens_a_new_connection_to_a_parent_that_stopped_reading() -> None:
    async def test(raw: RawPeer) -> None:
        await raw.connect()
        await fill_up(raw, leaf_spec())
        second = Ballot(1, ME.node)
        raw.begin(raw_spec(is_root=False, ballot=second))
        await until(lambda: len(raw.writers) == 2)
        opening, _ = await raw.read_frame()
        assert isinstance(opening, StreamOpen)
        assert opening.ballot == second

    run_raw(test)


def test_stalled_connection_is_closed_when_no_attempt_needs_it() -> None:
    async def test(raw: RawPeer) -> None:
        await raw.connect()
        raw.begin(raw_spec(is_root=True, layout=BIG, chunk_bytes=262_144, window_chunks=1000))
        body = bytes(262_144)
        raw.writer.write(encode(StreamOpen(*KEY, b"v" * 16, b"p" * 16)))
        for bucket in range(4):
            for number in range(16):
                raw.writer.write(encode(PartChunk(*KEY, bucket, number), body) + body)
        raw.writer.write(part_summary())
        assert isinstance(
            await raw.events.get(), AttemptFinished
        )  # the peer does not read the result
        raw.plane.tick(0)
        raw.plane.tick(STALL_TIMEOUT_US - 1)
        assert not raw.adopted.is_closing()
        progress = raw.plane.progress
        raw.plane.tick(STALL_TIMEOUT_US)
        assert raw.adopted.is_closing()
        assert raw.plane.progress >= progress

    run_raw(test)


def test_slow_connection_that_makes_progress_stays_open() -> None:
    async def test(raw: RawPeer) -> None:
        await raw.connect()
        spec = leaf_spec()
        await fill_up(raw, spec)
        for step in range(4):
            progress = raw.plane.progress
            await raw.reader.readexactly(4 << 20 if step else 1 << 16)
            await until(partial(has_progressed, raw, progress))
            raw.plane.tick(step * STALL_TIMEOUT_US)
        assert raw.plane.is_running(spec.index, spec.ballot)
        assert not raw.adopted.is_closing()

    run_raw(test)


def test_failure_of_the_local_share_aborts_only_the_matching_attempt() -> None:
    async def test(raw: RawPeer) -> None:
        await raw.connect()
        raw.begin(raw_spec(is_root=True))
        raw.plane.own_failed(EntryIndex(5), Ballot(1, ME.node), "not this one")
        assert raw.plane.is_running(EntryIndex(5), FIRST)
        raw.plane.own_failed(EntryIndex(5), FIRST, "its worker died")
        event = await raw.aborted()
        assert (event.peer, event.reason) == (ME.node, "its worker died")
        assert raw.plane.phase() == "idle"

    run_raw(test)
