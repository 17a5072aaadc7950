"""Recovery completes although each promise takes longer than the proposer's grace period."""

from greedw_p2p.cluster.node import effects
from greedw_p2p.testing.cluster import FaultHooks, SimCluster


class SlowDisks(FaultHooks):
    def after(self, host, effect):
        if isinstance(effect, effects.Persist):
            host.pause(host.now_us + 1_500_000)


def test_restarted_cluster_recovers_with_slow_consensus_writes():
    cluster = SimCluster.formed(3, seed=1)
    for number in range(3):
        cluster.crash(number)
    cluster.fault_hooks = SlowDisks()
    for number in range(3):
        cluster.restart(number)
    cluster.run_until(lambda: cluster.are_members(0, 1, 2), within_us=60_000_000)
