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
        "ae87a6608554613859eb3d749665834e cb5fea32d73f21e042baf3443df6c6b2 "
        "ddc8e58b23cfd41993fc62dc1c930ec1 e2911e0bd1ce1a86cbbe4299c1fecf41 "
        "e4638dc228dda1016c02c39dc0f7b846"
    ),
    "unequal nodes, exact search": (
        "b9ae34fb474b6a1ccf3160f175993a50 0878706eb1244f1e66bc1db199b895a4 "
        "9bdd143674d31655e9238df8b1fe6e1a 70797555dfdb0bb1d8a97b7b0b0fc511 "
        "d60ee2c2c76858a1bc3a79209abbb43a"
    ),
    "slow pairs, exact search": (
        "23406d9f4fa09d5593482e988aaf48c5 686931577d13c45f029acc88122f818a "
        "14e30e2d9e616a55e9cdbf0441f4f5c8 97bf6746370733f31c86b63c1db66ee6 "
        "dde5df7aa2635a438c207225f3930127"
    ),
    "unequal nodes, growth": (
        "49250db2616d2ca330c871f66d8edd42 d4785dfcc96bab75c7ccfbb333a17f0e "
        "82207bab8cffe2c52e22b566ca04cab5 093a0450295f0730ffa69434208fbf78 "
        "8654c4a29ea1a5c7d39e7bc7963a84af"
    ),
    "slow pairs, growth": (
        "d6fe45f94f33b5b4e37d58de2e7f449a 6d7d7d36660cb0475be77b420133d091 "
        "db1b9fc3d7a0726c041b187b78339b83 fd5ba114e23563596d5330f2705fc147 "
        "12c51cbf2ecf2bec1b978844bcecff84"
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
