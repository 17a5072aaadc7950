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
        "fc6be810450a2e9ea563c50c71675844 4b7597fb5fbba0a7cc8adefad7384172 "
        "41246666eb8fe4460168027ae79d7350 539d93c45bd535951e33f0d17fb5de2c "
        "fac1604e9f92979f38f1397031d7895f"
    ),
    "unequal nodes, exact search": (
        "507ef10d8bbe8af30b8becd858c20fc6 ecb5f0fc60711214df4d1b0dca30022e "
        "f87e555f3b23ae81ca5c56d7cfae1e38 18c98eeca2fb8f8ce90a6a26e2e19115 "
        "aeda4600cb20275bdaab8be18597ebeb"
    ),
    "slow pairs, exact search": (
        "049cb2a740c4355d44b36438d2eb0bbb 1e3a5872078ca6711bb40e0062fe585f "
        "00904becf3302f0962fb2bd18599ccbf 90de4881c867db241ad0b79cb3e0e914 "
        "d00fa07f0717bc1a588c34db95afb953"
    ),
    "unequal nodes, growth": (
        "87cf18f8973abde8171789d792539791 c5369d0b1e12409223b6208837ab330d "
        "cfaa88f02599b0ff018790483112675d 9a147868e7dc00d78636f585f4d8c70e "
        "2f89b92934b2f53cd9edffb5ea601710"
    ),
    "slow pairs, growth": (
        "7c0245848666f01c932f9d30d612e823 39c483b3930e2d00ce35943f1afe9b78 "
        "247573ff2d5d38554ffa2ae77363a768 8b00e1c63b3d5e1bbae9af6c6fb4138b "
        "d9d5e16b3aea802f4636598779d2d8e1"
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
