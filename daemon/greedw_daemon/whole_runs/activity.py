"""A process's current work, in a file that other processes read."""

import time
from contextlib import suppress
from pathlib import Path
from typing import Final

_BYTES: Final = 512
_INTERVAL_S: Final = 1.0


class ActivityFile:
    """One line of text. Failures are ignored, because it only serves the display."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._next_s: float | None = None

    def read(self) -> str:
        """Return the text; empty if there is none."""
        with suppress(OSError):
            return self._path.read_bytes().decode(errors="replace").strip()
        return ""

    def report(self, text: str) -> None:
        """Overwrite the text in place, which also works on a full disk."""
        self._next_s = time.monotonic() + _INTERVAL_S if text else None
        content = text.encode(errors="replace")[:_BYTES].ljust(_BYTES)
        with suppress(OSError):
            self._path.touch()
            with self._path.open("r+b") as file:
                file.write(content)

    def is_due(self) -> bool:
        """Return whether ``progress`` would report. Work that ends at once is never due."""
        if self._next_s is None:
            self._next_s = time.monotonic() + _INTERVAL_S
        return time.monotonic() >= self._next_s

    def progress(self, text: str) -> None:
        """Like ``report``, but at intervals."""
        if self.is_due():
            self.report(text)

    def count(self, text: str, done: int, total: int) -> None:
        """Report the progress through some files."""
        if self.is_due():
            self.report(f"{text}: {done:,} of {total:,} files")
