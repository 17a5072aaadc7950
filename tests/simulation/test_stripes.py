"""Faults that strike attempts of several stripes, by plans that are chosen and by any at all."""

import random

import pytest

from greedw_p2p.ids import NodeId
from greedw_p2p.plan import fold
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.testing.attempt import SimAttempt
from greedw_p2p.testing.campaign import CampaignSpec, run_seed
from greedw_p2p.testing.data_plane import SimBulk
from greedw_p2p.view import Stripe, Traffic, Tree

# pyright: reportPrivateUsage=false

SEEDS = range(16)
SHAPED = range(8)
"""They find every planted fault of sums that twice as many find, the last with the eighth."""


class Watch:
    """Counts the attempts of several stripes that end well, and that break, at any host."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.finished = 0
        self.broken = 0
        self.two_ways = 0
        finish, break_ = SimBulk._finish, SimBulk._fail

        def finished(bulk: SimBulk, attempt: SimAttempt, *ended: object) -> None:
            self.finished += len(attempt.stripes) > 1
            self.two_ways += any(s.up_parent != s.down_parent for s in attempt.stripes)
            finish(bulk, attempt, *ended)  # type: ignore[arg-type]  # pyright: ignore

        def broken(bulk: SimBulk, attempt: SimAttempt, peer: NodeId, reason: str) -> None:
            self.broken += len(attempt.stripes) > 1
            break_(bulk, attempt, peer, reason)

        monkeypatch.setattr(SimBulk, "_finish", finished)
        monkeypatch.setattr(SimBulk, "_fail", broken)


def random_tree(rng: random.Random, count: int, root: int) -> Tree:
    """Return a tree over nodes in any order, rooted anywhere."""
    order = [root, *rng.sample([n for n in range(count) if n != root], count - 1)]
    parents = [root] * count
    for place in range(1, count):
        parents[order[place]] = order[rng.randrange(place)]
    return Tree(tuple(parents))


def any_stripes(
    network: Network, traffic: Traffic, before: tuple[Stripe, ...], root: NodeId | None = None
) -> tuple[Stripe, ...]:
    """Return stripes that no costs would lead to, the same on every node."""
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
def test_faults_strike_rounds_of_several_stripes_and_every_sample_counts_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    watch = Watch(monkeypatch)
    # Every campaign has many more of these runs: here there are as many as it takes to see that
    # faults strike where they are meant to.
    for seed in SEEDS:
        outcome = run_seed(CampaignSpec(seed, seed + 1, profile="stripes"), seed)
        assert outcome.fault == ""
        if watch.finished > 100 and watch.broken > 5 and watch.two_ways > 50:
            return
    pytest.fail(f"{watch.finished} finished, {watch.broken} broken, {watch.two_ways} two ways")


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["mixed", "bad-link", "slow-links"])
def test_trees_up_and_down_of_any_shape_end_with_the_same_sums(
    monkeypatch: pytest.MonkeyPatch, profile: str
) -> None:
    monkeypatch.setattr(fold, "select_for_network", any_stripes)
    watch = Watch(monkeypatch)
    for seed in SHAPED:
        outcome = run_seed(CampaignSpec(seed, seed + 1, profile=profile), seed)
        assert outcome.fault == ""
    assert watch.finished > 20
    assert watch.broken > 0
    assert watch.two_ways > 20
