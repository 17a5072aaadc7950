"""The rules for following a run, which are the same for all kinds of run.

A file or a pipe gets all earlier output, and a terminal only its end. One Ctrl-C detaches, and a
second one soon afterwards interrupts the script instead.
"""

import contextlib
import os
import signal
import sys
import time
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Final

from greedw_cli.console import print_stderr
from greedw_daemon.whole_runs.directories import size_of
from greedw_p2p.errors import Exit

_EARLIER_BYTES: Final = 2**16
"""Size of the earlier output that a terminal gets."""

_SECOND_CTRL_C_S: Final = 3.0
_DUPLICATE_S: Final = 0.05
"""A launcher such as ``timeout`` forwards the terminal's signal, so one Ctrl-C may arrive twice."""


class Follower(ABC):
    """One command's view of a run. Its methods raise DaemonError."""

    def __init__(self, run: str, *, uses_stdout: bool) -> None:
        """Without ``uses_stdout``, all output goes to standard error."""
        self._name: Final = run
        self._targets: Final = (sys.stdout if uses_stdout else sys.stderr).buffer, sys.stderr.buffer
        self._offsets = 0, 0
        """The bytes of each stream that are not to be copied."""

    @property
    def commands(self) -> str:
        """The commands for a run that this command no longer follows."""
        run = self._name
        return f"To see its output: greedw run --attach {run}. To end it: greedw stop {run}"

    def skip_earlier_output(self) -> bool:
        """On a terminal, begin near the end of the output. Return whether that omits any."""
        if os.isatty(1):
            self._skip_all_but(_EARLIER_BYTES)
        if any(self._offsets):
            self.note_omission()
        return any(self._offsets)

    def note_omission(self) -> None:
        """Tell the user how to get the output that this command skips."""
        print_stderr(
            "note: earlier output is not shown. To get all of it: "
            f"greedw run --attach {self._name} > FILE 2>&1"
        )

    def follow(self) -> int:
        """Copy the output until the run has ended, and return its exit code."""
        with contextlib.closing(self):
            while True:
                try:
                    return self._follow_to_end()
                except KeyboardInterrupt:
                    _ignore_duplicate()
                finally:
                    self._release_terminal()
                if _awaits_second_ctrl_c(self._ctrl_c_outcome()):
                    self._interrupt()
                    print_stderr("\nInterrupting the script.")
                elif not self._has_ended():
                    self._detach()
                    return Exit.INTERRUPTED

    @abstractmethod
    def close(self) -> None:
        """Close the files of the output."""

    def _skip_all_but(self, shown_bytes: int) -> None:
        out, err = (max(size_of(path) - shown_bytes, 0) for path in self._outputs())
        self._offsets = out, err

    def _ctrl_c_outcome(self) -> str:
        """Return the word that announces ``_detach``."""
        return "Detaching"

    @abstractmethod
    def _outputs(self) -> tuple[Path, Path]:
        """Return the files of the script's standard output and standard error."""

    @abstractmethod
    def _follow_to_end(self) -> int:
        """Copy the remaining output, and return the exit code. Ctrl-C may interrupt this."""

    @abstractmethod
    def _has_ended(self) -> bool:
        """Return whether ``_follow_to_end`` has nothing left to wait for."""

    @abstractmethod
    def _release_terminal(self) -> None:
        """Remove any status line, so that this process can write there."""

    @abstractmethod
    def _interrupt(self) -> None:
        """Send SIGINT to the script."""

    @abstractmethod
    def _detach(self) -> None:
        """Leave the run after a single Ctrl-C."""


def _awaits_second_ctrl_c(outcome: str) -> bool:
    """Announce the outcome of a single Ctrl-C, and return whether a second one follows in time."""
    try:
        with contextlib.suppress(OSError):  # the first one may have ended a reader, such as tee
            print_stderr(
                f"\n{outcome}. A second Ctrl-C within three seconds interrupts the script instead."
            )
        time.sleep(_SECOND_CTRL_C_S)
    except KeyboardInterrupt:
        _ignore_duplicate()
        return True
    return False


def _ignore_duplicate() -> None:
    """Let the second signal of one Ctrl-C pass."""
    handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
    time.sleep(_DUPLICATE_S)
    signal.signal(signal.SIGINT, handler)
