"""Optional compiled versions of the planner's inner loops.

The loops are plain Python, so the core needs no compiler. A host may supply compiled versions for
large clusters (``prediction.compile_loops``). Both give the same integers, so no plan depends on
whether or when the host does so.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

COMPILED_NODES_MIN: Final = 33
"""Minimum number of nodes for the compiled loops. Below it, plain Python takes at most 1 ms."""


class CompiledLoops(NamedTuple):
    """The functions ``NAME_reference`` of ``trees.growth`` and ``prediction``, for int64 arrays."""

    attach_all: Callable[..., list[int]]
    top_down: Callable[..., list[int]]
    traverse: Callable[..., int]


@dataclass(slots=True)
class LoopProvider:
    """The host's function that returns the compiled loops, or None while it lacks them."""

    provide: Callable[[], CompiledLoops | None] | None = None

    def for_nodes(self, count: int) -> CompiledLoops | None:
        """Return the compiled loops if they are available, and faster for this many nodes."""
        return None if self.provide is None or count < COMPILED_NODES_MIN else self.provide()


LOOPS: Final = LoopProvider()
