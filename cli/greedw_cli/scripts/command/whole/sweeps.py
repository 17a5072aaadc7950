"""A *sweep* is a series of runs of one script. Its submissions print each note only once."""

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final

from greedw_cli.console import print_stderr
from greedw_daemon.whole_runs.directories import (
    sent_record_path,
)

_BEFORE_TARGET: Final = frozenset({"-m", "make"})
_NOTES_FILE: Final = "printed"


def task_of(scripts: Sequence[bytes], words: Sequence[str]) -> bytes:
    """Return a value that the runs of a sweep share."""
    targets = [word for before, word in pairwise(words) if before in _BEFORE_TARGET]
    program = scripts or map(os.fsencode, (*words[:1], *targets[:1]))
    return b"\0".join(program)


class SweepNotes:
    """Prints the lines of a submission that its sweep has not printed yet."""

    def __init__(self, state_dir: Path, previous_runs: Iterable[str]) -> None:
        """Continue with the lines of the first of some runs that has stored its own."""
        self._state_dir = state_dir
        self._printed = set[str]()
        for run in previous_runs:
            with suppress(OSError, ValueError):  # its command may still be waiting for a host
                self._printed.update(self._path(run).read_text().splitlines())
                break

    def show(self, line: str, key: str = "") -> bool:
        """Print a line unless it or its ``key`` is known, and return whether it was new."""
        key = ascii(key or line)
        if key in self._printed:
            return False
        self._printed.add(key)
        print_stderr(line)
        return True

    def store(self, run: str) -> None:
        """Leave the printed lines to the next submission, which otherwise only repeats them."""
        with suppress(OSError):
            self._path(run).write_text("\n".join(sorted(self._printed)))

    def _path(self, run: str) -> Path:
        return sent_record_path(self._state_dir, run).with_name(_NOTES_FILE)
