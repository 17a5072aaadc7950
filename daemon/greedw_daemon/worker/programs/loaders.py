"""Prefetching of a program's samples in loader processes while the worker computes.

Rules:

1. Correctness does not depend on loaders. The worker itself reads any micro-batch that no loader
   has read successfully. An error is thus the program's own and is raised in the worker, and a
   loader that dies or hangs costs only time. Such a loader is not replaced.
2. Loaders are started one at a time, as long as the computation waits for samples. A program whose
   samples load quickly has none.
3. Each loader has at most ``_DEPTH`` pending micro-batches, read or not, which bounds memory.
4. A loader gets no new request until it has finished its obsolete ones.
"""

import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

from greedw_daemon.worker.programs.loader import Loader, LoaderError
from greedw_p2p.programs.program import Batch
from greedw_p2p.programs.reading import MicroBatch, Read

_DEPTH: Final = 2
"""Pending micro-batches per loader: one being read, and one ready for the worker."""

_LATE_S: Final = 10.0
_LATE_TIMES: Final = 5
"""A loader counts as hung if a micro-batch takes longer than ``_LATE_S``, and longer than this
multiple of the worker's own slowest read."""

_LOOK_AFTER: Final = 4
"""Micro-batches between two checks of whether another loader is worthwhile. Each loader adds two,
because all loaders may finish simultaneously."""

_WORTH: Final = 0.05
_WORTH_NS: Final = 1_000_000
"""Another loader is worthwhile if the wait for samples exceeds this fraction of the time, and also
the time to transfer a micro-batch. The longest wait is excluded as a possible outlier."""


class Loaders:
    """Implements :class:`greedw_p2p.programs.reading.Reader`."""

    def __init__(self, read: Read, most: int) -> None:
        """Initialize a pool of up to ``most`` loaders. ``read`` must work in any process."""
        self._read = read
        self._most = most
        self._loaders: list[Loader] = []
        self._longest_s = 0.0
        self._waits_ns: list[int] = []
        self._worked_ns = 0

    def batches(self, wanted: Sequence[MicroBatch], after: Iterable[MicroBatch]) -> Iterator[Batch]:
        """Yield the wanted micro-batches in order, while loaders prefetch the following ones."""
        coming = [*wanted, *islice(after, _DEPTH * self._most)]
        for place, part in enumerate(wanted):
            began_ns = time.perf_counter_ns()
            self._ask(coming[place : place + 1 + _DEPTH * len(self._loaders)])
            batch = self._batch(part)
            ready_ns = time.perf_counter_ns()
            yield batch
            del batch  # free its memory before the next one arrives
            self._note(ready_ns - began_ns, time.perf_counter_ns() - ready_ns)

    def close(self) -> None:
        """Kill all loaders, and start no more."""
        self._most = 0
        for loader in self._loaders:
            loader.end()
        self._loaders.clear()

    def _batch(self, part: MicroBatch) -> Batch:
        holder = next((loader for loader in self._loaders if part in loader.asked), None)
        if holder is None:
            return self._own(part)
        try:
            return holder.take(part, self._late_s)
        except LoaderError as error:
            batch = self._own(part)  # if this raises too, the loader is not at fault
            self._lose(holder, str(error))
            return batch

    @property
    def _late_s(self) -> float:
        return max(_LATE_S, _LATE_TIMES * self._longest_s)

    def _own(self, part: MicroBatch) -> Batch:
        began_s = time.perf_counter()
        batch = self._read(part)
        self._longest_s = max(self._longest_s, time.perf_counter() - began_s)
        return batch

    def _ask(self, coming: Sequence[MicroBatch]) -> None:
        """Request all but the first of the micro-batches from loaders with spare capacity."""
        free: list[Loader] = []
        for loader in tuple(self._loaders):
            try:
                if loader.drops_all_but(coming, self._late_s):
                    free.append(loader)
            except LoaderError as error:
                self._lose(loader, str(error))
        for part in coming[1:]:
            if any(part in loader.asked for loader in self._loaders):
                continue
            least = min(free, key=lambda loader: len(loader.asked), default=None)
            if least is None or len(least.asked) >= _DEPTH:
                return
            least.ask(part)

    def _note(self, waited_ns: int, worked_ns: int) -> None:
        """Record a micro-batch's timing, and start another loader if that is worthwhile."""
        self._waits_ns.append(waited_ns)
        self._worked_ns += worked_ns
        count = len(self._waits_ns)
        if count < _LOOK_AFTER + 2 * len(self._loaders):
            return
        waited_ns, worked_ns = sum(self._waits_ns) - max(self._waits_ns), self._worked_ns
        self._waits_ns, self._worked_ns = [], 0
        if waited_ns < _WORTH * (waited_ns + worked_ns) or waited_ns < _WORTH_NS * count:
            return
        if len(self._loaders) < self._most:
            try:
                self._loaders.append(Loader(self._read))
            except OSError as error:
                self._most = len(self._loaders)
                _tell(f"cannot start a loader: {error.strerror}")

    def _lose(self, loader: Loader, why: str) -> None:
        loader.end()
        self._loaders.remove(loader)
        self._most -= 1
        _tell(f"stopped a loader, and the worker reads its samples instead: {why}")


def _tell(what: str) -> None:
    """Print a message to the program's output."""
    sys.stderr.write(f"{what}\n")
    sys.stderr.flush()
