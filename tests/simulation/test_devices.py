"""All kinds of run on one simulated cluster, and the members that release their devices."""

import pytest

from greedw_p2p.cluster.whole_runs.records import (
    AttemptId,
    AttemptOutcome,
    Ending,
    RunOrder,
    StoredBytes,
    Submission,
)
from greedw_p2p.ids import JobId
from greedw_p2p.testing.devices.cluster import DeviceCluster
from greedw_p2p.testing.devices.run import DeviceSimulation, run_devices
from greedw_p2p.testing.devices.runs import RunType
from greedw_p2p.testing.profiles import FAST, MILLI, SECOND, SLOW

pytestmark = pytest.mark.slow
JOB = JobId("job")


def test_seed_repeats():
    assert run_devices(1) == run_devices(1)


def test_runs_of_all_kinds_end_and_no_device_idles():
    kinds = set()
    for seed in range(12):
        simulation = DeviceSimulation(seed)
        assert not simulation.run(), f"seed {seed}"
        kinds |= {run.kind for run in simulation.ended}
    assert kinds == set(RunType)


def formed(*unit_ms, network=FAST, secondaries=0):
    cluster, numbers = DeviceCluster(len(unit_ms), 3, network), range(len(unit_ms))
    for host, milliseconds in zip(cluster.machines, unit_ms, strict=True):
        host.unit_us = milliseconds * MILLI
    for host in cluster.machines[len(unit_ms) - secondaries :]:
        host.name = f"{cluster.machines[0].name}:gpu1"
    cluster.found()
    for number in numbers[1:]:
        cluster.join(number)
        cluster.run_for(5 * SECOND)
    cluster.run_until(lambda: cluster.are_members(*numbers), within_us=30 * SECOND)
    return cluster


def training(*unit_ms, **options):
    cluster = formed(*unit_ms, **options)
    cluster.submit_job(cluster.machines[0], JOB)
    cluster.run_for(40 * SECOND)
    return cluster


def queue_run(host, name="whole"):
    attempt = AttemptId(host.node_id, JobId(name), 1)
    host.orders[attempt] = RunOrder(attempt, Submission(StoredBytes(), StoredBytes(), "", "a", 0))
    return attempt


def end_run(host, attempt):
    host.outcomes[attempt] = AttemptOutcome(Ending.EXITED)


def assert_trains(cluster, within_s=20):
    later = cluster.oracle.rounds + 3
    cluster.run_until(lambda: cluster.oracle.rounds > later, within_us=within_s * SECOND)


def running_hosts(cluster):
    return [number for number, host in enumerate(cluster.machines) if host.queue.running]


@pytest.mark.parametrize(
    ("unit_ms", "secondaries", "released"),
    [
        ((100, 100, 2_000), 0, [2]),
        ((100, 100, 2_000, 2_000), 0, [2, 3]),
        ((100, 100, 100), 0, []),
        ((100, 5_000), 0, []),
        ((100, 5_000), 1, [1]),
    ],
    ids=["no share", "two without", "all compute", "last replica", "further GPU"],
)
def test_only_spare_members_release_their_devices(unit_ms, secondaries, released):
    cluster = training(*unit_ms, secondaries=secondaries)
    for host in cluster.machines:
        queue_run(host)
    cluster.run_for(10 * SECOND)

    assert running_hosts(cluster) == released
    assert_trains(cluster)


@pytest.mark.parametrize("asked", [(1,), (2,), (1, 2)])
def test_exactly_one_of_two_followers_releases_its_device(asked):
    cluster = training(1, 1, 1, network=SLOW)
    trainer = cluster.machines[0].ledger.view.solo_trainer
    followers = [host for host in cluster.machines if host.node_id != trainer]
    assert len(followers) == 2
    for number in asked:
        queue_run(followers[number - 1])
    cluster.run_for(10 * SECOND)

    assert len(running_hosts(cluster)) == 1
    assert_trains(cluster)


def test_member_stays_away_during_a_sweep_and_returns_afterwards():
    cluster = training(100, 100, 2_000)
    host = cluster.machines[2]
    attempts = [queue_run(host, f"whole-{number}") for number in range(3)]
    for attempt in attempts:
        cluster.run_for(5 * SECOND)
        assert host.queue.running.id == attempt
        end_run(host, attempt)
    cluster.run_for(5 * SECOND)

    assert JOB in host.workers
    assert [note.event for note in host.notes].count("device released") == 1


def test_job_that_loses_a_member_gets_the_released_one_before_the_next_run():
    cluster = training(100, 100, 2_000)
    host = cluster.machines[2]
    first, _ = queue_run(host, "first"), queue_run(host, "second")
    cluster.run_for(5 * SECOND)
    cluster.lose_power(0)
    cluster.run_for(20 * SECOND)
    assert "the run first uses the device of host-2" in cluster.jobs(1)[-1].reason

    end_run(host, first)

    assert_trains(cluster, within_s=120)
    assert not running_hosts(cluster)


def test_job_that_ends_meanwhile_leaves_its_final_state_on_the_released_member():
    cluster = training(100, 100, 2_000)
    queue_run(cluster.machines[2])
    cluster.run_for(5 * SECOND)
    cluster.stop_job(0, JOB)
    cluster.run_for(10 * SECOND)

    assert running_hosts(cluster) == [2]
    assert cluster.oracle.liveness.all_have_final_state()


@pytest.mark.parametrize(
    ("machines", "busy", "excluded"),
    [(4, [0, 1], []), (4, [1], [0]), (5, [0, 1, 2], [])],
    ids=["tie-breaker", "beside an exclusion", "majority"],
)
def test_pending_job_starts_without_a_busy_majority_which_joins_later(machines, busy, excluded):
    cluster = formed(*[100] * machines)
    hosts = [cluster.machines[number] for number in busy]
    attempts = [queue_run(host) for host in hosts]
    cluster.run_for(SECOND)
    cluster.exclusions[JOB] = tuple(cluster.machines[number].node_id for number in excluded)
    origin = cluster.machines[-1]
    cluster.submit_job(origin, JOB, tuple(sorted(host.node_id for host in hosts)))
    assert_trains(cluster)

    for host, attempt in zip(hosts, attempts, strict=True):
        host.load_us = 30 * SECOND
        end_run(host, attempt)
        for _ in range(8):  # the rounds continue while the member loads the job
            assert_trains(cluster, within_s=8)
        cluster.run_for(30 * SECOND)

    computing = {part.member.node for part in origin.ledger.entry.contributions if part.units}
    assert len(computing) == machines - len(excluded)
    assert not origin.ledger.config.suspended
