"""Secondary nodes, which run the further GPUs of a machine, have no vote."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.config import Address, Config, Member, secondary_name
from greedw_p2p.limits import NAME_CHARS_MAX
from greedw_p2p.record import pack, unpack
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.faults import KINDS
from greedw_p2p.testing.profiles import GPUS, SECOND
from greedw_p2p.testing.run_plan import plan_seed
from greedw_p2p.testing.runner import run
from tests.support.node.clusters import cluster_of


def member(number: int, name: str, host: str = "10.0.0.1") -> Member:
    return Member(f"{number:032x}", 1, name, Address(host, 1 + number))


def train(cluster: SimCluster) -> None:
    before = cluster.oracle.rounds
    cluster.run_until(lambda: cluster.oracle.rounds > before + 5, within_us=30 * SECOND)


@given(st.lists(st.tuples(st.sampled_from(["a", "a:gpu1"]), st.booleans()), min_size=1, max_size=9))
def test_exactly_one_side_of_a_partition_is_a_quorum(nodes: list[tuple[str, bool]]) -> None:
    config = Config(tuple(member(number, name) for number, (name, _) in enumerate(nodes)))
    side = {one for one, (_, is_inside) in zip(config.ids, nodes, strict=True) if is_inside}
    assert config.is_quorum(side) != config.is_quorum(set(config.ids) - side)
    if primaries := tuple(one for one in config.members if one.name == "a"):
        assert config.is_quorum(side) == Config(primaries).is_quorum(side)


def test_secondaries_are_found_for_machines_with_the_same_long_name() -> None:
    name = "a" * NAME_CHARS_MAX
    own, other = member(1, secondary_name(name, 12)), member(2, secondary_name(name, 1), "10.0.0.2")
    config = unpack(pack(Config((member(0, name), own, other))), Config)
    assert config.secondaries_of(config.nodes[0]) == (own,)


@pytest.mark.slow
def test_job_survives_the_loss_of_a_machine_with_most_nodes_and_eviction_removes_all() -> None:
    cluster = cluster_of(machines=3, secondaries=3)
    cluster.submit(1, epochs=10_000)
    train(cluster)
    for number in (0, 3, 4, 5):
        cluster.lose_power(number)
    train(cluster)
    cluster.evict(1, 0)
    cluster.run_until(lambda: len(cluster.status(1).members) == 2, within_us=10 * SECOND)


def test_last_voter_stops_without_waiting_for_a_dead_secondary_node() -> None:
    cluster = cluster_of(machines=1, secondaries=2)
    cluster.crash(1)
    cluster.leave(0)
    cluster.run_until(lambda: cluster.hosts[0].stopped is not None, within_us=5 * SECOND)
    assert cluster.oracle.liveness.newest_config().tie_breaker == cluster.hosts[0].member


def test_secondary_node_is_refused_as_tie_breaker() -> None:
    cluster = cluster_of(machines=1, secondaries=1)
    cluster.choose_tie_breaker(0, cluster.hosts[1].name)
    cluster.run_for(SECOND)
    assert "has no vote; name its machine" in cluster.hosts[0].replies[-1].error


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_invariants_hold_under_random_faults(seed: int) -> None:
    assert run(plan_seed(seed, GPUS, nodes=None, kinds=frozenset(KINDS))).fault == ""
