"""Trains a program while its replica is replaced from snapshots."""

from greedw_p2p.compute.snapshot import no_progress
from greedw_p2p.loading.registry import open_replica
from greedw_p2p.reduction.parts import HeldOutLoss
from tests.compute.programs.rounds import Rounds, snapshot_of


def replace_replica(rounds: Rounds) -> None:
    """Continue on a new replica from a snapshot, as a restarted worker does."""
    snapshot, replica = snapshot_of(rounds.replica), open_replica(rounds.spec)
    replica.warm()
    replica.load(snapshot, no_progress)
    assert replica.digest() == snapshot.state
    rounds.replica, rounds.replicas = replica, [replica]


def train_with_takeovers(rounds: Rounds, step: str = "train") -> None:
    spec, evaluation = rounds.spec, None
    for number in range(spec.rounds):
        if number in {0, 5, 7}:  # before the first step, right after an evaluation, and mid-epoch
            replace_replica(rounds)
        rounds.replica.observe(evaluation)
        getattr(rounds, step)()
        if spec.is_evaluated_after(number + 1):
            evaluation = HeldOutLoss(number + 1, rounds.evaluate().mean_loss)
