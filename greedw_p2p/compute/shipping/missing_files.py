"""Detection of files that a program looks for but that are missing.

A program runs from a copy of its files. An empty ``glob`` or a false ``os.path.exists`` raises no
error, so without this check the program could silently train on less data than in its original
directory.
"""

import os
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from greedw_p2p.compute.interception import interceptor
from greedw_p2p.compute.interception.libraries import SHARED_MEMORY_FILES
from greedw_p2p.compute.interception.policy import PathArgument, Use
from greedw_p2p.compute.interception.watcher import PathWatcher
from greedw_p2p.compute.program_errors import format_names
from greedw_p2p.compute.shipping.file_access import PathUser, path_user

_PATHS_MAX: Final = 100_000
"""Maximum recorded paths. A data set may open millions."""

_LEVELS_UP_MAX: Final = 2
"""Maximum ``..`` components in a path that is treated as relative to the program's directory."""


class MissingFiles:
    """Records the paths that a program accesses inside ``watching``."""

    def __init__(self, directory: Path, origin: str, started_s: int = 0) -> None:
        """``directory`` holds the copy. ``origin`` is the original directory, or empty.

        A script has been running there since ``started_s``, so newer files are its own output.
        """
        self._started_s = started_s
        self._directory, self._origin = directory, origin
        self._accessed_paths: dict[str, bool] = {}
        """For each accessed path, whether it was listed as a directory."""

    @contextmanager
    def watching(self) -> Generator[None]:
        """Record the paths that are opened, listed or tested."""
        watcher = PathWatcher(self._record)
        interceptor.add(watcher)
        try:
            yield
        finally:
            interceptor.remove(watcher)

    def _record(self, argument: PathArgument) -> None:
        name, use = argument.path, argument.use
        if use is Use.UPDATE or len(self._accessed_paths) >= _PATHS_MAX:
            return
        if use is not Use.LIST:
            self._accessed_paths.setdefault(name, False)
        elif path_user((f"{self._directory}{os.sep}",)) is PathUser.PROGRAM:
            self._accessed_paths[name] = True

    def describe_unsent(self) -> str:
        """Describe accessed files that exist only in the original directory; empty if none."""
        unsent: dict[str, None] = {}
        for name, is_listed in tuple(self._accessed_paths.items()) if self._origin else ():
            relative = os.path.relpath(os.path.join(self._directory, name), self._directory)
            if relative.split(os.sep).count(os.pardir) <= _LEVELS_UP_MAX:
                unsent |= dict.fromkeys(self._unsent_paths(relative, is_listed=is_listed))
        if not unsent:
            return ""
        return (
            "the program runs from a copy of its files, and looks for "
            f"{format_names(list(unsent))}, "
            "which the copy lacks. --with sends files of the program's directory; put other data "
            "on every machine, and read it by its absolute path"
        )

    def describe_missing_directories(self) -> str:
        """Describe the missing directories that the program tried to list; empty if none."""
        listed = [name for name, is_listed in self._accessed_paths.items() if is_listed]
        found = [name for name in listed if not os.path.lexists(self._directory / name)]
        return f"this machine has no directory {format_names(found)}" if found else ""

    def _unsent_paths(self, relative: str, *, is_listed: bool) -> list[str]:
        copy, original = self._directory / relative, Path(self._origin, relative)
        is_generated = "__pycache__" in relative or relative.endswith(SHARED_MEMORY_FILES)
        if is_generated or not os.path.lexists(original):
            return []
        if not os.path.lexists(copy):
            return [] if self._is_output(original) else [relative]
        if not is_listed or not os.access(original, os.R_OK) or not original.is_dir():
            return []
        names = sorted(path.name for path in original.iterdir() if path.suffix != ".py")
        lacking = [name for name in names if not os.path.lexists(copy / name)]
        visible = [name for name in lacking if not name.startswith((".", "__pycache__"))]
        inputs = [name for name in visible if not self._is_output(original / name)]
        return [Path(relative, name).as_posix() for name in inputs]

    def _is_output(self, original: Path) -> bool:
        try:
            return 0 < self._started_s <= original.lstat().st_mtime
        except OSError:  # the script has just deleted it
            return True
