"""The losses and states that a node keeps for a script."""

import struct

from greedw_daemon.history.metrics_log import JOBS_KEPT
from greedw_daemon.jobs.script_results import ScriptFiles


def test_step_that_the_node_missed_has_no_loss(tmp_path):
    files = ScriptFiles(tmp_path, "job")
    assert files.loss_of(1) is None
    files.write_losses([(1, struct.pack("<d", 2.5)), (3, struct.pack("<d", -0.0))])
    assert [files.loss_of(step) for step in (1, 2, 3, 4)] == [2.5, None, 0.0, None]


def test_state_outlives_its_checkpoint_until_it_is_released(tmp_path):
    files, source = ScriptFiles(tmp_path, "job"), tmp_path / "state"
    source.write_bytes(b"state")
    for step in (4, 8, 8):
        files.add_state(step, source)
    files.release(8)
    files.add_state(6, source)  # a slow member writes it after the release
    source.unlink()
    assert sorted(path.name for path in files.directory.iterdir()) == ["8.safetensors", "released"]
    assert files.state_path(8).read_bytes() == b"state"


def test_only_the_newest_jobs_are_kept(tmp_path):
    for number in range(JOBS_KEPT + 3):
        ScriptFiles(tmp_path, f"job-{number}").write_losses([])
    assert len(list((tmp_path / "scripts").iterdir())) == JOBS_KEPT
    assert ScriptFiles(tmp_path, f"job-{JOBS_KEPT + 2}").directory.exists()
