"""A view determines one plan, regardless of input order and PYTHONHASHSEED."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

HASH_SEEDS = ("0", "1", "42")
SHUFFLES = 75
"""Five shuffles per case and process. An order dependence would show in half of them."""

SCRIPT = Path(__file__).with_name("plan_digests.py")

# Digests of the view, the plan over all members, the plan without one member, and two later
# attempts without that member that must avoid an edge (the second as a star). A change means that
# nodes of this version and the previous one compute different plans: raise PROTOCOL_VERSION.
GOLDEN: dict[str, str] = {
    "equal nodes, exact search": (
        "7621ec293c66f88399d5f9106b00293d 2ff11511c7dc8abf015b31dcb6fffa84 "
        "0c558af643cb13af2aec4344ec38fde0 b744723527701ab2a821d1392091e7d3 "
        "1ff27d9e27717b02d2fda2416b6abc27"
    ),
    "unequal nodes, exact search": (
        "f0d18718f5ab2ca60a9ac3b8228f5d39 d57b285a94cd957be51d87960deeacd7 "
        "840c61bb1317f6959d56533c1d8d3954 7c556bed53fc8101ff31ac2a225ff93e "
        "646bd508080f72011ea337b8690dfd1a"
    ),
    "slow pairs, exact search": (
        "db0ee972106da96c2e1ce4bf1d985ca6 6f605afa5b2cce8ab2c9b7eaaa4bc0ec "
        "44f1d4ece2ca8e1f8d58b497047f7a89 edefaa4e8f32c833e9240a76c16824df "
        "f19cd5e00f380a1d620682a58beae611"
    ),
    "unequal nodes, growth": (
        "61b18f2674153fc77be992eb46cf0981 fcf4437e6f4a20566dcdeb8e4d95eead "
        "3f8a63e325ec2c69e347ae4aa4b1a681 1cdb906966cb4ae292189622c603a395 "
        "92fc973b37cc1f0adb239c49ae720ae3"
    ),
    "slow pairs, growth": (
        "dee2e2176857affe8e3a9772ad641d37 dfd7beb1ae967f523744d4d74e09778f "
        "200d79f59cfb37616649950d0c5f113a b960aa89ff280b818e106ee0fc7a13fd "
        "7a0791e05f1005c26a515739e3b8fdcf"
    ),
}


@pytest.fixture(scope="module")
def digests() -> list[dict[str, list[str]]]:
    """Return the distinct digests of each case, for each process."""
    share = str(SHUFFLES // len(HASH_SEEDS))
    processes = [
        subprocess.Popen(
            [sys.executable, str(SCRIPT), seed, share],
            env={**os.environ, "PYTHONHASHSEED": seed},
            stdout=subprocess.PIPE,
            text=True,
        )
        for seed in HASH_SEEDS
    ]
    outputs = [process.communicate(timeout=120)[0] for process in processes]
    assert [process.returncode for process in processes] == [0] * len(HASH_SEEDS)
    return [json.loads(output) for output in outputs]


@pytest.mark.slow
def test_shuffled_inputs_and_three_hash_seeds_give_one_plan_per_view(
    digests: list[dict[str, list[str]]],
) -> None:
    for name in GOLDEN:
        found = {digest for process in digests for digest in process[name]}
        assert len(found) == 1, f"{name}: {len(found)} different plans"


@pytest.mark.parametrize("name", GOLDEN)
def test_plans_match_the_golden_digests(name: str, digests: list[dict[str, list[str]]]) -> None:
    assert digests[0][name] == [GOLDEN[name]]
