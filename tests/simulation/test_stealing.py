"""Work stealing from nodes that slow down in the middle of a round."""

from dataclasses import replace
from functools import partial

import pytest

from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.faults import KINDS, PlannedFault
from greedw_p2p.testing.network import NetworkOptions
from greedw_p2p.testing.profiles import profile_named
from greedw_p2p.testing.run_plan import plan_seed
from greedw_p2p.testing.runner import run
from greedw_p2p.testing.targeted_faults import STEALING_STEPS, TargetedFault

HOSTS = 4
SHARE = 40
UNIT_US = 5_000
SECOND = 1_000_000


def round_us(*, stealing: bool, slower: int) -> int:
    """Return the duration of a round in which one node slows down by the factor ``slower``."""
    cluster = SimCluster(HOSTS, 7, NetworkOptions(), "")
    for host in cluster.hosts:
        host.unit_us = UNIT_US
    cluster.found()
    for number in range(1, HOSTS):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(*range(HOSTS)), within_us=20 * SECOND)
    batch = HOSTS * SHARE
    cluster.submit(0, samples=batch, epochs=50, batch=batch, stealing=stealing)
    ends_us: list[int] = []
    while len(ends_us) < 8:
        before = cluster.oracle.rounds
        assert cluster.agenda.step()
        if cluster.oracle.rounds > before:
            ends_us.append(cluster.agenda.now_us)
            if len(ends_us) == 7:
                slow_down = partial(setattr, cluster.hosts[2], "unit_us", UNIT_US * slower)
                cluster.agenda.after(SHARE * UNIT_US // 2, slow_down)
    return ends_us[-1] - ends_us[-2]


@pytest.mark.slow
def test_stealing_more_than_halves_the_cost_of_a_fourfold_mid_round_slowdown() -> None:
    usual = round_us(stealing=True, slower=1)
    assert round_us(stealing=False, slower=1) == usual
    cost = round_us(stealing=False, slower=4) - usual
    assert cost > SHARE * UNIT_US  # half of the share takes four times as long
    assert round_us(stealing=True, slower=4) - usual < cost / 2


@pytest.mark.slow
@pytest.mark.parametrize("action", ["crash", "pause", "isolate"])
@pytest.mark.parametrize("step", STEALING_STEPS)
def test_thief_or_straggler_may_fail_at_any_step(step: str, action: str) -> None:
    profile = profile_named("stealing")
    assert profile is not None
    for seed in range(5):
        planned = plan_seed(seed, profile, nodes=4, kinds=frozenset(KINDS))
        faults: tuple[PlannedFault | TargetedFault, ...] = (
            *(PlannedFault("slow-nodes", at * SECOND, SECOND, at % 4, 0, 8) for at in range(3, 9)),
            *(TargetedFault(step, at * SECOND, 0, False, action, SECOND, 0, (0,)) for at in (3, 5)),
        )
        outcome = run(replace(planned, faults=faults))
        assert outcome.fault == ""
        if step in outcome.triggered:
            return
    pytest.fail(f"no run reached the step {step!r}")
