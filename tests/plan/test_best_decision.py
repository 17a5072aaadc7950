"""The planner's choice of machines and shares, against an exhaustive search."""

import random
from functools import cached_property

import pytest
from msgspec.structs import replace

from greedw_p2p.cluster.node.reporting.idle_members import no_share_reason
from greedw_p2p.config import config_for_job
from greedw_p2p.plan.active_set import ActiveSet, Links, is_quorum
from greedw_p2p.plan.fold import genesis_view, next_view, preferred_root
from greedw_p2p.plan.mode import RemainingWork
from greedw_p2p.plan.mode_choice import first_reports
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.plan.quorum_cost import worth_excluding
from greedw_p2p.plan.view import RoundReport, ViewDelta, Workload
from greedw_p2p.testing.fleet.best_step import MachineTimes, best_step, computing_s
from tests.support.plan.mode_views import NODES, cells, config_of

FAST, SLOW = MachineTimes(0.06, 0, 0.001), MachineTimes(1.5, 0, 0.025)


class Job:
    def __init__(self, machines, mbits, batch=16, nbytes=1_000_000, without=(), **changes):
        self.machines, self.batch, self.cells = list(machines), batch, cells(mbits)
        excluded = tuple(NODES[number] for number in without)
        self.config = config_for_job(config_of(len(machines)), excluded)
        workload = Workload(nbytes, solo_units=batch, standby_units=batch, excluded_nodes=excluded)
        self.workload = replace(workload, **changes)
        reports = self.timings(set(range(len(machines))).difference(without))
        delta = ViewDelta(self.cells, reports)
        self.view = next_view(genesis_view(self.config), self.config, delta, self.workload)

    def timings(self, numbers):
        def step_time(machine):
            times = machine.busy_s(self.batch), machine.pass_s + machine.apply_s, machine.apply_s
            step_us, fixed_us, apply_us = (round(1e6 * seconds) for seconds in times)
            return StepTime(step_us, fixed_us, apply_us=apply_us)

        times = {NODES[number]: step_time(self.machines[number]) for number in numbers}
        return first_reports(times, self.batch, None)

    def time_again(self, number, machine):
        self.machines[number] = machine
        self.commit(ViewDelta(timings=self.timings([number])))

    def run_rounds(self, count, round_s):
        for _ in range(count):
            shares = ((NODES[n], share, self.machines[n]) for n, share in self.shares.items())
            reports = (
                RoundReport(
                    node, share, round(1e6 * m.busy_s(share)), 0, 0, 0, 0, round(1e6 * round_s)
                )
                for node, share, m in shares
            )
            if self.view.solo_trainer is None:
                self.commit(ViewDelta(reports=tuple(reports)))

    def run_segments(self, count, rounds=10):
        for _ in range(count):
            if (node := self.view.solo_trainer) is not None:
                us = round(1e6 * self.machines[NODES.index(node)].busy_s(self.batch))
                report = RoundReport(node, self.batch, us, 0, 0, 0, 0, solo_rounds=rounds)
                self.commit(ViewDelta(reports=(report,)))

    def commit(self, delta):
        remaining = RemainingWork(100_000, self.workload.nbytes)
        self.view = next_view(self.view, self.config, delta, self.workload, remaining)

    @property
    def shares(self):
        view = self.view
        nodes = view.active_nodes if view.solo_trainer is None else [view.solo_trainer]
        plan = make_plan(view, nodes, self.batch, self.workload.nbytes)
        return {NODES.index(node): plan.units_of(node) for node in nodes}

    @cached_property
    def links(self):
        return Links(self.cells, (), {})

    def exchange_s(self, subset):
        nodes = tuple(NODES[number] for number in subset)
        return ActiveSet.of(nodes, self.links, self.workload).exchange_ns / 1e9

    def ratio_to_best(self):
        shares = self.shares
        assert sum(shares.values()) == self.batch
        assert is_quorum(self.config, self.view.active_nodes)
        step_s = computing_s([self.machines[number] for number in shares], list(shares.values()))
        best_s, _ = best_step(self.machines, self.batch, self.exchange_s)
        return (step_s + self.exchange_s(tuple(shares))) / best_s


def random_job(seed):
    rng = random.Random(seed)  # noqa: S311
    count, batch = rng.randint(2, 8), round(4 * 128 ** rng.random())
    step_s, skew = 0.5 * 40 ** rng.random(), rng.choice((1, 2, 4))
    machines = []
    for _ in range(count):
        own_s = step_s * 100 ** (rng.random() ** skew)
        pass_s, apply_s = own_s * rng.uniform(0, 0.05), own_s * 0.001 * 100 ** rng.random()
        machines.append(MachineTimes(own_s / batch, pass_s, apply_s))
    kinds = [10 * 1_000 ** rng.random() for _ in range(rng.choice((1, 2, 3, 50, 50)))]
    return Job(machines, rng.choices(kinds, k=count), batch, round(1e5 * 1_000 ** rng.random()))


@pytest.mark.slow
@pytest.mark.boundary(cases=1)
@pytest.mark.parametrize("first", range(0, 3_000, 200))
def test_decision_is_within_ten_percent_of_the_best_predicted_step(first):
    ratios = {seed: random_job(seed).ratio_to_best() for seed in range(first, first + 200)}
    assert {seed: ratio for seed, ratio in ratios.items() if not 0.999 <= ratio <= 1.1} == {}


@pytest.mark.parametrize("batch", [8, 16, 32])
def test_much_slower_machine_goes_on_standby_and_the_status_says_why(batch):
    job = Job([SLOW, FAST, FAST], [1_000] * 3, batch)
    assert job.shares == {1: batch // 2, 2: batch // 2}
    assert no_share_reason(job.view, NODES[0]).startswith("it needs 1.5 s for one sample, and")
    assert no_share_reason(job.view, NODES[1]) == ""


def test_much_slower_machine_gets_its_small_share_of_a_large_batch():
    assert Job([SLOW, FAST, FAST], [1_000] * 3, 512).shares == {0: 10, 1: 251, 2: 251}


def test_every_machine_has_a_share_if_the_user_demands_all():
    job = Job([SLOW, FAST, FAST], [1_000] * 3, solo_units=0, standby_units=0)
    assert job.shares == {0: 1, 1: 8, 2: 7}


def test_only_machine_with_a_share_trains_alone_until_the_other_recovers():
    job = Job([SLOW, FAST], [10_000] * 2)
    assert job.view.solo_trainer == NODES[1]
    job.time_again(0, FAST)
    assert job.shares == {0: 8, 1: 8}


def test_standby_member_returns_after_one_faster_timing():
    job = Job([SLOW, FAST, FAST], [1_000] * 3, batch=12)
    job.time_again(0, FAST)
    assert job.shares == {0: 4, 1: 4, 2: 4}


def test_recovered_member_on_a_slow_link_trains_alone_at_once_if_that_beats_the_rounds():
    job = Job([FAST, FAST, SLOW], [1_000, 1_000, 10])
    job.run_rounds(30, 0.5)
    job.time_again(2, FAST._replace(sample_s=0.02))
    assert job.view.solo_trainer == NODES[2]


def test_member_that_recovers_gradually_returns():
    job = Job([FAST, FAST], [1_000] * 2)
    job.machines[1] = FAST._replace(sample_s=0.24)
    job.run_rounds(30, 2.0)
    assert job.view.solo_trainer == NODES[0]
    for sample_s in (0.18, 0.13, 0.1, 0.08, 0.06):
        job.time_again(1, FAST._replace(sample_s=sample_s))
    job.run_segments(3)
    assert job.view.solo_trainer is None


def test_failed_retry_does_not_hide_the_recovery_of_another_member():
    job = Job([FAST, FAST, SLOW], [1_000] * 3)
    for _ in range(2):
        job.time_again(1, FAST)
        job.machines[1] = SLOW
        job.run_rounds(30, 2.0)
        assert job.view.solo_trainer == NODES[0]
    job.time_again(2, FAST)
    job.run_segments(30)
    assert job.shares == {0: 8, 2: 8}


@pytest.mark.parametrize("sample_s", [0.12, SLOW.sample_s])
def test_optimistic_timings_cause_only_one_retry_of_slow_rounds(sample_s):
    job, retries = Job([FAST, FAST], [1_000] * 2), 0
    for _ in range(4):
        job.machines[1] = FAST._replace(sample_s=sample_s)
        job.run_rounds(30, 2.0)
        assert job.view.solo_trainer == NODES[0]
        job.time_again(1, FAST)
        retries += job.view.solo_trainer is None
    assert retries == 1


def test_standby_is_chosen_among_the_members_that_the_job_includes():
    job = Job([FAST] * 4, [1_000, 1_000, 10, 1_000], without=[3])
    assert job.view.standby == (NODES[2],)
    assert no_share_reason(job.view, NODES[2]).endswith("for its transfers at 9.9 Mbit/s")
    assert no_share_reason(job.view, NODES[3]) == ""


def test_quorum_takes_the_idle_member_that_applies_results_in_time_but_not_as_its_leader():
    late, in_time = SLOW._replace(apply_s=2), SLOW._replace(apply_s=0.3)
    job = Job([late, in_time, late, FAST, FAST], [1_000, 10_000, 1_000, 1_000, 1_000])
    assert job.shares == {1: 0, 3: 8, 4: 8}
    assert preferred_root(job.view) in NODES[3:5]
    assert no_share_reason(job.view, NODES[0]).startswith("it needs 2.0 s to apply a result")
    assert worth_excluding(job.view, job.config) == ()


@pytest.mark.parametrize(
    ("other", "mbit"), [(FAST, 10), (SLOW._replace(apply_s=0.7), 1_000)], ids=["link", "optimizer"]
)
def test_excluding_the_named_members_removes_the_cost_of_the_quorum(other, mbit):
    fleet = [other] * 3 + [FAST] * 2, [mbit] * 3 + [1_000] * 2
    job = Job(*fleet)
    assert worth_excluding(job.view, job.config) == NODES[:3]
    assert Job(*fleet, without=range(3)).shares == {3: 8, 4: 8}
