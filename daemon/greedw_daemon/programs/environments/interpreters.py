"""Checks whether the daemon can start workers with the interpreter of another environment."""

import asyncio
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from greedw_daemon.system.terminal_text import plain
from greedw_daemon.worker.hosting.process import ProcessExit, greedw_install_command
from greedw_p2p.ids import JobId

_PRINT_BUILD: Final = (
    "from greedw_daemon.upgrading.installation import installed_build\n"
    "print('\\nbuild:', installed_build())"
)
_TIMEOUT_S: Final = 60.0


def is_own_interpreter(python: str) -> bool:
    """Return whether a path names this process's interpreter, in the same environment."""
    given, own = Path(python), Path(sys.executable)
    try:
        # The interpreters of different virtual environments are links to one file.
        return given.samefile(own) and given.parent.samefile(own.parent)
    except OSError:
        return False


async def interpreter_problem(python: str, build: str) -> str:
    """Return why an interpreter cannot run a build of greedw, to follow its path; or ""."""
    return await asyncio.to_thread(_probe, python, build)


async def upgrade_obstacle(interpreters: Mapping[JobId, str], build: str) -> str:
    """Return why a job would lose its environment if the daemon restarted with a build; or ""."""
    for job, python in interpreters.items():
        if problem := await interpreter_problem(python, build):
            return f"job {job} runs with {python}, which {problem}"
    return ""


def _probe(python: str, build: str) -> str:
    try:
        process = subprocess.run(  # noqa: S603 - interpreter from a local command or the settings
            [python, "-P", "-c", _PRINT_BUILD],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_TIMEOUT_S,
            check=False,
        )
    except OSError as error:
        return (
            f"greedwd cannot start ({error.strerror}; restore that environment, or let the "
            "daemon's user read it)"
        )
    except subprocess.TimeoutExpired:
        return f"has not started within {_TIMEOUT_S:.0f} s"
    remedy = f"to install it: {greedw_install_command(python)}"
    found = re.search(r"(?m)^build: (.+)$", process.stdout.decode(errors="replace"))
    if found is None:
        last_line = process.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        cause = plain(last_line) or f"it {ProcessExit(process.returncode, '')}"
        return f"cannot import greedw ({cause}; {remedy})"
    return "" if found[1] == build else f"has greedw {found[1]} instead of {build} ({remedy})"
