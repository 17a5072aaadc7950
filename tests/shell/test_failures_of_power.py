"""Recovery from disk after all machines lose power, or after a quorum is lost permanently."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from greedw_daemon.harness.cluster import LocalCluster

from .fault_scenario import PROGRESS_S, ROUNDS_PER_EPOCH, FaultScenario

Run = Callable[..., Any]


@pytest.fixture(scope="module")
def three(networked: Callable[..., LocalCluster], greedw) -> Iterator[FaultScenario]:
    scenario = FaultScenario.start(networked("a", "b", "c"))
    yield scenario
    scenario.stop_and_verify(greedw)


@pytest.mark.boundary(cases=1)
@pytest.mark.slow
@pytest.mark.parametrize("order", ["abc", "cba"])
def test_job_survives_power_loss_on_all_machines_in_any_restart_order(
    order: str, three: FaultScenario
) -> None:
    first = three.cluster.first
    done = three.job.round_at(first)
    # Pass the end of an epoch, where a checkpoint is written.
    three.job.wait_for_rounds([first], 2 * ROUNDS_PER_EPOCH, PROGRESS_S)
    for daemon in three.daemons.values():
        daemon.kill()
    for name in order:
        three.cluster.start(name)
    three.wait_until_training("abc")
    assert three.job.round_at(first) >= done + ROUNDS_PER_EPOCH


@pytest.mark.slow
def test_recover_force_continues_without_a_quorum_and_readmits_returning_members(
    three: FaultScenario, greedw: Run
) -> None:
    lineage = three.daemons["c"].status()["lineage"]
    for name in "ab":
        three.daemons[name].kill()
    survivor = three.wait_until_frozen("c")
    rounds = three.job.round_at(survivor)
    preview = greedw("recover", "--state-dir", survivor.state_dir)
    assert preview.code == 0, preview
    assert preview.out.endswith("Nothing was changed; use --force to recover.\n")
    assert "members of the new history: c\n" in preview.out
    assert f"resumes from round {rounds} of" in preview.out
    assert survivor.status()["state"] == "frozen"
    status = greedw("status", "--state-dir", survivor.state_dir).out
    assert "greedw recover --force" in status
    recovered = greedw("recover", "--force", "--yes", "--state-dir", survivor.state_dir)
    assert recovered.code == 0, recovered
    three.wait_until_training("c")
    assert survivor.status()["lineage"] != lineage
    assert three.job.round_at(survivor) >= rounds
    three.cluster.start("a", "b")
    three.wait_until_training("abc")
