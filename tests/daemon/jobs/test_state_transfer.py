"""Installing a state, and caching its snapshot for peers that fetch it."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from greedw_daemon.jobs import job_snapshots, snapshots
from greedw_daemon.jobs.job_worker import JobWorker
from greedw_daemon.network.content import Pending
from greedw_daemon.worker import snapshot_files
from greedw_p2p.cluster.node.effects import ApplyResult, FetchResult, InstallState
from greedw_p2p.cluster.node.events import (
    AttemptFinished,
    JobLoaded,
    ResultFetched,
    StateApplied,
    StateInstalled,
    StateNotInstalled,
    WorkerLost,
)
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NO_STATE, ContentDigest, EntryId, EntryIndex, JobId, NodeId, StateDigest
from greedw_p2p.limits import MIB
from tests.daemon.snapshots import filled_state, flat_state, snapshot_of
from tests.support.jobs.job_states import freeze

from .conftest import BATCH, HOLDER, ME, FakeNode, JobHarness, digest_of, loaded_job, run

ENTRY = EntryId(b"1" * 16)


def sample_state(spec: JobSpec, number: int) -> tuple[StateDigest, bytes]:
    content = filled_state(spec, number)
    return StateDigest(digest_of(content)), content


def offer(harness: JobHarness, number: int) -> StateDigest:
    return harness.node.offer(harness.spec, filled_state(harness.spec, number))


async def served(harness: JobHarness, name: bytes) -> object:
    """Return the content with this name once it is no longer pending."""
    while (content := harness.jobs.content(name)) == Pending():  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(0.001)
    return content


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
            assert await harness.state() == filled_state(spec, 1)
            assert harness.node.fetches == [(HOLDER, digest)]
            _, after = await harness.round(EntryId(b"1" * 16))
            assert digest_of(await harness.state()) == after != digest

    run(test())


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda _own, _other: None, "does not have it"),
        (lambda own, _other: own[:-1] + b"?", "do not match its checksum"),
        (lambda own, _other: own[:-1], "is missing"),
        (lambda own, _other: b"\7" * len(own), "its header is too large"),
        (lambda _own, other: other, "it holds the state"),
    ],
)
def test_failed_transfer_leaves_the_committed_state_intact(
    spec: JobSpec, damage, reason: str
) -> None:
    async def test() -> None:
        digest, state = sample_state(spec, 1)
        async with loaded_job(spec, state) as harness:
            requested, contents = offer(harness, 2), harness.node.contents
            contents[requested] = damage(contents[requested], contents[digest])
            install(harness, requested)
            failed = await harness.node.next(StateNotInstalled)
            assert (failed.state, failed.holder) == (requested, HOLDER)
            assert reason in failed.reason
            assert await harness.state() == state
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
            assert await harness.state() == filled_state(spec, 2)
            assert harness.node.events == []

    run(test())


def test_state_from_a_local_checkpoint_needs_no_transfer(spec: JobSpec) -> None:
    async def test() -> None:
        async with loaded_job(spec, None) as harness:
            digest, content = sample_state(spec, 3)
            install(harness, digest, ME.node)
            failed = await harness.node.next(StateNotInstalled)
            assert failed.reason == "no checkpoint on this node contains the state"
            harness.node.stored[digest] = snapshot_of(spec, content)
            install(harness, digest, ME.node)
            assert (await harness.node.next(StateInstalled)).elapsed_us == 0
            assert await harness.state() == content
            assert harness.node.fetches == []

    run(test())


@pytest.mark.parametrize("is_worker_first", [False, True])
def test_state_is_installed_even_if_the_worker_dies_during_the_transfer(
    spec: JobSpec, monkeypatch: pytest.MonkeyPatch, is_worker_first
) -> None:
    restart_allowed, restart = asyncio.Event(), JobWorker.restart

    async def restart_when_allowed(worker: JobWorker, spec: JobSpec) -> None:
        await restart_allowed.wait()
        await restart(worker, spec)

    monkeypatch.setattr(JobWorker, "restart", restart_when_allowed)

    async def test() -> None:
        async with loaded_job(spec, None) as harness:
            harness.node.fetch_allowed.clear()
            digest = offer(harness, 1)
            install(harness, digest)
            await harness.node.until(lambda: harness.node.fetches)
            os.kill(harness.pid, signal.SIGKILL)
            await harness.node.next(WorkerLost)
            if is_worker_first:
                restart_allowed.set()
                assert (await harness.node.next(JobLoaded)).state == NO_STATE
            harness.node.fetch_allowed.set()
            assert (await harness.node.next(StateInstalled)).state == digest
            if not is_worker_first:
                restart_allowed.set()
                assert (await harness.node.next(JobLoaded)).state == digest
            assert await harness.state() == filled_state(spec, 1)

    run(test())


def test_install_fails_immediately_if_the_job_is_not_loaded(spec: JobSpec) -> None:
    async def test() -> None:
        node = FakeNode()
        digest, _ = sample_state(spec, 1)
        node.jobs.install(InstallState(spec, digest, HOLDER))
        failed = await node.next(StateNotInstalled)
        assert (failed.job, failed.reason) == (JobId("job-1"), "the job is not loaded here")
        await node.jobs.close()
        await node.data_plane.close()

    run(test())


# -- serving ---------------------------------------------------------------------------------------


def test_cached_state_is_served_unchanged_after_further_rounds(spec: JobSpec) -> None:
    async def test() -> None:
        digest, state = sample_state(spec, 0)
        async with loaded_job(spec, state) as harness:
            harness.jobs.cache_state(digest)
            copying = harness.jobs.snapshot_of(digest)
            for number in range(1, 5):
                await harness.round(EntryId(bytes([number]) * 16))
            assert flat_state(spec, harness.jobs.content(digest)) == state != await harness.state()
            assert flat_state(spec, await copying) == state

    run(test())


def test_state_is_pending_on_the_first_request_and_then_cached(spec: JobSpec) -> None:
    async def test() -> None:
        digest, state = sample_state(spec, 0)
        async with loaded_job(spec, state) as harness:
            _, digest = await harness.round(ENTRY)
            assert harness.jobs.content(digest) == Pending()
            for number in range(2, 5):
                await harness.round(EntryId(bytes([number]) * 16))
            assert digest_of(flat_state(spec, harness.jobs.content(digest))) == digest

    run(test())


def test_cached_states_are_limited_in_number_and_expire_when_idle(
    spec: JobSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test() -> None:
        digest, state = sample_state(spec, 0)
        async with loaded_job(spec, state) as harness:
            states = [digest]
            for number in range(1, 5):
                harness.jobs.cache_state(states[-1])
                _, after = await harness.round(EntryId(bytes([number]) * 16))
                states.append(after)
            held = [harness.jobs.content(digest) is not None for digest in states[:-1]]
            assert held == [False, True, True, True]
            harness.jobs.tick(250_000)
            assert harness.jobs.content(states[-2]) is not None
            monkeypatch.setattr(snapshots, "IDLE_S", -1.0)
            harness.jobs.tick(250_000)
            assert harness.jobs.content(states[-2]) is None

    run(test())


def test_checkpointed_state_is_served_once_it_has_been_read(spec: JobSpec) -> None:
    async def test() -> None:
        async with loaded_job(spec, None) as harness:
            digest, content = sample_state(spec, 9)
            harness.node.stored[digest] = snapshot_of(spec, content)
            assert harness.jobs.content(digest) is None
            harness.jobs.cache_state(digest)
            assert harness.jobs.content(digest) == Pending()
            assert flat_state(spec, await served(harness, digest)) == content

    run(test())


def test_cached_state_outlives_its_job(spec: JobSpec) -> None:
    async def test() -> None:
        digest, state = sample_state(spec, 0)
        async with loaded_job(spec, state) as harness:
            harness.jobs.cache_state(digest)
            await harness.jobs.discard(spec.id)
            assert flat_state(spec, harness.jobs.content(digest)) == state

    run(test())


def test_stopping_a_job_waits_for_the_snapshot_of_its_final_state(spec: JobSpec) -> None:
    async def test() -> None:
        async with loaded_job(spec, filled_state(spec, 0)) as harness:
            _, final = await harness.round(ENTRY)
            pid = harness.pid
            freeze(harness)
            saving = harness.jobs.snapshot_of(final)
            stopping = asyncio.ensure_future(harness.jobs.discard(spec.id))
            await asyncio.wait((stopping,), timeout=0.05)
            os.kill(pid, signal.SIGCONT)
            await stopping
            assert digest_of(flat_state(spec, saving.result())) == final

    run(test())


def test_stopping_a_job_gives_up_on_a_silent_worker(
    spec: JobSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_snapshots, "SAVE_SILENCE_S", 0.05)

    async def test() -> None:
        async with loaded_job(spec, filled_state(spec, 0)) as harness:
            _, final = await harness.round(ENTRY)
            freeze(harness)
            saving = harness.jobs.snapshot_of(final)
            await harness.jobs.discard(spec.id)
            assert saving.result() == "the worker did not save the state in time"

    run(test())


def test_large_segment_result_is_fetched_in_parts_to_disk_and_adopted(
    spec: JobSpec, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_files, "SNAPSHOT_IN_MEMORY_BYTES_MAX", MIB)
    monkeypatch.setattr(snapshots, "PART_BYTES", MIB // 2)

    async def test() -> None:
        async with loaded_job(spec, None, tmp_path) as harness:
            result = ContentDigest(offer(harness, 1))
            harness.jobs.fetch_result(FetchResult(EntryIndex(1), result, HOLDER, is_state=True))
            await harness.node.next(ResultFetched)
            assert len(harness.node.fetches) == 4
            harness.jobs.apply(ApplyResult(ENTRY, result, BATCH, spec, 0, is_state=True))
            harness.jobs.commit_result(ENTRY)
            assert (await harness.node.next(StateApplied)).state == result
            snapshot = await served(harness, result)
            assert flat_state(spec, snapshot) == filled_state(spec, 1)
            assert os.readlink(f"/proc/self/fd/{snapshot.descriptor}").startswith(str(tmp_path))

    run(test())


# -- parameter repair ------------------------------------------------------------------------------


async def accept_round(harness: JobHarness, **repair) -> None:
    harness.begin_attempt(((0, BATCH),))
    finished = await harness.node.next(AttemptFinished)
    harness.jobs.apply(ApplyResult(ENTRY, finished.digest, BATCH, harness.spec, 0, **repair))


def test_parameters_are_pending_until_the_worker_publishes_them(spec: JobSpec) -> None:
    async def test() -> None:
        async with loaded_job(spec, filled_state(spec, 0)) as harness:
            assert harness.jobs.content(ENTRY) is None
            await accept_round(harness, publishes=True)
            assert harness.jobs.content(ENTRY) == Pending()
            harness.jobs.commit_result(ENTRY)
            applied = await harness.node.next(StateApplied)
            assert digest_of(flat_state(spec, harness.jobs.content(ENTRY))) == applied.state

    run(test())


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_published", [True, False])
def test_member_takes_the_reference_parameters_if_it_can_fetch_them(
    spec: JobSpec, is_published: bool
) -> None:
    async def test() -> None:
        async with loaded_job(spec, filled_state(spec, 0)) as harness:
            reference = offer(harness, 1)
            if is_published:
                harness.node.contents[ENTRY] = harness.node.contents[reference]
            await accept_round(harness, repair_from=HOLDER)
            harness.jobs.commit_result(ENTRY)
            assert ((await harness.node.next(StateApplied)).state == reference) == is_published

    run(test())
