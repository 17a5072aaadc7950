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
        "f5b5858ea02d1298183a1595939c6a5b 8509eff851b8a4b9c7069fb7eea3c008 "
        "94126249c27fb22ecdaa6b9327fbed7a 818080a06fb9da7065c64538b77a7516 "
        "44a521dcca886fd46fe87e435e4a258a"
    ),
    "unequal nodes, exact search": (
        "3edc8c2b6ec246d2903c5522ed0dccae 9281b7d283ea6bf4f77a0dd5a8b9e805 "
        "7ac00e88dcd340fa6e7f1db9b0e41956 c841bebae0298d9f35eda39c86047ae8 "
        "982003045ab23256555e83b38861b5a7"
    ),
    "slow pairs, exact search": (
        "e9002b779a38c84f729d6bbeebd4130d 7fe1ff2b79c3adcd7973db9d56e52c16 "
        "b6aae4f3b5d7cbc0b00523c99d78b64e e48d41d70a1d57859b9f74a3499d2c0d "
        "20be9f30a5024834c81e7c77769b4f9f"
    ),
    "unequal nodes, growth": (
        "b526be193ce9b76235832507026346d5 89c1b2a536f79b228ab17164318cea49 "
        "5516b1d4055ac077ac8213c97ce32d28 ab30b7e5b121bd95ff44425bcab42204 "
        "ccb686aa6f041b89a7ce62d17d5998c7"
    ),
    "slow pairs, growth": (
        "33f9c4dcc159e468f34246124508eab5 6a1940c5f837c43edaeaa6fc5d244e94 "
        "d6bacb0c831e72c1773a8a47fe631dac 9220b8aef6c474bbdd8e0ada318dc88f "
        "84b12bc71e1731d5f6eaa075226c0f10"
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
