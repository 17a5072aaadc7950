"""First followers in single-node mode: the fastest quorum, regardless of slower links."""

import msgspec
import pytest

from greedw_p2p.config import Config, secondary_name
from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.followers import first_followers, segment_us, state_transfer_costs
from greedw_p2p.plan.view import View
from tests.support.plan.mode_views import NODES, config_of, view_on

FAST, SLOW = 100.0, 2.0
STATE_BYTES = 40_000_000


def view_and_config(*mbits: float) -> tuple[View, Config]:
    return view_on(mbits), config_of(len(mbits))


def test_first_followers_are_the_fastest_nodes_that_form_a_quorum_with_the_trainer() -> None:
    view, config = view_and_config(FAST, SLOW, FAST, FAST, SLOW)
    assert first_followers(view, config, NODES[0], NODES) == (NODES[2], NODES[3])
    assert first_followers(view, config, NODES[0], (NODES[1], NODES[3])) == (NODES[3], NODES[1])
    assert first_followers(view, config, NODES[0], (NODES[4],)) == (NODES[4],), (
        "too few members are present"
    )


def test_half_of_the_members_suffice_with_the_oldest_member() -> None:
    view, config = view_and_config(FAST, FAST, FAST, FAST)
    assert first_followers(view, config, NODES[0], NODES) == (NODES[1],)
    assert len(first_followers(view, config, NODES[3], NODES)) == 1, (
        "the oldest member is the first follower"
    )
    slow_oldest, _ = view_and_config(SLOW, FAST, FAST, FAST)
    assert first_followers(slow_oldest, config, NODES[3], NODES) == (NODES[1], NODES[2])


@pytest.mark.parametrize("count", range(1, 8))
def test_first_followers_are_the_smallest_quorum_for_any_trainer(count: int) -> None:
    view, config = view_and_config(*[FAST] * count)
    config = Config(config.members[::-1])
    for me in config.nodes:
        first = first_followers(view, config, me, NODES)
        assert config.is_quorum(config.find(node).id for node in (me, *first))
        assert 1 + len(first) == max(config.quorum_size, len({me, config.nodes[0]}))


def test_first_followers_are_voters_even_if_a_secondary_node_is_faster() -> None:
    view, config = view_and_config(FAST, SLOW, FAST / 2, FAST, FAST)
    gpus = [msgspec.structs.replace(m, name=secondary_name(m.name, 1)) for m in config.members]
    config = Config((*config.members[:3], *gpus[3:]))
    assert first_followers(view, config, NODES[0], NODES) == (NODES[2],)
    assert first_followers(view, config, NODES[3], NODES) == (NODES[0], NODES[2])


def test_oldest_of_two_members_has_no_state_transfer_cost() -> None:
    view, config = view_and_config(FAST, FAST)
    config = Config(config.members[::-1])
    younger, oldest = state_transfer_costs(network_of(view), config).values()
    assert younger > oldest == 0


def test_segment_lasts_twice_as_long_as_the_state_transfer_to_the_first_followers() -> None:
    view, config = view_and_config(*[FAST / 4] * 3)
    assert segment_us(view, config, NODES[0], 100_000) == 2_000_000
    assert segment_us(view, config, NODES[0], STATE_BYTES) == pytest.approx(25_600_000, rel=0.1)
    solo_view, solo_config = view_and_config(FAST)
    assert segment_us(solo_view, solo_config, NODES[0], STATE_BYTES) == 2_000_000


def after_first_segment(*mbits: float) -> tuple[View, Config]:
    view, config = view_and_config(*mbits)
    speeds = tuple(msgspec.structs.replace(s, best_cpu_unit_ns=s.unit_ns) for s in view.speeds)
    return msgspec.structs.replace(view, speeds=speeds), config


def test_state_size_lengthens_segments_even_without_followers() -> None:
    assert segment_us(*view_and_config(FAST), NODES[0], 60 << 20) == 3_000_000


@pytest.mark.parametrize("megabytes", [100, 1_500, 12_000])
def test_segments_of_a_large_state_write_five_megabytes_per_second(megabytes: int) -> None:
    duration_us = segment_us(*after_first_segment(FAST), NODES[0], megabytes * 10**6)
    assert duration_us == megabytes * 1_000_000 // 5


def test_first_segment_of_a_large_state_is_short() -> None:
    assert segment_us(*view_and_config(FAST, FAST, FAST), NODES[0], 12 * 10**9) == 30_000_000
    assert segment_us(*view_and_config(FAST), NODES[0], 100 * 10**6) == 20_000_000


def test_many_followers_lengthen_segments_even_on_fast_links() -> None:
    many = after_first_segment(*[10 * FAST] * 7)
    assert segment_us(*many, NODES[0], 10 << 20) == 12_500_000
    assert segment_us(*many, NODES[0], 200 << 20) == 60_000_000


def test_one_follower_on_a_slow_link_does_not_lengthen_segments() -> None:
    view, config = view_and_config(FAST, FAST, FAST)
    slow, _ = view_and_config(FAST, SLOW, FAST)
    both = (segment_us(each, config, NODES[0], STATE_BYTES) for each in (view, slow))
    assert len({*both}) == 1


def test_concurrent_followers_share_the_upload_bandwidth_of_the_trainer() -> None:
    few, many = view_and_config(*[FAST / 4] * 3), view_and_config(*[FAST / 4] * 7)
    assert segment_us(*many, NODES[0], STATE_BYTES) == pytest.approx(
        3 * segment_us(*few, NODES[0], STATE_BYTES), rel=0.01
    )
