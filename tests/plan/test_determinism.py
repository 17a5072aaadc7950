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
        "14c0d014cc8520af80c762fb6b82faeb 5608e998a924af944d7d4212e93b9ad7 "
        "37c852b726be7217012c5f2fca617aa1 4322c4b61bba501d49f3a3d062a4ece4 "
        "1f5f09a03215ccd3c0baa04c7102b187"
    ),
    "unequal nodes, exact search": (
        "2e09907c8dbe1a2b13e563d371705579 6b08ecd7989274048decc333014de6c1 "
        "1b4d8ed3ed8244acca86e11b096c8cf7 3ebe74839e25427503e1b77e62f3937c "
        "bf3c7527e2605963673db8893d4a360c"
    ),
    "slow pairs, exact search": (
        "87d09b2256985a7380917d90e8e0a5ce e5de3e642b743cc278b6c44a38bbd46c "
        "3a3668c23985eff7ff59c865eee253fa c1a6b2c77968055720a48481fbb2c1f2 "
        "347b0e22709cc161799735b1427db823"
    ),
    "unequal nodes, growth": (
        "7b1ae95ab3551c28a28a1ca844b85ce9 073186084d7fbb4bd3fa93c4e82cd8a2 "
        "2f6f8bb5818522fff596786ab6ccbe65 8793579e6192a3d104ed839a9aced454 "
        "81911d62a3e60c90bbeb6b815d9083cb"
    ),
    "slow pairs, growth": (
        "5fbb0fe96bc10c07d24b9770f27a4c2a 030010cfb4f86df17fe8249dbcb45cac "
        "c0a0bf64b92182fb0b6dd8b195142f13 d9f4ba1f5d6686db6112b01e6a27049a "
        "1c7a23784bfbc92c5ba8ee2493742f62"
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
