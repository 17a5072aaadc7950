"""The start and the end of a script's process under ``greedw check``."""

import contextlib
import os
import tempfile
from pathlib import Path
from typing import NoReturn

import psutil

from greedw_cli.scripts.check_result import CheckResult
from greedw_cli.scripts.execution import CommandExecution
from greedw_daemon.worker.process.script_isolation import make_writes_private
from greedw_p2p.compute.interception.caches import private_hub_login
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.project_files import marked_project
from greedw_p2p.errors import Exit


def keep_files_unchanged(execution: CommandExecution, script: str) -> None:
    """Discard this process's writes at its end, as a member's; raises GreedwError."""
    places = Path.cwd(), Path(script).parent
    projects = [str(marked_project(place) or place) for place in places]
    state_dir = execution.path.parents[2]
    if not make_writes_private(projects, [str(state_dir)], execution.path):
        raise ProgramError(
            "this machine has no Landlock, so the check could change the script's files",
            hint="use Linux 5.13 or newer, with Landlock enabled and allowed in containers",
        )
    os.environ.update(private_hub_login(os.environ, tempfile.gettempdir()))


def end_check(run: Path, result: CheckResult) -> NoReturn:
    """Store the result, and exit without the script's handlers, which might save or upload."""
    code = Exit.FAILED
    try:
        result.write(run)
        code = Exit.DONE
        for child in psutil.Process().children(recursive=True):
            with contextlib.suppress(psutil.Error):
                # The process that deletes the private files has its own session.
                if os.getsid(child.pid) == os.getsid(0):
                    child.kill()
    finally:
        os._exit(code)
