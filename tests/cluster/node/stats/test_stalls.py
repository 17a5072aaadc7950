"""Regression tests for stalls of a cluster, a node or a user's request."""

import pytest

from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.membership.gossip_update import GossipUpdate, Liveness
from greedw_p2p.cluster.node import events
from greedw_p2p.cluster.node.effects import Send
from greedw_p2p.config import Member
from greedw_p2p.ids import Incarnation, LineageId, NodeId
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.network import NetworkOptions
from greedw_p2p.wire.messages import (
    Accept,
    AttemptFailureReport,
    Commit,
    Entries,
    Gossip,
    PrepareJob,
    RequestFault,
    Start,
)

SECOND_US = 1_000_000


def training(hosts: int, seed: int, epochs: int = 20) -> SimCluster:
    cluster = SimCluster.formed(hosts, seed)
    cluster.submit(hosts - 1, epochs=epochs)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=20 * SECOND_US)
    return cluster


def finished(cluster: SimCluster, *numbers: int) -> bool:
    return all(cluster.job_state(number) == "finished" for number in numbers)


def leader_of(cluster: SimCluster) -> int:
    leader = cluster.status(0).leader
    return next(n for n, host in enumerate(cluster.hosts) if host.name == leader)


def has_share(cluster: SimCluster, name: str) -> bool:
    topology = cluster.status(leader_of(cluster)).topology
    return topology is not None and topology.shares.get(name, 0) > 0


def errors_of(cluster: SimCluster, number: int) -> list[str]:
    return [reply.error for reply in cluster.hosts[number].replies]


class DropFirst:
    """Message hook that drops the first messages of one type between each pair of hosts."""

    def __init__(self, kind: type, count: int = 1) -> None:
        self.kind, self.count = kind, count
        self.lost: dict[tuple[str, str], int] = {}

    def __call__(self, host: SimHost, send: Send) -> bool:
        pair = (host.name, send.to.node)
        if not isinstance(send.message, self.kind) or self.lost.get(pair, 0) == self.count:
            return False
        self.lost[pair] = self.lost.get(pair, 0) + 1
        return True


class CutAtAccept:
    """Message hook that drops all in-flight bulk data when the first round is proposed."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster, self.is_done = cluster, False

    def __call__(self, host: SimHost, send: Send) -> bool:
        message = send.message
        is_round = isinstance(message, Accept) and message.entry.kind is EntryKind.ROUND
        if is_round and not self.is_done:
            self.is_done = True
            for one in self.cluster.hosts:
                for other in self.cluster.hosts:
                    self.cluster.network.cut(one.node_id, other.node_id, "bulk")
        return False


# -- newcomers and stragglers ---------------------------------------------------------------------


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(3))
def test_newcomer_is_not_admitted_by_the_entry_that_starts_a_job(seed: int) -> None:
    cluster = SimCluster(3, seed, NetworkOptions(delay_us_min=20_000, delay_us_max=60_000))
    cluster.found()
    cluster.join(1)
    cluster.run_until(lambda: cluster.are_members(0, 1), within_us=30 * SECOND_US)
    cluster.join(2)
    cluster.run_for(350_000)
    cluster.submit(0)
    cluster.run_until(lambda: finished(cluster, 0, 1), within_us=60 * SECOND_US)


@pytest.mark.slow
def test_member_that_missed_more_entries_than_are_retained_participates_again() -> None:
    cluster = SimCluster(9, seed=6)
    cluster.found()
    for number in (1, 2):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(0, 1, 2), within_us=30 * SECOND_US)
    cluster.run_for(8 * SECOND_US)
    away = next(n for n in (2, 1) if n != leader_of(cluster))
    near = 3 - away
    before = cluster.status(0).committed
    cluster.pause(away, for_us=60 * SECOND_US)
    for number in range(3, 9):
        cluster.join(number)
        cluster.run_for(3 * SECOND_US)
        cluster.leave(number)
        cluster.run_for(3 * SECOND_US)
    assert cluster.status(0).committed > before + 8
    cluster.run_for(40 * SECOND_US)
    cluster.submit(near)
    cluster.run_until(lambda: finished(cluster, 0, 1, 2), within_us=20 * SECOND_US)


def test_node_churn_does_not_grow_gossip_beyond_message_limit() -> None:
    cluster = SimCluster.formed(3, seed=7)
    longest = 0

    def measure(_host: SimHost, send: Send) -> bool:
        nonlocal longest
        if isinstance(send.message, Gossip):
            longest = max(longest, len(send.message.updates))
        return False

    cluster.loses = measure
    member = cluster.hosts[1].member
    for batch in range(4):
        updates = tuple(
            GossipUpdate(
                Member(NodeId(f"{batch:02x}{number:030x}"), Incarnation(1), "gone", member.address),
                0,
                Liveness.LEFT,
            )
            for number in range(150)
        )
        message = Gossip(updates, (), requests_reply=False)
        lineage = LineageId(cluster.status(0).lineage)
        cluster.hosts[0].deliver(events.MessageReceived(member.id, lineage, message))
        cluster.run_for(SECOND_US)
    cluster.run_for(15 * SECOND_US)
    assert 32 < longest <= MEMBERS_MAX
    assert cluster.are_members(0, 1, 2)


# -- lost messages and lost bulk data ---------------------------------------------------


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", [Start, Accept, Commit, PrepareJob])
def test_round_ends_though_the_first_messages_of_a_kind_are_lost(kind: type) -> None:
    cluster = SimCluster.formed(4, seed=8)
    cluster.loses = DropFirst(kind, 2)
    cluster.submit(1)
    cluster.run_until(lambda: finished(cluster, *range(4)), within_us=60 * SECOND_US)


@pytest.mark.slow
@pytest.mark.parametrize("pair", [(0, 1), (0, 2), (0, 3), (1, 2), (1, 3), (2, 3)])
def test_failed_attempt_is_retried_although_failure_report_is_lost(pair: tuple[int, int]) -> None:
    cluster = training(4, seed=17)
    cluster.loses = DropFirst(AttemptFailureReport)
    cluster.run_for(50_000)
    cluster.drop_bulk(*pair)
    cluster.run_until(lambda: finished(cluster, *range(4)), within_us=60 * SECOND_US)


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(3))
def test_result_that_got_lost_in_the_tree_is_fetched(seed: int) -> None:
    cluster = SimCluster.formed(5, seed)
    cluster.loses = CutAtAccept(cluster)
    cluster.submit(0)
    cluster.run_until(lambda: finished(cluster, *range(5)), within_us=60 * SECOND_US)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_job_stops_although_result_of_its_last_round_is_lost(seed: int) -> None:
    cluster = SimCluster.formed(5, seed)
    cut = CutAtAccept(cluster)
    cluster.loses = cut
    job = cluster.submit(0, epochs=100)
    cluster.run_until(lambda: cut.is_done, within_us=20 * SECOND_US)
    for number in range(5):
        cluster.stop_job(number, job)
    cluster.run_until(
        lambda: all(cluster.job_state(n) == "stopped" for n in range(5)), within_us=30 * SECOND_US
    )
    cluster.submit(1)
    cluster.run_until(lambda: finished(cluster, *range(5)), within_us=60 * SECOND_US)


# -- leaving --------------------------------------------------------------------------------------


@pytest.mark.slow_variants
@pytest.mark.parametrize("hosts", [2, 3, 5])
@pytest.mark.parametrize("seed", range(4))
def test_all_members_can_leave_within_one_tick(hosts: int, seed: int) -> None:
    cluster = SimCluster.formed(hosts, seed)
    requests: list[tuple[int, int]] = []
    for number in range(hosts):
        requests.append((number, cluster.leave(number)))
        cluster.run_for(seed * 20_000)
    cluster.run_until(lambda: all(h.stopped for h in cluster.hosts), within_us=10 * SECOND_US)
    for number, request in requests:
        assert [(r.request, r.error) for r in cluster.hosts[number].replies] == [(request, "")]


@pytest.mark.slow
def test_leave_waits_for_a_long_round() -> None:
    cluster = SimCluster.formed(3, seed=3)
    for host in cluster.hosts:
        host.unit_us = 5 * SECOND_US
    cluster.submit(0)
    cluster.run_until(lambda: cluster.job_state(2) == "running", within_us=20 * SECOND_US)
    cluster.leave(2)
    cluster.run_until(lambda: cluster.hosts[2].stopped is not None, within_us=60 * SECOND_US)
    assert errors_of(cluster, 2) == [""]


def test_leaving_leader_keeps_running_until_others_learn_of_its_removal() -> None:
    cluster = SimCluster.formed(3, seed=3)
    cluster.run_for(8 * SECOND_US)
    leader = leader_of(cluster)
    cluster.loses = lambda _host, send: isinstance(send.message, Commit | Entries)
    cluster.leave(leader)
    cluster.run_for(3 * SECOND_US)
    assert cluster.status(leader).state.value == "leaving"
    cluster.loses = lambda _host, _send: False
    cluster.run_until(lambda: cluster.hosts[leader].stopped is not None, within_us=5 * SECOND_US)
    assert cluster.are_members(*(n for n in range(3) if n != leader))


def test_leave_does_not_wait_for_a_leader_that_is_gone() -> None:
    cluster = SimCluster.formed(5, seed=3)
    cluster.run_for(8 * SECOND_US)
    leader = leader_of(cluster)
    leaver = (leader + 1) % 5
    cluster.crash(leader)
    request = cluster.leave(leaver)
    cluster.run_until(lambda: cluster.hosts[leaver].stopped is not None, within_us=5 * SECOND_US)
    assert [(r.request, r.error) for r in cluster.hosts[leaver].replies] == [(request, "")]


def test_leave_without_quorum_fails_and_names_the_leader() -> None:
    cluster = SimCluster.formed(3, seed=3)
    cluster.run_for(8 * SECOND_US)
    leader = leader_of(cluster)
    leaver = (leader + 1) % 3
    for number in {0, 1, 2} - {leaver}:
        cluster.crash(number)
    cluster.leave(leaver)
    cluster.run_until(lambda: errors_of(cluster, leaver) != [], within_us=20 * SECOND_US)
    assert f"the leader (host-{leader}) has been unreachable" in errors_of(cluster, leaver)[0]
    assert cluster.hosts[leaver].replies[0].fault is RequestFault.UNREACHABLE
    assert cluster.status(leaver).state.value == "frozen"


@pytest.mark.slow_variants
@pytest.mark.parametrize("wait_ms", range(12))
def test_newcomer_that_leaves_immediately_does_not_remain_a_member(wait_ms: int) -> None:
    cluster = SimCluster(3, seed=5)
    cluster.found()
    cluster.join(1)
    cluster.run_until(lambda: cluster.are_members(0, 1), within_us=30 * SECOND_US)
    cluster.join(2)
    cluster.run_until(lambda: cluster.status(2).committed > 0, within_us=5 * SECOND_US)
    cluster.run_for(wait_ms * 1000)
    cluster.leave(2)
    cluster.run_until(lambda: cluster.hosts[2].stopped is not None, within_us=5 * SECOND_US)
    cluster.run_until(lambda: cluster.are_members(0, 1), within_us=5 * SECOND_US)


# -- jobs that do not start -----------------------------------------------------------------------


def test_stop_waits_for_a_long_round() -> None:
    cluster = SimCluster.formed(3, seed=3)
    for host in cluster.hosts:
        host.unit_us = 5 * SECOND_US
    job = cluster.submit(0)
    cluster.run_until(lambda: cluster.job_state(2) == "running", within_us=20 * SECOND_US)
    cluster.stop_job(2, job)
    cluster.run_until(lambda: errors_of(cluster, 2) != [], within_us=60 * SECOND_US)
    assert errors_of(cluster, 2) == [""]
    assert cluster.job_state(2) == "stopped"


def send_request(cluster: SimCluster, action: str, number: int, victim: int) -> None:
    if action == "stop":
        cluster.stop_job(number, cluster.hosts[number].node.ledger.job.spec.id)
    elif action == "leave":
        cluster.leave(number)
    else:
        cluster.evict(number, victim)


def in_a_long_round() -> tuple[SimCluster, int, list[int]]:
    """Return a cluster of five just after the start of a 40 s round, its leader, and the rest."""
    cluster = SimCluster.formed(5, seed=4)
    for host in cluster.hosts:
        host.unit_us = 10 * SECOND_US
    cluster.submit(0, samples=400, batch=20)
    ledger = cluster.hosts[0].node.ledger
    cluster.run_until(lambda: ledger.job and ledger.job.next_round, within_us=60 * SECOND_US)
    cluster.run_for(2 * SECOND_US)
    leader = leader_of(cluster)
    return cluster, leader, [number for number in range(5) if number != leader]


@pytest.mark.slow
@pytest.mark.parametrize("action", ["stop", "leave", "evict"])
@pytest.mark.parametrize("leader_dies", [False, True])
def test_request_waits_for_a_long_round_even_across_a_takeover(
    action: str, leader_dies: bool
) -> None:
    cluster, leader, (other, *_, requester) = in_a_long_round()
    victim = leader if leader_dies else other
    cluster.crash(victim)
    cluster.run_for(12 * SECOND_US)
    send_request(cluster, action, requester, victim)
    requested_us, before = cluster.agenda.now_us, len(errors_of(cluster, requester))
    ledger = cluster.hosts[requester].node.ledger
    rounds = ledger.job.next_round
    cluster.run_until(lambda: errors_of(cluster, requester)[before:], within_us=200 * SECOND_US)
    assert ledger.job.next_round == rounds + 1
    assert errors_of(cluster, requester)[before:] == [""]
    assert cluster.agenda.now_us - requested_us > 15 * SECOND_US, "the request did not have to wait"


@pytest.mark.slow
@pytest.mark.parametrize("action", ["stop", "leave", "evict"])
def test_request_fails_when_leader_is_running_but_unreachable(action: str) -> None:
    cluster, leader, (other, *_, requester) = in_a_long_round()
    cluster.crash(other)
    cluster.block(leader, requester)
    cluster.block(requester, leader)
    cluster.run_for(12 * SECOND_US)
    send_request(cluster, action, requester, other)
    cluster.run_until(lambda: any(errors_of(cluster, requester)), within_us=16 * SECOND_US)


@pytest.mark.slow
def test_stop_that_has_failed_is_not_carried_out_by_a_later_leader() -> None:
    cluster, leader, others = in_a_long_round()
    cluster.crash(leader)
    cluster.run_for(8 * SECOND_US)
    owner = cluster.hosts[others[0]].node._voting.open.active_ballot.owner
    successor = next(n for n in others if cluster.hosts[n].node_id == owner)
    other, *_, requester = (n for n in others if n != successor)
    cluster.block(successor, requester)
    cluster.block(requester, successor)
    cluster.run_for(5 * SECOND_US)
    send_request(cluster, "stop", requester, leader)
    cluster.run_until(lambda: any(errors_of(cluster, requester)), within_us=200 * SECOND_US)
    cluster.run_for(240 * SECOND_US)
    assert cluster.job_state(other) == "running"


@pytest.mark.slow
def test_second_job_does_not_wait_for_the_round_of_a_dead_leader() -> None:
    cluster, leader, (*_, requester) = in_a_long_round()
    cluster.crash(leader)
    cluster.run_for(8 * SECOND_US)
    cluster.submit(requester)
    cluster.run_until(lambda: any(errors_of(cluster, requester)), within_us=16 * SECOND_US)


@pytest.mark.slow_variants
@pytest.mark.parametrize("stopper", [0, 1, 2])
def test_job_that_is_only_preparing_can_be_stopped(stopper: int) -> None:
    cluster = SimCluster.formed(3, seed=4)
    cluster.hosts[1].load_us = 30 * SECOND_US
    job = cluster.submit(0)
    cluster.run_until(lambda: cluster.job_state(stopper) == "preparing", within_us=5 * SECOND_US)
    cluster.run_for(SECOND_US)
    cluster.stop_job(stopper, job)
    cluster.run_until(lambda: not any(h.workers for h in cluster.hosts), within_us=5 * SECOND_US)
    cluster.run_for(40 * SECOND_US)
    assert f"stopped by a user at host-{stopper}" in errors_of(cluster, 0)
    assert "" in errors_of(cluster, stopper)
    assert all(cluster.jobs(n) == () for n in range(3))


def test_refused_job_is_unloaded_everywhere_although_a_commit_is_lost() -> None:
    cluster = SimCluster.formed(4, seed=5)
    cluster.hosts[1].refusal_reason = "no data"
    cluster.hosts[1].load_us = SECOND_US
    cluster.loses = DropFirst(Commit)
    cluster.submit(2)
    cluster.run_until(lambda: errors_of(cluster, 2) != [], within_us=20 * SECOND_US)
    assert errors_of(cluster, 2) == [
        "host-1 cannot run it: no data\nTo train without it: --without host-1"
    ]
    cluster.run_until(
        lambda: (
            all(not h.workers for h in cluster.hosts)
            and all(cluster.jobs(n) == () for n in range(4))
        ),
        within_us=30 * SECOND_US,
    )


@pytest.mark.parametrize("victim", [0, 1, 2])
def test_job_is_refused_when_a_worker_dies_before_the_start(victim: int) -> None:
    cluster = SimCluster.formed(3, seed=9)
    slow = 1 if victim == 2 else 2
    cluster.hosts[slow].load_us = 10 * SECOND_US
    job = cluster.submit(0)
    cluster.run_until(
        lambda: all(cluster.job_state(n) == "preparing" for n in range(3)), within_us=SECOND_US
    )
    cluster.run_for(100_000)
    cluster.hosts[victim].kill_worker(job, "worker died: signal 9")
    # The refusal is delayed briefly, because the slow member may also refuse.
    cluster.run_until(lambda: errors_of(cluster, 0) != [], within_us=3 * SECOND_US)
    # The node at which the job was submitted cannot be excluded.
    hint = f"\nTo train without it: --without host-{victim}" if victim else ""
    why = f"host-{victim} cannot run it: worker died: signal 9"
    assert errors_of(cluster, 0) == [f"{why}{hint}"]
    assert cluster.oracle.rounds == 0


@pytest.mark.slow
def test_member_that_missed_job_preparation_catches_up() -> None:
    cluster = SimCluster.formed(3, seed=10)
    cluster.hosts[1].load_us = 20 * SECOND_US
    cluster.submit(0, epochs=50)
    cluster.run_until(lambda: cluster.job_state(2) == "preparing", within_us=SECOND_US)
    cluster.run_for(SECOND_US)
    cluster.loses = lambda _host, send: (
        isinstance(send.message, PrepareJob) and send.to.node == cluster.hosts[2].node_id
    )
    cluster.run_until(lambda: finished(cluster, 0, 1, 2), within_us=40 * SECOND_US)
    assert [n.event for n in cluster.hosts[2].notes].count("state installed") == 1
    assert len(set(cluster.jobs(0)[-1].digests.values())) == 1


def test_leaving_node_does_not_wait_indefinitely_for_unreachable_members() -> None:
    cluster = SimCluster.formed(3, seed=97)
    cluster.run_for(8 * SECOND_US)
    names = {status.name: number for number, status in enumerate(cluster.statuses())}
    leader = names[cluster.status(0).leader or ""]
    leaver = next(n for n in range(3) if n != leader)
    request = cluster.leave(leaver)
    cluster.run_until(
        lambda: all(len(cluster.status(n).members) == 2 for n in range(3)), within_us=SECOND_US
    )
    for number in set(range(3)) - {leaver}:
        cluster.crash(number)
    cluster.run_until(lambda: cluster.hosts[leaver].stopped is not None, within_us=20 * SECOND_US)
    assert [(r.request, r.error) for r in cluster.hosts[leaver].replies] == [(request, "")]


@pytest.mark.slow
def test_entries_are_not_sent_to_a_paused_member_after_it_is_suspected() -> None:
    cluster = training(3, seed=5, epochs=1000)
    sleeper = next(number for number in range(3) if number != leader_of(cluster))
    sent_at_us: list[int] = []

    def count(host: SimHost, send: Send) -> bool:
        is_entry = isinstance(send.message, Accept | Commit)
        if is_entry and send.to == cluster.hosts[sleeper].member.id:
            sent_at_us.append(cluster.agenda.now_us)
        return False

    cluster.loses = count
    before, asleep_us = cluster.status(leader_of(cluster)).committed, cluster.agenda.now_us
    cluster.pause(sleeper, for_us=10 * SECOND_US)
    cluster.run_for(10 * SECOND_US)
    assert cluster.status(leader_of(cluster)).committed > before + 100
    assert not [at for at in sent_at_us if at > asleep_us + 4 * SECOND_US]
    name = cluster.hosts[sleeper].name
    cluster.run_until(lambda: has_share(cluster, name), within_us=3 * SECOND_US)
