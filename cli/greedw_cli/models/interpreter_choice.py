"""Chooses the interpreter for a trained program, whose packages this command may lack."""

import asyncio
import os
import sys
from contextlib import suppress
from pathlib import Path

from greedw_cli.console import print_stderr
from greedw_daemon.checkpoints.own_weights import OwnWeightFiles
from greedw_daemon.configuration.settings import collect_raw_settings, read_settings
from greedw_daemon.programs.environments.interpreters import interpreter_problem, is_own_interpreter
from greedw_daemon.programs.files import DIRECTORY, ENVIRONMENT_LINK, ProgramFiles
from greedw_daemon.upgrading.installation import installed_build
from greedw_p2p.compute.program_errors import base_interpreter
from greedw_p2p.ids import ContentDigest


def training_interpreter(state_dir: Path, job: str, digest: str, *, is_stored: bool) -> str:
    """Return the interpreter that has trained a job here; empty for that of the settings.

    Another user's directory must not supply the interpreter of this user's process. Under root, a
    program that ``is_stored`` runs as that user, but the check of an interpreter would not.
    """
    link = state_dir / DIRECTORY / digest / ENVIRONMENT_LINK
    with suppress(OSError):
        is_owner = state_dir.stat().st_uid == os.geteuid()
        if (is_owner or (is_stored and os.geteuid() == 0)) and link.exists():
            return os.readlink(link)
        python = _recorded_interpreter(state_dir, job, digest) if is_owner else ""
        if python and _replaces_default(state_dir, python, is_stored=is_stored):
            problem = asyncio.run(interpreter_problem(python, installed_build()))
            if not problem:
                return python
            print_stderr(f"note: this command cannot use the training's {python}, which {problem}")
    return ""


def _recorded_interpreter(state_dir: Path, job: str, digest: str) -> str:
    weights = OwnWeightFiles(state_dir, job).read()
    if weights is not None and os.path.exists(weights.interpreter):
        return os.fsdecode(weights.interpreter)
    files = ProgramFiles(state_dir, "", lambda: False)
    python = digest and files.interpreter_of(ContentDigest(bytes.fromhex(digest)))
    return python if os.path.exists(python) else ""


def _replaces_default(state_dir: Path, python: str, *, is_stored: bool) -> bool:
    """The ``python`` setting and a file on the command line keep their base environment."""
    if is_own_interpreter(python):
        return False
    settings = read_settings(collect_raw_settings({"state-dir": str(state_dir)}))
    required = settings.worker_resources.python or ("" if is_stored else sys.executable)
    return not required or Path(base_interpreter(python)).parent == Path(required).parent
