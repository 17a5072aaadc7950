"""The result of a solo segment goes to a quorum first, and to the rest once chosen."""

import pytest

from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node import effects
from greedw_p2p.ids import MemberId
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import Accept

SECOND_US = 1_000_000
HOSTS = 5


class AcceptRecipients:
    """Recorder of the members that receive an ACCEPT for each solo segment."""

    def __init__(self, cluster: SimCluster) -> None:
        self.by_entry: dict[int, set[MemberId]] = {}
        cluster.loses = self._record

    def _record(self, host: SimHost, send: effects.Send) -> bool:
        message = send.message
        if isinstance(message, Accept) and message.entry.kind is EntryKind.SEGMENT:
            self.by_entry.setdefault(message.entry.index, set()).add(send.to)
        return False

    def newest(self) -> set[MemberId]:
        return self.by_entry[max(self.by_entry)]


def training_solo() -> tuple[SimCluster, AcceptRecipients]:
    cluster = SimCluster.formed(HOSTS, seed=2)
    for host in cluster.hosts:
        host.unit_us = 100
    recipients = AcceptRecipients(cluster)
    cluster.submit(0, epochs=10_000_000, alone=True)
    cluster.run_until(lambda: len(recipients.by_entry) > 2, within_us=60 * SECOND_US)
    return cluster, recipients


def entry_of(host: SimHost) -> int:
    assert host.node is not None
    assert host.node.ledger is not None
    return host.node.ledger.index


@pytest.mark.slow
def test_accept_goes_only_to_a_quorum_and_all_members_commit_soon() -> None:
    cluster, recipients = training_solo()
    assert {len(to) for to in recipients.by_entry.values()} == {HOSTS // 2}
    entry = max(recipients.by_entry)
    cluster.run_until(
        lambda: all(entry_of(host) >= entry for host in cluster.hosts), within_us=3 * SECOND_US
    )


@pytest.mark.slow
def test_accept_goes_to_next_member_when_a_first_voter_crashes() -> None:
    cluster, recipients = training_solo()
    gone = next(n for n, host in enumerate(cluster.hosts) if host.member.id in recipients.newest())
    cluster.crash(gone)
    entry = max(recipients.by_entry)
    cluster.run_until(
        lambda: all(entry_of(h) > entry + 1 for h in cluster.hosts if h.is_up),
        within_us=20 * SECOND_US,
    )
    assert cluster.hosts[gone].member.id not in recipients.newest()
