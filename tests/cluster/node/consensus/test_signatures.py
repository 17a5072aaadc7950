"""The leader publishes the members' rounding signatures only if they differ."""

import pytest

from tests.support.node.rounding import training

SECOND_US = 1_000_000


@pytest.mark.slow
def test_unlike_signatures_reach_every_view_and_go_with_their_member() -> None:
    cluster, _ = training(5, 5, 7)
    cluster.run_for(SECOND_US)
    expected = {host.node_id: host.program.rounding for host in cluster.hosts}
    for host in cluster.hosts:
        assert host.node.ledger.view.workload.rounding_signatures.by_node() == expected
    cluster.leave(2)
    cluster.run_until(lambda: cluster.hosts[2].stopped is not None, within_us=5 * SECOND_US)
    assert cluster.hosts[0].node.ledger.view.workload.rounding_signatures is None


@pytest.mark.slow
def test_equal_signatures_are_not_published() -> None:
    cluster, _ = training(5, 5, 5)
    cluster.run_for(SECOND_US)
    ledger = cluster.hosts[0].node.ledger
    assert (
        ledger.entry.delta.rounding_signatures is ledger.view.workload.rounding_signatures is None
    )
