"""Gossip dissemination: piggybacked updates, each transmitted a bounded number of times.

Source: A. Das, I. Gupta, A. Motivala, "SWIM", DSN 2002. If each of n nodes retransmits an update
O(log n) times, it reaches every node with high probability. Updates with the fewest transmissions
are sent first.
"""

from collections import deque
from typing import Generic, TypeVar

RETRANSMIT_FACTOR = 3
"""SWIM's lambda: the number of transmissions of an item per doubling of the cluster size."""

RETRANSMITS_MAX = 12
"""Maximum number of times that a node transmits an item.

If every node transmits an item 12 times, a given node misses it with probability e⁻¹². With 200
nodes, the maximum, about one item in a thousand fails to reach all of them.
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

        self._entry_count = 0

    def __len__(self) -> int:
        return len(self._newest)

    def put(self, key: KeyT, item: ItemT) -> None:
        """Queue an item, replacing any item queued under the same key."""
        entry = self._newest[key] = key, item
        self._add(0, [entry])
        if self._entry_count >= STALE_MAX + 2 * len(self._newest):
            # Compact, so that stale entries do not accumulate while ``take`` is not called.
            self._levels = [deque(filter(self._is_newest, level)) for level in self._levels]
            self._entry_count = len(self._newest)

    def drop(self, key: KeyT) -> None:
        """Stop transmitting the item queued under ``key``."""
        self._newest.pop(key, None)

    def take(self, count: int, group_size: int) -> tuple[ItemT, ...]:
        """Return up to ``count`` items for one message in a cluster of ``group_size`` nodes.

        The least transmitted items come first; ties go to the item that has waited longest.
        """
        limit = min(RETRANSMIT_FACTOR * max(1, group_size.bit_length()), RETRANSMITS_MAX)
        taken: list[ItemT] = []
        transmitted: list[tuple[int, list[tuple[KeyT, ItemT]]]] = []
        for transmissions, level in enumerate(self._levels):
            if len(taken) == count:
                break
            if not level:
                continue
            entries = self._take_level(transmissions, count - len(taken))
            taken += [item for _, item in entries]
            transmitted.append((transmissions + 1, entries))
        for transmissions, entries in transmitted:
            if transmissions < limit:
                self._add(transmissions, entries)
            else:
                for key, _ in entries:
                    del self._newest[key]
        return tuple(taken)

    def _take_level(self, transmissions: int, count: int) -> list[tuple[KeyT, ItemT]]:
        """Remove and return up to ``count`` current entries from the front of a level."""
        level, newest = self._levels[transmissions], self._newest
        taken: list[tuple[KeyT, ItemT]] = []
        before = len(level)
        while level and len(taken) < count:
            entries = [level.popleft() for _ in range(min(count - len(taken), len(level)))]
            taken += [entry for entry in entries if newest.get(entry[0]) is entry]
        self._entry_count -= before - len(level)
        return taken

    def _is_newest(self, entry: tuple[KeyT, ItemT]) -> bool:
        return self._newest.get(entry[0]) is entry

    def _add(self, transmissions: int, entries: list[tuple[KeyT, ItemT]]) -> None:
        if not entries:
            return
        while len(self._levels) <= transmissions:
            self._levels.append(deque())
        self._levels[transmissions] += entries
        self._entry_count += len(entries)
