"""Workers that crash or stall during rounds, and the cluster's response."""

import random
from dataclasses import replace

import pytest

from greedw_p2p.cluster.executor.job_executor import WorkerState
from greedw_p2p.testing.campaign import CampaignSpec, run_seed
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.faults import KINDS, PlannedFault
from greedw_p2p.testing.mutants.executor import crashing_workers
from greedw_p2p.testing.profiles import profile_named
from greedw_p2p.testing.run_plan import plan_seed
from greedw_p2p.testing.runner import run

SECOND_US = 1_000_000


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_rounds_are_correct_despite_frequent_worker_crashes(seed: int) -> None:
    rng = random.Random(f"workers {seed}")  # noqa: S311 - seeded, not secret
    profile = profile_named("mixed")
    assert profile is not None
    planned = plan_seed(seed, profile, nodes=3, kinds=frozenset(KINDS))

    def lost() -> PlannedFault:
        at_us, host = rng.randrange(2 * SECOND_US, 9 * SECOND_US), rng.randrange(3)
        back_us = round(10 ** rng.uniform(4, 6))
        return PlannedFault("workers", at_us, back_us, host, other=host, amount=1)

    outcome = run(replace(planned, faults=tuple(lost() for _ in range(25))))
    assert outcome.fault == ""


@pytest.mark.slow
def test_worst_case_worker_crashes_alone_violate_no_invariant() -> None:
    """The executor mutants use such runs, so the runs must pass without a mutant."""
    with crashing_workers():
        for seed in range(6):
            assert run_seed(CampaignSpec(seed, seed + 1, profile="mixed"), seed).fault == ""


@pytest.mark.slow
def test_others_continue_without_stalled_worker_until_it_resumes() -> None:
    cluster = SimCluster.formed(3, seed=3)
    job = cluster.submit(0, epochs=100_000)
    cluster.run_until(lambda: cluster.oracle.rounds >= 5, within_us=20 * SECOND_US)
    worker = cluster.hosts[1].workers[job]
    worker.freeze(5 * SECOND_US)
    silent = WorkerState.SILENT
    cluster.run_until(lambda: worker.executor.worker is silent, within_us=4 * SECOND_US)
    before = cluster.oracle.rounds
    cluster.run_for(SECOND_US)
    assert cluster.oracle.rounds > before + 10
    cluster.run_until(lambda: worker.executor.worker is WorkerState.READY, within_us=4 * SECOND_US)
    cluster.run_until(lambda: cluster.status(1).jobs[-1].state == "running", within_us=SECOND_US)
