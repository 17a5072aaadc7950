"""Installing a state, and caching copies of it for peers that fetch it."""

import asyncio
import os
import signal

import pytest

from greedw_daemon.jobs import state_copies
from greedw_p2p.ids import EntryId, JobId, NodeId, StateDigest
from greedw_p2p.jobs.registry import layout_of
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.node.effects import InstallState
from greedw_p2p.node.events import JobLoaded, StateInstalled, StateNotInstalled, WorkerLost

from .conftest import HOLDER, ME, FakeNode, JobHarness, digest_of, loaded_job, run


@pytest.fixture(scope="module")
def size(spec: JobSpec) -> int:
    return layout_of(spec).state_bytes


def sample_state(size: int, number: int) -> tuple[StateDigest, bytes]:
    content = bytes([number]) * size
    return StateDigest(digest_of(content)), content


def offer(harness: JobHarness, number: int) -> StateDigest:
    digest, content = sample_state(harness.memory.layout.state_bytes, number)
    harness.node.contents[digest] = content
    return digest


def install(harness: JobHarness, digest: StateDigest, holder: NodeId = HOLDER) -> None:
    harness.jobs.install(InstallState(harness.spec, digest, holder))


def test_a_state_is_fetched_into_a_job_that_was_loaded_without_one(spec: JobSpec) -> None:
    async def test() -> None:
        async with loaded_job(spec, None) as harness:
            digest = offer(harness, 1)
            install(harness, digest)
            installed = await harness.node.next(StateInstalled)
            assert (installed.job, installed.state) == (spec.id, digest)
            assert installed.elapsed_us > 0
            assert harness.state() == harness.node.contents[digest]
            assert harness.node.fetches == [(HOLDER, digest)]
            _, after = await harness.round(EntryId(b"1" * 16))
            assert digest_of(harness.state()) == after != digest

    run(test())


@pytest.mark.parametrize("content", [None, b"\7"])
def test_failed_transfer_leaves_the_committed_state_intact(
    spec: JobSpec, size: int, content: bytes | None
) -> None:
    async def test() -> None:
        digest, state = sample_state(size, 1)
        async with loaded_job(spec, state) as harness:
            requested, _ = sample_state(size, 2)
            if content is not None:
                harness.node.contents[requested] = content * size
            install(harness, requested)
            failed = await harness.node.next(StateNotInstalled)
            assert (failed.state, failed.holder) == (requested, HOLDER)
            assert ("digest" if content else "does not have it") in failed.reason
            assert harness.state() == state
            assert harness.active_job.state == digest

    run(test())


def test_later_install_request_replaces_one_whose_transfer_hangs(spec: JobSpec) -> None:
    async def test() -> None:
        async with loaded_job(spec, None) as harness:
            harness.node.fetch_allowed.clear()
            first, second = offer(harness, 1), offer(harness, 2)
            install(harness, first)
            await harness.node.until(lambda: harness.node.fetches)
            install(harness, second)
            await harness.node.until(lambda: len(harness.node.fetches) == 2)
            harness.node.fetch_allowed.set()
            assert (await harness.node.next(StateInstalled)).state == second
            assert harness.state() == harness.node.contents[second]
            assert harness.node.events == []

    run(test())


def test_state_from_a_local_checkpoint_needs_no_transfer(spec: JobSpec, size: int) -> None:
    async def test() -> None:
        async with loaded_job(spec, None) as harness:
            digest, content = sample_state(size, 3)
            install(harness, digest, ME.node)
            failed = await harness.node.next(StateNotInstalled)
            assert failed.reason == "no checkpoint on this node contains the state"
            harness.node.stored[digest] = content
            install(harness, digest, ME.node)
            assert (await harness.node.next(StateInstalled)).elapsed_us == 0
            assert harness.state() == content
            assert harness.node.fetches == []

    run(test())


def test_state_is_installed_even_if_the_worker_dies_during_the_transfer(spec: JobSpec) -> None:
    async def test() -> None:
        async with loaded_job(spec, None) as harness:
            harness.node.fetch_allowed.clear()
            digest = offer(harness, 1)
            install(harness, digest)
            await harness.node.until(lambda: harness.node.fetches)
            os.kill(harness.pid, signal.SIGKILL)
            await harness.node.next(WorkerLost)
            harness.node.fetch_allowed.set()
            await harness.node.next(JobLoaded)
            assert (await harness.node.next(StateInstalled)).state == digest
            assert harness.state() == harness.node.contents[digest]

    run(test())


def test_install_fails_immediately_if_the_job_is_not_loaded(spec: JobSpec, size: int) -> None:
    async def test() -> None:
        node = FakeNode()
        digest, _ = sample_state(size, 1)
        node.jobs.install(InstallState(spec, digest, HOLDER))
        failed = await node.next(StateNotInstalled)
        assert (failed.job, failed.reason) == (JobId("job-1"), "the job is not loaded here")
        await node.jobs.close()
        await node.data_plane.close()

    run(test())


# -- copies ----------------------------------------------------------------------------------------


def test_cached_state_is_served_unchanged_after_further_rounds(spec: JobSpec, size: int) -> None:
    async def test() -> None:
        digest, state = sample_state(size, 0)
        async with loaded_job(spec, state) as harness:
            harness.jobs.cache_state(digest)
            copying = harness.jobs.copy_state(digest)
            for number in range(1, 5):
                await harness.round(EntryId(bytes([number]) * 16))
            served = harness.jobs.content(digest)
            assert served is not None
            assert bytes(served) == state != harness.state()
            assert copying is not None
            assert bytes(await copying) == state

    run(test())


def test_state_is_cached_on_the_first_request(spec: JobSpec, size: int) -> None:
    async def test() -> None:
        digest, state = sample_state(size, 0)
        async with loaded_job(spec, state) as harness:
            first = harness.jobs.content(digest)
            assert first is not None
            piece = bytes(first[:100])
            for number in range(1, 4):
                await harness.round(EntryId(bytes([number]) * 16))
            served = harness.jobs.content(digest)
            assert served is not None
            assert piece + bytes(served[100:]) == state

    run(test())


def test_cached_states_are_limited_in_number_and_expire_when_idle(
    spec: JobSpec, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test() -> None:
        digest, state = sample_state(size, 0)
        async with loaded_job(spec, state) as harness:
            states = [digest]
            for number in range(1, 5):
                harness.jobs.cache_state(states[-1])
                _, after = await harness.round(EntryId(bytes([number]) * 16))
                states.append(after)
            held = [harness.jobs.content(digest) is not None for digest in states[:-1]]
            assert held == [False, False, True, True]
            harness.jobs.tick(250_000)
            assert harness.jobs.content(states[-2]) is not None
            monkeypatch.setattr(state_copies, "IDLE_S", -1.0)
            harness.jobs.tick(250_000)
            assert harness.jobs.content(states[-2]) is None

    run(test())


def test_checkpointed_state_is_served_once_it_has_been_read(spec: JobSpec, size: int) -> None:
    async def test() -> None:
        async with loaded_job(spec, None) as harness:
            digest, content = sample_state(size, 9)
            harness.node.stored[digest] = content
            assert harness.jobs.content(digest) is None
            harness.jobs.cache_state(digest)
            served = None
            while served is None:
                await asyncio.sleep(0)
                served = harness.jobs.content(digest)
            assert bytes(served) == content

    run(test())


def test_cached_state_outlives_its_job(spec: JobSpec, size: int) -> None:
    async def test() -> None:
        digest, state = sample_state(size, 0)
        async with loaded_job(spec, state) as harness:
            harness.jobs.cache_state(digest)
            await harness.jobs.discard(spec.id)
            served = harness.jobs.content(digest)
            assert served is not None
            assert bytes(served) == state

    run(test())
