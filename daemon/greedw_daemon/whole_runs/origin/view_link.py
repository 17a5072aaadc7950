"""Makes ``greedw-runs/RUN`` a link to a running attempt's view.

The daemon runs this module as a process, because the project's disk or lock may block. Only an
attempt that has started gets a link, and its delivery removes that link under the same lock.
"""

import asyncio
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.system.lazy_imports import defer_imports

if __name__ == "__main__":
    defer_imports()

from greedw_daemon.cluster.state_files import write_file
from greedw_daemon.whole_runs.directories import SentFiles, read_command
from greedw_daemon.whole_runs.origin.staging import StagingArea, locked_project
from greedw_p2p.cluster.whole_runs.records import Submission

_MODULE: Final = "greedw_daemon.whole_runs.origin.view_link"
_LINK_S: Final = 600.0
"""Another run's delivery may hold the project's lock for minutes."""


async def link_view(files: SentFiles, submission: Submission) -> None:
    """Create the link, unless that has been tried; raises OSError and GreedwError."""
    if files.link.exists():
        return
    command = await asyncio.to_thread(read_command, files.state_dir, submission)
    # A system service cannot write to the project, and an attached command of release 0.7.0 would
    # take the link for its delivery.
    if command.user != os.geteuid() or not command.typed:
        await asyncio.to_thread(write_file, files.link, b"")
        return
    arguments = files.state_dir.absolute(), files.run, str(files.number), command.project
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", _MODULE, *arguments),
        stdin=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.DEVNULL,
    )
    try:
        await asyncio.wait_for(process.wait(), _LINK_S)
    finally:
        with suppress(ProcessLookupError):
            process.kill()


def main(state_dir: str, run: str, number: str, project: str) -> None:
    """Create the link of one attempt, and record the outcome."""
    files, link = SentFiles(Path(state_dir), run, int(number)), b""
    with suppress(OSError), locked_project(project, is_shared=True):
        if files.receipt.exists():
            return
        area = StagingArea(project, files.name_in_project(), files.activity)
        area.link(files.view)
        link = bytes(area.path)
    write_file(files.link, link)


if __name__ == "__main__":
    main(*sys.argv[1:])
