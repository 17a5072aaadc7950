"""Fetching, caching and serving the final state of a job that has no local worker."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from greedw_daemon.network.content import Pending
from greedw_p2p.cluster.node.effects import InstallState
from greedw_p2p.cluster.node.events import StateInstalled, StateNotInstalled
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId, StateDigest
from tests.daemon.snapshots import file_bytes, filled_state, flat_state, snapshot_of

from .conftest import HOLDER, FakeNode, digest_of, run


@asynccontextmanager
async def node_without_job() -> AsyncGenerator[FakeNode, None]:
    node = FakeNode()
    try:
        yield node
    finally:
        await node.jobs.close()
        await node.data_plane.close()


def sample_state(spec: JobSpec) -> tuple[StateDigest, bytes]:
    content = filled_state(spec, 5)
    return StateDigest(digest_of(content)), content


def test_final_state_is_fetched_without_a_worker_and_can_be_saved_and_served(
    spec: JobSpec,
) -> None:
    async def test() -> None:
        async with node_without_job() as node:
            digest, content = sample_state(spec)
            node.offer(spec, content)
            node.jobs.install(InstallState(spec, digest, HOLDER, is_last=True))
            installed = await node.next(StateInstalled)
            assert (installed.job, installed.state) == (spec.id, digest)
            assert flat_state(spec, await node.jobs.snapshot_of(digest)) == content
            assert flat_state(spec, node.jobs.content(digest)) == content

    run(test())


def test_missing_or_corrupt_final_state_is_reported(spec: JobSpec) -> None:
    async def test() -> None:
        async with node_without_job() as node:
            digest, content = sample_state(spec)
            node.jobs.install(InstallState(spec, digest, HOLDER, is_last=True))
            assert "does not have it" in (await node.next(StateNotInstalled)).reason
            node.contents[digest] = file_bytes(snapshot_of(spec, content))[:-1] + b"\6"
            node.jobs.install(InstallState(spec, digest, HOLDER, is_last=True))
            assert "do not match its checksum" in (await node.next(StateNotInstalled)).reason
            assert isinstance(await node.jobs.snapshot_of(digest), str)

    run(test())


def test_unloading_a_job_cancels_the_fetch_of_its_final_state(spec: JobSpec) -> None:
    async def test() -> None:
        async with node_without_job() as node:
            digest, content = sample_state(spec)
            node.offer(spec, content)
            node.fetch_allowed.clear()
            node.jobs.install(InstallState(spec, digest, HOLDER, is_last=True))
            await node.until(lambda: node.fetches)
            node.jobs.unload(JobId("another"))
            node.jobs.unload(spec.id)
            node.fetch_allowed.set()
            while len(node.jobs._tasks):  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(0.001)
            assert node.events == []
            assert node.jobs.content(digest) is None

    run(test())


def test_final_state_of_a_finished_job_is_served_from_its_checkpoint(spec: JobSpec) -> None:
    async def test() -> None:
        async with node_without_job() as node:
            digest, content = sample_state(spec)
            node.stored[digest] = snapshot_of(spec, content)
            assert node.jobs.content(digest) is None
            node.jobs.cache_state(digest)
            while node.jobs.content(digest) == Pending():  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(0.001)
            assert flat_state(spec, node.jobs.content(digest)) == content

    run(test())
