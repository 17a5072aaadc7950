"""Reads the script's sampler for ``greedw.train``, under ``python`` and under ``greedw run``.

The sampler gets its own states of the global generators, which are seeded for each epoch. A call
with ``first_step`` therefore continues the order of an interrupted one.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.seeding import seed_of
from greedw_p2p.scripts.loaders.order_record import Reading
from greedw_p2p.scripts.loaders.sampler_watch import SamplerWatch


class SeededEpoch:
    """One epoch of ``length`` batches, which are drawn when they are first needed."""

    def __init__(self, watch: SamplerWatch, seed: int, length: int, reading: Reading) -> None:
        """Open the watch's current epoch."""
        assert watch.state is not None
        self._watch: Final = watch
        self._length: Final = length
        self._lookahead: Final = reading.lookahead
        self._untrained: dict[int, Any] = {}
        self._drawn = 0
        watch.seed_epoch(seed_of(seed, watch.epoch))
        with watch.opening():
            self._iterator: Final[Iterator[Any]] = iter(watch.state.sampler)
            watch.state.draw_worker_seed()

    def begin_step(self, positions: range) -> None:
        """Draw the batches of a step; raises ProgramError."""
        self.skip_to(positions.start)
        self._draw_until(max(positions.stop, self._watch.repeated_draws))
        self._watch.begin_step(positions.start)

    def batches(self, _epoch: int, first: int) -> Iterator[Any]:
        """Yield the samples of each batch from a position on."""
        for position in range(first, self._length):
            self._draw_until(position + 1)
            yield self._untrained[position]

    def skip_to(self, position: int) -> None:
        """Draw and discard the batches before a position."""
        for earlier in range(min(self._untrained, default=self._drawn), position):
            self._draw_until(earlier + 1)
            del self._untrained[earlier]
            self._watch.forget_before(earlier)

    def _draw_until(self, count: int) -> None:
        """Draw the first ``count`` batches; raises ProgramError."""
        while self._drawn < min(count, self._length):
            try:
                self._untrained[self._drawn] = list(self._watch.draw(self._iterator.__next__))
            except StopIteration:
                raise ProgramError(
                    f"the sampler has ended after {self._drawn:,} of {self._length:,} batches",
                    hint="keep its length constant, or call greedw.train once for each length",
                ) from None
            self._drawn += 1
            if self._drawn == self._length and self._lookahead:
                with suppress(StopIteration):  # a sampler may change its state at its end
                    self._watch.draw(self._iterator.__next__)
