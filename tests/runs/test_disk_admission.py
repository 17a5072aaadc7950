"""Large checkpoints and restart files at the ``free-disk`` limit."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from greedw_daemon.checkpoints import files
from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.runs import checkpoint_space
from greedw_daemon.runs.disk_waits import evict_for_waits
from greedw_daemon.worker import snapshot_files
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
