"""Logs what a Python process writes outside a run's project, in Python 3.8 and later.

An entry of the log is S for the project's own code or L for a library, the file's size before the
call or -1, a space, the path and a null byte. The letter is R if the process reads a file that it
has replaced. All processes of a command share the log.
"""

from __future__ import annotations

import os
import posix  # the other hooks must not see this one's calls
import sys
from contextlib import suppress

TYPE_CHECKING = False  # importing typing would slow the start of each process
if TYPE_CHECKING:
    from typing import Any

_STANDARD = os.path.dirname(os.__file__), "<frozen "
_OWN_PACKAGES = frozenset({"greedw_cli", "greedw_daemon", "greedw_p2p", __name__})
_CREATING = frozenset({"os.mkdir", "sqlite3.connect"})
_WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT


class _WriteLog:
    def __init__(self, path: str, root: str, home: str, project: str, *skipped: str) -> None:
        self._path = path
        self._root = root
        self._home = home
        self._project = project
        self._skipped = skipped
        self._known: set[str] = set()
        self._unread: set[str] = set()

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        # A descriptor is no path, and the script's own call reports any other problem.
        try:
            if event in _CREATING:
                self._add_write(arguments[0], replaces=False)
            elif event == "open" and arguments[2] & _WRITING:
                self._add_write(arguments[0], replaces=bool(arguments[2] & os.O_TRUNC))
            elif event == "os.rename":
                self._add_write(arguments[1], replaces=True)
            elif event == "open" and self._unread:
                self._add_read(os.path.abspath(os.fsdecode(arguments[0])))
        except (OSError, TypeError, ValueError):
            return

    def _add_write(self, given: str | bytes, *, replaces: bool) -> None:
        path = os.path.abspath(os.fsdecode(given))
        is_in_home = path.startswith(self._home) and not path.startswith(self._project)
        if (is_in_home or not path.startswith(self._skipped)) and path not in self._known:
            self._known.add(path)
            self._write(b"S" if self._is_by_script() else b"L", path)
        if replaces and path in self._known:
            self._unread.add(path)

    def _add_read(self, path: str) -> None:
        if path in self._unread:
            self._unread.remove(path)
            self._write(b"R", path)

    def _write(self, kind: bytes, path: str) -> None:
        nbytes = -1
        with suppress(OSError):
            nbytes = posix.stat(path).st_size
        descriptor = posix.open(self._path, os.O_WRONLY | os.O_APPEND)
        try:
            os.write(descriptor, b"%b%d %b\0" % (kind, nbytes, os.fsencode(path)))
        finally:
            os.close(descriptor)

    def _is_by_script(self) -> bool:
        """Judge the nearest caller outside the standard library and greedw."""
        frame = sys._getframe().f_back  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
        while frame is not None:
            file, module = frame.f_code.co_filename, str(frame.f_globals.get("__name__"))
            is_standard = file.startswith(_STANDARD) and "-packages/" not in file
            if not is_standard and module.partition(".")[0] not in _OWN_PACKAGES:
                return module == "__main__" or file.startswith(self._root)
            frame = frame.f_back
        return False


def install() -> None:
    """Begin to log, given the variable of ``write_log``."""
    sys.addaudithook(_WriteLog(*os.environ["_GREEDW_WRITE_LOG"].split("\n")).on_event)
