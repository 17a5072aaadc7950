"""Readers for a program's micro-batches, on demand or with prefetching."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from greedw_p2p.compute.programs.program import Batch

HELD_OUT: Final = -1
"""The ``epoch`` of a held-out micro-batch."""


class MicroBatch(NamedTuple):
    """The samples of one forward pass: a range of positions in an epoch's order."""

    epoch: int
    start: int
    stop: int


Read = Callable[[MicroBatch], Batch]


class Reader(Protocol):
    """Reads micro-batches. Random draws are the same in whichever process reads them."""

    def batches(
        self, requested: Sequence[MicroBatch], upcoming: Iterable[MicroBatch]
    ) -> Iterator[Batch]:
        """Yield the ``requested`` batches in order. ``upcoming`` lists likely ones to prefetch.

        Raises:
            ProgramError: a sample cannot be read. ``next()`` raises it on reaching that batch.
        """
        ...

    def discard(self) -> None:
        """Discard the prefetched micro-batches, and the processes that have read them."""
        ...

    def close(self) -> None:
        """Stop prefetching."""
        ...


class PlainReader:
    """Reads each micro-batch on demand, without prefetching."""

    def __init__(self, read: Read) -> None:
        self._read = read

    def batches(
        self, requested: Sequence[MicroBatch], upcoming: Iterable[MicroBatch]
    ) -> Iterator[Batch]:
        """Yield the ``requested`` batches."""
        del upcoming
        return map(self._read, requested)

    def discard(self) -> None:
        """Do nothing, because nothing is prefetched."""

    def close(self) -> None:
        """Do nothing, because nothing is prefetched."""
