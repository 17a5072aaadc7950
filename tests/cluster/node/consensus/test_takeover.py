"""Training continues when a leader or participant crashes or hangs at any protocol step."""

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.effects import Send
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import Accept, Ack, Commit, ControlMessage, Prepare, Promise, Start

SECOND_US = 1_000_000

WITHIN_US = 3 * SECOND_US
"""Time limit for the survivors to commit again. Rounds take milliseconds in these tests."""

SILENCE_US = 2 * SECOND_US
"""Additional time allowed when the failure can be detected only by missing heartbeats."""

Failure = Callable[[SimCluster, int], None]


def crash(cluster: SimCluster, number: int) -> None:
    cluster.crash(number)


def hang(cluster: SimCluster, number: int) -> None:
    cluster.pause(number, for_us=600 * SECOND_US)


FAILURES = {"crash": (crash, WITHIN_US), "silence": (hang, WITHIN_US + SILENCE_US)}
any_failure = pytest.mark.parametrize(
    "failure", ["crash", pytest.param("silence", marks=pytest.mark.slow)]
)


def is_round(message: ControlMessage) -> bool:
    return isinstance(message, Accept | Commit) and message.entry.kind is EntryKind.ROUND


def training(hosts: int, seed: int) -> SimCluster:
    """Return a cluster with all links measured and a job that has committed three rounds."""
    cluster = SimCluster.formed(hosts, seed)
    cluster.run_for(8 * SECOND_US)
    cluster.submit(hosts - 1, epochs=6)
    cluster.run_until(lambda: cluster.oracle.rounds >= 3, within_us=20 * SECOND_US)
    return cluster


@dataclass
class FailAt:
    """Message hook that fails a sender after ``receivers`` peers got a matching message."""

    cluster: SimCluster
    fail: Failure
    matches: Callable[[ControlMessage], bool]
    receivers: int
    victim: SimHost | None = None
    sent: int = 0
    rounds: int = 0

    def __call__(self, host: SimHost, send: Send) -> bool:
        if self.victim is not None and host is not self.victim:
            return False
        if not self.matches(send.message):
            return self.sent > self.receivers
        self.victim = host
        self.sent += 1
        if self.sent == self.receivers + 1:
            self.rounds = self.cluster.oracle.rounds
            number = self.cluster.hosts.index(host)
            self.cluster.agenda.after(0, lambda: self.fail(self.cluster, number))
        return self.sent > self.receivers


def survivors(cluster: SimCluster, victim: SimHost) -> list[int]:
    return [number for number, host in enumerate(cluster.hosts) if host is not victim]


STEPS: dict[str, Callable[[ControlMessage], bool]] = {
    "prepare": lambda message: isinstance(message, Prepare),
    "promise": lambda message: isinstance(message, Promise),
    "start": lambda message: isinstance(message, Start),
    "ack": lambda message: isinstance(message, Ack),
    "accept": lambda message: isinstance(message, Accept) and is_round(message),
    "commit": lambda message: isinstance(message, Commit) and is_round(message),
}


@pytest.mark.slow
@any_failure
@pytest.mark.parametrize(("hosts", "receivers"), [(3, 0), (3, 1), (5, 1), (5, 2)])
@pytest.mark.parametrize("step", ["start", "ack", "accept", "commit"])
def test_training_continues_when_a_node_fails_at_any_step(
    hosts: int, step: str, receivers: int, failure: str
) -> None:
    fail, within_us = FAILURES[failure]
    cluster = training(hosts, seed=hosts * 10 + receivers)
    cluster.loses = injector = FailAt(cluster, fail, STEPS[step], receivers)
    cluster.run_until(lambda: injector.sent > receivers, within_us=SECOND_US)
    cluster.run_until(lambda: cluster.oracle.rounds >= injector.rounds + 3, within_us=within_us)
    assert injector.victim is not None
    alive = survivors(cluster, injector.victim)
    cluster.run_until(
        lambda: all(cluster.job_state(number) == "finished" for number in alive),
        within_us=120 * SECOND_US,
    )
    assert cluster.oracle.rounds == cluster.jobs(alive[0])[-1].rounds


@pytest.mark.slow
@any_failure
@pytest.mark.parametrize("step", ["prepare", "promise", "start", "accept"])
def test_training_continues_when_takeover_candidate_also_fails(step: str, failure: str) -> None:
    fail, within_us = FAILURES[failure]
    cluster = training(5, seed=7)
    # A node sends one PROMISE per candidate, but several of each other message.
    second = FailAt(cluster, fail, STEPS[step], 0 if step == "promise" else 1)

    def crash_first(cluster: SimCluster, number: int) -> None:
        crash(cluster, number)
        cluster.loses = second

    cluster.loses = FailAt(cluster, crash_first, STEPS["start"], 1)
    cluster.run_until(lambda: second.sent > second.receivers, within_us=SECOND_US + WITHIN_US)
    cluster.run_until(lambda: cluster.oracle.rounds >= second.rounds + 3, within_us=within_us)


# -- without a job --------------------------------------------------------------------------------


def leader_of(cluster: SimCluster, number: int) -> int:
    leader = cluster.status(number).leader
    return next(n for n, host in enumerate(cluster.hosts) if host.name == leader)


def idle(hosts: int, seed: int) -> SimCluster:
    """Return a cluster without a job, after all links are measured and bad links remeasured."""
    cluster = SimCluster.formed(hosts, seed)
    cluster.run_for(80 * SECOND_US)
    return cluster


@pytest.mark.slow
@pytest.mark.usefixtures("full_size_probes")
@any_failure
@pytest.mark.parametrize("hosts", [3, 6])
def test_idle_cluster_replaces_failed_leader_with_exactly_one_entry(
    hosts: int, failure: str
) -> None:
    fail, within_us = FAILURES[failure]
    cluster = idle(hosts, seed=21)
    leader = leader_of(cluster, 0)
    living = [n for n in range(hosts) if n != leader]
    entries = cluster.status(living[0]).committed
    fail(cluster, leader)
    cluster.run_until(
        lambda: all(leader_of(cluster, n) != leader for n in living), within_us=within_us
    )
    assert len({leader_of(cluster, n) for n in living}) == 1
    cluster.run_for(30 * SECOND_US)
    assert cluster.status(living[0]).committed == entries + 1


@pytest.mark.slow
@pytest.mark.usefixtures("full_size_probes")
def test_idle_cluster_commits_nothing_while_leader_is_alive() -> None:
    cluster = idle(4, seed=22)
    entries = cluster.status(0).committed
    cluster.run_for(60 * SECOND_US)
    assert cluster.status(0).committed == entries


@pytest.mark.slow
@pytest.mark.usefixtures("full_size_probes")
def test_job_that_is_submitted_while_the_leader_is_dead_runs() -> None:
    cluster = idle(5, seed=23)
    leader = leader_of(cluster, 0)
    living = [n for n in range(5) if n != leader]
    cluster.crash(leader)
    cluster.submit(living[0])
    cluster.run_until(
        lambda: all(cluster.job_state(n) == "finished" for n in living), within_us=10 * SECOND_US
    )


# -- simultaneous failures, partitions, bad links ---------------------------------------


def cut_off(cluster: SimCluster, some: list[int], others: list[int]) -> None:
    for one in some:
        for other in others:
            cluster.block(one, other)
            cluster.block(other, one)


def heal_partition(cluster: SimCluster) -> None:
    for one in range(len(cluster.hosts)):
        for other in range(len(cluster.hosts)):
            if one != other:
                cluster.unblock(one, other)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_training_continues_when_two_of_five_crash_simultaneously(seed: int) -> None:
    cluster = training(5, seed)
    leader = leader_of(cluster, 0)
    for number in (leader, (leader + 1 + seed) % 5):
        cluster.crash(number)
    rounds = cluster.oracle.rounds
    cluster.run_until(lambda: cluster.oracle.rounds >= rounds + 3, within_us=WITHIN_US)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_majority_continues_while_minority_freezes_and_later_rejoins(seed: int) -> None:
    cluster = training(5, seed)
    small = [leader_of(cluster, 0), (leader_of(cluster, 0) + 2) % 5]
    large = [n for n in range(5) if n not in small]
    cut_off(cluster, small, large)
    cluster.run_for(SILENCE_US + WITHIN_US)
    rounds = cluster.oracle.rounds
    cluster.run_for(SECOND_US)
    assert cluster.oracle.rounds > rounds or cluster.job_state(large[0]) == "finished"
    assert {cluster.status(n).state.value for n in small} == {"frozen"}
    heal_partition(cluster)
    cluster.run_until(
        lambda: all(cluster.job_state(n) == "finished" for n in range(5)),
        within_us=30 * SECOND_US,
    )


@pytest.mark.slow
@pytest.mark.parametrize("one_way", [False, True])
def test_permanently_broken_link_neither_stops_training_nor_makes_leadership_flap(
    one_way: bool,
) -> None:
    cluster = training(4, seed=1)
    leader = leader_of(cluster, 0)
    other = (leader + 1) % 4
    cluster.block(leader, other)
    if not one_way:
        cluster.block(other, leader)
    cluster.run_for(5 * SECOND_US)
    witness = (leader + 2) % 4
    for host in cluster.hosts:
        host.unit_us = 5_000
    if cluster.job_state(witness) != "running":
        cluster.submit(witness, epochs=2_000)
        cluster.run_for(2 * SECOND_US)
    rounds, seen = cluster.oracle.rounds, len(cluster.hosts[witness].notes)
    cluster.run_for(2 * SECOND_US)
    assert cluster.oracle.rounds >= rounds + 20
    moved = [note for note in cluster.hosts[witness].notes[seen:] if "lead" in note.event]
    assert len(moved) <= 2, moved


@pytest.mark.slow
def test_three_of_five_continue_when_leader_and_one_survivor_cannot_reach_each_other() -> None:
    cluster = training(5, seed=4)
    leader = leader_of(cluster, 0)
    isolated, between, *dead = [n for n in range(5) if n != leader]
    cluster.block(leader, isolated)
    cluster.block(isolated, leader)
    for number in dead:
        cluster.crash(number)
    # Only the node between them reaches a quorum, so only that node can lead.
    cluster.run_until(lambda: leader_of(cluster, between) == between, within_us=10 * SECOND_US)
    cluster.run_until(lambda: cluster.job_state(between) == "finished", within_us=60 * SECOND_US)


@pytest.mark.slow
def test_third_attempt_at_a_round_uses_a_star_and_succeeds() -> None:
    cluster = training(5, seed=6)
    starts: list[Start] = []
    aborted = 0

    def reset() -> None:
        for one in range(5):
            for other in range(one):
                cluster.drop_bulk(one, other)

    def break_attempts(_host: SimHost, send: Send) -> bool:
        nonlocal aborted
        message = send.message
        if isinstance(message, Start) and message not in starts:
            starts.append(message)
            if aborted < 2 and message.index == starts[0].index:
                aborted += 1
                cluster.agenda.after(1, reset)
        return False

    cluster.loses = break_attempts
    cluster.run_until(lambda: len(starts) >= 4, within_us=20 * SECOND_US)
    first = [start for start in starts if start.index == starts[0].index]
    assert [start.star for start in first] == [False, False, True]
    assert starts[-1].index == starts[0].index + 1
    assert not starts[-1].star


# -- delays that are not failures -------------------------------------------------------


@pytest.mark.slow
def test_one_minute_round_does_not_trigger_takeover() -> None:
    cluster = SimCluster.formed(3, seed=31)
    cluster.run_for(8 * SECOND_US)
    for host in cluster.hosts:
        host.unit_us = 12 * SECOND_US
    cluster.submit(0, samples=32, epochs=1, batch=16)
    cluster.run_until(lambda: cluster.job_state(2) == "finished", within_us=300 * SECOND_US)
    notes = [note.event for host in cluster.hosts for note in host.notes]
    assert "ballot started" not in notes


@pytest.mark.slow
def test_retry_without_lost_participant_keeps_shares_of_remaining_members() -> None:
    cluster = training(4, seed=33)
    for host in cluster.hosts:
        host.unit_us = SECOND_US // 20
    starts: list[Start] = []

    def keep(_host: SimHost, send: Send) -> bool:
        if isinstance(send.message, Start) and send.message not in starts:
            starts.append(send.message)
        return False

    cluster.loses = keep
    cluster.run_until(lambda: len(starts) >= 2, within_us=10 * SECOND_US)
    cluster.run_for(20_000)
    first = starts[-1]
    victim = next(n for n in range(4) if cluster.hosts[n].node_id != first.ballot.owner)
    cluster.crash(victim)
    cluster.run_until(lambda: starts[-1] != first, within_us=WITHIN_US)
    again = starts[-1]
    assert (again.index, again.ballot.owner) == (first.index, first.ballot.owner)
    assert again.ballot.number > first.ballot.number
    assert again.earlier_participants == (first.participants,)
    assert set(again.participants) < set(first.participants)


@pytest.mark.slow
def test_job_waits_and_names_members_without_worker_when_the_rest_are_not_a_quorum() -> None:
    cluster = training(4, seed=35)
    job = cluster.jobs(0)[-1].id
    oldest = next(n for n in range(4) if cluster.status(0).members[0].name == f"host-{n}")
    lost = [oldest, (oldest + 1) % 4]
    for number in lost:
        cluster.hosts[number].crash_worker(job, "signal 9", restart_after_us=5 * SECOND_US)
    cluster.run_for(2 * SECOND_US)
    other = (oldest + 2) % 4
    assert cluster.job_state(other) == "waiting"
    reason = cluster.jobs(other)[-1].reason
    assert "2 of 4 machines can compute, which is not a quorum" in reason
    for number in lost:
        assert f"host-{number} lacks the job's state or a worker" in reason
    cluster.run_until(
        lambda: all(cluster.job_state(n) == "finished" for n in range(4)), within_us=30 * SECOND_US
    )
