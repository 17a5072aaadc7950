"""Two ranks on one node and one on another, compared with torchrun's three processes."""

import os
import shutil
import subprocess
import sys

import pytest

from greedw_daemon.runs.directory import RunDirectory
from tests.ranks.comparison import (
    WAIT_S,
    assert_same_as_gloo,
    enter_project,
    needs,
    recorded,
)

pytestmark = needs("accelerate", "lightning")

FRAMEWORKS = ["ddp", "accelerate", "lightning"]


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    """Return a directory with the results of torchrun."""
    project = tmp_path_factory.mktemp("torchrun") / "project"
    with pytest.MonkeyPatch.context() as patch:
        enter_project(project, patch)
        run_torchrun()
    return project


def run_torchrun():
    torchrun = sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=3"
    rendezvous = "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"
    done = subprocess.run(
        [*torchrun, *rendezvous, "placed_loops.py", "--torchrun", "cpu", *FRAMEWORKS],
        env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"},
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.boundary
@pytest.mark.parametrize("device", ["cpu", pytest.param("strict", marks=pytest.mark.device)])
def test_a_placement_of_two_to_one_equals_torchrun(
    trio, greedw, tmp_path, monkeypatch, device, reference
):
    enter_project(tmp_path / "project", monkeypatch)
    shutil.copytree(reference, "../gloo")
    options = "--state-dir", trio.first.state_dir, "--ranks", "a=2,b=1"

    done = greedw("run", *options, "placed_loops.py", device, *FRAMEWORKS, limit_s=WAIT_S)

    assert done.code == 0, done
    assert "3 ranks on a (2) and b" in done.err
    assert_same_as_gloo(FRAMEWORKS)
    assert all(recorded(name) == 3 * recorded(name)[:1] for name in FRAMEWORKS)
    for load in RunDirectory.all(trio.first.state_dir)[0][1].rank_status.loads:
        assert load.step_us > 0
        assert load.busy_us > 0
        assert 0 < load.peak_bytes < load.memory_bytes
