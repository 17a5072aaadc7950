"""Ranks on the GPUs of one machine, with real daemons and a script in place of nvidia-smi."""

import shutil
from pathlib import Path

import pytest

from greedw_daemon.runs.directory import RunDirectory
from tests.daemon.processes import starting, wait_for
from tests.ranks.comparison import SAMPLES
from tests.support.daemon.gpu_host import _four_gpus as _four_gpus
from tests.support.daemon.gpu_host import desk as desk
from tests.support.daemon.gpu_host import greedw, has_members


@pytest.mark.slow
@pytest.mark.usefixtures("fork")
def test_the_gpus_of_one_machine_sum_without_the_network(desk, tmp_path, monkeypatch):
    (project := tmp_path / "project").mkdir()
    shutil.copy(SAMPLES / "plain_sums.py", project)
    monkeypatch.chdir(project)
    Path("times").write_text('{"desk": 1, "desk:gpu1": 1, "desk:gpu2": 1}')
    with starting() as start:
        start(desk, CUDA_VISIBLE_DEVICES="3,1,0").started()
        wait_for(lambda: has_members(desk, "desk", "desk:gpu1", "desk:gpu2"))

        placement = "desk=1,desk:gpu1=2,desk:gpu2=1"
        output = greedw(desk, "run", "--ranks", placement, "plain_sums.py", "30")

    joined_in = "desk:gpu1 (2) and desk:gpu2", "desk:gpu2 and desk:gpu1 (2)"
    assert any(f"4 ranks on desk, {order}." in output for order in joined_in), output
    assert "step 30 lost ()" in output
    # The traffic counts all connections that are not Unix sockets.
    loads = RunDirectory.all(desk)[0][1].rank_status.loads
    assert [(load.step_us > 0, load.sent_bytes) for load in loads] == 3 * [(True, 0)]
