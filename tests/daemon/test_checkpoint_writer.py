"""Checkpoints are written in the background, one at a time, skipping to the newest."""

import asyncio
import errno
import threading
from collections.abc import Callable
from pathlib import Path

import msgspec

from greedw_daemon.checkpoints.files import DiskStep
from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.checkpoints.writer import CheckpointWriter
from greedw_p2p.cluster.node.events import CheckpointEnded
from greedw_p2p.compute.jobs.model_labels import ModelLabels, encode_labels
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.ids import JobId

from .checkpoint_victim import JOB, LAYOUT_HOOKS, checkpoint_at, snapshot_at

LIMIT_S = 30.0


class BlockingHook:
    """A hook that blocks the writer thread at its first disk step until it is opened."""

    def __init__(self) -> None:
        self.reached = threading.Event()
        self._open = threading.Event()

    def __call__(self, step: DiskStep, _path: Path) -> None:
        if step is DiskStep.CREATE:
            self.reached.set()
            assert self._open.wait(LIMIT_S)

    def open(self) -> None:
        self._open.set()


def store_of(state_dir: Path, on_step: Callable[[DiskStep, Path], None]) -> CheckpointStore:
    return CheckpointStore(state_dir, **LAYOUT_HOOKS, on_step=on_step)


def test_newest_request_replaces_queued_ones_and_all_are_reported_as_ended(tmp_path: Path) -> None:
    hook = BlockingHook()
    store = store_of(tmp_path, hook)
    reports: list[CheckpointEnded] = []

    async def run() -> None:
        writer = CheckpointWriter(store.write, reports.append)
        writer.write(checkpoint_at(1), snapshot_at(1), 3)
        await asyncio.to_thread(hook.reached.wait, LIMIT_S)
        for index in (2, 3, 4):
            writer.write(checkpoint_at(index), snapshot_at(index), 3)
        assert reports == []
        hook.open()
        async with asyncio.timeout(LIMIT_S):
            await writer.finish()

    asyncio.run(run())
    assert reports == [CheckpointEnded(checkpoint_at(i).index, "") for i in (1, 2, 3, 4)]
    assert [stored.checkpoint.index for stored in store.list_checkpoints(JOB)] == [4, 1]


def test_disk_failure_is_reported_and_the_next_checkpoint_is_still_attempted(
    tmp_path: Path,
) -> None:
    is_full = True

    def fail(step: DiskStep, _path: Path) -> None:
        if is_full and step is DiskStep.WRITE:
            raise OSError(errno.ENOSPC, "no space")

    store = store_of(tmp_path, fail)
    reports: list[CheckpointEnded] = []

    async def run() -> None:
        nonlocal is_full
        writer = CheckpointWriter(store.write, reports.append)
        for index in (1, 2):
            writer.write(checkpoint_at(index), snapshot_at(index), 3)
            async with asyncio.timeout(LIMIT_S):
                await writer.finish()
            is_full = False

    asyncio.run(run())
    assert [ended.index for ended in reports] == [1, 2]
    assert str(tmp_path / "checkpoints") in reports[0].error
    assert "No space left on device" in reports[0].error
    assert "Training continues" in reports[0].error
    assert "free up space" in reports[0].error
    assert reports[1].error == ""
    assert [stored.checkpoint.index for stored in store.list_checkpoints(JOB)] == [2]


def test_final_checkpoint_is_retried_when_disk_space_is_available_again(
    tmp_path: Path,
) -> None:
    is_full = True

    def fail(step: DiskStep, _path: Path) -> None:
        if is_full and step is DiskStep.WRITE:
            raise OSError(errno.ENOSPC, "no space")

    store = store_of(tmp_path, fail)
    reports: list[CheckpointEnded] = []
    running = checkpoint_at(1)
    job = msgspec.structs.replace(running.entry.job, phase=JobPhase.FINISHED)
    entry = msgspec.structs.replace(running.entry, job=job)
    last = msgspec.structs.replace(running, entry=entry)

    async def run() -> None:
        nonlocal is_full
        writer = CheckpointWriter(store.write, reports.append)
        writer.write(last, snapshot_at(1), 3)
        async with asyncio.timeout(LIMIT_S):
            await writer.finish()
            assert list(store.list_checkpoints(JOB)) == []
            is_full = False
            await writer.close()

    asyncio.run(run())
    assert reports[0].error
    assert reports[-1] == CheckpointEnded(last.index, "")
    (stored,) = store.list_checkpoints(JOB)
    assert stored.checkpoint == last


def test_writing_does_not_block_the_event_loop(tmp_path: Path) -> None:
    hook = BlockingHook()

    async def run() -> int:
        writer = CheckpointWriter(store_of(tmp_path, hook).write, lambda _: None)
        writer.write(checkpoint_at(1), snapshot_at(1), 3)
        await asyncio.to_thread(hook.reached.wait, LIMIT_S)
        turns = 0
        for _ in range(100):
            await asyncio.sleep(0)
            turns += 1
        hook.open()
        async with asyncio.timeout(LIMIT_S):
            await writer.finish()
        return turns

    assert asyncio.run(run()) == 100


def test_checkpoint_has_the_labels_of_its_snapshot(
    tmp_path: Path,
) -> None:
    store = CheckpointStore(tmp_path, **LAYOUT_HOOKS)
    labels = ModelLabels(("bill", "chat"), ("pay", "the", "\u00e9t\u00e9"), (7, 3))
    store.write(checkpoint_at(2), snapshot_at(2, encode_labels(labels)))
    (stored,) = store.list_checkpoints(JOB)
    assert stored.checkpoint.index == 2
    assert store.read_labels(stored) == labels
    store.write(checkpoint_at(1, job=JobId("other")), snapshot_at(1))
    assert store.read_labels(next(store.list_checkpoints(JobId("other")))) is None
    baselines = store.baselines()
    assert list(baselines) == [JOB]
    assert (baselines[JOB].classes, baselines[JOB].share) == (2, 0.7)


def test_queued_final_checkpoint_of_a_job_is_not_replaced(tmp_path: Path) -> None:
    hook = BlockingHook()
    store = store_of(tmp_path, hook)
    running = checkpoint_at(2)
    assert running.entry.job is not None
    stopped = running.entry.job.ended(JobPhase.STOPPED, "by a user")
    last = msgspec.structs.replace(
        running, entry=msgspec.structs.replace(running.entry, job=stopped)
    )

    async def run() -> None:
        writer = CheckpointWriter(store.write, lambda _: None)
        writer.write(checkpoint_at(1), snapshot_at(1), 3)
        writer.write(last, snapshot_at(2), 3)
        writer.write(checkpoint_at(3), snapshot_at(3), 3)
        hook.open()
        async with asyncio.timeout(LIMIT_S):
            await writer.finish()

    asyncio.run(run())
    assert [stored.checkpoint.index for stored in store.list_checkpoints(JOB)] == [3, 2, 1]


def test_snapshots_that_finish_out_of_order_are_written_in_order(tmp_path: Path) -> None:
    store = store_of(tmp_path, lambda _step, _path: None)

    async def run() -> None:
        writer = CheckpointWriter(store.write, lambda _: None)
        savings = {index: asyncio.Future[Snapshot | str]() for index in (1, 2)}
        for index in (1, 2):
            writer.write_when_saved(checkpoint_at(index), savings[index], 3)
        for index in (2, 1):
            savings[index].set_result(snapshot_at(index))
        async with asyncio.timeout(LIMIT_S):
            await writer.finish()

    asyncio.run(run())
    assert next(store.list_checkpoints(JOB)).checkpoint.index == 2


def test_snapshot_that_the_worker_could_not_save_is_reported(tmp_path: Path) -> None:
    reports: list[CheckpointEnded] = []

    async def run() -> None:
        writer = CheckpointWriter(
            store_of(tmp_path, lambda _step, _path: None).write, reports.append
        )
        saving = asyncio.Future[Snapshot | str]()
        writer.write_when_saved(checkpoint_at(1), saving, 3)
        saving.set_result("the worker exited")
        await writer.finish()

    asyncio.run(run())
    assert reports == [CheckpointEnded(checkpoint_at(1).index, "the worker exited")]


def test_final_checkpoints_of_all_jobs_are_written_once_the_disk_has_room(tmp_path: Path) -> None:
    store, jobs = CheckpointStore(tmp_path, **LAYOUT_HOOKS), (JobId("a"), JobId("b"))
    replace = msgspec.structs.replace

    async def run() -> None:
        writer = CheckpointWriter(store.write, lambda _: None)
        store.root.touch()
        for index, job in enumerate(jobs, 1):
            saved = checkpoint_at(index, job=job)
            entry = replace(saved.entry, job=saved.entry.job.ended(JobPhase.FINISHED, ""))
            writer.write(replace(saved, entry=entry), snapshot_at(index), 3)
        await writer.finish()
        store.root.unlink()
        await writer.close()

    asyncio.run(asyncio.wait_for(run(), LIMIT_S))
    assert store.jobs() == jobs
