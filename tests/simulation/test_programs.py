"""Jobs with a program that fails on one machine or on some samples."""

from dataclasses import replace

import pytest

from greedw_p2p.cluster.executor.job_executor import RESTARTS_MAX
from greedw_p2p.testing.campaign import CampaignSpec
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.programs import ProgramFailureMode
from greedw_p2p.testing.runner import Run, run

SECOND_US = 1_000_000


def training(unit_us: int) -> SimCluster:
    cluster = SimCluster.formed(3, seed=4)
    for host in cluster.hosts:
        host.unit_us = unit_us
        host.program.restarts_max = RESTARTS_MAX
    cluster.submit(0, epochs=100_000)
    cluster.run_until(lambda: cluster.oracle.rounds >= 3, within_us=60 * SECOND_US)
    return cluster


def events_of(cluster: SimCluster, number: int) -> list[str]:
    return [note.event for note in cluster.hosts[number].notes]


def computes(cluster: SimCluster, number: int) -> bool:
    return any(one.is_self and one.can_compute for one in cluster.status(number).members)


def makes_progress(cluster: SimCluster) -> bool:
    before = cluster.oracle.rounds
    return cluster.run_until(lambda: cluster.oracle.rounds > before + 3, within_us=60 * SECOND_US)


def test_machine_on_which_samples_raise_leaves_the_job_in_the_third_round() -> None:
    cluster = training(unit_us=20_000)
    cluster.hosts[1].program.failure_mode = ProgramFailureMode.RAISES
    cluster.run_until(lambda: "worker failed" in events_of(cluster, 1), within_us=20 * SECOND_US)
    assert makes_progress(cluster)
    assert events_of(cluster, 0).count("member failed on samples") == 1
    assert cluster.are_members(0, 1, 2)


def test_crashing_program_is_restarted_three_times() -> None:
    cluster = training(unit_us=20_000)
    cluster.hosts[2].program.failure_mode = ProgramFailureMode.CRASHES
    cluster.run_until(lambda: "worker failed" in events_of(cluster, 2), within_us=20 * SECOND_US)
    (reason,) = [n.fields["reason"] for n in cluster.hosts[2].notes if n.event == "worker failed"]
    assert f"restarted {RESTARTS_MAX} times" in str(reason)
    assert makes_progress(cluster)


@pytest.mark.slow
def test_others_continue_while_program_hangs_on_one_machine_until_worker_is_replaced() -> None:
    cluster = training(unit_us=400_000)
    program = cluster.hosts[2].program
    program.failure_mode = ProgramFailureMode.HANGS
    cluster.run_until(lambda: "worker lost" in events_of(cluster, 2), within_us=60 * SECOND_US)
    assert makes_progress(cluster)
    program.repair()
    is_back = cluster.oracle.liveness.no_worker_hangs
    cluster.run_until(lambda: is_back() and computes(cluster, 2), within_us=60 * SECOND_US)


def test_samples_that_raise_on_every_machine_pause_the_job_and_the_next_one_runs() -> None:
    cluster = training(unit_us=20_000)
    for host in cluster.hosts:
        host.program.bad_samples = range(64)
    cluster.run_until(lambda: cluster.job_state(0) == "paused", within_us=20 * SECOND_US)
    assert cluster.jobs(0)[-1].reason.count("bad sample (sample ") == 1
    for host in cluster.hosts:
        host.program.repair()
    cluster.submit(0, epochs=100_000)
    assert makes_progress(cluster)
    assert [job.state for job in cluster.jobs(1)] == ["paused", "running"]


@pytest.mark.slow
def test_others_do_not_wait_for_a_member_that_hangs_on_an_earlier_entry() -> None:
    """The member cannot reach the entry of its latest attempt, so it joins no attempt."""
    planned = CampaignSpec(118, 119, profile="programs", only=frozenset({0, 4})).run_plan(118)
    assert run(planned).fault == ""


@pytest.mark.slow
def test_member_without_worker_does_not_vote_for_a_state_that_most_others_lack() -> None:
    """Later proposers would have to adopt that value, and correct replicas would refuse it."""
    planned = replace(CampaignSpec(15, 16, profile="programs").run_plan(15), faults=())
    simulation = Run(planned)
    agenda, (bad, *_, broken, _) = simulation.cluster.agenda, simulation.cluster.hosts[:5]

    def corrupt_state() -> None:
        if bad.workers and simulation.cluster.oracle.liveness.can_spare(bad):
            bad.corrupt_next_state(max(bad.workers))

    def fail() -> None:
        broken.program.failure_mode = ProgramFailureMode.RAISES

    agenda.at(5_017_000, fail)
    agenda.at(7_744_000, broken.program.repair)
    for after_us in range(0, 1_600_000, 400_000):
        agenda.at(7_525_000 + after_us, corrupt_state)
    assert simulation.go().fault == ""
    assert [note.event for note in bad.notes].count("replica diverged") > 0
