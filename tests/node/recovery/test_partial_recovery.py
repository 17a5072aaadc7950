"""When some members live and some have restarted: who is waited for, and how it goes on."""

from greedw_p2p.node.status import NodeState

from .slow_jobs import SECOND_US, ended_well, lineages, round_of, seniority, training


def test_living_members_with_one_that_restarted_go_on_without_those_who_stay_away() -> None:
    cluster = training(5, seed=23)
    first, second, third, fourth, fifth = seniority(cluster)
    for number in (first, second, third):
        cluster.crash(number)
    cluster.run_for(5 * SECOND_US)
    cluster.restart(second)
    before = max(round_of(cluster, n) for n in (fourth, fifth))
    cluster.run_for(30 * SECOND_US)
    assert cluster.status(fourth).state is NodeState.FROZEN, "it waits for who may come back"
    assert "go on by themselves" in cluster.status(fourth).advice
    cluster.run_until(
        lambda: all(round_of(cluster, n) > before + 3 for n in (second, fourth, fifth)),
        within_us=120 * SECOND_US,
    )
    for number in (first, third):
        cluster.restart(number)
    ended_well(cluster, range(5))
    assert cluster.oracle.recovery.count == 1


def test_members_that_come_back_with_their_memory_in_time_save_the_lineage() -> None:
    cluster = training(5, seed=24)
    old = lineages(cluster)
    first, second, third, _, _ = seniority(cluster)
    cluster.crash(second)
    for number in (first, third):
        cluster.pause(number, for_us=40 * SECOND_US)
    cluster.run_for(5 * SECOND_US)
    cluster.restart(second)
    ended_well(cluster, range(5))
    assert lineages(cluster) == old


def test_survivors_that_never_hear_each_other_go_on_with_those_who_restarted() -> None:
    cluster = training(4, seed=25)
    first, second, third, fourth = seniority(cluster)
    for one, other in ((first, second), (second, first)):
        cluster.block(one, other)
    for number in (third, fourth):
        cluster.crash(number)
    cluster.run_for(5 * SECOND_US)
    for number in (third, fourth):
        cluster.restart(number)
    before = max(round_of(cluster, number) for number in (first, second))
    # They hear both survivors, half of the members with the senior one: that is no quorum yet.
    cluster.run_until(
        lambda: all(h.is_up and round_of(cluster, n) > before for n, h in enumerate(cluster.hosts)),
        within_us=200 * SECOND_US,
    )
    ended_well(cluster, range(4))


# -- two nodes ------------------------------------------------------------------------------------


def test_senior_of_two_goes_on_without_the_junior() -> None:
    cluster = training(2, seed=4)
    old = lineages(cluster)
    senior, junior = seniority(cluster)
    cluster.crash(junior)
    before = round_of(cluster, senior)
    cluster.run_until(lambda: round_of(cluster, senior) > before + 5, within_us=20 * SECOND_US)
    cluster.restart(junior)
    ended_well(cluster, [0, 1])
    assert lineages(cluster) == old


def test_junior_of_two_freezes_and_goes_on_with_its_state_once_the_senior_restarted() -> None:
    cluster = training(2, seed=5)
    senior, junior = seniority(cluster)
    cluster.crash(senior)
    cluster.run_for(20 * SECOND_US)
    assert cluster.status(junior).state is NodeState.FROZEN
    before = round_of(cluster, junior)
    life = cluster.hosts[junior].member.incarnation
    cluster.restart(senior)
    cluster.run_until(lambda: round_of(cluster, junior) > before, within_us=20 * SECOND_US)
    assert cluster.hosts[junior].member.incarnation == life, "it need not give up its life"
    ended_well(cluster, [0, 1])
    assert cluster.oracle.recovery.count == 1


def test_junior_of_two_still_shows_how_a_job_ended_in_the_lineage_that_goes_on() -> None:
    cluster = training(2, seed=7, epochs=3)
    ended_well(cluster, [0, 1])
    senior, junior = seniority(cluster)
    name = cluster.hosts[junior].name
    shown = cluster.jobs(junior)[-1].digests[name]
    old = lineages(cluster)
    cluster.crash(senior)
    cluster.restart(senior)
    cluster.run_until(lambda: cluster.oracle.recovery.count == 1, within_us=20 * SECOND_US)
    cluster.run_for(5 * SECOND_US)
    assert lineages(cluster).isdisjoint(old)
    assert cluster.jobs(junior)[-1].digests[name] == shown
    assert cluster.jobs(senior)[-1].digests[name] == shown


def test_junior_of_two_goes_on_in_the_same_lineage_when_the_senior_was_only_asleep() -> None:
    cluster = training(2, seed=6)
    old = lineages(cluster)
    senior, junior = seniority(cluster)
    cluster.pause(senior, for_us=10 * SECOND_US)
    cluster.run_for(8 * SECOND_US)
    assert cluster.status(junior).state is NodeState.FROZEN
    ended_well(cluster, [0, 1])
    assert lineages(cluster) == old
