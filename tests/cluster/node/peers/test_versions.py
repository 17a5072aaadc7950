"""Members with another version are reported as running, and forced recovery is refused."""

import pytest

from greedw_p2p.cluster.node import events
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.wire.messages import PROTOCOL_VERSION

SECOND_US = 1_000_000


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "summary", "advice"),
    [
        (PROTOCOL_VERSION - 1, "host-0 and host-1 run an older", "on host-0 and host-1 too"),
        (PROTOCOL_VERSION + 1, "host-0 and host-1 run a newer", "on this machine too"),
    ],
)
def test_members_with_another_version_are_named_and_block_forced_recovery(version, summary, advice):
    cluster = SimCluster.formed(3, seed=3)
    cluster.run_for(2 * SECOND_US)
    for number in (0, 1):
        cluster.crash(number)
    host = cluster.hosts[2]
    cluster.run_until(lambda: "--force" in cluster.status(2).advice, within_us=30 * SECOND_US)

    for other in cluster.hosts[:2]:
        host.deliver(events.VersionDiffers(other.node_id, version))
    status = cluster.status(2)
    assert "--force" not in status.advice
    (warning,) = (c for c in status.health_warnings if c.subject == "versions")
    assert warning.text.startswith(summary)
    assert advice in warning.advice
    assert [m.state for m in status.members] == ["other version", "other version", "alive"]

    host.deliver(events.Recover(1, is_confirmed=True))
    (reply,) = host.replies
    assert summary in reply.error

    cluster.run_for(100 * SECOND_US)  # the version reports expire
    assert "--force" in cluster.status(2).advice
