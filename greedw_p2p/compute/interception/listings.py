"""Presents a policy's directory entries as the result of ``os.listdir`` or ``os.scandir``."""

import os
from collections.abc import Iterable, Iterator
from typing import Any, Self

# ruff: noqa: ANN401


def name_of(entry: Any) -> Any:
    """Return the name of an item of either kind of listing."""
    return getattr(entry, "name", entry)


def as_listing(function: str, given: Any, entries: list[Any]) -> Any:
    """Return a function's result for the argument ``given``."""
    directory: Any = "" if isinstance(given, int) else os.fspath(given or os.curdir)
    encode: Any = os.fsencode if isinstance(directory, bytes) else os.fsdecode
    names = [encode(name_of(entry)) for entry in entries]
    if function == "os.listdir":
        return names
    paths = (os.path.join(directory, name) for name in names)
    return ListedEntries(
        entry if entry.path == path else _MovedEntry(entry, name, path)
        for entry, name, path in zip(entries, names, paths, strict=True)
    )


class _MovedEntry:
    """An entry of another directory, with its path in the directory that the script has listed."""

    def __init__(self, entry: object, name: object, path: object) -> None:
        self._entry, self.name, self.path = entry, name, path

    def __fspath__(self) -> object:
        return self.path

    def __getattr__(self, name: str) -> object:
        return getattr(self._entry, name)


class ListedEntries:
    """The result of ``os.scandir`` for given entries."""

    def __init__(self, entries: Iterable[Any]) -> None:
        self._entries: Iterator[os.DirEntry[Any]] = iter(list(entries))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> os.DirEntry[Any]:
        return next(self._entries)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End the iteration."""
        self._entries = iter(())
