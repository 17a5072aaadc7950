"""Failures in a cluster of two: the oldest member continues alone, but the newer one waits."""

import re
import signal
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from greedw_daemon.harness.cluster import LocalCluster

from .fault_scenario import PROGRESS_S, FaultScenario

pytestmark = pytest.mark.slow

Run = Callable[..., Any]


@pytest.fixture(scope="module")
def pair(networked: Callable[..., LocalCluster], greedw) -> Iterator[FaultScenario]:
    scenario = FaultScenario.start(networked("a", "b"))
    yield scenario
    scenario.stop_and_verify(greedw)


def frozen_text(pair: FaultScenario, greedw: Run) -> str:
    """Wait until b freezes, and return its status output."""
    status = greedw("status", "--check", "--state-dir", pair.wait_until_frozen("b").state_dir)
    assert status.code == 7, status
    return str(status.out)


def test_oldest_member_continues_alone_and_readmits_the_other(pair: FaultScenario) -> None:
    pair.daemons["b"].kill()
    pair.job.wait_for_rounds([pair.cluster.first], 3, PROGRESS_S)
    pair.cluster.start("b")
    pair.wait_until_training("ab")


def test_newer_member_freezes_while_the_oldest_is_stalled_and_then_resumes(
    pair: FaultScenario, greedw: Run
) -> None:
    oldest, newer = pair.daemons.values()
    oldest.signal(signal.SIGSTOP)
    text = frozen_text(pair, greedw)
    assert "1 of 2 members reachable, 2 needed" in text
    assert re.search(r"\ba at \S+ \(suspected, ", text), text
    assert "greedw recover --force" in text
    rounds = pair.job.round_at(newer)
    oldest.thaw()
    pair.wait_until_training("ab")
    assert pair.job.round_at(oldest) > rounds


def test_newer_member_resumes_from_its_round_after_the_oldest_restarts(
    pair: FaultScenario, greedw: Run
) -> None:
    oldest, newer = pair.daemons.values()
    oldest.kill()
    text = frozen_text(pair, greedw)
    assert re.search(r"\ba at \S+ \(failed, ", text), text
    assert "greedw recover --force" in text
    rounds = pair.job.round_at(newer)
    pair.cluster.start("a")
    pair.wait_until_training("ab")
    assert pair.job.round_at(oldest) > rounds
    assert pair.job.round_at(newer) > rounds
