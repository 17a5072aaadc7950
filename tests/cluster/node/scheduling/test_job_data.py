"""Members that lack a job's data fetch it, while the others train without them."""

import pytest

from greedw_p2p.cluster.node.scheduling.job_data import DATA_WAIT_US, STALL_TIMEOUT_US
from greedw_p2p.cluster.node.scheduling.refusals import LOADING_WAIT_US
from greedw_p2p.errors import Cause
from greedw_p2p.testing.cluster import SimCluster

SECOND_US = 1_000_000
LONG = 100_000


def without_data(hosts: int, seed: int, *lacking: int) -> SimCluster:
    cluster = SimCluster.formed(hosts, seed)
    for number in lacking:
        cluster.hosts[number].data.is_present = False
    return cluster


def computes(cluster: SimCluster, number: int) -> bool:
    members = cluster.status(number).members
    return next(member.can_compute for member in members if member.is_self)


@pytest.mark.slow
def test_job_starts_without_member_with_slow_data_transfer_and_includes_it_later() -> None:
    cluster = without_data(3, 5, 2)
    started_us = cluster.agenda.now_us
    cluster.submit(0, epochs=LONG)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=DATA_WAIT_US * 2)
    assert DATA_WAIT_US <= cluster.agenda.now_us - started_us < DATA_WAIT_US + SECOND_US
    assert not cluster.hosts[2].data.is_present
    cluster.run_for(SECOND_US // 2)
    expected = "1 machine lacks the data: sending 600 MB to host-2, 0 % done"
    assert {cluster.jobs(number)[-1].reason for number in range(3)} == {expected}
    cluster.run_until(lambda: computes(cluster, 2), within_us=20 * SECOND_US)
    cluster.run_for(6 * SECOND_US)
    assert {cluster.jobs(number)[-1].reason for number in range(3)} == {""}


def test_job_waits_for_a_quorum_with_data_and_lists_the_rest_in_one_message() -> None:
    cluster = without_data(3, 5, 1, 2)
    cluster.submit(0, epochs=LONG)
    cluster.run_for(SECOND_US)
    expected = "2 machines lack the data: sending 600 MB to host-1 and host-2, 0 % done"
    assert {cluster.jobs(number)[-1].reason for number in range(3)} == {expected}
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=30 * SECOND_US)
    assert sum(host.data.is_present for host in cluster.hosts) >= 2


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(4))
def test_data_comes_from_another_member_when_its_holder_dies(seed: int) -> None:
    cluster = without_data(4, seed, 3)
    cluster.submit(0, epochs=LONG)
    cluster.run_until(lambda: cluster.job_state(1) == "running", within_us=20 * SECOND_US)
    cluster.crash(0)  # the first source, because the job was submitted there
    cluster.run_until(lambda: computes(cluster, 3), within_us=40 * SECOND_US)
    logged = [note for note in cluster.hosts[3].notes if note.event == "data fetched"]
    assert [note.fields["source"] for note in logged] != ["host-0"]


def test_job_with_unavailable_data_is_refused_naming_all_members_that_lack_it() -> None:
    cluster = without_data(3, 5, 1, 2)
    cluster.submit(0)
    cluster.hosts[0].data.is_present = False  # its files were removed
    cluster.run_until(lambda: cluster.hosts[0].replies != [], within_us=2 * STALL_TIMEOUT_US)
    (reply,) = cluster.hosts[0].replies
    assert reply.error == (
        "host-1 and host-2 cannot run it: host-0: it does not have the bytes\n"
        "To train without them: --without host-1 --without host-2"
    )
    assert all(not host.workers for host in cluster.hosts[1:])


def test_refusal_lists_every_member_that_cannot_run_the_job() -> None:
    cluster = SimCluster.formed(5, seed=3)
    for number, reason in ((1, "no data"), (2, "no room"), (3, "no data")):
        cluster.hosts[number].refusal_reason = reason
        cluster.hosts[number].load_us = number * 400_000
    cluster.submit(0)
    cluster.run_until(lambda: cluster.hosts[0].replies != [], within_us=5 * SECOND_US)
    assert cluster.hosts[0].replies[0].error == (
        "host-1 and host-3 cannot run it: no data\nhost-2 cannot run it: no room\n"
        "To train without them: --without host-1 --without host-2 --without host-3"
    )


def test_origin_that_fails_to_serve_data_is_logged_once() -> None:
    cluster = without_data(2, 5, 1)
    cluster.submit(0, epochs=LONG)
    cluster.hosts[0].data.is_present = False
    cluster.run_for(DATA_WAIT_US)
    logged = [note for note in cluster.hosts[1].notes if note.event == "data not fetched"]
    assert [note.fields["peer"] for note in logged] == ["host-0"]


@pytest.mark.slow
def test_refusal_waits_for_members_that_load_slowly_and_groups_equal_reasons() -> None:
    cluster = SimCluster.formed(6, seed=3)
    for number in (1, 2):
        cluster.hosts[
            number
        ].refusal_reason = f"host-{number} forbids it. Type on host-{number}: allow"
        cluster.hosts[number].data.refusal_cause = Cause.PROGRAMS_FORBIDDEN
    for number in (3, 4):
        host = cluster.hosts[number]
        host.refusal_reason = "no file 'x.csv'"
        host.load_us = 5 * number * SECOND_US
    cluster.submit(0, data_dir="/data")
    cluster.run_until(lambda: cluster.hosts[0].replies != [], within_us=25 * SECOND_US)
    assert cluster.hosts[0].replies[0].error == (
        "host-1 and host-2 cannot run it: they do not run programs submitted on other machines, so "
        "packages and data were not checked yet. If their owners trust the cluster, run on each: "
        "greedw up --programs --packages\n"
        "host-3 and host-4 cannot run it: no file 'x.csv'\n"
        "To train without them: --without host-3 --without host-4"
    )
    assert [note.event for note in cluster.hosts[1].notes].count("job refused here") == 1


@pytest.mark.slow
def test_refusal_names_member_that_has_not_answered_by_the_timeout() -> None:
    cluster = SimCluster.formed(3, seed=3)
    cluster.hosts[1].refusal_reason = "no data"
    cluster.hosts[2].load_us = 2 * LOADING_WAIT_US
    cluster.submit(0, data_dir="/data")
    cluster.run_for(3 * SECOND_US)
    assert cluster.jobs(0)[-1].reason == "host-1 cannot run it; waiting for host-2"
    cluster.run_until(lambda: cluster.hosts[0].replies != [], within_us=LOADING_WAIT_US)
    assert cluster.hosts[0].replies[0].error.splitlines()[:2] == [
        "host-1 cannot run it: no data",
        "Not checked (no answer in time): host-2",
    ]
