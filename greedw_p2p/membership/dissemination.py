"""Gossip dissemination: piggybacked updates, each transmitted a bounded number of times.

Source: A. Das, I. Gupta, A. Motivala, "SWIM", DSN 2002. An update that is transmitted lambda x log
n times reaches every node with high probability. The least transmitted updates are sent first.
"""

from collections import deque
from typing import Generic, TypeVar

RETELL_FACTOR = 3
"""Lambda: the number of transmissions of an item per doubling of the group size."""

RETELLS_MAX = 12
"""Maximum number of times that a node transmits an item.

Every node retransmits this often, so one node in e¹² misses the item: under a thousandth of a node
in the largest cluster.
"""

STALE_MAX = 64
"""The queue is compacted once its stale entries exceed the number of items by this many."""

KeyT = TypeVar("KeyT", str, tuple[str, str])
ItemT = TypeVar("ItemT")


class TransmitQueue(Generic[KeyT, ItemT]):
    """A queue of updates to gossip; a newer update replaces an older one with the same key."""

    def __init__(self) -> None:
        self._newest: dict[KeyT, tuple[KeyT, ItemT]] = {}
        """The current entry of each item that is still being transmitted."""

        self._levels: list[deque[tuple[KeyT, ItemT]]] = []
        """Entries by transmission count. An entry that is not the newest for its key is stale."""

        self._places = 0

    def __len__(self) -> int:
        return len(self._newest)

    def put(self, key: KeyT, item: ItemT) -> None:
        """Queue an item, replacing any item queued under the same key."""
        place = self._newest[key] = key, item
        self._add(0, [place])
        if self._places >= STALE_MAX + 2 * len(self._newest):
            # Compact, so that stale entries do not accumulate while ``take`` is not called.
            self._levels = [deque(filter(self._is_newest, level)) for level in self._levels]
            self._places = len(self._newest)

    def drop(self, key: KeyT) -> None:
        """Stop transmitting the item queued under ``key``."""
        self._newest.pop(key, None)

    def take(self, count: int, group: int) -> tuple[ItemT, ...]:
        """Return up to ``count`` items for one message; ``group`` is the group size.

        The least transmitted items come first, and among those the longest waiting.
        """
        limit = min(RETELL_FACTOR * max(1, group.bit_length()), RETELLS_MAX)
        taken: list[ItemT] = []
        told_now: list[tuple[int, list[tuple[KeyT, ItemT]]]] = []
        for told, level in enumerate(self._levels):
            if len(taken) == count:
                break
            if not level:
                continue
            places = self._take_level(told, count - len(taken))
            taken += [item for _, item in places]
            told_now.append((told + 1, places))
        for told, places in told_now:
            if told < limit:
                self._add(told, places)
            else:
                for key, _ in places:
                    del self._newest[key]
        return tuple(taken)

    def _take_level(self, told: int, count: int) -> list[tuple[KeyT, ItemT]]:
        """Remove and return up to ``count`` current entries from the front of a level."""
        level, newest = self._levels[told], self._newest
        taken: list[tuple[KeyT, ItemT]] = []
        before = len(level)
        while level and len(taken) < count:
            places = [level.popleft() for _ in range(min(count - len(taken), len(level)))]
            taken += [place for place in places if newest.get(place[0]) is place]
        self._places -= before - len(level)
        return taken

    def _is_newest(self, place: tuple[KeyT, ItemT]) -> bool:
        return self._newest.get(place[0]) is place

    def _add(self, told: int, places: list[tuple[KeyT, ItemT]]) -> None:
        if not places:
            return
        while len(self._levels) <= told:
            self._levels.append(deque())
        self._levels[told] += places
        self._places += len(places)
