"""Overlapped local SGD in simulated clusters: the expected shares, and cancellations."""

from collections import Counter
from functools import partialmethod

import pytest

from greedw_p2p.description.mode import LocalSgd
from greedw_p2p.executor.requests import CancelComputation, Compute, Request
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.faults import KINDS
from greedw_p2p.testing.process import SimProcess
from greedw_p2p.testing.profiles import profile_named
from greedw_p2p.testing.run_plan import plan_seed
from greedw_p2p.testing.runner import run

NODES = 3


@pytest.fixture
def outcomes(monkeypatch: pytest.MonkeyPatch) -> Counter[bool]:
    """Enable the overlap in all jobs, and count the shares by whether a worker expected them."""
    local = LocalSgd(1, overlap_steps=1)
    monkeypatch.setattr(SimCluster, "submit", partialmethod(SimCluster.submit, local=local))
    counts, expected, submit = (
        Counter[bool](),
        dict[SimProcess, tuple[int, int]](),
        SimProcess.submit,
    )

    def counting(process: SimProcess, request: Request) -> None:
        if isinstance(request, CancelComputation):
            expected.pop(process, None)
        elif isinstance(request, Compute) and request.ranges:
            found = request.round_number, request.ranges[0].start
            counts[expected.pop(process, None) == found] += 1
            if request.next_share is not None:
                expected[process] = request.round_number + 1, request.next_share.start
        submit(process, request)

    monkeypatch.setattr(SimProcess, "submit", counting)
    return counts


def run_mixed(seed: int, kinds: frozenset[str]) -> str:
    profile = profile_named("mixed")
    assert profile is not None
    return run(plan_seed(seed, profile, nodes=NODES, kinds=kinds)).fault


def test_workers_expect_every_share_after_their_first(outcomes: Counter[bool]) -> None:
    assert run_mixed(1, frozenset()) == ""
    assert outcomes[False] == NODES < outcomes[True]


@pytest.mark.parametrize("seed", range(2))
def test_overlapped_rounds_are_correct_despite_faults(outcomes: Counter[bool], seed: int) -> None:
    assert run_mixed(seed, frozenset(KINDS)) == ""
    assert outcomes[True]
