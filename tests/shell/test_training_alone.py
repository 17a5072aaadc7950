"""Three daemons on slow links: one trains alone, dies, and everything goes on."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from tests.support.training import Training

from .ordeal import GO_ON_S, Ordeal

pytestmark = pytest.mark.slow

SLOW_MBIT = 40.0


@pytest.fixture(scope="module")
def three(networked: Callable[..., LocalCluster]) -> Ordeal:
    cluster = networked("a", "b", "c", members="ab", slowdown={"a": 12, "b": 12, "c": 3})
    for name in cluster.daemons:
        cluster.network.limit(name, SLOW_MBIT)
    order = {"batch": 256, "learning_rate": 0.1, "epochs": 1_000_000, "together": False}
    return Ordeal(cluster, Training.start(cluster, cluster.first, **order))


def who_trains(three: Ordeal, daemon: DaemonProcess, others: str = "abc") -> str:
    """Wait until one of some daemons trains alone, as another one tells; return its name."""

    def alone() -> str:
        told = (three.job.at(daemon) or {}).get("ways") or {}
        return str(told.get("alone", "")) if told.get("alone", "") in others else ""

    return str(three.cluster.wait_for(alone, GO_ON_S, "one to train alone", log_source=daemon))


def test_a_faster_newcomer_takes_over(three: Ordeal) -> None:
    who_trains(three, three.cluster.first)
    three.cluster.join("c", by="a")
    three.cluster.wait_for_members("abc", GO_ON_S)
    who_trains(three, three.cluster.first, "c")

    def has_computed() -> bool:  # in a stretch or two, as all their rounds count
        return bool(three.daemons["c"].status()["totals"]["compute_us"] > 1_000_000)

    three.cluster.wait_for(has_computed, GO_ON_S, "c to have computed for a second")


def test_another_goes_on_while_the_one_that_trains_stands_still(three: Ordeal) -> None:
    frozen = three.daemons[who_trains(three, three.cluster.first)]
    frozen.freeze()
    for _ in range(2):  # the first may be what it had handed over before
        three.job.wait_for_rounds(
            [d for d in three.daemons.values() if d is not frozen], 1, GO_ON_S
        )
    frozen.thaw()
    three.job.wait_for_rounds(three.daemons.values(), 20, GO_ON_S)


def test_one_trains_alone_and_another_goes_on_when_it_dies(three: Ordeal) -> None:
    first = who_trains(three, three.cluster.first)
    others = [daemon for name, daemon in three.daemons.items() if name != first]
    three.job.wait_for_rounds(others, 20, GO_ON_S)
    three.daemons[first].kill()
    three.job.wait_for_rounds(others, 20, GO_ON_S)
    three.cluster.start(first)
    three.job.wait_for_rounds(three.daemons.values(), 20, GO_ON_S)


def test_all_go_on_when_all_have_lost_their_memory(three: Ordeal) -> None:
    rounds = max(three.job.round_at(daemon) for daemon in three.daemons.values())
    assert rounds > 0
    for daemon in three.daemons.values():
        daemon.kill()
    three.cluster.start()
    goes_on = partial(three.job.wait_for_rounds, three.daemons.values(), 20, GO_ON_S)
    three.cluster.wait_for_members("abc", GO_ON_S)
    goes_on()


def test_what_was_trained_alone_is_whole_and_the_same_everywhere(
    three: Ordeal, greedw: Callable[..., Any]
) -> None:
    three.ends_whole(greedw)
