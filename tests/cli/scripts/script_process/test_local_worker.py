"""The worker beside a script: whether it fits, and whether it adopts another worker's analysis."""

import mmap
from types import SimpleNamespace

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

import torch

from greedw_cli.scripts.script_process import pending_job
from greedw_cli.scripts.script_process.pending_notices import PendingNotices
from greedw_daemon.jobs.pending.records import Forecast, PendingStatus, PendingUpdate
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.system.proc_files import anonymous_rss_bytes
from greedw_p2p.compute.programs.device_turn import DeviceMemory
from greedw_p2p.limits import MIB
from greedw_p2p.scripts.member.admission import platform_of

GIB = 1024 * MIB
FREE_GPU = DeviceMemory(GIB, GIB, 11 * GIB, 12 * GIB, GIB)
FULL_GPU = DeviceMemory(12 * GIB, 12 * GIB, 0, 12 * GIB, 12 * GIB)


def test_platform_depends_on_the_release_of_pytorch_but_not_on_its_build(monkeypatch, tmp_path):
    recipe = SimpleNamespace(
        model=torch.nn.Linear(1, 1),
        device=torch.device("cpu"),
        owners=(),
        settings=SimpleNamespace(precision=None),
    )

    def platform_with(version):
        monkeypatch.setattr(torch, "__version__", version)
        return platform_of(recipe, tmp_path)

    assert platform_with("2.14.1+cu126") == platform_with("2.14.1+cu130") == platform_with("2.14.1")
    assert platform_with("2.14.1+cu126") != platform_with("2.14.0+cu126")


@pytest.mark.parametrize(
    ("gpu", "available_gib", "reason"),
    [
        (FREE_GPU, 9, ""),
        (FREE_GPU, 7, "desk has too little host memory"),
        (None, 7, "desk has too little host memory"),
        (FULL_GPU, 9, "its steps leave too little memory on desk"),
    ],
)
def test_hand_over_on_a_gpu_needs_device_and_host_memory(
    monkeypatch, tmp_path, gpu, available_gib, reason
):
    turn = SimpleNamespace(is_claimed=True, memory=lambda: gpu)
    monkeypatch.setattr(pending_job, "DEVICE_TURN", turn)
    monkeypatch.setattr(pending_job, "available_bytes", lambda: available_gib * GIB)
    monkeypatch.setattr(pending_job, "anonymous_rss_bytes", lambda: 8 * GIB)
    monkeypatch.setattr(pending_job, "peak_rss_bytes", lambda: 20 * GIB)
    update = PendingUpdate("job", "run", takes_turns=True)
    record = RunRecord(b"", (), 0)
    directory = SimpleNamespace(state_dir=tmp_path, read=lambda: record)
    job = pending_job.RemotePendingJob(directory, update, 9999, PendingNotices(record))
    job._choice.known_obstacle = "it has compiled graphs"
    job.status = PendingStatus("desk", has_turn=True, forecast=Forecast(500_000, 1_000_000, None))

    job.note_progress(2, 1.0)

    assert job.is_ready == (not reason)
    assert job._explain_forecast(job.status).partition(" for a worker")[0] == reason


def test_anonymous_memory_counts_a_copy_of_a_file_but_not_its_mapping(tmp_path):
    size = 32 * MIB
    with (tmp_path / "data").open("w+b") as file:
        file.truncate(size)
        with mmap.mmap(file.fileno(), size) as data, mmap.mmap(-1, size, mmap.MAP_PRIVATE) as copy:
            before = anonymous_rss_bytes()
            copy.write(data)
            assert anonymous_rss_bytes() - before == pytest.approx(size, rel=0.25)
