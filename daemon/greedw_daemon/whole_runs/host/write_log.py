"""The host's side of ``startup/greedw_write_log.py``, which shows a command's outside writes.

The log lacks the writes of native code. All functions block, and raise OSError.
"""

import os
from typing import Final, NamedTuple

from greedw_daemon.store.project_copies import excess_in
from greedw_daemon.whole_runs.directories import HostedFiles
from greedw_daemon.whole_runs.path_lists import WholeCommand
from greedw_p2p.limits import PATH_BYTES_MAX, PATH_DEPTH_MAX

_FILE: Final = "writes"
_BY_SCRIPT: Final = b"S"
_READ_BACK: Final = b"R"


class LoggedWrites(NamedTuple):
    """The files and directories that a command's Python has written.

    Attributes:
        sizes: the size of each path before the first write; None for a new one.
        by_script: those that the project's own code has written.
        read_back: the files that a process has replaced, and then read.
    """

    sizes: dict[str, int | None]
    by_script: set[str]
    read_back: set[str]


def create_write_log(files: HostedFiles, root: str, command: WholeCommand) -> dict[str, str]:
    """Create an attempt's log, and return the variable that makes Python write to it.

    It covers the copy's home directory without the project, and all outside the state directory.
    """
    (files.path / _FILE).touch()
    files.parallel_writes.mkdir(exist_ok=True)
    home, project = (f"{root}{os.fsdecode(one)}/" for one in (command.home, command.project))
    fields = str(files.path / _FILE), root, home, project, f"{files.state_dir}/"
    return {"_GREEDW_WRITE_LOG": "\n".join(fields)}


def read_write_log(files: HostedFiles) -> LoggedWrites:
    """Return the entries so far. The command's processes can write anything to the log.

    One path stands for all that exceed the limits below one directory, because resolving each level
    of a deep tree takes cubic time.
    """
    writes = LoggedWrites({}, set(), set())
    excessive = set[bytes]()
    log = files.path / _FILE
    for entry in log.read_bytes().split(b"\0")[:-1] if log.exists() else ():
        size, _, encoded = entry[1:].partition(b" ")
        if excess_in(encoded):
            top = b"/".join(encoded[:PATH_BYTES_MAX].split(b"/")[: PATH_DEPTH_MAX + 1])
            if top in excessive:
                continue
            excessive.add(top)
        path = os.fsdecode(encoded)
        writes.sizes.setdefault(path, int(size) if size.isdigit() else None)
        if entry.startswith(_BY_SCRIPT):
            writes.by_script.add(path)
        elif entry.startswith(_READ_BACK) and size.isdigit():
            writes.read_back.add(path)
    return writes
