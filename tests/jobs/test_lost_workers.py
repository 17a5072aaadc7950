"""How a job handles a worker that dies, hangs or raises an exception."""

import asyncio
import os
import signal

import numpy as np
import pytest

from greedw_daemon.worker.fault import FAULT_VARIABLE
from greedw_p2p.ids import EntryId, StateDigest
from greedw_p2p.jobs.registry import open_job
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.limits import TICK_US
from greedw_p2p.node.effects import InstallState
from greedw_p2p.node.events import (
    AttemptBroken,
    AttemptFinished,
    JobLoaded,
    StateApplied,
    StateNotInstalled,
    WorkerFailed,
    WorkerLost,
)

from .conftest import BATCH, HOLDER, ME, Life, digest_of, living, run

FIRST = EntryId(b"1" * 16)


@pytest.fixture(scope="module")
def state(spec: JobSpec) -> bytes:
    job = open_job(spec)
    whole = aligned_floats(job.layout.state_bytes // 4).view(np.uint8)
    job.initial_state(whole)
    return whole.tobytes()


def kill(life: Life) -> None:
    os.kill(life.pid, signal.SIGKILL)


async def kill_the_next(life: Life, dead: int) -> None:
    """Kill the worker that replaces the process ``dead``."""
    while life.hosted._worker is None or life.pid == dead:  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(0)
    kill(life)


def freeze(life: Life) -> None:
    os.kill(life.pid, signal.SIGSTOP)
    os.waitid(os.P_PID, life.pid, os.WSTOPPED | os.WNOWAIT)


def test_killed_worker_is_replaced_and_the_job_reaches_the_same_states(
    spec: JobSpec, state: bytes
) -> None:
    async def states(*, killed: bool) -> list[bytes]:
        async with living(spec, state) as life:
            found: list[bytes] = []
            for number in range(3):
                if killed and number:
                    kill(life)
                    lost = await life.around.next(WorkerLost)
                    assert lost.reason.startswith(
                        "worker of job job-1 died: signal 9 (SIGKILL: killed)"
                    )
                    assert (await life.around.next(JobLoaded)).state == found[-1]
                _, after = await life.round(EntryId(bytes([number]) * 16))
                found.append(after)
            return found

    async def test() -> None:
        assert await states(killed=True) == await states(killed=False)

    run(test())


def test_attempt_breaks_immediately_if_the_worker_dies_before_its_share_is_complete(
    spec: JobSpec, state: bytes
) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            freeze(life)
            life.begin(((0, BATCH),))
            kill(life)
            await life.around.next(WorkerLost)
            broken = await life.around.next(AttemptBroken)
            assert (broken.peer, broken.reason) == (ME.node, "the worker of this node was lost")
            await life.around.next(JobLoaded)
            life.begin(((0, BATCH),), ballot=1)
            await life.around.next(AttemptFinished)

    run(test())


def test_committed_result_is_applied_by_the_replacement_worker(spec: JobSpec, state: bytes) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            life.begin(((0, BATCH),))
            finished = await life.around.next(AttemptFinished)
            freeze(life)
            life.apply(FIRST, finished.digest)
            life.jobs.flip(FIRST)
            kill(life)
            await life.around.next(WorkerLost)
            applied = await life.around.next(StateApplied)
            assert (await life.around.next(JobLoaded)).state == applied.state
            assert digest_of(life.state()) == applied.state != digest_of(state)

    run(test())


def test_replacement_worker_resumes_from_a_state_committed_while_no_worker_ran(
    spec: JobSpec, state: bytes
) -> None:
    async def states(*, killed: bool) -> list[StateDigest]:
        async with living(spec, state) as life:
            life.begin(((0, BATCH),))
            finished = await life.around.next(AttemptFinished)
            life.apply(FIRST, finished.digest)
            first = await life.around.next(StateApplied)
            if killed:
                kill(life)
                await life.around.next(WorkerLost)
            life.jobs.flip(FIRST)
            assert digest_of(life.state()) == first.state
            if killed:
                assert (await life.around.next(JobLoaded)).state == first.state
            life.index = 2
            _, second = await life.round(EntryId(b"2" * 16))
            return [first.state, second]

    async def test() -> None:
        assert await states(killed=True) == await states(killed=False)

    run(test())


def test_stalled_worker_is_reported_lost_and_then_loaded_when_it_catches_up(
    spec: JobSpec, state: bytes
) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            life.begin(((0, BATCH),))
            finished = await life.around.next(AttemptFinished)
            pid = life.pid
            freeze(life)
            life.apply(FIRST, finished.digest)
            life.jobs.flip(FIRST)
            progress = life.jobs.progress
            for _ in range(9):
                life.jobs.tick(TICK_US)
            lost = await life.around.next(WorkerLost)
            assert lost.reason == (
                "the worker of job job-1 has not responded for 2 s; it will be restarted after 30 s"
            )
            assert life.jobs.progress == progress + 8
            life.jobs.tick(TICK_US)
            assert life.jobs.progress == progress + 8
            os.kill(pid, signal.SIGCONT)
            loaded = await life.around.next(JobLoaded)
            assert loaded.state == digest_of(life.state()) != digest_of(state)
            assert life.pid == pid

    run(test())


def test_worker_that_dies_during_its_restart_is_restarted_again(
    spec: JobSpec, state: bytes
) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            dead = life.pid
            kill(life)
            await life.around.next(WorkerLost)
            await kill_the_next(life, dead)
            await life.around.next(JobLoaded)
            assert not any(isinstance(event, WorkerFailed) for event in life.around.events)

    run(test())


def test_worker_that_raised_is_not_replaced_and_state_installation_fails(
    spec: JobSpec, state: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(FAULT_VARIABLE, "raise:0")

    async def test() -> None:
        async with living(spec, state) as life:
            life.begin(((0, BATCH),))
            await life.around.next(WorkerFailed)
            broken = await life.around.next(AttemptBroken)
            assert broken.peer == ME.node
            assert not any(isinstance(event, WorkerLost) for event in life.around.events)
            digest = StateDigest(digest_of(state))
            life.jobs.install(InstallState(spec, digest, HOLDER))
            told = await life.around.next(StateNotInstalled)
            assert told.reason == "the worker of job job-1 has failed"

    run(test())


def test_a_worker_that_hangs_is_replaced(spec: JobSpec, state: bytes) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            await life.round(FIRST)
            freeze(life)
            life.begin(((0, BATCH),), round_number=1)
            progress = life.jobs.progress
            for _ in range(30):
                life.jobs.tick(1_000_000)
            assert life.jobs.progress == progress + 2
            assert "has not responded for 3 s" in (await life.around.next(WorkerLost)).reason
            life.jobs.tick(1_000_000)
            lost = await life.around.next(WorkerLost)
            assert "was killed: it did not respond for 31 s" in lost.reason
            await life.around.next(JobLoaded)
            assert life.jobs.progress >= progress + 2

    run(test())
