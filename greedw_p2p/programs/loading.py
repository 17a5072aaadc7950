"""Opens a job's main file, which is a program's source or the description of a script."""

import os
from functools import lru_cache
from pathlib import Path

from greedw_p2p.programs.launch import LaunchSettings
from greedw_p2p.programs.program import Program
from greedw_p2p.programs.settings import SCRIPT_FILE


def open_program(path: Path, launch: LaunchSettings | None = None, seed: int = 0) -> Program:
    """Import a program, or run a script up to its first step. See ``Program`` for the arguments."""
    if path.name != SCRIPT_FILE:
        return Program(path, launch, seed)
    from greedw_p2p.programs.scripts.member import ScriptProgram  # noqa: PLC0415 - imports PyTorch

    return ScriptProgram(path, launch, seed)


@lru_cache(maxsize=1)
def load(path: str) -> Program:
    """Return the program in a file with its data loaded. The last result is cached."""
    program = open_program(Path(os.path.abspath(path)))
    program.read_data()
    return program
