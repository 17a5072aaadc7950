"""The simulator detects every mutant, starting from the seed known to expose it fastest.

A change to the protocol or to the faults changes all runs. If these tests fail or become slow,
search for new seeds: python tests/simulation/test_mutants.py [NAME...]. The search takes minutes
for all mutants.
"""

import json
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import pytest

from greedw_p2p.testing.campaign import find_mutant
from greedw_p2p.testing.mutants import MUTANTS, mutant_named
from greedw_p2p.testing.mutants.mutant import SEEDS_BUDGET

SEEDS = Path(__file__).parent / "mutant_seeds.json"
NAMES = [mutant.name for mutant in MUTANTS]
SHORT_S = 0.1
MORE_SEEDS = 12
"""Number of seeds tried after the first that exposes a mutant, unless one run is short."""


def known_seeds() -> dict[str, int]:
    known: dict[str, int] = json.loads(SEEDS.read_text(encoding="utf-8"))
    return known


@pytest.mark.slow
@pytest.mark.timeout(900)  # allows a long search if the recorded seed is stale
@pytest.mark.parametrize("name", NAMES)
def test_mutant_is_detected(name: str) -> None:
    mutant = mutant_named(name)
    assert mutant is not None
    kill = find_mutant(mutant, first=known_seeds().get(name, 0))
    assert kill.seeds is not None, f"{name} survived {SEEDS_BUDGET} runs: {mutant.description}"
    # These errors come from a patch that no longer fits the code, not from the planted bug.
    assert not kill.fault.startswith(("TypeError", "AttributeError", "NameError")), kill.fault


def test_every_mutant_has_exactly_one_recorded_seed_within_the_budget() -> None:
    known = known_seeds()
    assert sorted(known) == sorted(NAMES)
    assert max(known.values()) < SEEDS_BUDGET


def cheapest_seed(name: str) -> int | None:
    """Return a seed that exposes a mutant in little CPU time, or None if no seed does."""
    mutant = mutant_named(name)
    assert mutant is not None, f"unknown mutant {name}"
    cost_s, cheapest, stop, seed = float("inf"), None, SEEDS_BUDGET, 0
    while seed < stop and cost_s > SHORT_S:
        start_s = time.process_time()
        is_found = find_mutant(mutant, first=seed, budget=1).seeds is not None
        taken_s = time.process_time() - start_s
        if is_found and taken_s < cost_s:
            if cheapest is None:
                stop = min(stop, seed + MORE_SEEDS)
            cost_s, cheapest = taken_s, seed
        seed += 1
    return cheapest


def main() -> None:
    names = sys.argv[1:] or NAMES
    with ProcessPoolExecutor(mp_context=get_context("spawn")) as pool:
        seeds = dict(zip(names, pool.map(cheapest_seed, names), strict=True))
    found = {name: seed for name, seed in seeds.items() if seed is not None}
    known = {name: seed for name, seed in known_seeds().items() if name not in seeds} | found
    SEEDS.write_text(json.dumps(known, indent=2, sort_keys=True) + "\n", encoding="utf-8")
    sys.stdout.write(f"{len(found)} of {len(seeds)} found\n")


if __name__ == "__main__":
    main()
