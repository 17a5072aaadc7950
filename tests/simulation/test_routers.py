"""Whole runs with faults in clusters of which most members can only dial out."""

import pytest

from greedw_p2p.testing.profiles import profile_named
from greedw_p2p.testing.routers import plan_behind_routers
from greedw_p2p.testing.run_plan import plan_seed
from greedw_p2p.testing.runner import run

KINDS = frozenset({"resets", "delays", "pauses", "slow-nodes", "workers", "partial-writes"})


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_run_with_faults_is_clean_where_only_two_hosts_can_be_dialled(seed: int) -> None:
    profile = profile_named("bad-link")
    assert profile is not None
    planned = plan_seed(seed, profile, nodes=6, kinds=KINDS)
    outcome = run(plan_behind_routers(planned, open_hosts=2))
    assert outcome.fault == ""
    assert outcome.rounds > 0
