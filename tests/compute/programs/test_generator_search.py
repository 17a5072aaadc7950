"""The search for generators has no limit, and runs none of the script's code."""

import random
from collections import deque
from dataclasses import dataclass

import numpy as np
import pytest

from greedw_p2p.compute.programs.generator_search import all_generators


@dataclass(slots=True)
class Sample:
    source: object = None


class LazyList(list):
    __iter__ = __len__ = __getitem__ = None


@pytest.mark.parametrize(
    "hide",
    [
        lambda one: [*range(60_000), one, 0],
        lambda one: {n: Sample([one] if n == 500 else None) for n in range(1000)},
        lambda one: (
            [[[[n] for n in range(30)] for _ in range(30)] for _ in range(30)] + [[[[one]]]]
        ),
        lambda one: LazyList([*range(100), deque([one])]),
        lambda one: np.array([None, one]),
        lambda one: lambda: one,
    ],
)
def test_generator_is_found_in_any_place(hide):
    generator = np.random.default_rng(0)
    roots = [hide(generator)]
    roots.append(roots)

    assert all_generators(roots) == all_generators(roots) == {generator}


def test_global_generators_are_left_out():
    assert not all_generators([random.shuffle, np.random.get_state, random.SystemRandom(), np])
