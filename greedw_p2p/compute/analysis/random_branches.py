"""Finds the branches of a loss that a random number decides.

The tested calls may all take the same side, and mixup is often on the other one. The search
therefore reads the source of the program's functions that one call has entered.
"""

import ast
import os
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

from greedw_p2p.compute.programs.profiling import profiling
from greedw_p2p.compute.programs.value_uses import is_own_code, tested_calls

_DRAWS: Final = frozenset({
    "bernoulli", "binomial", "choice", "getrandbits", "integers", "rand", "randint", "random",
    "random_sample", "randrange", "uniform", "uniform_",
})  # fmt: skip


@contextmanager
def finding_random_branches(directory: Path, obstacles: list[str]) -> Generator[None]:
    """Return the context for a call of the loss. It adds an obstacle for each such branch."""
    entered: dict[int, CodeType] = {}

    def on_event(frame: FrameType, _event: str, _argument: object) -> None:
        entered[id(frame.f_code)] = frame.f_code

    with profiling(on_event):
        yield
    for code in (one for one in entered.values() if is_own_code(one, directory)):
        name = os.path.basename(code.co_filename)
        draws = tested_calls(code, lambda call: ast.unparse(call.func).split(".")[-1] in _DRAWS)
        obstacles += (f"the loss branches on a random number in {name}, line {n}" for n in draws)
