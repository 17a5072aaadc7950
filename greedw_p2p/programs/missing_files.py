"""Detection of files that a program looks for but that are missing.

A program runs from a copy of its files. An empty ``glob`` or a false ``os.path.exists`` raises no
error, so without this check the program could silently train on less data than in its original
directory.
"""

import inspect
import os
import sys
import traceback
from collections.abc import Generator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Final

from greedw_p2p.programs.errors import format_names

_PATHS_MAX: Final = 100_000
"""Maximum recorded paths. A data set may open millions."""

_LEVELS_UP_MAX: Final = 2
"""Maximum ``..`` components in a path that is treated as relative to the program's directory."""

_IMPORTERS: Final = ("importlib", "pkg_resources", "pkgutil")

_active_watchers: Final[list["MissingFiles"]] = []


class MissingFiles:
    """Records the paths that a program accesses inside ``watching``."""

    def __init__(self, directory: Path, origin: str) -> None:
        """``directory`` holds the copy. ``origin`` is the original directory, or empty."""
        self._directory, self._origin = directory, origin
        self._accessed_paths: dict[str, bool] = {}
        """For each accessed path, whether it was listed as a directory."""

    @contextmanager
    def watching(self) -> Generator[None]:
        """Record the paths that are opened, listed or tested."""
        _install_audit_hook()
        stat = os.stat

        def recording_stat(path: Any, **options: Any) -> os.stat_result:  # noqa: ANN401
            self.record(path, is_listed=False)
            return stat(path, **options)

        # os.stat raises no audit event, so it is wrapped. shutil checks these sets for the features
        # that os.stat supports.
        for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            supported.add(recording_stat)
        os.stat = recording_stat
        _active_watchers.append(self)
        try:
            yield
        finally:
            _active_watchers.remove(self)
            os.stat = stat

    def record(self, path: object, *, is_listed: bool) -> None:
        """Record one path; descriptors are ignored."""
        if isinstance(path, str | bytes | os.PathLike) and len(self._accessed_paths) < _PATHS_MAX:
            name = os.fsdecode(path)  # pyright: ignore[reportUnknownArgumentType]
            self._accessed_paths[name] = is_listed or self._accessed_paths.get(name, False)

    def is_called_by_program(self) -> bool:
        """Return whether the current call comes from the program and not from an import.

        Imports and package metadata lookups list every directory in ``sys.path``.
        """
        for frame, _ in traceback.walk_stack(inspect.currentframe()):
            if frame.f_code.co_filename.startswith(f"{self._directory}{os.sep}"):
                return True
            if any(word in str(frame.f_globals.get("__name__")) for word in _IMPORTERS):
                break
        return False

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
        if "__pycache__" in relative or not os.path.lexists(original):
            return []
        if not os.path.lexists(copy):
            return [relative]
        if not is_listed or not os.access(original, os.R_OK) or not original.is_dir():
            return []
        names = sorted(path.name for path in original.iterdir() if path.suffix != ".py")
        lacking = [name for name in names if not os.path.lexists(copy / name)]
        visible = [name for name in lacking if not name.startswith((".", "__pycache__"))]
        return [Path(relative, name).as_posix() for name in visible]


@cache
def _install_audit_hook() -> None:
    sys.addaudithook(_audit_hook)  # cannot be removed


def _audit_hook(event: str, arguments: tuple[Any, ...]) -> None:
    if not _active_watchers:
        return
    if event == "open":
        if not arguments[2] & (os.O_WRONLY | os.O_RDWR):
            _active_watchers[-1].record(arguments[0], is_listed=False)
    elif event in {"os.listdir", "os.scandir"} and _active_watchers[-1].is_called_by_program():
        _active_watchers[-1].record(arguments[0] or os.curdir, is_listed=True)
