"""Keeps an overlay from copying a large data set that a script reads with ``numpy.memmap``.

That class opens a file for writing by default. If a script names no mode, a large protected file is
mapped read-only instead, and each write to it fails. A copy-on-write map would accept writes, but
hide them from other maps, readers and processes.
"""

import os
import posix
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.interception.overlay import READ_ONLY_MAP, Overlay, RestartOverlay
from greedw_p2p.limits import MIB

# ruff: noqa: ANN401

COPIED_BYTES_MAX: Final = 256 * MIB
"""A smaller file is copied within seconds, and stays writable."""


@cache
def wrap_memmap(active_overlay: Callable[[], Overlay | None], numpy: Any) -> None:
    """Change ``numpy.memmap`` for the times at which an overlay is active."""
    create, assign = numpy.memmap.__new__, numpy.memmap.__setitem__
    read_only = set[str]()

    def create_map(kind: type, filename: Any, *args: Any, **options: Any) -> Any:
        overlay = active_overlay()
        has_mode = len(args) > 1 or "mode" in options
        if overlay and not has_mode and (path := _large_protected_file(overlay, filename)):
            with suppress(ValueError):  # the shape may extend the file
                array = create(kind, filename, *args, **options, mode="r")
                overlay.forbid_changes(path)
                read_only.add(str(array.filename))
                return array
        return create(kind, filename, *args, **options)

    def assign_items(array: Any, key: object, value: object) -> None:
        if not array.flags.writeable and str(array.filename) in read_only:
            raise ValueError(f"{array.filename}: {READ_ONLY_MAP}")
        assign(array, key, value)

    patches.replace(numpy.memmap, "__new__", staticmethod(create_map))
    patches.replace(numpy.memmap, "__setitem__", assign_items)


def _large_protected_file(overlay: Overlay, filename: Any) -> str:
    """Return the resolved path of a large file that the overlay would copy, or else ""."""
    if isinstance(overlay, RestartOverlay):  # it updates the real file
        return ""
    try:
        path = overlay.resolve(os.fsdecode(filename))
        visible, real = os.stat(filename), posix.stat(path)
    except (OSError, TypeError):  # a private file, or a file object
        return ""
    is_real = os.path.samestat(visible, real)
    return path if is_real and real.st_size > COPIED_BYTES_MAX and overlay.protects(path) else ""
