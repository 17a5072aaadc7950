"""The functions that a notebook's script calls. Stored runs depend on their names."""

import importlib
import os
import re
import shlex
import shutil
import subprocess
import sys
import traceback
from collections.abc import Callable, Mapping
from pathlib import Path
from types import TracebackType
from typing import Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.notebook_cells import cell_at

FIELD: Final = re.compile(
    r"(?P<escape>\$\$|\{\{|\}\})|\{(?P<expression>[^{}]+)\}"
    r"|\$(?P<name>[A-Za-z_]\w*(\.\w+)*)(?=([^']*'[^']*')*[^']*$)"
)
"""A part of a magic's argument that IPython replaces. ``$name`` stays within single quotes."""


def start(script: str) -> None:
    """Enter the notebook's directory, as Jupyter does, and add the cells to tracebacks."""
    os.chdir(os.path.dirname(os.path.abspath(script)))
    os.environ.setdefault("MPLBACKEND", "Agg")  # show() would wait until its window is closed
    show = sys.excepthook

    def show_with_cells(
        kind: type[BaseException], error: BaseException, frames: TracebackType | None
    ) -> None:
        places = ((frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(frames))
        for file, line in dict.fromkeys(places):
            if cell := cell_at(file, line):
                error.add_note(f"  line {line} is in {cell}")
        show(kind, error, frames)

    patches.replace(sys, "excepthook", show_with_cells)


def expand(text: str, values: Mapping[str, Callable[[], str]]) -> str:
    """Replace the fields of a magic's argument. Those without a value are left to the shell."""

    def replace(field: re.Match[str]) -> str:
        if field["escape"]:
            return field[0][0]
        try:
            return values[field[0]]()
        except (LookupError, NameError, AttributeError):
            return field[0]

    return FIELD.sub(replace, text)


def shell(command: str, *, check: bool = False) -> None:
    """Run ``!command``, whose failure does not end a notebook, or with ``check`` a shell cell."""
    _run(command, None, check=check)


def shell_output(command: str) -> list[str]:
    """Run ``lines = !command``."""
    return os.fsdecode(_run(command, subprocess.PIPE, check=False)).splitlines()


def set_variable(assignment: str) -> None:
    """Run ``%env NAME=VALUE`` or ``%env NAME VALUE``."""
    name, value = assignment.split("=" if "=" in assignment else None, 1)
    os.environ[name.strip()] = value.strip()


def change_directory(argument: str) -> None:
    """Run ``%cd``. A notebook also imports modules from its current directory."""
    path = " ".join(shlex.split(argument)) or "~"
    os.chdir(os.path.expanduser(path))
    sys.path.insert(0, os.getcwd())


def write_file(arguments: str, text: str) -> None:
    """Run ``%%writefile``."""
    words = shlex.split(arguments)
    names = [word for word in words if word not in {"-a", "--append"}]
    path = Path(" ".join(names)).expanduser()
    with path.open("w" if names == words else "a", encoding="utf-8") as file:
        file.write(text)
    importlib.invalidate_caches()


def _run(command: str, output: int | None, *, check: bool) -> bytes:
    sys.stdout.flush()
    words = [shutil.which("bash") or "sh", "-c", command]
    done = subprocess.run(  # noqa: S603 - the user's own command
        words, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT, check=check
    )
    if done.returncode:
        caller = traceback.extract_stack(limit=3)[0]
        cell = cell_at(caller.filename, caller.lineno or 0)
        sys.stderr.write(f"warning: {cell}: the command has exited with code {done.returncode}\n")
    return done.stdout
