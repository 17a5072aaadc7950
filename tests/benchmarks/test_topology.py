"""Topology files and their lower bounds."""

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from network.topology import Node, Topology, TopologyError, bound, load

MB = 1_000_000


def topology(*nodes: Node, cuts: dict[tuple[str, str], float] | None = None) -> Topology:
    return Topology("here", "", nodes, cuts or {})


def written(tmp_path: Path, content: dict[str, Any]) -> str:
    path = tmp_path / "given.json"
    path.write_text(json.dumps(content), encoding="utf-8")
    return str(path)


@pytest.mark.parametrize(
    ("name", "nodes", "seconds", "reason"),
    [
        ("homogeneous8", 8, 7.0, "all uplinks"),
        ("one_slow8", 8, 16.0, "the slowest node"),
        ("hetero8", 8, 16.0, "the slowest node"),
        ("two_sites8", 8, 40 / 3, "the cut"),
        ("spread16", 16, 16.0, "the slowest node"),
        ("unshaped4", 4, 0.0, "nothing limits the rate"),
    ],
)
def test_bundled_topology_has_expected_bound(
    name: str, nodes: int, seconds: float, reason: str
) -> None:
    loaded = load(name)
    assert len(loaded.nodes) == nodes
    assert loaded.is_shaped == (seconds > 0)
    least = bound(loaded, 100 * MB)
    assert least.seconds == pytest.approx(seconds)
    assert least.reason == reason


def test_slow_downlink_alone_sets_the_bound() -> None:
    slow = Node(up_mbit=100, down_mbit=10)
    least = bound(topology(slow, Node(100, 100), Node(100, 100)), MB)
    assert least.seconds == pytest.approx(0.8)
    assert least.reason == "the slowest node"


def test_cut_bypassed_through_third_site_does_not_set_bound() -> None:
    sites = [Node(400, 400, site=site) for site in "abc"]
    around = topology(*sites, cuts={("a", "b"): 1, ("b", "a"): 1})
    assert bound(around, MB).seconds == pytest.approx(2 * 2 * 8 / 1200)
    closed = topology(*sites, cuts={(s, t): 1 for s in "abc" for t in "abc" if s != t})
    assert bound(closed, MB).seconds == pytest.approx(8 / 2)


@given(
    rates=st.lists(st.floats(1, 1000), min_size=2, max_size=12),
    nbytes=st.integers(4, 10**9),
)
def test_bound_is_linear_in_size_and_at_least_that_of_slowest_node(
    rates: list[float], nbytes: int
) -> None:
    given_rates = topology(*(Node(rate, rate) for rate in rates))
    least = bound(given_rates, nbytes)
    assert least.seconds >= nbytes * 8 / 1e6 / min(rates) * (1 - 1e-9)
    assert bound(given_rates, 2 * nbytes).seconds == pytest.approx(2 * least.seconds)


def test_file_applies_defaults_and_expands_counts(tmp_path: Path) -> None:
    loaded = load(
        written(tmp_path, {"nodes": [{"count": 2, "up_mbit": 20}, {"down_mbit": 5, "slow": 2}]})
    )
    assert loaded.nodes == (Node(20, 20), Node(20, 20), Node(0, 5, 0.5))
    assert loaded.name == "given"


def test_toml_file_is_supported(tmp_path: Path) -> None:
    path = tmp_path / "two.toml"
    path.write_text("[[nodes]]\ncount = 2\nup_mbit = 20\n", encoding="utf-8")
    assert load(str(path)).nodes == (Node(20, 20),) * 2


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ({"nodes": []}, "at least one"),
        ({"nodes": [{"count": 65}]}, "count"),
        ({"nodes": [{"up_mbit": -1}]}, "bandwidth"),
        ({"nodes": [{"up": 1}]}, "unknown field"),
        ({"nodes": [{"up_mbit": "fast"}]}, "float"),
        ({"nodes": [{"count": 2}], "changes": {"mbit": [20, 200]}}, "constant links"),
    ],
)
def test_invalid_file_is_rejected(tmp_path: Path, content: dict[str, Any], expected: str) -> None:
    with pytest.raises(TopologyError, match=rf"given\.json.*{expected}"):
        load(written(tmp_path, content))


def test_unknown_name_error_lists_bundled_topologies() -> None:
    with pytest.raises(TopologyError, match="homogeneous8, one_slow8"):
        load("nowhere9")
