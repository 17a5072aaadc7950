"""The machines that a lab profile defines, and the errors for invalid profiles."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.lab import common_slowdown
from greedw_daemon.harness.lab_profile import PROFILES, ChangingLinks, load_profile
from greedw_p2p.errors import ConfigError

NAMES = [f"lab-{number}" for number in range(6)]


def test_machines_are_repeated_until_there_are_enough() -> None:
    nodes = PROFILES["heterogeneous-machines"].conditions(NAMES)
    assert [node.slowdown for node in nodes.values()] == [1, 1, 2, 4, 1, 1]
    assert {node.up_mbit for node in nodes.values()} == {200}


def test_toml_and_json_profiles_are_equivalent(tmp_path: Path) -> None:
    toml, json = tmp_path / "a.toml", tmp_path / "a.json"
    toml.write_text("nodes = [{ count = 2, up_mbit = 50, down_mbit = 100 }, { slow = 4 }]")
    json.write_text('{"nodes": [{"count": 2, "up_mbit": 50, "down_mbit": 100}, {"slow": 4}]}')
    assert load_profile(str(toml)) == load_profile(str(json))
    nodes = list(load_profile(str(toml)).conditions(NAMES[:3]).values())
    assert nodes == [NodeConditions(50, 100, 1)] * 2 + [NodeConditions(0, 0, 4)]


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ('{"nodes": []}', "nodes must contain at least one machine"),
        ('{"nodes": [{"slow": 0.5}]}', "slowdown must be from 1 to"),
        ('{"nodes": [{"up_mbit": -1}]}', "Mbit/s"),
        ('{"nodes": [{"count": 0}]}', "count must be"),
        ('{"nodes": [{"speed": 2}]}', "speed"),
        ('{"nodes": [{}], "changes": {"mbit": [100, 10]}}', "low <= high"),
        ("nodes", "a.json"),
    ],
)
def test_invalid_profile_is_refused_with_its_path_and_the_reason(
    tmp_path: Path, text: str, complaint: str
) -> None:
    file = tmp_path / "a.json"
    file.write_text(text)
    with pytest.raises(ConfigError, match=complaint) as caught:
        load_profile(str(file))
    assert str(file) in str(caught.value)


def test_unknown_profile_name_lists_the_built_in_profiles() -> None:
    with pytest.raises(ConfigError) as caught:
        load_profile("heterogenous")
    assert "heterogeneous-machines" in caught.value.hint


@given(st.integers(0, 1000), st.integers(0, 1000))
def test_changing_bandwidths_depend_only_on_seed_and_number(seed: int, number: int) -> None:
    changes = ChangingLinks(mbit=(20.0, 200.0), seed=seed)
    rates = changes.bandwidths(number, NAMES)
    assert rates == changes.bandwidths(number, NAMES)
    assert rates != changes.bandwidths(number + 1, NAMES)
    assert all(20 <= rate <= 200 for rate in rates.values())


def test_common_slowdown_applies_only_when_the_lab_exceeds_the_host() -> None:
    assert common_slowdown({"a": NodeConditions(slowdown=1000)}) == 1
    many = {str(number): NodeConditions() for number in range(1000)}
    assert common_slowdown(many) > 1
