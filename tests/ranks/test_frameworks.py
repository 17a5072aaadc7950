"""Accelerate, transformers, Fabric and Lightning as ranks on real daemons."""

from tests.ranks.comparison import (
    WAIT_S,
    assert_same_as_gloo,
    enter_project,
    needs,
    recorded,
    run_with_gloo,
)

pytestmark = needs("accelerate", "lightning", "transformers")


def test_frameworks_equal_gloo_without_distributed_settings(trio, greedw, tmp_path, monkeypatch):
    enter_project(tmp_path / "project", monkeypatch)
    run_with_gloo("lightning,transformers.trainer", "framework_loops.py --configured")
    command = "accelerate", "launch", "framework_loops.py"
    done = greedw("run", "--state-dir", trio.first.state_dir, *command, limit_s=WAIT_S)

    assert done.code == 0, done
    assert_same_as_gloo(
        ["accelerate", "trainer", "fabric", "lightning_defaults", "lightning_for_one_host"]
    )
    assert recorded("fabric_run") == [[rank, 3] for rank in range(3)]
    assert "give a world size of 4, but --ranks sets it to 3" in " ".join(done.err.split())
