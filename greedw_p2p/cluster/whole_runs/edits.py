"""Shortens a repeated message to its difference from the previous one.

Origins and hosts repeat their whole state to each other. If each submission sent the whole queue,
the bytes of a sweep would be quadratic in its runs.

Rules:

1. An edit has only the items that are new in each list, and the ranges that rebuild the list.
2. The receiver checks the result against the edit's digest. After any difference, it asks for
   complete messages, so a lost message cannot leave a wrong state.
"""

from collections.abc import Sequence
from typing import Any, TypeVar

from msgspec.structs import asdict, replace

from greedw_p2p.cluster.whole_runs.records import (
    ATTEMPTS_MAX,
    HostProgress,
    HostReport,
    ListEdit,
    RunOrders,
)
from greedw_p2p.ids import ContentDigest
from greedw_p2p.record import digest

StateMessage = RunOrders | HostReport | HostProgress
_MessageT = TypeVar("_MessageT", bound=StateMessage)
_Ranges = tuple[tuple[int, int], ...]


def as_edit(previous: _MessageT, message: _MessageT) -> _MessageT:
    """Return a complete message as an edit of the previous one."""
    old_lists = _lists_of(previous)
    changes = {name: _changes(old_lists[name], new) for name, new in _lists_of(message).items()}
    added = {name: items for name, (items, _) in changes.items()}
    edit = ListEdit(tuple(ranges for _, ranges in changes.values()), ContentDigest(digest(message)))
    return replace(message, **added, edit=edit)


def completed(previous: _MessageT | None, message: _MessageT) -> _MessageT | None:
    """Return the complete form of a received message; None if it edits an unknown one."""
    if (edit := message.edit) is None:
        return message
    added = _lists_of(message)
    if previous is None or len(edit.ranges) != len(added):
        return None
    lists: dict[str, tuple[Any, ...]] = {}
    for (name, old), ranges in zip(_lists_of(previous).items(), edit.ranges, strict=True):
        if sum(count for _, count in ranges) > 2 * ATTEMPTS_MAX:
            return None
        items = old + added[name]
        lists[name] = tuple(one for start, count in ranges for one in items[start : start + count])
    result = replace(message, **lists, edit=None)
    return result if digest(result) == edit.digest else None


def _lists_of(message: StateMessage) -> dict[str, tuple[Any, ...]]:
    return {name: value for name, value in asdict(message).items() if type(value) is tuple}


def _changes(old: Sequence[Any], new: Sequence[Any]) -> tuple[tuple[Any, ...], _Ranges]:
    """Return the added items, and the ranges of the old and the added ones that give ``new``."""
    # Most changes are near the end, and comparing identical items is faster than hashing them.
    pairs = enumerate(zip(old, new, strict=False))
    differences = (index for index, (one, other) in pairs if one is not other and one != other)
    same = next(differences, min(len(old), len(new)))
    positions = {item: index for index, item in enumerate(old[same:], same)}
    added: list[Any] = []
    ranges = [(0, same)] if same else []
    for item in new[same:]:
        position = positions.get(item)
        if position is None:
            position = len(old) + len(added)
            added.append(item)
        if ranges and sum(ranges[-1]) == position:
            ranges[-1] = ranges[-1][0], ranges[-1][1] + 1
        else:
            ranges.append((position, 1))
    return tuple(added), tuple(ranges)
