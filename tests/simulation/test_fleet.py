"""Simulated fleets settle near their best step, and idle members cost little."""

from dataclasses import replace

import pytest

from greedw_p2p.cluster.node.effects import TimeWorker
from greedw_p2p.testing.campaign import CampaignSpec, run_seed
from greedw_p2p.testing.fleet.conditions import draw_fleet
from greedw_p2p.testing.profiles import SECOND
from greedw_p2p.testing.steady.changes import ChangeLog
from greedw_p2p.testing.steady.cluster import SteadyCluster

pytestmark = pytest.mark.slow


@pytest.mark.boundary(cases=4)
@pytest.mark.parametrize("seed", [1, 5, 6, 2, 0, 3, 4, *range(7, 16)])
def test_fleet_settles_near_its_best_step_after_a_join_a_slowdown_and_a_recovery(seed):
    assert run_seed(CampaignSpec(seed, seed + 1, profile="fleet"), seed).fault == ""


class TimingLog(ChangeLog):
    timings = 0

    def after(self, host, effect):
        self.timings += isinstance(effect, TimeWorker)
        super().after(host, effect)


def with_laptop(*, members=3, **changes):
    """Return two hosts whose rounds take 0.5 s, and one that needs 1.56 s for a sample."""
    usual = {"speeds": (1, 1, 0.04), "mbit": (1_000, 1_000, 20), "batch": 16, "step_us": SECOND}
    usual |= {"fixed_units": 0, "spike_rate": 0, "result_bytes": 500_000, "apply_part": 0.03}
    cluster = SteadyCluster(replace(draw_fleet(0, 3).conditions, **usual | changes))
    log = cluster.fault_hooks = TimingLog(cluster)
    cluster.form_and_probe(members)
    cluster.submit_script()
    cluster.run_for(5 * SECOND)
    return cluster, log


def longest_round_s(log):
    return max(log.committed_us[n + 1] - log.committed_us[n] for n in range(2, log.rounds)) / SECOND


@pytest.mark.parametrize(("percent", "timings"), [(100, range(4, 9)), (20, [2]), (0, [0])])
def test_standby_member_is_timed_within_its_limit_and_is_healthy(percent, timings):
    cluster, log = with_laptop()
    cluster.hosts[2].allowed_percent = percent
    for _ in range(120):
        cluster.run_for(SECOND)
        for host in cluster.hosts:
            status = host.node.status(cluster.agenda.now_us)
            assert (status.health_warnings, status.catching_up) == ((), "")
    assert log.timings in timings
    laptop = next(member for member in status.members if member.is_self)
    assert laptop.allowed_percent == percent
    assert laptop.no_share.startswith("it needs" if percent else "its CPU limit")
    assert longest_round_s(log) < 0.6


def test_no_round_waits_for_a_slow_newcomer_or_for_its_state():
    cluster, log = with_laptop(members=2, state_factor=50)
    cluster.join(2)
    cluster.run_for(40 * SECOND)
    assert log.view.standby == (cluster.hosts[2].node_id,)
    assert set(log.shares.values()) == {(8, 8, 0)}
    assert longest_round_s(log) < 0.7


def test_standby_member_takes_over_when_a_participant_fails():
    cluster, log = with_laptop()
    cluster.run_for(10 * SECOND)
    cluster.crash(1)
    rounds = log.rounds
    cluster.run_for(30 * SECOND)
    assert log.rounds > rounds + 15
