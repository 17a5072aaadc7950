"""The orders of rank 0 for the waiting ranks, and the files through which processes know them."""

import os
import posix
from enum import IntEnum
from pathlib import Path
from typing import Final

from greedw_p2p.record import Record

RANK_VARIABLES: Final = (
    "RANK",
    "LOCAL_RANK",
    "WORLD_SIZE",
    "LOCAL_WORLD_SIZE",
    "TORCHELASTIC_RUN_ID",
)
"""The variables by which a process recognizes that it is a rank."""

QUOTED_VARIABLE: Final = "|".join(f"[\"']{name}[\"']" for name in RANK_VARIABLES)
"""Matches one of these names in source code."""

COUNT_OPTION: Final = r"--(?:nproc.per.node|num.processes)"
"""Matches a launcher's option for its number of processes."""

LAUNCHER_MARK: Final = "ROLE_NAME=default"
"""One of torchrun's variables. Among those of a run, it means that the user has typed a launcher,
so that the script is a rank and no parent."""


class ScriptLaunches(Record, frozen=True):
    """The facts about a command that may start its own ranks.

    Attributes:
        lookups: each ``place_of`` a lookup of torchrun's variables on which a launch depends.
        is_optional: such a launch also depends on something else.
        preparation: each ``place_of`` a line between such a launch and its innermost condition.
        count_files: the files that compute a launcher's command with its number of processes.
        guarded: each ``place_of`` a launch that depends on ``lookups``.
        rank_lookups: each ``place_of`` a lookup of the rank that would fail without a launcher.
        only_spawns: a call of torchrun makes all ranks run the whole command.
        lookup_files: the files with ``lookups``, and with the conditions that use them.
    """

    lookups: tuple[str, ...] = ()
    is_optional: bool = False
    preparation: tuple[str, ...] = ()
    count_files: tuple[bytes, ...] = ()
    guarded: tuple[str, ...] = ()
    rank_lookups: tuple[str, ...] = ()
    only_spawns: bool = False
    lookup_files: tuple[bytes, ...] = ()


class LaunchOrder(IntEnum):
    """The next action of the ranks above 0. Only LAUNCH is followed by another one."""

    LAUNCH = 0
    """Receive a launch, and run one of its processes."""

    RUN_AS_RANK = 1
    """Run the command as under torchrun."""

    RUN_AS_PARENT = 2
    """Run the command as a parent, because its processes are forked."""

    EXIT = 3


class LaunchFiles:
    """The state of the launches in a rank's scratch directory. Methods raise OSError.

    Attributes:
        current: a directory that exists during a launch.
        trained: a file that exists once a launched process has used a collective.
        misled: a file that exists once a lookup of torchrun's variables has found nothing.
        restart: a file that asks the supervisor to start the command again, as a rank.
        undo_log: the changes to files before the first order. Copies have it as their prefix.
    """

    def __init__(self, scratch: Path) -> None:
        self.current: Final = scratch / "launch"
        self.trained: Final = scratch / "launch-trained"
        self.misled: Final = scratch / "launch-misled"
        self.restart: Final = scratch / "launch-restart"
        self.undo_log: Final = scratch.resolve() / "launch-undo"
        self._orders = scratch / "launch-orders"

    def orders(self) -> bytes:
        """Return the orders so far."""
        return self._orders.read_bytes() if self.has_orders() else b""

    def has_orders(self) -> bool:
        """Return whether there is an order, without opening a file."""
        return posix.access(self._orders, os.F_OK)

    def add(self, order: LaunchOrder) -> None:
        """Record an order."""
        with self._orders.open("ab") as file:
            file.write(bytes([order]))

    def is_misled(self) -> bool:
        """Return whether the command has missed torchrun's variables, and has launched nothing."""
        return posix.access(self.misled, os.F_OK) and not self.orders()

    def is_waiting(self) -> bool:
        """Return whether the other ranks wait for a further order."""
        return all(order == LaunchOrder.LAUNCH for order in self.orders())


def place_of(path: str, line: int) -> str:
    """Return a name for a line of code that is the same on all machines."""
    return f"{os.sep.join(os.path.normpath(path).split(os.sep)[-2:])}:{line}"
