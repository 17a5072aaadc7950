"""The file in a run's directory with its time, and the estimate for the best machine alone."""

import contextlib
from pathlib import Path
from typing import Final

from greedw_daemon.cluster.state_files import write_file
from greedw_p2p.cluster.log.history import RunTimes
from greedw_p2p.errors import MalformedMessageError, StateDirError
from greedw_p2p.record import pack, unpack

_FILE: Final = "times"


def write_times(directory: Path, times: RunTimes) -> None:
    """Store the times, if the disk allows it."""
    with contextlib.suppress(StateDirError):
        write_file(directory / _FILE, pack(times))


def read_times(directory: Path) -> RunTimes | None:
    """Return the stored times, if any."""
    try:
        return unpack((directory / _FILE).read_bytes(), RunTimes)
    except (OSError, MalformedMessageError):
        return None
