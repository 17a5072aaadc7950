"""A simulated job whose state a late or slow member must fetch."""

import itertools
from collections.abc import Iterator

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.node import effects
from greedw_p2p.ids import JobId, MemberId
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import Commit, ControlMessage
from tests.support.node.clusters import set_sample_time

SECOND_US = 1_000_000
NEVER_ENDS = 100_000


class MessageRecorder:
    """Recorder of sent messages and of the first commit time of each round or evaluation."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.sent: list[tuple[SimHost, effects.Send]] = []
        self.rounds: list[int] = []
        self._newest = -1
        cluster.loses = self._record

    def _record(self, host: SimHost, send: effects.Send) -> bool:
        message = send.message
        self.sent.append((host, send))
        now_us = self.cluster.agenda.now_us
        if isinstance(message, Commit) and message.entry.index > self._newest:
            self._newest = message.entry.index
            if message.entry.kind is not EntryKind.CONFIG:
                self.rounds.append(now_us)
        return False

    def gaps_us(self, since_us: int, until_us: int) -> list[int]:
        """Return the intervals between consecutive rounds or evaluations."""
        times = [at for at in self.rounds if since_us <= at <= until_us]
        return [after - before for before, after in itertools.pairwise(times)]

    def of(self, host: SimHost) -> Iterator[tuple[MemberId, ControlMessage]]:
        """Yield the recipient and message of everything that a host has sent."""
        return ((send.to, send.message) for by, send in self.sent if by is host)


def training(
    members: int,
    hosts: int,
    seed: int,
    *,
    epochs: int = NEVER_ENDS,
    unit_us: int = 1_000,
    samples: int = 64,
) -> SimCluster:
    """Return a cluster whose first hosts train, by default in rounds of more than 10 ms.

    With the simulator's default compute time, a round takes 3 ms.
    """
    cluster = SimCluster(hosts, seed)
    cluster.found()
    for number in range(1, members):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(*range(members)), within_us=30 * SECOND_US)
    set_sample_time(cluster, unit_us)
    cluster.submit(0, epochs=epochs, samples=samples)
    cluster.run_until(lambda: cluster.job_state(members - 1) == "running", within_us=20 * SECOND_US)
    cluster.run_for(SECOND_US // 2)
    return cluster


def slow_down(cluster: SimCluster, number: int, times: int) -> None:
    """Slow down all links of a host in both directions."""
    one = cluster.hosts[number].node_id
    for host in cluster.hosts:
        if host.node_id != one:
            cluster.network.congestion[one, host.node_id] = times
            cluster.network.congestion[host.node_id, one] = times


def is_member(cluster: SimCluster, number: int) -> bool:
    host = cluster.hosts[number]
    ledger = None if host.node is None else host.node.ledger
    return ledger is not None and host.member.id in ledger.config


def job_of(cluster: SimCluster) -> JobId:
    return cluster.jobs(0)[-1].id


def events_of(cluster: SimCluster, number: int) -> list[str]:
    return [note.event for note in cluster.hosts[number].notes]


def fetches_state(cluster: SimCluster, number: int) -> bool:
    return "fetching the state" in cluster.status(number).pause


def wait_until_it_computes(cluster: SimCluster, number: int, *, within_us: int) -> None:
    """Run until a committed round includes samples from a host."""
    node = cluster.hosts[number].node_id
    recorder = MessageRecorder(cluster)

    def computes() -> bool:
        newest: Entry | None = next(
            (s.message.entry for _, s in reversed(recorder.sent) if isinstance(s.message, Commit)),
            None,
        )
        return newest is not None and any(p.member.node == node for p in newest.contributions)

    cluster.run_until(computes, within_us=within_us)
