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
        "058a2a2826230e9a3ca58f39828b7f77 09843eccc65f1c81fc822664f6222587 "
        "ca447e2ef38c790ac224ffc089ece7ae 95a3ba5b146c3c97129ec45e6de79322 "
        "d724bba08ec3f662fef5e1c2e8da99b5"
    ),
    "unequal nodes, exact search": (
        "f55c3b7181967dd61000b552ea8cecbb 8bd1096935a07fbc4d6a7d08a989bb24 "
        "ddf4f93f777b40e24c38900ed7fab770 0fc1b63ed060c634d62e07b58149de90 "
        "aec27d161d7d1ea72743c449fb0bbe7d"
    ),
    "slow pairs, exact search": (
        "e497ac922dde7379620c8e9f607ffe53 fa46fe4717de57dc847d69d8193c1c0a "
        "957827eb0eff8a6249f8aa89325603de b8511914e9b2f579eccf901a76835198 "
        "081b1d1b5ddff37f468e31a36b0b813b"
    ),
    "unequal nodes, growth": (
        "5694f51a22160a199f00d0a51e512f67 eeedfd6cd37f437de4724303e2d8a699 "
        "11919496ca5d1518b5a7ae9d6a0e5215 52cfb1b104b09f47684e112e31788dc4 "
        "e656adb48c29ab5977e80a7095018713"
    ),
    "slow pairs, growth": (
        "7e7ee7d3979cb08b29c8d71ee5535a10 99fd0e05fabedcbfd538b772ca056c0d "
        "3f2c5f9397fef8ef944764600aba0fe7 3a28868946597cc9cfceb9026c98f8a9 "
        "ebfc0bfeb519ddc67a5b1550b03288e0"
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
