"""Every planted fault is found, by runs that begin at the seed that is known to show it soonest.

A change of the protocol or of the faults changes all runs. Where a test here fails, or the tests
take long, look for the seeds anew: python tests/simulation/test_mutants.py [NAME...]. Of all of
them that takes minutes.
"""

import json
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import pytest

from greedw_p2p.testing.mutants import MUTANTS, mutant_named
from greedw_p2p.testing.mutants.mutant import SEEDS_BUDGET
from greedw_p2p.testing.runner import find_mutant

SEEDS = Path(__file__).parent / "mutant_seeds.json"
NAMES = [mutant.name for mutant in MUTANTS]
SHORT_S = 0.1
MORE_SEEDS = 12
"""So many seeds are tried after the first that shows a fault, unless one takes a short run."""


def known_seeds() -> dict[str, int]:
    known: dict[str, int] = json.loads(SEEDS.read_text(encoding="utf-8"))
    return known


@pytest.mark.slow
@pytest.mark.timeout(900)  # one that is hard to find, when its seed is not known any more
@pytest.mark.parametrize("name", NAMES)
def test_planted_fault_is_found(name: str) -> None:
    mutant = mutant_named(name)
    assert mutant is not None
    kill = find_mutant(mutant, first=known_seeds().get(name, 0))
    assert kill.seeds is not None, f"{name} survived {SEEDS_BUDGET} runs: {mutant.description}"


def test_seeds_are_known_of_planted_faults_alone_and_within_the_budget() -> None:
    known = known_seeds()
    assert sorted(known) == sorted(NAMES)
    assert max(known.values()) < SEEDS_BUDGET


def cheapest_seed(name: str) -> int | None:
    """Return a seed whose run shows a planted fault after little processor time, if any does."""
    mutant = mutant_named(name)
    assert mutant is not None, f"there is no mutant {name}"
    cost_s, cheapest, stop, seed = float("inf"), None, SEEDS_BUDGET, 0
    while seed < stop and cost_s > SHORT_S:
        begin_s = time.process_time()
        is_found = find_mutant(mutant, first=seed, budget=1).seeds is not None
        taken_s = time.process_time() - begin_s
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
