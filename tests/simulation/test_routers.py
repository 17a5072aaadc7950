"""Runs with faults in clusters where most members can only make outgoing connections."""

import pytest

from greedw_p2p.testing.profiles import profile_named
from greedw_p2p.testing.run_plan import plan_seed
from greedw_p2p.testing.runner import run
from tests.support.routers import plan_behind_routers

KINDS = frozenset({"resets", "delays", "pauses", "slow-nodes", "workers", "partial-writes"})


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_run_with_faults_passes_when_only_two_hosts_accept_connections(seed: int) -> None:
    profile = profile_named("bad-link")
    assert profile is not None
    planned = plan_seed(seed, profile, nodes=6, kinds=KINDS)
    outcome = run(plan_behind_routers(planned, open_hosts=2))
    assert outcome.fault == ""
    assert outcome.rounds > 0
