"""Prefetching of a program's samples in loader processes while the worker computes.

Rules:

1. Correctness does not depend on loaders. The worker itself reads any micro-batch that no loader
   has read successfully. An error is thus the program's own and is raised in the worker, and a
   loader that dies or hangs costs only time. Such a loader is not replaced.
2. Loaders are started one at a time, as long as the computation waits for samples. A program whose
   samples load quickly has none.
3. Each loader has at most ``_DEPTH`` pending micro-batches, read or not, which bounds memory.
4. A loader gets no new request while it is reading micro-batches that the worker will not use.
"""

import sys
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

from greedw_daemon.worker.process.micro_batches.loader import Loader, LoaderError
from greedw_p2p.compute.programs.marked_lines import write_message
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.reading import MicroBatch, Read

_DEPTH: Final = 2
"""Pending micro-batches per loader: one being read, and one ready for the worker."""

_TIMEOUT_S_MIN: Final = 10.0
_TIMEOUT_FACTOR: Final = 5
"""A loader counts as hung if a micro-batch takes longer than ``_TIMEOUT_S_MIN``, and longer than
this multiple of the worker's own slowest read."""

_CHECK_INTERVAL: Final = 4
"""Number of micro-batches between two checks of whether another loader is worthwhile. Each running
loader lengthens the interval by two, because all loaders may finish simultaneously."""

_WAIT_FRACTION_MIN: Final = 0.05
_WAIT_NS_MIN: Final = 1_000_000
"""Another loader is worthwhile if the wait for samples exceeds ``_WAIT_FRACTION_MIN`` of the time,
and its mean exceeds ``_WAIT_NS_MIN``, the time to transfer a micro-batch. The longest wait is
excluded as a possible outlier."""


class LoaderPool:
    """Implements :class:`greedw_p2p.compute.programs.reading.Reader`."""

    def __init__(self, read: Read, max_loaders: int, outputs: Collection[int] = ()) -> None:
        """``read`` must work in any process. Loaders keep the descriptors in ``outputs`` open."""
        self._outputs = outputs
        self._read = read
        self._max_loaders = max_loaders
        self._loaders: list[Loader] = []
        self._slowest_read_s = 0.0
        self._waits_ns: list[int] = []
        self._checked_ns = time.perf_counter_ns()

    def batches(
        self, requested: Sequence[MicroBatch], upcoming: Iterable[MicroBatch]
    ) -> Iterator[Batch]:
        """Yield the requested micro-batches in order, while loaders prefetch the following ones."""
        read_order = [*requested, *islice(upcoming, _DEPTH * self._max_loaders)]
        for position, micro_batch in enumerate(requested):
            self._add_loader_if_worthwhile()
            started_ns = time.perf_counter_ns()
            self._prefetch(read_order[position : position + 1 + _DEPTH * len(self._loaders)])
            batch = self._batch(micro_batch)
            # A caller need not resume this generator after its last micro-batch.
            self._waits_ns.append(time.perf_counter_ns() - started_ns)
            yield batch
            del batch  # free its memory before the next one arrives

    def close(self) -> None:
        """Kill all loaders, and start no more."""
        self._max_loaders = 0
        self.discard()

    def discard(self) -> None:
        """Kill all loaders. Later ones are forks of the worker's new state."""
        for loader in self._loaders:
            loader.kill()
        self._loaders.clear()

    def _batch(self, micro_batch: MicroBatch) -> Batch:
        holder = next((loader for loader in self._loaders if micro_batch in loader.pending), None)
        if holder is None:
            return self._read_locally(micro_batch)
        try:
            return holder.take(micro_batch, self._timeout_s)
        except LoaderError as error:
            batch = self._read_locally(
                micro_batch
            )  # if this raises too, the loader is not at fault
            self._remove(holder, str(error))
            return batch

    @property
    def _timeout_s(self) -> float:
        return max(_TIMEOUT_S_MIN, _TIMEOUT_FACTOR * self._slowest_read_s)

    def _read_locally(self, micro_batch: MicroBatch) -> Batch:
        started_s = time.perf_counter()
        batch = self._read(micro_batch)
        self._slowest_read_s = max(self._slowest_read_s, time.perf_counter() - started_s)
        return batch

    def _prefetch(self, upcoming: Sequence[MicroBatch]) -> None:
        """Request all but the first of the micro-batches from loaders with spare capacity."""
        available_loaders: list[Loader] = []
        for loader in tuple(self._loaders):
            try:
                if loader.discard_unwanted(upcoming, self._timeout_s):
                    available_loaders.append(loader)
            except LoaderError as error:
                self._remove(loader, str(error))
        for micro_batch in upcoming[1:]:
            if any(micro_batch in loader.pending for loader in self._loaders):
                continue
            least_busy = min(
                available_loaders, key=lambda loader: len(loader.pending), default=None
            )
            if least_busy is None or len(least_busy.pending) >= _DEPTH:
                return
            least_busy.request(micro_batch)

    def _add_loader_if_worthwhile(self) -> None:
        count = len(self._waits_ns)
        if count < _CHECK_INTERVAL + 2 * len(self._loaders):
            return
        now_ns, longest_ns = time.perf_counter_ns(), max(self._waits_ns)
        wait_ns = sum(self._waits_ns) - longest_ns
        elapsed_ns = now_ns - self._checked_ns - longest_ns
        self._waits_ns, self._checked_ns = [], now_ns
        if wait_ns < _WAIT_FRACTION_MIN * elapsed_ns or wait_ns < _WAIT_NS_MIN * count:
            return
        if len(self._loaders) < self._max_loaders:
            try:
                self._loaders.append(Loader(self._read, self._outputs))
            except OSError as error:
                self._max_loaders = len(self._loaders)
                _print(f"cannot start a loader: {error.strerror}")

    def _remove(self, loader: Loader, reason: str) -> None:
        loader.kill()
        self._loaders.remove(loader)
        self._max_loaders -= 1
        _print(f"stopped a loader, and the worker reads its samples instead: {reason}")


def _print(message: str) -> None:
    """Print a message to the program's output."""
    write_message(message)  # a worker thread's own standard error is discarded
    sys.stderr.flush()
