"""Faults in attempts with several stripes, using both the planner's and random trees."""

import random

import pytest

from greedw_p2p.ids import NodeId
from greedw_p2p.plan import fold
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.view import Stripe, Tree, Workload
from greedw_p2p.testing.attempt import SimAttempt
from greedw_p2p.testing.campaign import CampaignSpec, run_seed
from greedw_p2p.testing.data_plane import SimDataPlane

# pyright: reportPrivateUsage=false

SEEDS = range(16)
RANDOM_TREE_SEEDS = range(10)
"""Seeds for random trees. These 8 detect the same partial-sum mutants as 16 do; the last mutant
needs the eighth seed."""


class AttemptCounter:
    """Counters of finished and failed multi-stripe attempts on all hosts."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.finished = 0
        self.aborted = 0
        self.asymmetric = 0
        finish, break_ = SimDataPlane._finish, SimDataPlane._fail

        def finished(bulk: SimDataPlane, attempt: SimAttempt, *ended: object) -> None:
            self.finished += len(attempt.stripes) > 1
            self.asymmetric += any(s.up_parent != s.down_parent for s in attempt.stripes)
            finish(bulk, attempt, *ended)  # type: ignore[arg-type]  # pyright: ignore

        def aborted(bulk: SimDataPlane, attempt: SimAttempt, peer: NodeId, reason: str) -> None:
            self.aborted += len(attempt.stripes) > 1
            break_(bulk, attempt, peer, reason)

        monkeypatch.setattr(SimDataPlane, "_finish", finished)
        monkeypatch.setattr(SimDataPlane, "_fail", aborted)


def random_tree(rng: random.Random, count: int, root: int) -> Tree:
    """Return a random tree with the given root."""
    order = [root, *rng.sample([n for n in range(count) if n != root], count - 1)]
    parents = [root] * count
    for place in range(1, count):
        parents[order[place]] = order[rng.randrange(place)]
    return Tree(tuple(parents))


def random_stripes(
    network: Network,
    traffic: Workload,
    before: tuple[Stripe, ...],
    root: NodeId | None = None,
    _min_gain_ns: int = 0,
) -> tuple[Stripe, ...]:
    """Return random stripes that ignore link costs and are identical on every node."""
    del before
    members = network.nodes
    rng = random.Random(f"{members} {traffic} {root}")  # noqa: S311 - the same on every node
    count = len(members)
    stripes: list[Stripe] = []
    for number in range(rng.randint(1, 4)):
        at = members.index(root) if root in members and not number else rng.randrange(count)
        up = random_tree(rng, count, at)
        down = up if rng.random() < 0.3 else random_tree(rng, count, at)
        stripes.append(Stripe(rng.randint(1, 9), up, down))
    return tuple(stripes)


@pytest.mark.slow
def test_every_sample_counts_once_under_faults_in_multi_stripe_rounds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    counter = AttemptCounter(monkeypatch)
    # Campaigns include many more such runs. This test only runs enough of them to show that faults
    # hit multi-stripe attempts.
    for seed in SEEDS:
        outcome = run_seed(CampaignSpec(seed, seed + 1, profile="stripes"), seed)
        assert outcome.fault == ""
        if counter.finished > 100 and counter.aborted > 5 and counter.asymmetric > 50:
            return
    pytest.fail(
        f"{counter.finished} finished, {counter.aborted} failed, {counter.asymmetric} asymmetric"
    )


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["mixed", "bad-link", "slow-links"])
def test_arbitrary_reduce_and_broadcast_trees_give_the_same_result(
    monkeypatch: pytest.MonkeyPatch, profile: str
) -> None:
    monkeypatch.setattr(fold, "select_for_network", random_stripes)
    counter = AttemptCounter(monkeypatch)
    for seed in RANDOM_TREE_SEEDS:
        outcome = run_seed(CampaignSpec(seed, seed + 1, profile=profile), seed)
        assert outcome.fault == ""
    assert counter.finished > 20
    assert counter.aborted > 0
    assert counter.asymmetric > 20
