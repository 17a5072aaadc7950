"""Single-node mode on three daemons with slow links: training survives the trainer's failure."""

from collections.abc import Callable, Iterator
from functools import partial

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from tests.support.training import Training

from .fault_scenario import PROGRESS_S, FaultScenario

pytestmark = pytest.mark.slow

SLOW_MBIT = 40.0


@pytest.fixture(scope="module")
def three(networked: Callable[..., LocalCluster], greedw) -> Iterator[FaultScenario]:
    cluster = networked("a", "b", "c", members="ab", slowdown={"a": 12, "b": 12, "c": 3})
    for name in cluster.daemons:
        cluster.network.limit(name, SLOW_MBIT)
    request = {"batch": 256, "learning_rate": 0.1, "epochs": 1_000_000, "together": False}
    scenario = FaultScenario(cluster, Training.start(cluster, cluster.first, **request))
    yield scenario
    scenario.stop_and_verify(greedw)


def wait_for_solo_trainer(
    three: FaultScenario, daemon: DaemonProcess, candidates: str = "abc"
) -> str:
    """Wait until ``daemon`` reports one of ``candidates`` as the solo trainer; return its name."""

    def solo_trainer() -> str:
        modes = (three.job.at(daemon) or {}).get("ways") or {}
        return str(modes.get("alone", "")) if modes.get("alone", "") in candidates else ""

    return str(
        three.cluster.wait_for(solo_trainer, PROGRESS_S, "a solo trainer", log_source=daemon)
    )


def test_faster_joiner_takes_over_as_solo_trainer(three: FaultScenario) -> None:
    wait_for_solo_trainer(three, three.cluster.first)
    three.cluster.join("c", by="a")
    three.cluster.wait_for_members("abc", PROGRESS_S)
    wait_for_solo_trainer(three, three.cluster.first, "c")

    def has_computed() -> bool:  # one or two solo segments suffice: all their rounds count
        return bool(three.daemons["c"].status()["totals"]["compute_us"] > 1_000_000)

    three.cluster.wait_for(has_computed, PROGRESS_S, "c to have computed for a second")


def test_another_node_continues_while_the_solo_trainer_is_stalled(three: FaultScenario) -> None:
    frozen = three.daemons[wait_for_solo_trainer(three, three.cluster.first)]
    frozen.freeze()
    for _ in range(2):  # the first progress may come from a transfer before the stall
        three.job.wait_for_rounds(
            [d for d in three.daemons.values() if d is not frozen], 1, PROGRESS_S
        )
    frozen.thaw()
    three.job.wait_for_rounds(three.daemons.values(), 20, PROGRESS_S)


def test_another_node_continues_when_the_solo_trainer_dies(three: FaultScenario) -> None:
    first = wait_for_solo_trainer(three, three.cluster.first)
    others = [daemon for name, daemon in three.daemons.items() if name != first]
    three.job.wait_for_rounds(others, 20, PROGRESS_S)
    three.daemons[first].kill()
    three.job.wait_for_rounds(others, 20, PROGRESS_S)
    three.cluster.start(first)
    three.job.wait_for_rounds(three.daemons.values(), 20, PROGRESS_S)


def test_training_continues_after_all_nodes_restart(three: FaultScenario) -> None:
    rounds = max(three.job.round_at(daemon) for daemon in three.daemons.values())
    assert rounds > 0
    for daemon in three.daemons.values():
        daemon.kill()
    three.cluster.start()
    wait_for_progress = partial(three.job.wait_for_rounds, three.daemons.values(), 20, PROGRESS_S)
    three.cluster.wait_for_members("abc", PROGRESS_S)
    wait_for_progress()
