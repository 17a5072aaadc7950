"""Large checkpoints and restart files at the ``free-disk`` limit."""

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from greedw_daemon.checkpoints import files
from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.runs import checkpoint_space
from greedw_daemon.runs.disk_waits import evict_for_waits
from greedw_daemon.runs.output_recorder import OutputRecorder
from greedw_daemon.system import log_file, log_setup
from greedw_daemon.worker import snapshot_files
from greedw_p2p.disk_limit import RECORD_BYTES_MAX, publish_limit, set_aside, wait_for_room
from greedw_p2p.kernels import cache_dirs
from tests.daemon.checkpoint_victim import snapshot_at
from tests.support.jobs.file_stores import Machine
from tests.support.jobs.script_results import Member, checkpoint_after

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
    from greedw_p2p.scripts.restart.checkpoint import RestartCheckpoint  # noqa: PLC0415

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


def test_script_advances_past_the_limit_in_the_space_that_was_set_aside(tmp_path):
    publish_limit(tmp_path, 0)
    set_aside(tmp_path, "output")
    publish_limit(tmp_path, 2**60)
    spare, written = tmp_path / "spare-output", 0
    while wait_for_room(tmp_path, "output", RECORD_BYTES_MAX, print, lambda: True):
        written += RECORD_BYTES_MAX
        assert written + 512 * spare.stat().st_blocks == 2**20
    assert written == 2**20
    publish_limit(tmp_path, 0)
    assert wait_for_room(tmp_path, "output", RECORD_BYTES_MAX, print)
    assert spare.stat().st_size == 2**20


@pytest.mark.parametrize(("limit", "size_max"), [(0, 200_000), (2**60, RECORD_BYTES_MAX)])
def test_daemon_log_keeps_its_newest_lines_in_bounded_space(tmp_path, monkeypatch, limit, size_max):
    monkeypatch.setattr(log_file, "LOG_BYTES_MAX", 200_000)
    publish_limit(tmp_path, limit)
    path, lines, sizes = tmp_path / "daemon.log", [f"{n:999}\n" for n in range(500)], []
    with path.open("a", buffering=1) as file:
        stream = log_setup._BestEffortStream(file)
        for line in lines:
            stream.write(line)
            sizes.append(path.stat().st_size)
    assert size_max - 1000 < max(sizes) <= size_max
    assert path.read_text() == "".join(lines[-sizes[-1] // 1000 :])


def test_kernels_are_not_cached_in_a_full_state_directory(tmp_path):
    publish_limit(tmp_path, 2**60)
    with pytest.raises(OSError, match="free-disk"):
        cache_dirs.write(tmp_path / "kernels" / "sum.nbc", b"code")
    assert not (tmp_path / "kernels").exists()


def test_last_output_of_a_finished_command_does_not_wait(tmp_path):
    publish_limit(tmp_path, 2**60)
    deadline_s = time.monotonic() + 30
    with (tmp_path / "stdout").open("wb", buffering=0) as file:
        file.write(bytes(RECORD_BYTES_MAX - 1))
        recorder = OutputRecorder(tmp_path, file.fileno(), lambda: time.monotonic() > deadline_s)
        os.write(recorder.pipe, b"done")
        recorder.start()
        recorder.finish()
    assert (tmp_path / "stdout").read_bytes().endswith(b"done")
