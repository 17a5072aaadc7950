"""Fetching, caching and serving the final state of a job that has no local worker."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from greedw_p2p.ids import JobId, StateDigest
from greedw_p2p.jobs.registry import layout_of
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.node.effects import InstallState
from greedw_p2p.node.events import StateInstalled, StateNotInstalled

from .conftest import HOLDER, Around, digest_of, run


@asynccontextmanager
async def around_no_job() -> AsyncGenerator[Around, None]:
    around = Around()
    try:
        yield around
    finally:
        await around.jobs.close()
        await around.data_plane.close()


def a_state(spec: JobSpec) -> tuple[StateDigest, bytes]:
    content = b"\5" * layout_of(spec).state_bytes
    return StateDigest(digest_of(content)), content


def test_final_state_is_fetched_without_a_worker_and_can_be_copied_and_served(
    spec: JobSpec,
) -> None:
    async def test() -> None:
        async with around_no_job() as around:
            digest, content = a_state(spec)
            around.contents[digest] = content
            around.jobs.install(InstallState(spec, digest, HOLDER, is_last=True))
            installed = await around.next(StateInstalled)
            assert (installed.job, installed.state) == (spec.id, digest)
            copying = around.jobs.copy_state(digest)
            assert copying is not None
            assert await copying == content
            assert around.jobs.content(digest) == content

    run(test())


def test_missing_or_corrupt_final_state_is_reported(spec: JobSpec) -> None:
    async def test() -> None:
        async with around_no_job() as around:
            digest, content = a_state(spec)
            around.jobs.install(InstallState(spec, digest, HOLDER, is_last=True))
            assert "does not have it" in (await around.next(StateNotInstalled)).reason
            around.contents[digest] = content[:-1] + b"\6"
            around.jobs.install(InstallState(spec, digest, HOLDER, is_last=True))
            assert "have digest" in (await around.next(StateNotInstalled)).reason
            assert around.jobs.copy_state(digest) is None

    run(test())


def test_unloading_a_job_cancels_the_fetch_of_its_final_state(spec: JobSpec) -> None:
    async def test() -> None:
        async with around_no_job() as around:
            digest, content = a_state(spec)
            around.contents[digest] = content
            around.let_fetch.clear()
            around.jobs.install(InstallState(spec, digest, HOLDER, is_last=True))
            await around.until(lambda: around.fetches)
            around.jobs.unload(JobId("another"))
            around.jobs.unload(spec.id)
            around.let_fetch.set()
            while len(around.jobs._tasks):  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(0.001)
            assert around.events == []
            assert around.jobs.content(digest) is None

    run(test())


def test_final_state_of_a_finished_job_is_served_from_its_checkpoint(spec: JobSpec) -> None:
    async def test() -> None:
        async with around_no_job() as around:
            digest, content = a_state(spec)
            around.stored[digest] = content
            assert around.jobs.content(digest) is None
            around.jobs.cache_state(digest)
            while around.jobs.content(digest) is None:  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(0.001)
            assert around.jobs.content(digest) == content

    run(test())
