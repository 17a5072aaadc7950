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

from .conftest import HOLDER, ME, Around, Life, digest_of, living, run


@pytest.fixture(scope="module")
def size(spec: JobSpec) -> int:
    return layout_of(spec).state_bytes


def a_state(size: int, number: int) -> tuple[StateDigest, bytes]:
    content = bytes([number]) * size
    return StateDigest(digest_of(content)), content


def offer(life: Life, number: int) -> StateDigest:
    digest, content = a_state(life.memory.layout.state_bytes, number)
    life.around.contents[digest] = content
    return digest


def install(life: Life, digest: StateDigest, holder: NodeId = HOLDER) -> None:
    life.jobs.install(InstallState(life.spec, digest, holder))


def test_a_state_is_fetched_into_a_job_that_was_loaded_without_one(spec: JobSpec) -> None:
    async def test() -> None:
        async with living(spec, None) as life:
            digest = offer(life, 1)
            install(life, digest)
            installed = await life.around.next(StateInstalled)
            assert (installed.job, installed.state) == (spec.id, digest)
            assert installed.elapsed_us > 0
            assert life.state() == life.around.contents[digest]
            assert life.around.fetches == [(HOLDER, digest)]
            _, after = await life.round(EntryId(b"1" * 16))
            assert digest_of(life.state()) == after != digest

    run(test())


@pytest.mark.parametrize("content", [None, b"\7"])
def test_failed_transfer_leaves_the_committed_state_intact(
    spec: JobSpec, size: int, content: bytes | None
) -> None:
    async def test() -> None:
        digest, state = a_state(size, 1)
        async with living(spec, state) as life:
            wanted, _ = a_state(size, 2)
            if content is not None:
                life.around.contents[wanted] = content * size
            install(life, wanted)
            failed = await life.around.next(StateNotInstalled)
            assert (failed.state, failed.holder) == (wanted, HOLDER)
            assert ("digest" if content else "does not have it") in failed.reason
            assert life.state() == state
            assert life.hosted.state == digest

    run(test())


def test_later_install_request_replaces_one_whose_transfer_hangs(spec: JobSpec) -> None:
    async def test() -> None:
        async with living(spec, None) as life:
            life.around.let_fetch.clear()
            first, second = offer(life, 1), offer(life, 2)
            install(life, first)
            await life.around.until(lambda: life.around.fetches)
            install(life, second)
            await life.around.until(lambda: len(life.around.fetches) == 2)
            life.around.let_fetch.set()
            assert (await life.around.next(StateInstalled)).state == second
            assert life.state() == life.around.contents[second]
            assert life.around.events == []

    run(test())


def test_state_from_a_local_checkpoint_needs_no_transfer(spec: JobSpec, size: int) -> None:
    async def test() -> None:
        async with living(spec, None) as life:
            digest, content = a_state(size, 3)
            install(life, digest, ME.node)
            failed = await life.around.next(StateNotInstalled)
            assert failed.reason == "no checkpoint on this node contains the state"
            life.around.stored[digest] = content
            install(life, digest, ME.node)
            assert (await life.around.next(StateInstalled)).elapsed_us == 0
            assert life.state() == content
            assert life.around.fetches == []

    run(test())


def test_state_is_installed_even_if_the_worker_dies_during_the_transfer(spec: JobSpec) -> None:
    async def test() -> None:
        async with living(spec, None) as life:
            life.around.let_fetch.clear()
            digest = offer(life, 1)
            install(life, digest)
            await life.around.until(lambda: life.around.fetches)
            os.kill(life.pid, signal.SIGKILL)
            await life.around.next(WorkerLost)
            life.around.let_fetch.set()
            await life.around.next(JobLoaded)
            assert (await life.around.next(StateInstalled)).state == digest
            assert life.state() == life.around.contents[digest]

    run(test())


def test_install_fails_immediately_if_the_job_is_not_loaded(spec: JobSpec, size: int) -> None:
    async def test() -> None:
        around = Around()
        digest, _ = a_state(size, 1)
        around.jobs.install(InstallState(spec, digest, HOLDER))
        failed = await around.next(StateNotInstalled)
        assert (failed.job, failed.reason) == (JobId("job-1"), "the job is not loaded here")
        await around.jobs.close()
        await around.data_plane.close()

    run(test())


# -- copies ----------------------------------------------------------------------------------------


def test_cached_state_is_served_unchanged_after_further_rounds(spec: JobSpec, size: int) -> None:
    async def test() -> None:
        digest, state = a_state(size, 0)
        async with living(spec, state) as life:
            life.jobs.cache_state(digest)
            copying = life.jobs.copy_state(digest)
            for number in range(1, 5):
                await life.round(EntryId(bytes([number]) * 16))
            served = life.jobs.content(digest)
            assert served is not None
            assert bytes(served) == state != life.state()
            assert copying is not None
            assert bytes(await copying) == state

    run(test())


def test_state_is_cached_on_the_first_request(spec: JobSpec, size: int) -> None:
    async def test() -> None:
        digest, state = a_state(size, 0)
        async with living(spec, state) as life:
            first = life.jobs.content(digest)
            assert first is not None
            piece = bytes(first[:100])
            for number in range(1, 4):
                await life.round(EntryId(bytes([number]) * 16))
            served = life.jobs.content(digest)
            assert served is not None
            assert piece + bytes(served[100:]) == state

    run(test())


def test_cached_states_are_limited_in_number_and_expire_when_idle(
    spec: JobSpec, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test() -> None:
        digest, state = a_state(size, 0)
        async with living(spec, state) as life:
            states = [digest]
            for number in range(1, 5):
                life.jobs.cache_state(states[-1])
                _, after = await life.round(EntryId(bytes([number]) * 16))
                states.append(after)
            held = [life.jobs.content(digest) is not None for digest in states[:-1]]
            assert held == [False, False, True, True]
            life.jobs.tick(250_000)
            assert life.jobs.content(states[-2]) is not None
            monkeypatch.setattr(state_copies, "IDLE_S", -1.0)
            life.jobs.tick(250_000)
            assert life.jobs.content(states[-2]) is None

    run(test())


def test_checkpointed_state_is_served_once_it_has_been_read(spec: JobSpec, size: int) -> None:
    async def test() -> None:
        async with living(spec, None) as life:
            digest, content = a_state(size, 9)
            life.around.stored[digest] = content
            assert life.jobs.content(digest) is None
            life.jobs.cache_state(digest)
            served = None
            while served is None:
                await asyncio.sleep(0)
                served = life.jobs.content(digest)
            assert bytes(served) == content

    run(test())


def test_cached_state_outlives_its_job(spec: JobSpec, size: int) -> None:
    async def test() -> None:
        digest, state = a_state(size, 0)
        async with living(spec, state) as life:
            life.jobs.cache_state(digest)
            await life.jobs.discard(spec.id)
            served = life.jobs.content(digest)
            assert served is not None
            assert bytes(served) == state

    run(test())
