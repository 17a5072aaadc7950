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
        "0bd9209567d80ec90d5598bbc6e5f9fe a85348ae6823908bee2cd984f75fd58f "
        "25c10f9a3f48e2fa907e293f4d789f25 57f254700ac5b1ae5cd382222a679d5e "
        "7138f9ad57e983275557cb49773fef4a"
    ),
    "unequal nodes, exact search": (
        "03f9f065853a53a5e8158134959c9e7a 04f020417b80be33a17bafe623b526ba "
        "329032b023471bf190cad604d5712a29 bb0b2877b8004dd9fefff5ce85bcb74d "
        "7177183d50703a604c72abf484f3c856"
    ),
    "slow pairs, exact search": (
        "b20f18c0fc360595c1e223c198de9331 c5bc5544e5a6df6914fe51d8f1473b51 "
        "d1fcf538a0bf6af42248f3181b355313 6c9c4fdc0a2dee7fba7328b62285939f "
        "54aa1e4b1b09e4de95532166b161a30b"
    ),
    "unequal nodes, growth": (
        "25c8f4483037538b026137b47b640745 1ff56a4c6e45c782ceb10a3fcd92dcac "
        "670869e04feabdee3a8ef7b81d4b9fa4 d0c895402f2e602f3f487b062711d531 "
        "71753aa8b8c7e9ab1e2823e51f8b4b67"
    ),
    "slow pairs, growth": (
        "dd59c02250edf2c91c1adc6961f24718 9983f4807cdba7ad8d0263d21114db53 "
        "631e5e8f341f28c4cbedae88c0b4fe9c 5e15dc48cbaa55251f5f94dccb4f60b0 "
        "bbac7fbb915e5ca117091c366fde24dd"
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
