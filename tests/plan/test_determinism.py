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
        "2fd9c829181f6dc99d775dd0e9b68683 759327844d6e518be20670c6e2954102 "
        "bee3818feabd0436da903f1e759059dc 06ed1473d09bb4ba104da1bab3ede2ab "
        "4baf35ba76c63f01ff6ecd8fa0171477"
    ),
    "unequal nodes, exact search": (
        "ef55e74a2a0f2bb548b15be234fbc70f e43fd5ee76055c208dde64bd3d5155f7 "
        "2fa8fa9dfa9a09987ca70f4647e56342 65aa578bb3a3eec9e5d8acf7ae1eec93 "
        "9e468f9060d7c481fb0580a7c17fb89c"
    ),
    "slow pairs, exact search": (
        "d409c79ca6c4001edcd80f6f8df73b8d df805dec14bb08f9b1e54c58fad25794 "
        "201285d76f202937db8f43ce628ecc20 d96d5ab19158ba1743f388069f060d21 "
        "0df01de6ed6fe33c2f76c9b9ecb01a63"
    ),
    "unequal nodes, growth": (
        "9df09b1f15d5628349eeb7d979f40710 95eb343b755a7d82c5911f239aa98802 "
        "9ddd316972684ba230f558dc88d8c376 e8edd532a3548fe0582c756025662b1f "
        "450dd092e40064b23f2435dfb96c8a82"
    ),
    "slow pairs, growth": (
        "5b991f3c729f665c92380e469ce2f286 d5cb9d13db99090316f2f825a150cb75 "
        "f2eb8baeb83d4898a252970a21040623 3a904d7a8f7d0279f1440a5d840a6948 "
        "3b637a368a9f403e8cf1d05b454f49a1"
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
