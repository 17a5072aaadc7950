"""The periodic full exchange of link measurements between members."""

from greedw_p2p.cluster.node.peers.connections import FULL_EXCHANGE_TICKS
from greedw_p2p.limits import TICK_US
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.wire.messages import Gossip

EXCHANGE_US = FULL_EXCHANGE_TICKS * TICK_US


def test_full_exchange_omits_the_measurements_of_the_view():
    cluster = SimCluster.formed(3, seed=1)
    repeated = []

    def observe(host, send):
        if isinstance(send.message, Gossip) and send.message.requests_reply:
            assert host.node.ledger.view.links
            repeated.append(set(send.message.links) & set(host.node.ledger.view.links))
        return False

    cluster.loses = observe
    cluster.run_for(EXCHANGE_US)

    assert repeated == [set()] * 3


def test_member_that_has_missed_gossip_takes_the_measurements_from_its_log():
    cluster = SimCluster.formed(3, seed=1)
    cluster.run_for(EXCHANGE_US)
    node = cluster.hosts[2].node
    published = node.ledger.view.links
    table = node._context.links
    table.discard(table.nodes())
    cluster.loses = lambda _, send: isinstance(send.message, Gossip)

    cluster.run_for(EXCHANGE_US)

    assert published
    assert not table.merge(published)
