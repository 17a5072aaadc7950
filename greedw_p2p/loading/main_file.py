"""Opens a job's main file, which is a program's source or the description of a script."""

import os
from functools import cache, lru_cache
from pathlib import Path

from greedw_p2p.compute.programs.function_program import FunctionProgram
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.shipping.launch import LaunchSettings
from greedw_p2p.description.program_settings import SCRIPT_FILE


def open_program(path: Path, launch: LaunchSettings | None = None, seed: int = 0) -> Program:
    """Import a program, or run a script up to its first step. See ``Program`` for the arguments."""
    return _open_script(path) if path.name == SCRIPT_FILE else FunctionProgram(path, launch, seed)


@cache
def _open_script(path: Path) -> Program:
    """Run a script. A process can do so only once, because the script never ends."""
    from greedw_p2p.scripts.member.program import ScriptProgram  # noqa: PLC0415 - imports PyTorch

    return ScriptProgram(path)


@lru_cache(maxsize=1)
def load(path: str) -> Program:
    """Return the program in a file with its data loaded. The last result is cached."""
    program = open_program(Path(os.path.abspath(path)))
    program.read_data()
    return program
