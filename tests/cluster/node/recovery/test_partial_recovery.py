"""Recovery when some members keep running and others have restarted."""

import pytest

from greedw_p2p.cluster.node.status import NodeState

from .slow_jobs import SECOND_US, assert_job_finishes, lineages, oldest_first, round_of, training


@pytest.mark.slow
def test_survivors_and_one_restarted_member_recover_without_the_absent_members() -> None:
    cluster = training(5, seed=23)
    first, second, third, fourth, fifth = oldest_first(cluster)
    for number in (first, second, third):
        cluster.crash(number)
    cluster.run_for(5 * SECOND_US)
    cluster.restart(second)
    before = max(round_of(cluster, n) for n in (fourth, fifth))
    cluster.run_for(30 * SECOND_US)
    assert cluster.status(fourth).state is NodeState.FROZEN, "it waits for absent members"
    assert "then resume automatically" in cluster.status(fourth).advice
    cluster.run_until(
        lambda: all(round_of(cluster, n) > before + 3 for n in (second, fourth, fifth)),
        within_us=120 * SECOND_US,
    )
    for number in (first, third):
        cluster.restart(number)
    assert_job_finishes(cluster, range(5))
    assert cluster.oracle.recovery.count == 1


@pytest.mark.slow
def test_lineage_is_kept_when_paused_members_resume_in_time() -> None:
    cluster = training(5, seed=24)
    old = lineages(cluster)
    first, second, third, _, _ = oldest_first(cluster)
    cluster.crash(second)
    for number in (first, third):
        cluster.pause(number, for_us=40 * SECOND_US)
    cluster.run_for(5 * SECOND_US)
    cluster.restart(second)
    assert_job_finishes(cluster, range(5))
    assert lineages(cluster) == old


@pytest.mark.slow
def test_mutually_unreachable_survivors_recover_with_restarted_members() -> None:
    cluster = training(4, seed=25)
    first, second, third, fourth = oldest_first(cluster)
    for one, other in ((first, second), (second, first)):
        cluster.block(one, other)
    for number in (third, fourth):
        cluster.crash(number)
    cluster.run_for(5 * SECOND_US)
    for number in (third, fourth):
        cluster.restart(number)
    before = max(round_of(cluster, number) for number in (first, second))
    # The restarted nodes reach both survivors: half of the members, including the oldest. The
    # survivors cannot reach each other, so they are not a working quorum.
    cluster.run_until(
        lambda: all(h.is_up and round_of(cluster, n) > before for n, h in enumerate(cluster.hosts)),
        within_us=200 * SECOND_US,
    )
    assert_job_finishes(cluster, range(4))


# -- two nodes ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_oldest_of_two_members_continues_without_the_other() -> None:
    cluster = training(2, seed=4)
    old = lineages(cluster)
    oldest, younger = oldest_first(cluster)
    cluster.crash(younger)
    before = round_of(cluster, oldest)
    cluster.run_until(lambda: round_of(cluster, oldest) > before + 5, within_us=20 * SECOND_US)
    cluster.restart(younger)
    assert_job_finishes(cluster, [0, 1])
    assert lineages(cluster) == old


@pytest.mark.slow
def test_younger_of_two_freezes_and_resumes_with_its_state_after_oldest_restarts() -> None:
    cluster = training(2, seed=5)
    oldest, younger = oldest_first(cluster)
    cluster.crash(oldest)
    cluster.run_for(20 * SECOND_US)
    assert cluster.status(younger).state is NodeState.FROZEN
    before = round_of(cluster, younger)
    incarnation = cluster.hosts[younger].member.incarnation
    cluster.restart(oldest)
    cluster.run_until(lambda: round_of(cluster, younger) > before, within_us=20 * SECOND_US)
    assert cluster.hosts[younger].member.incarnation == incarnation, "no new incarnation is needed"
    assert_job_finishes(cluster, [0, 1])
    assert cluster.oracle.recovery.count == 1


def test_final_digest_of_younger_of_two_is_still_shown_in_the_successor_lineage() -> None:
    cluster = training(2, seed=7, epochs=3)
    assert_job_finishes(cluster, [0, 1])
    oldest, younger = oldest_first(cluster)
    name = cluster.hosts[younger].name
    shown = cluster.jobs(younger)[-1].digests[name]
    old = lineages(cluster)
    cluster.crash(oldest)
    cluster.restart(oldest)
    cluster.run_until(lambda: cluster.oracle.recovery.count == 1, within_us=20 * SECOND_US)
    cluster.run_for(5 * SECOND_US)
    assert lineages(cluster).isdisjoint(old)
    assert cluster.jobs(younger)[-1].digests[name] == shown
    assert cluster.jobs(oldest)[-1].digests[name] == shown


@pytest.mark.slow
def test_younger_of_two_resumes_in_same_lineage_when_oldest_was_only_paused() -> None:
    cluster = training(2, seed=6)
    old = lineages(cluster)
    oldest, younger = oldest_first(cluster)
    cluster.pause(oldest, for_us=10 * SECOND_US)
    cluster.run_for(8 * SECOND_US)
    assert cluster.status(younger).state is NodeState.FROZEN
    assert_job_finishes(cluster, [0, 1])
    assert lineages(cluster) == old
