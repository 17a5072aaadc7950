"""Large checkpoints and restart files at the ``free-disk`` limit."""

import asyncio
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from greedw_cli.scripts.output_recorder import OutputRecorder
from greedw_daemon.checkpoints import files
from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.runs import checkpoint_space
from greedw_daemon.runs.disk_waits import evict_for_waits, prepare_waits
from greedw_daemon.runs.script_files import ScriptFiles
from greedw_daemon.worker import snapshot_files
from greedw_p2p.disk_limit import RECORD_BYTES_MAX, publish_limit, wait_for_room
from tests.daemon.checkpoint_victim import snapshot_at
from tests.runs.test_script_results import Member, checkpoint_after
from tests.store.test_file_store import Machine

FULL = DataLimits(0, 2**60, 100)


def test_snapshot_on_disk_becomes_a_checkpoint_without_further_space(tmp_path, monkeypatch):
    async def check():
        member, small = Member(tmp_path / "a"), snapshot_at(3)
        for module in (files, snapshot_files):
            monkeypatch.setattr(module, "SNAPSHOT_IN_MEMORY_BYTES_MAX", 0)
        monkeypatch.setattr(checkpoint_space, "is_large", bool)
        large = snapshot_files.store_snapshot(tmp_path / "a", small.content(), small.state)
        member.limits = FULL
        member.results.write_checkpoint(checkpoint_after(3), large, 1)
        path = member.checkpoints.newest().path / "state.safetensors"
        assert path.samefile(f"/proc/self/fd/{large.descriptor}")
        assert path.stat().st_nlink == 1

    asyncio.run(check())


def test_restart_files_wait_visibly_until_the_limit_is_lowered(tmp_path):
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    from greedw_p2p.adapters.restart import RestartCheckpoint  # noqa: PLC0415

    machine = Machine(run := tmp_path / "lab")
    free, machine.limits = machine.limits, FULL
    machine.store.publish_limit()
    checkpoint, deadline_s = RestartCheckpoint(run / "restart"), time.monotonic() + 30
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(checkpoint.write, {"part": bytes(100_000)})
        try:
            while "restart files" not in evict_for_waits(run, machine.store):
                assert time.monotonic() < deadline_s
                time.sleep(0.01)
            assert not checkpoint.has("part")
        finally:
            machine.limits = free
            machine.store.publish_limit()
        writing.result(30)
    assert checkpoint.has("part")


@pytest.mark.parametrize(
    ("states", "free", "fits"), [(3, 10**9, True), (2, 10**9, False), (3, 1000, False)]
)
def test_script_does_not_wait_for_the_space_that_it_will_release(
    tmp_path, monkeypatch, states, free, fits
):
    (run := tmp_path / "runs" / "one").mkdir(parents=True)
    prepare_waits(run, "job")
    (kept := ScriptFiles(tmp_path, "job")).write_losses(())
    for step in range(states):
        kept.state_path(step).write_bytes(bytes(1000))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free))
    publish_limit(tmp_path, free + 1500)
    assert wait_for_room(run, "output", 100, print, lambda: True) == fits


def test_last_output_of_a_finished_command_does_not_wait(tmp_path):
    publish_limit(tmp_path, 2**60)
    deadline_s = time.monotonic() + 10
    with (tmp_path / "stdout").open("wb", buffering=0) as file:
        file.write(bytes(RECORD_BYTES_MAX - 1))
        recorder = OutputRecorder(tmp_path, file.fileno(), lambda: time.monotonic() > deadline_s)
        os.write(recorder.pipe, b"done")
        recorder.start()
        recorder.finish()
    assert (tmp_path / "stdout").read_bytes().endswith(b"done")
