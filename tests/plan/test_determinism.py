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
        "65d9426798c96de63e90280632678549 874d2191c43ecdeac1e6e0434b7cdb49 "
        "bbdfebce8182ea83b016e9234476bd44 a9495c905c39e5dd761ae1ed589ac058 "
        "cae3884fcc6453af6110a5c1b6cc9564"
    ),
    "unequal nodes, exact search": (
        "514295229778efa9a883ed7b5303090f 8354f9d1e8494d4c7cf218ffbf073810 "
        "ced23c7471d0f919eccfd67c38e95d29 650f7543c5c4c9fc72c4dda68061d8dc "
        "4faf6a592ef7acaff26820a7271998f0"
    ),
    "slow pairs, exact search": (
        "ba8023c7f27c7b413bc1ae642377e8d6 63dc4ca1f3b1c1ee129bb6e9e26f23f7 "
        "acd3e47785f10ea458a5c27b7e7a1074 c3eb050cb2e31e67579bd9958b95c012 "
        "e9149b8cacb0641ea2e22ac22ca0a8f9"
    ),
    "unequal nodes, growth": (
        "58af56bfe2735ef86f70e4dcaa98fbaa 6a724a46f0d4522da3c7118ff0715899 "
        "2b9783d5af992f68f68ae8f55755a7cd 9410adf3a13e9fd6db45f9f2efdefc6d "
        "9f334e4ec4c071882f4ae13d6b0d13de"
    ),
    "slow pairs, growth": (
        "9261db562decdb68bdd5d5f77e2819e4 db9a4bccd5e4f2687a18d024a8aa4bbd "
        "d66430ee0866ab94aa50e1472b0843a5 d78bf6be57c4f8ca685e0b5b42b49d1e "
        "bc0ef4c1c22be05c353a209690ffd577"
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
