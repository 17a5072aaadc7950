"""The pure part of runs with ranks: simulated faults, planted bugs and the start."""

import random

import pytest
from msgspec.structs import replace

from greedw_p2p.cluster.log.history import DeviceLoad, RankStatus, RunState
from greedw_p2p.cluster.ranks import coordinator
from greedw_p2p.cluster.ranks import effects as fx
from greedw_p2p.cluster.ranks.coordinator import Coordinator
from greedw_p2p.cluster.ranks.node import RankNode
from greedw_p2p.cluster.ranks.participant import Participant
from greedw_p2p.cluster.ranks.placer import Placer
from greedw_p2p.cluster.ranks.records import (
    LaunchId,
    Orders,
    RankFailure,
    RankOptions,
    RankState,
    Report,
    SumsDone,
)
from greedw_p2p.cluster.ranks.silence import Silence
from greedw_p2p.cluster.ranks.sums import SCALED_LABEL, Sum, SumKind
from greedw_p2p.testing.campaign import CampaignSpec, run_seed
from greedw_p2p.testing.ranks import run_ranks

NAMES = {name * 32: name for name in "abc"}
A, B, C = NAMES


@pytest.mark.slow
def test_simulated_runs_keep_their_invariants_and_repair_results():
    outcomes = [run_seed(CampaignSpec(0, 0, "ranks"), seed) for seed in range(150)]

    assert [(one.seed, one.fault) for one in outcomes if one.fault] == []
    assert sum(one.recoveries for one in outcomes) > 100
    assert run_ranks(7) == outcomes[7]


def repair_without_lost_ranks(self, original=Coordinator._repairs):
    lost = self._orders.lost
    return tuple(replace(one, done=replace(one.done, lost=lost)) for one in original(self))


def repair_only_the_last(self, original=Coordinator._repairs):
    return original(self)[-1:]


def ignore_pause(self, orders, original=Participant.on_orders):
    original(self, replace(orders, is_paused=False))


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("owner", "name", "bug"),
    [
        (Coordinator, "_repairs", lambda _: ()),
        (Coordinator, "_repairs", repair_only_the_last),
        (Participant, "_state_of", lambda self, rank: self._ranks[rank]),
        (Coordinator, "_repairs", repair_without_lost_ranks),
        (Coordinator, "_can_spare", lambda self, node: node != self._me),
        (Participant, "on_orders", ignore_pause),
        (Silence, "verdict", lambda self, _: "silent" * self.exceeds(10)),
        (Placer, "add_launch", lambda *_: None),
        (coordinator, "disagreement", lambda *_: None),
    ],
)
def test_the_simulator_detects_a_planted_bug(monkeypatch, owner, name, bug):
    monkeypatch.setattr(owner, name, bug)

    assert any(run_ranks(seed).fault for seed in range(300))


def test_a_restarted_daemon_with_late_orders_does_not_rejoin_its_launch():
    node, launch = RankNode(B, "b", random.SystemRandom(), has_gpu=False), LaunchId("run", 0)
    first = Orders(1, b"", 0, RankOptions())
    node.on_message(A, launch, first)
    node.participant.prepared()
    node.effects.clear()

    started = replace(first, version=2, placement=(A, B), machines=("a", "b"), instances=(1, 2))
    node.on_message(A, launch, started)

    [sent] = node.effects
    assert "its daemon has restarted" in sent.content.failure.text


def start(ranks=0, gpus="", without=(), turn="run"):
    """Let ready nodes answer the first orders; return the news for the user."""
    node = RankNode(A, "a", random.SystemRandom(), has_gpu="a" in gpus)
    node.submit("run", Orders(1, b"", 0, RankOptions(ranks)), without)
    node.tick(fx.ClusterFacts(NAMES, turn))
    for to in [effect.to for effect in node.effects if isinstance(effect, fx.SendToNode)]:
        node.on_message(
            to,
            LaunchId("run", 0),
            Report(1, NAMES[to] in gpus, is_ready=True, load=DeviceLoad(busy_us=1)),
        )
    return [effect.news for effect in node.effects if isinstance(effect, fx.Inform)]


@pytest.mark.parametrize(
    ("options", "machines"),
    [
        ({}, "abc"),
        ({"ranks": 2}, "ab"),
        ({"ranks": 5}, "abcab"),
        ({"without": [B]}, "ac"),
        ({"ranks": 2, "gpus": "c"}, "ac"),
        ({"gpus": "ac"}, "ac"),
    ],
)
def test_ranks_are_dealt_to_the_nodes_with_gpus_first(options, machines):
    assert start(**options)[-1].machines == tuple(machines)


def test_a_node_without_a_gpu_is_left_out_with_a_note():
    assert "note: b is left out, because it has no GPU" in start(gpus="ac")


def test_a_link_check_pauses_the_sums_until_it_ends_and_only_once_per_sum():
    out, nodes = [], {A: "a", B: "b"}
    run = Coordinator(
        A, "run", Orders(1, b"", 0, RankOptions()), Placer(A, RankOptions(), (), ()), out
    )

    def is_paused_after(checks_links, done=0):
        run.tick(fx.ClusterFacts(nodes, "run", checks_links=checks_links))
        orders = run._orders
        for node in nodes:
            state = {"generation": orders.generation, "done": SumsDone(done)}
            run.on_report(node, Report(orders.version, is_ready=True, **state))
        return run._orders.is_paused

    checks = [False, True, True, False, True]
    assert [is_paused_after(one) for one in checks] == [False, True, True, False, False]
    assert [is_paused_after(True, done=1) for _ in range(2)] == [False, True]


def test_a_run_waits_for_its_turn():
    waits_for = "earlier, which is ahead of it in the queue"

    assert start(turn="earlier") == [RankStatus(RunState.QUEUED, waits_for)]
    assert start(turn="turn-earlier") == [RankStatus(RunState.QUEUED, waits_for)]


def test_ranks_that_disagree_on_loss_scaling_get_its_remedy():
    labels = "all_reduce(sum)", f"{SCALED_LABEL}all_reduce(sum)"
    states = [RankState(n, 1, Sum(SumKind.FLOAT32, 64, label)) for n, label in enumerate(labels)]

    failure = coordinator.disagreement(states, ("laptop", "desk"))

    assert failure.text.startswith("rank 1 on desk scales its loss, but rank 0 on laptop does not")
    assert "bfloat16" in failure.hint


@pytest.mark.parametrize(("usable", "machines"), [("ab", "ab"), ("a", "a"), ("", "abc")])
def test_gpu_counts_only_if_the_runs_pytorch_can_use_it(usable, machines):
    node, launch = RankNode(A, "a", random.SystemRandom(), has_gpu=True), LaunchId("run", 0)
    node.submit("run", Orders(1, b"", 0, RankOptions()), ())
    node.tick(fx.ClusterFacts(NAMES, "run"))
    for sender in (A, B):
        node.on_message(sender, launch, Report(1, has_gpu=True))
    refusal = RankFailure.of("c cannot run it", is_final=True) if usable else None
    node.on_message(C, launch, Report(1, is_ready=not refusal, failure=refusal))
    for sender in (A, B):
        node.on_message(sender, launch, Report(1, NAMES[sender] in usable, is_ready=True))

    news = [effect.news for effect in node.effects if isinstance(effect, fx.Inform)]
    assert "".join(news[-1].machines) == machines
