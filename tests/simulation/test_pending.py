"""The simulator's profile of pending jobs."""

import pytest

from greedw_p2p.testing.campaign import CampaignSpec, run_seed

CAMPAIGN = CampaignSpec(0, 1, "pending")


@pytest.mark.parametrize("seed", range(8))
def test_pending_job_keeps_its_invariants(seed):
    assert run_seed(CAMPAIGN, seed).fault == ""


@pytest.mark.parametrize("seed", [491, 760, 1008, 2336])
def test_member_without_a_quorum_releases_the_worker_of_a_submitted_job(seed):
    assert run_seed(CAMPAIGN, seed).fault == ""


def test_seed_determines_the_run_of_a_pending_job():
    first, again, other = (run_seed(CAMPAIGN, seed).trace for seed in (0, 0, 2))
    assert first == again != other
