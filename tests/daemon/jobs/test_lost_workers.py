"""How a job handles a worker that dies, hangs or raises an exception."""

import asyncio
import os
import signal

import numpy as np
import pytest

from greedw_daemon.worker.process.fault import FAULT_VARIABLE
from greedw_p2p.cluster.node.effects import InstallState
from greedw_p2p.cluster.node.events import (
    AttemptAborted,
    AttemptFinished,
    JobLoaded,
    StateApplied,
    StateInstalled,
    StateLost,
    StateNotInstalled,
    WorkerFailed,
    WorkerLost,
)
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import EntryId, StateDigest
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.limits import TICK_US
from greedw_p2p.loading.registry import open_job
from tests.support.jobs.job_states import freeze

from .conftest import BATCH, HOLDER, ME, JobHarness, digest_of, loaded_job, run

FIRST = EntryId(b"1" * 16)


@pytest.fixture(scope="module")
def state(spec: JobSpec) -> bytes:
    job = open_job(spec)
    whole = aligned_floats(job.layout.state_bytes // 4).view(np.uint8)
    job.initial_state(whole)
    return whole.tobytes()


def kill(harness: JobHarness) -> None:
    os.kill(harness.pid, signal.SIGKILL)


async def kill_replacement(harness: JobHarness, dead: int) -> None:
    """Kill the worker that replaces the process ``dead``."""
    while harness.active_job.worker.process is None or harness.pid == dead:  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(0)
    kill(harness)


@pytest.mark.slow
def test_killed_worker_is_replaced_from_a_snapshot_and_the_job_reaches_the_same_states(
    spec: JobSpec, state: bytes
) -> None:
    async def states(*, killed: bool) -> list[bytes]:
        async with loaded_job(spec, state) as harness:
            found: list[bytes] = []
            for number in range(3):
                if killed and number:
                    await harness.state()
                    kill(harness)
                    lost = await harness.node.next(WorkerLost)
                    assert lost.reason.startswith(
                        "the worker process died: signal 9 (SIGKILL: killed)"
                    )
                    assert (await harness.node.next(JobLoaded)).state == found[-1]
                _, after = await harness.round(EntryId(bytes([number]) * 16))
                found.append(after)
            return found

    async def test() -> None:
        assert await states(killed=True) == await states(killed=False)

    run(test())


def test_state_without_a_snapshot_is_lost_with_the_worker_and_installed_again(
    spec: JobSpec, state: bytes
) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            _, after = await harness.round(FIRST)
            freeze(harness)
            saving = harness.jobs.snapshot_of(after)
            kill(harness)
            assert await saving == "the worker exited before saving the state"
            await harness.node.next(StateLost)
            assert (await harness.node.next(JobLoaded)).state == b""
            assert harness.jobs.content(after) is None
            harness.jobs.install(InstallState(spec, StateDigest(digest_of(state)), HOLDER))
            await harness.node.next(StateInstalled)
            harness.begin_attempt(((0, BATCH),))
            harness.apply(FIRST, (await harness.node.next(AttemptFinished)).digest)
            harness.jobs.commit_result(FIRST)
            assert (await harness.node.next(StateApplied)).state == after

    run(test())


def test_attempt_fails_immediately_if_the_worker_dies_before_its_share_is_complete(
    spec: JobSpec, state: bytes
) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            await harness.state()
            freeze(harness)
            harness.begin_attempt(((0, BATCH),))
            kill(harness)
            await harness.node.next(WorkerLost)
            failure = await harness.node.next(AttemptAborted)
            assert (failure.peer, failure.reason) == (ME.node, "the worker of this node was lost")
            await harness.node.next(JobLoaded)
            harness.begin_attempt(((0, BATCH),), ballot=1)
            await harness.node.next(AttemptFinished)

    run(test())


def test_committed_result_is_applied_by_the_replacement_worker(spec: JobSpec, state: bytes) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            harness.begin_attempt(((0, BATCH),))
            finished = await harness.node.next(AttemptFinished)
            await harness.state()
            freeze(harness)
            harness.apply(FIRST, finished.digest)
            harness.jobs.commit_result(FIRST)
            kill(harness)
            await harness.node.next(WorkerLost)
            applied = await harness.node.next(StateApplied)
            assert (await harness.node.next(JobLoaded)).state == applied.state
            assert digest_of(await harness.state()) == applied.state != digest_of(state)

    run(test())


@pytest.mark.slow
def test_replacement_worker_resumes_from_a_state_committed_while_no_worker_ran(
    spec: JobSpec, state: bytes
) -> None:
    async def states(*, killed: bool) -> list[StateDigest]:
        async with loaded_job(spec, state) as harness:
            harness.begin_attempt(((0, BATCH),))
            finished = await harness.node.next(AttemptFinished)
            harness.apply(FIRST, finished.digest)
            if killed:
                await harness.state()
                kill(harness)
                await harness.node.next(WorkerLost)
            harness.jobs.commit_result(FIRST)
            first = await harness.node.next(StateApplied)
            if killed:
                assert (await harness.node.next(JobLoaded)).state == first.state
            harness.index = 2
            _, second = await harness.round(EntryId(b"2" * 16))
            return [first.state, second]

    async def test() -> None:
        assert await states(killed=True) == await states(killed=False)

    run(test())


def test_stalled_worker_is_reported_lost_and_then_loaded_when_it_catches_up(
    spec: JobSpec, state: bytes
) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            await harness.round(EntryId(b"0" * 16))  # the first optimizer step has a long timeout
            harness.begin_attempt(((0, BATCH),), round_number=1)
            finished = await harness.node.next(AttemptFinished)
            pid = harness.pid
            freeze(harness)
            harness.apply(FIRST, finished.digest)
            harness.jobs.commit_result(FIRST)
            progress = harness.jobs.progress
            for _ in range(9):
                harness.jobs.tick(TICK_US)
            lost = await harness.node.next(WorkerLost)
            assert lost.reason == (
                "the worker process has not responded for 2 s; it will be restarted after 30 s"
            )
            assert harness.jobs.progress == progress + 8
            harness.jobs.tick(TICK_US)
            assert harness.jobs.progress == progress + 8
            os.kill(pid, signal.SIGCONT)
            loaded = await harness.node.next(JobLoaded)
            assert loaded.state == digest_of(await harness.state()) != digest_of(state)
            assert harness.pid == pid

    run(test())


def test_worker_that_dies_during_its_restart_is_restarted_again(
    spec: JobSpec, state: bytes
) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            dead = harness.pid
            kill(harness)
            await harness.node.next(WorkerLost)
            await kill_replacement(harness, dead)
            await harness.node.next(JobLoaded)
            assert not any(isinstance(event, WorkerFailed) for event in harness.node.events)

    run(test())


def test_worker_that_raised_is_not_replaced_and_state_installation_fails(
    spec: JobSpec, state: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(FAULT_VARIABLE, "raise:0")

    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            harness.begin_attempt(((0, BATCH),))
            await harness.node.next(WorkerFailed)
            failure = await harness.node.next(AttemptAborted)
            assert failure.peer == ME.node
            assert not any(isinstance(event, WorkerLost) for event in harness.node.events)
            assert await harness.state() == state, "the worker saved the state before it exited"
            digest = StateDigest(digest_of(state))
            harness.jobs.install(InstallState(spec, digest, HOLDER))
            failure = await harness.node.next(StateNotInstalled)
            assert failure.reason == "the worker of job job-1 has failed"

    run(test())


def test_a_worker_that_hangs_is_replaced(spec: JobSpec, state: bytes) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            await harness.round(FIRST)
            freeze(harness)
            harness.begin_attempt(((0, BATCH),), round_number=1)
            progress = harness.jobs.progress
            for _ in range(30):
                harness.jobs.tick(1_000_000)
            assert harness.jobs.progress == progress + 2
            assert "has not responded for 3 s" in (await harness.node.next(WorkerLost)).reason
            harness.jobs.tick(1_000_000)
            lost = await harness.node.next(WorkerLost)
            assert "was killed: it did not respond for 31 s" in lost.reason
            await harness.node.next(JobLoaded)
            assert harness.jobs.progress >= progress + 2

    run(test())
