"""The iterators that count the steps of a plain loop, as in ``enumerate(greedw.train(...))``.

A restart skips the earlier steps, so these would count from their beginning again.
"""

import ctypes
import gc
import inspect
from collections.abc import Sequence
from itertools import compress, islice, takewhile
from types import FrameType, GeneratorType
from typing import Any, Final

from greedw_p2p.errors import CheckpointError
from greedw_p2p.scripts.objects.contents import is_a
from greedw_p2p.scripts.script_code.origins import call_stack

_COUNTERS: Final = frozenset({enumerate, islice, zip})


class LoopCounters:
    """The counters between the loop in a frame and the running generator of its steps.

    Each use searches them again. A reference would keep ``break`` from closing that generator.
    """

    def __init__(self, loop: FrameType) -> None:
        self._loop: Final = loop
        named = set(loop.f_code.co_names)
        self._kinds: set[type] = {kind for kind in _COUNTERS if kind.__name__ in named}
        self._kinds = set(map(type, self._find()))

    def state(self) -> list[int | None]:
        """Return the next index of each counter; None if Python does not show it."""
        return list(map(_index_of, self._find()))

    def restore(self, indices: Sequence[int | None]) -> None:
        """Load the result of ``state``; raises CheckpointError."""
        for counter, index in zip(self._find(), indices, strict=False):
            if index is None:
                raise CheckpointError(
                    f"the script cannot be restarted, because {type(counter).__name__}() would "
                    "count its steps from the beginning again",
                    hint="use step.number or the argument steps, and start a new run. greedw "
                    "export still writes the job's weights",
                )
            # The index is the first field of the object, and Python has no function that sets it.
            ctypes.c_ssize_t.from_address(id(counter) + object.__basicsize__).value = index

    def _generators(self) -> list[FrameType]:
        inner = takewhile(lambda frame: frame is not self._loop, call_stack())
        return [frame for frame in inner if frame.f_code.co_flags & inspect.CO_GENERATOR]

    def _find(self) -> list[Any]:
        objects = gc.get_objects() if self._kinds else []
        found = list(compress(objects, map(self._kinds.__contains__, map(type, objects))))
        return [one for frame in self._generators() for one in found if _advances(one, frame, 2)]


def _index_of(counter: Any) -> int | None:  # noqa: ANN401
    return int(counter.__reduce__()[1][1]) if is_a(counter, enumerate) else None


def _advances(counter: object, frame: FrameType, depth: int) -> bool:
    """Return whether an iterator reads the generator with a frame, also through a tuple."""
    if type(counter) is GeneratorType:
        return counter.gi_frame is frame
    if not depth or type(counter) not in {tuple, *_COUNTERS}:
        return False
    return any(_advances(one, frame, depth - 1) for one in gc.get_referents(counter))
