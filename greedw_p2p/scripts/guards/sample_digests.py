"""Finds changes of the samples that no variable shows, such as those through shared memory."""

import time
from typing import Final

from greedw_p2p.scripts.recipes.recipe import Recipe

_SAMPLES_MAX: Final = 256
"""A change of 2 % of the samples is then found with a probability of 99 %."""

_READING_S: Final = 0.1
"""The time after which no further sample is added."""

_STRIDE: Final = 2_654_435_761
"""A large prime, so that the first samples are distinct and spread over any data set."""

_CONFIRMATIONS: Final = 3
"""Readings that must all differ from the record. A rare augmentation may have no seed."""


class SampleDigests:
    """Digests of seeded samples. Comparing them needs no forward pass."""

    def __init__(self, recipe: Recipe) -> None:
        self._recipe: Final = recipe
        self._digests: Final[dict[int, int | None]] = {}
        count = len(recipe.dataset)
        with recipe.dry_run():
            deadline_s = time.monotonic() + _READING_S
            for index in range(min(count, _SAMPLES_MAX)):
                number = index * _STRIDE % count
                self._digests[number] = recipe.sample_digest(number)
                if time.monotonic() > deadline_s:
                    break
            self.are_repeatable: Final = not any(map(self._differs, self._digests))
        if not self.are_repeatable:
            self._digests.clear()

    def have_changed(self) -> bool:
        """Return whether any recorded sample has other values now."""
        with self._recipe.dry_run():
            return any(all(map(self._differs, [one] * _CONFIRMATIONS)) for one in self._digests)

    def _differs(self, number: int) -> bool:
        return self._recipe.sample_digest(number) != self._digests[number]
