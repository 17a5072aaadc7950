"""Failures in a cluster of two: the oldest member continues alone, but the newer one waits."""

import re
import signal
from collections.abc import Callable
from typing import Any

import pytest

from greedw_daemon.harness.cluster import LocalCluster

from .ordeal import GO_ON_S, Ordeal

pytestmark = pytest.mark.slow

Run = Callable[..., Any]


@pytest.fixture(scope="module")
def pair(networked: Callable[..., LocalCluster]) -> Ordeal:
    return Ordeal.begin(networked("a", "b"))


def frozen_text(pair: Ordeal, greedw: Run) -> str:
    """Wait until b freezes, and return its status output."""
    status = greedw("status", "--check", "--state-dir", pair.freezes("b").state_dir)
    assert status.code == 7, status
    return str(status.out)


def test_oldest_member_continues_alone_and_readmits_the_other(pair: Ordeal) -> None:
    pair.daemons["b"].kill()
    pair.job.wait_for_rounds([pair.cluster.first], 3, GO_ON_S)
    pair.cluster.start("b")
    pair.trains("ab")


def test_newer_member_freezes_while_the_oldest_is_stalled_and_then_resumes(
    pair: Ordeal, greedw: Run
) -> None:
    oldest, newer = pair.daemons.values()
    oldest.signal(signal.SIGSTOP)
    text = frozen_text(pair, greedw)
    assert "1 of 2 members reachable, 2 needed" in text
    assert re.search(r"\ba at \S+ \(suspected, ", text), text
    assert "greedw recover --force" in text
    rounds = pair.job.round_at(newer)
    oldest.thaw()
    pair.trains("ab")
    assert pair.job.round_at(oldest) > rounds


def test_newer_member_resumes_from_its_round_after_the_oldest_restarts(
    pair: Ordeal, greedw: Run
) -> None:
    oldest, newer = pair.daemons.values()
    oldest.kill()
    text = frozen_text(pair, greedw)
    assert re.search(r"\ba at \S+ \(failed, ", text), text
    assert "greedw recover --force" in text
    rounds = pair.job.round_at(newer)
    pair.cluster.start("a")
    pair.trains("ab")
    assert pair.job.round_at(oldest) > rounds
    assert pair.job.round_at(newer) > rounds


def test_job_ends_with_equal_replicas_and_every_sample_counted_once(
    pair: Ordeal, greedw: Run
) -> None:
    pair.ends_whole(greedw)
