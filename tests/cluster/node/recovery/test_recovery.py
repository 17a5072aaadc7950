"""After a quorum loses its in-memory state, recovery chooses exactly one successor lineage."""

import random
from collections.abc import Callable, Iterable
from itertools import permutations

import msgspec
import pytest

from greedw_p2p.cluster.log.durable import AcceptedConfig
from greedw_p2p.cluster.node import effects, events
from greedw_p2p.cluster.node.status import NodeState
from greedw_p2p.config import Config
from greedw_p2p.ids import Ballot, EntryIndex
from greedw_p2p.limits import RECOVER_AFTER_US, TICK_US
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import Ack, NewLineage, RecoveryAck, RecoveryNack

from .slow_jobs import (
    SECOND_US,
    SLOW_US,
    assert_job_finishes,
    lineages,
    oldest_first,
    round_of,
    training,
)


def are_members(cluster: SimCluster, *numbers: int) -> bool:
    """Return whether exactly these hosts' current incarnations are members with a quorum."""
    return cluster.are_members(*numbers) and all(
        cluster.status(number).state is NodeState.MEMBER for number in numbers
    )


def ask_to_recover(cluster: SimCluster, number: int, *, confirmed: bool) -> effects.Reply:
    """Request a forced recovery as an operator would, and return the reply."""
    request = 9000 + len(cluster.hosts[number].replies)
    cluster.hosts[number].deliver(events.Recover(request, is_confirmed=confirmed))
    cluster.run_until(
        lambda: any(r.request == request for r in cluster.hosts[number].replies),
        within_us=30 * SECOND_US,
    )
    return next(r for r in cluster.hosts[number].replies if r.request == request)


def notes_of(host: SimHost, event: str) -> list[effects.Note]:
    return [note for note in host.notes if note.event == event]


def cut_off(cluster: SimCluster, ones: Iterable[int], others: Iterable[int]) -> Callable[[], None]:
    """Partition two groups of hosts, and return a function that heals the partition."""
    pairs = [(a, b) for a in ones for b in others]
    for one, other in pairs:
        cluster.block(one, other)
        cluster.block(other, one)

    def heal() -> None:
        for one, other in pairs:
            cluster.unblock(one, other)
            cluster.unblock(other, one)

    return heal


# -- one node -------------------------------------------------------------------------------------


def test_sole_member_recovers_immediately_after_restart() -> None:
    cluster = SimCluster(1, seed=1)
    cluster.found()
    cluster.run_for(SECOND_US)
    before = lineages(cluster)
    for _ in range(3):
        cluster.crash(0)
        cluster.restart(0)
        cluster.run_until(lambda: are_members(cluster, 0), within_us=2 * TICK_US)
    assert lineages(cluster).isdisjoint(before)
    assert cluster.status(0).state is NodeState.MEMBER


def test_job_of_sole_member_resumes_from_newest_checkpoint() -> None:
    cluster = SimCluster(1, seed=3)
    cluster.found()
    cluster.hosts[0].unit_us = SLOW_US
    cluster.run_for(SECOND_US)
    cluster.submit(0, samples=192, epochs=6, batch=24)
    cluster.run_until(lambda: round_of(cluster, 0) == 21, within_us=60 * SECOND_US)
    cluster.crash(0)
    cluster.restart(0)
    cluster.run_until(lambda: round_of(cluster, 0) > 0, within_us=2 * SECOND_US)
    assert 16 <= round_of(cluster, 0) < 21
    assert_job_finishes(cluster, [0])


# -- power loss -----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_three_nodes_recover_from_power_loss_in_any_restart_order(
    order: tuple[int, ...],
) -> None:
    cluster = training(3, seed=sum(n * 7**i for i, n in enumerate(order)))
    for number in range(3):
        cluster.lose_power(number)
    for number in order:
        cluster.run_for(cluster.rng.randrange(4 * SECOND_US))
        cluster.restart(number)
    cluster.run_until(lambda: are_members(cluster, 0, 1, 2), within_us=40 * SECOND_US)
    assert_job_finishes(cluster, range(3))
    assert cluster.oracle.recovery.count == 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_five_nodes_recover_from_power_loss_once_a_quorum_has_restarted(seed: int) -> None:
    rng = random.Random(seed)  # noqa: S311 - a test is seeded, not secret
    cluster = training(5, seed)
    order = list(range(5))
    rng.shuffle(order)
    for number in order:
        cluster.lose_power(number)
    cluster.run_for(SECOND_US)
    early = order[: rng.randint(3, 5)]
    for number in early:
        cluster.run_for(rng.randrange(20 * SECOND_US))
        cluster.restart(number)
    cluster.run_until(lambda: are_members(cluster, *early), within_us=60 * SECOND_US)
    late = [n for n in order if n not in early]
    for number in late:
        cluster.restart(number)
    cluster.run_until(lambda: are_members(cluster, *range(5)), within_us=60 * SECOND_US)
    assert_job_finishes(cluster, range(5))
    assert cluster.oracle.recovery.count == 1


@pytest.mark.slow
def test_two_of_five_that_restarted_wait_for_a_third() -> None:
    cluster = SimCluster.formed(5, seed=8)
    old = lineages(cluster)
    for number in range(5):
        cluster.lose_power(number)
    for number in (3, 4):
        cluster.restart(number)
    cluster.run_for(4 * RECOVER_AFTER_US)
    assert lineages(cluster) == old
    cluster.restart(1)
    cluster.run_until(lambda: are_members(cluster, 1, 3, 4), within_us=RECOVER_AFTER_US * 2)


@pytest.mark.slow
def test_quorum_that_survives_partial_power_loss_keeps_its_lineage() -> None:
    cluster = training(5, seed=9)
    old = lineages(cluster)
    for number in (0, 3):
        cluster.lose_power(number)
    cluster.run_for(SECOND_US)
    for number in (0, 3):
        cluster.restart(number)
    assert_job_finishes(cluster, range(5))
    assert lineages(cluster) == old
    assert not any(notes_of(host, "recovery begun") for host in cluster.hosts)


# -- pitfalls of recovery ---------------------------------------------------------------


def write_accepted_config(cluster: SimCluster, number: int, change: Config) -> None:
    """Write an accepted config change to a host's disk, as a proposer does before sending."""
    disk = cluster.hosts[number].disk
    durable = disk.durable
    assert durable is not None
    accepted = AcceptedConfig(
        EntryIndex(durable.index + 100), Ballot(0, cluster.hosts[number].node_id), change
    )
    disk.durable = msgspec.structs.replace(durable, accepted=accepted)


@pytest.mark.slow
def test_partitioned_pair_with_merely_accepted_config_starts_no_lineage() -> None:
    """Using only the newest config on any disk, {A, D}, would wrongly allow a recovery."""
    cluster = SimCluster(4, seed=11)
    cluster.found()
    cluster.run_for(TICK_US)
    for number in (1, 2):
        cluster.join(number)
    cluster.run_until(lambda: are_members(cluster, 0, 1, 2), within_us=30 * SECOND_US)
    old = lineages(cluster)
    heal = cut_off(cluster, (0, 3), (1, 2))
    cluster.join(3)
    cluster.run_for(SECOND_US)
    change = Config((cluster.hosts[0].member, cluster.hosts[3].member))
    for number in (0, 3):
        cluster.crash(number)
        write_accepted_config(cluster, number, change)
        cluster.restart(number)
    cluster.run_for(5 * RECOVER_AFTER_US)
    assert lineages(cluster) == old
    heal()
    cluster.run_until(lambda: are_members(cluster, 0, 1, 2, 3), within_us=60 * SECOND_US)
    assert lineages(cluster) == old


def test_running_node_reincarnates_when_accepted_smaller_config_blocks_recovery() -> None:
    """A waits for a quorum of {A, B, C}; recovery from {A, C} needs A's incarnation to end."""
    cluster = SimCluster.formed(3, seed=12)
    cluster.run_for(6 * SECOND_US)
    leader = [host.name for host in cluster.hosts].index(cluster.status(0).leader or "")
    leaver, other = (number for number in oldest_first(cluster) if number != leader)
    incarnation = cluster.hosts[leader].member.incarnation
    cluster.loses = lambda host, send: isinstance(send.message, Ack)
    cluster.leave(leaver)
    cluster.run_for(2 * SECOND_US)
    kept = {cluster.hosts[leader].node_id, cluster.hosts[other].node_id}
    disks = [cluster.hosts[n].disk.durable for n in range(3)]
    assert all(d and d.accepted and set(d.accepted.config.nodes) == kept for d in disks)
    for number in (leaver, other):
        cluster.crash(number)
    cluster.loses = lambda host, send: False
    cluster.run_for(SECOND_US)
    for number in (leaver, other):
        cluster.restart(number)
    cluster.run_until(lambda: are_members(cluster, 0, 1, 2), within_us=60 * SECOND_US)
    assert cluster.hosts[leader].member.incarnation == incarnation + 1
    assert len(lineages(cluster)) == 1


def test_newcomers_reincarnate_when_named_in_an_accepted_config_they_never_received() -> None:
    """A accepted {A, D, E}. D and E never received that config and have not voted in it."""
    cluster = SimCluster(5, seed=13)
    cluster.found()
    cluster.run_for(TICK_US)
    for number in (1, 2):
        cluster.join(number)
    cluster.run_until(lambda: are_members(cluster, 0, 1, 2), within_us=30 * SECOND_US)
    for number in (0, 1, 2):
        cluster.crash(number)
    for number in (3, 4):
        cluster.join(number)
    incarnations = [cluster.hosts[n].member.incarnation for n in (3, 4)]
    change = Config(tuple(cluster.hosts[n].member for n in (0, 3, 4)))
    write_accepted_config(cluster, 0, change)
    for number in (0, 1, 2):
        cluster.restart(number)
    cluster.run_until(lambda: are_members(cluster, *range(5)), within_us=120 * SECOND_US)
    after = [cluster.hosts[n].member.incarnation for n in (3, 4)]
    assert sum(after) > sum(incarnations)
    assert len(lineages(cluster)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_two_mutually_unreachable_recovery_proposers_start_one_lineage(seed: int) -> None:
    """All NACKs and a quarter of the ACKs are lost. The oracle counts the votes."""
    rng = random.Random(seed)  # noqa: S311 - a test is seeded, not secret
    cluster = SimCluster.formed(5, seed)
    for number in range(5):
        cluster.lose_power(number)
    cluster.run_for(SECOND_US)
    one, other = rng.sample(range(5), 2)
    heal = cut_off(cluster, (one,), (other,))

    def loses(host: SimHost, send: effects.Send) -> bool:
        del host
        if isinstance(send.message, RecoveryNack):
            return True
        return isinstance(send.message, RecoveryAck | NewLineage) and rng.random() < 0.25

    cluster.loses = loses
    for number in range(5):
        cluster.restart(number)
    cluster.run_for(rng.randrange(40 * SECOND_US))
    heal()
    cluster.loses = lambda host, send: False
    cluster.run_until(lambda: are_members(cluster, *range(5)), within_us=120 * SECOND_US)
    assert len(lineages(cluster)) == 1
    assert cluster.oracle.recovery.count == 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_recovery_proposer_that_crashes_at_any_point_leaves_one_lineage(seed: int) -> None:
    rng = random.Random(seed)  # noqa: S311 - a test is seeded, not secret
    cluster = SimCluster.formed(3, seed)
    for number in range(3):
        cluster.lose_power(number)
    for number in range(3):
        cluster.restart(number)
    for _ in range(3):
        cluster.run_until(
            lambda: any(notes_of(host, "recovery begun") for host in cluster.hosts if host.is_up),
            within_us=120 * SECOND_US,
            demand=False,
        )
        cluster.run_for(rng.randrange(1_500_000))
        victim = next(
            (n for n, h in enumerate(cluster.hosts) if notes_of(h, "recovery begun")),
            rng.randrange(3),
        )
        if rng.random() < 0.5:
            cluster.lose_power(victim)
        else:
            cluster.crash(victim)
        cluster.hosts[victim].notes.clear()
        cluster.run_for(rng.randrange(3 * SECOND_US))
        cluster.restart(victim)
    cluster.run_until(lambda: are_members(cluster, 0, 1, 2), within_us=120 * SECOND_US)
    assert len(lineages(cluster)) == 1


@pytest.mark.slow
def test_full_disk_delays_a_recovery_but_does_not_stop_it() -> None:
    cluster = training(2, seed=15)
    oldest, _younger = oldest_first(cluster)
    cluster.crash(oldest)
    cluster.run_for(5 * SECOND_US)
    for host in cluster.hosts:
        host.disk.full = True
    cluster.restart(oldest)
    assert_job_finishes(cluster, [0, 1])
    assert any(
        notes_of(host, "state not stored before it is gone on from") for host in cluster.hosts
    )


# -- forced recovery --------------------------------------------------------------------


def with_lost_quorum(seed: int) -> tuple[SimCluster, int, list[int]]:
    """Return a cluster of three, its one frozen survivor, and its two crashed hosts."""
    cluster = training(3, seed)
    left = oldest_first(cluster)[2]
    gone = [n for n in range(3) if n != left]
    for number in gone:
        cluster.crash(number)
    cluster.run_for(5 * SECOND_US)
    return cluster, left, gone


def test_unconfirmed_forced_recovery_describes_consequences_and_changes_nothing() -> None:
    cluster, left, gone = with_lost_quorum(seed=16)
    old = lineages(cluster)
    reply = ask_to_recover(cluster, left, confirmed=False)
    assert not reply.error
    assert all(cluster.hosts[n].name in reply.text for n in gone)
    assert f"from round {round_of(cluster, left)} of" in reply.text
    cluster.run_for(5 * SECOND_US)
    assert lineages(cluster) == old
    started = notes_of(cluster.hosts[left], "recovery begun")
    assert all(note.severity is effects.Severity.DEBUG for note in started), "it was only a preview"


def test_forced_recovery_preview_names_members_that_this_incarnation_has_not_met() -> None:
    cluster = training(3, seed=16)
    left = oldest_first(cluster)[2]
    for number in range(3):
        cluster.lose_power(number)
    cluster.restart(left)
    cluster.run_for(5 * SECOND_US)
    preview = ask_to_recover(cluster, left, confirmed=False).text
    gone = sorted(cluster.hosts[n].name for n in range(3) if n != left)
    dropped_line = next(
        line for line in preview.splitlines() if line.startswith("dropped members: ")
    )
    names = dropped_line.removeprefix("dropped members: ").removesuffix(
        " (progress known only to them is lost)"
    )
    assert sorted(names.split(", ")) == gone


@pytest.mark.slow
def test_forced_recovery_resumes_from_the_surviving_state() -> None:
    cluster, left, gone = with_lost_quorum(seed=17)
    before = round_of(cluster, left)
    assert ask_to_recover(cluster, left, confirmed=True).error == ""
    cluster.run_until(lambda: are_members(cluster, left), within_us=5 * SECOND_US)
    cluster.run_until(lambda: round_of(cluster, left) > before, within_us=5 * SECOND_US)
    names = sorted(cluster.hosts[n].name for n in gone)
    [out] = notes_of(cluster.hosts[left], "members left out")
    assert out.fields["members"] == ", ".join(names)
    removed = notes_of(cluster.hosts[left], "member removed")
    assert sorted(str(note.fields["member"]) for note in removed) == names
    assert {note.fields["reason"] for note in removed} == {"removed by greedw recover --force"}
    for number in gone:
        cluster.restart(number)
    assert_job_finishes(cluster, range(3))
    cluster.run_until(lambda: are_members(cluster, 0, 1, 2), within_us=60 * SECOND_US)


def test_forced_recovery_is_refused_while_a_quorum_is_reachable() -> None:
    cluster = SimCluster.formed(3, seed=18)
    cluster.crash(2)
    cluster.run_for(SECOND_US)
    reply = ask_to_recover(cluster, 0, confirmed=True)
    assert "a quorum of the members is reachable" in reply.error
    assert "greedw evict" in reply.error


def test_forced_recovery_is_refused_when_automatic_recovery_is_possible() -> None:
    cluster = SimCluster.formed(3, seed=19)
    for number in range(3):
        cluster.lose_power(number)
    for number in (0, 1):
        cluster.restart(number)
    cluster.run_for(2 * SECOND_US)
    reply = ask_to_recover(cluster, 0, confirmed=True)
    assert "recover automatically" in reply.error
    cluster.run_until(lambda: are_members(cluster, 0, 1), within_us=40 * SECOND_US)


@pytest.mark.slow
def test_old_members_without_quorum_join_the_forced_lineage() -> None:
    cluster = training(5, seed=20)
    group, rest = [0, 1], [2, 3, 4]
    cluster.crash(2)
    cluster.crash(3)
    heal = cut_off(cluster, group, rest)
    cluster.run_for(5 * SECOND_US)
    assert ask_to_recover(cluster, 0, confirmed=True).error == ""
    cluster.run_until(lambda: are_members(cluster, *group), within_us=10 * SECOND_US)
    heal()
    cluster.run_until(lambda: are_members(cluster, 0, 1, 4), within_us=60 * SECOND_US)
    assert len(lineages(cluster)) == 1


@pytest.mark.slow
def test_both_lineages_continue_and_report_the_split_when_old_quorum_survives() -> None:
    cluster = training(5, seed=21)
    group, rest = [0, 1], [2, 3, 4]
    heal = cut_off(cluster, group, rest)
    cluster.run_for(5 * SECOND_US)
    assert ask_to_recover(cluster, 0, confirmed=True).error == ""
    cluster.run_for(10 * SECOND_US)
    heal()
    cluster.run_for(60 * SECOND_US)
    assert {cluster.status(n).lineage for n in group}.isdisjoint(
        cluster.status(n).lineage for n in rest
    )
    assert are_members(cluster, *group)
    assert all(notes_of(cluster.hosts[n], "old history lives") for n in group)
    assert all(notes_of(cluster.hosts[n], "history forced apart") for n in rest)
    forced, old = cluster.status(0), cluster.status(2)
    assert forced.apart == ("host-2", "host-3", "host-4")
    assert forced.why_apart == "an operator forced a recovery on this side"
    assert old.apart == ("host-0", "host-1")
    assert old.why_apart == "an operator forced a recovery on the other side"
    assert [member.state for member in old.members].count("alive") == len(rest)
