"""Records the checkpoints that simulated hosts request."""

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.node import effects
from greedw_p2p.testing.cluster import FaultHooks, SimCluster
from greedw_p2p.testing.host import SimHost


class CheckpointRequests(FaultHooks):
    """Recorder of the checkpoints that each host requests, with their times."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._all: list[tuple[str, int, Checkpoint]] = []
        cluster.fault_hooks = self

    def after(self, host: SimHost, effect: effects.Effect) -> None:
        if isinstance(effect, effects.WriteCheckpoint):
            self._all.append((host.name, self._cluster.agenda.now_us, effect.checkpoint))

    def of(self, number: int) -> list[Checkpoint]:
        name = self._cluster.hosts[number].name
        return [checkpoint for by, _, checkpoint in self._all if by == name]

    def times_us(self, number: int) -> list[int]:
        name = self._cluster.hosts[number].name
        return [at for by, at, _ in self._all if by == name]


def rounds_of(checkpoints: list[Checkpoint]) -> list[int]:
    return [c.entry.job.next_round for c in checkpoints if c.entry.job is not None]
