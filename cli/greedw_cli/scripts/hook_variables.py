"""The environment variables that load greedw's hook into the Python processes of a command.

A process removes them from ``os.environ``, and adds them whenever it starts a program. The script
therefore sees its own ``PYTHONPATH``, and can replace it for a subprocess.
"""

import os
import subprocess
import sys
from collections.abc import Callable, Mapping
from functools import wraps
from pathlib import Path
from typing import Any, Final

STARTUP_DIRECTORY: Final = str(Path(__file__).absolute().with_name("startup"))

_EXECUTION: Final = "_GREEDW_EXECUTION"
_SEARCH_PATH: Final = "PYTHONPATH"
_SPAWN_EVENTS: Final = frozenset({"os.exec", "os.posix_spawn", "os.system", "subprocess.Popen"})


def with_hook(environment: Mapping[Any, Any], execution: Path) -> dict[str, str]:
    """Return an environment in which a Python process takes part in an execution."""
    found = {os.fsdecode(name): os.fsdecode(value) for name, value in environment.items()}
    entries = filter(None, [STARTUP_DIRECTORY, found.get(_SEARCH_PATH)])
    return found | {_EXECUTION: str(execution), _SEARCH_PATH: os.pathsep.join(entries)}


def take_execution() -> Path | None:
    """Remove the variables from this process, and return the directory that they name."""
    entries = os.environ.pop(_SEARCH_PATH, "").split(os.pathsep)
    if own := [entry for entry in entries if entry != STARTUP_DIRECTORY]:
        os.environ[_SEARCH_PATH] = os.pathsep.join(own)
    return Path(path) if (path := os.environ.pop(_EXECUTION, "")) else None


def pass_to_children(execution: Path) -> None:
    """Add the variables for each program that this process starts."""

    def export() -> None:
        own = {_SEARCH_PATH: os.environ.get(_SEARCH_PATH, "")}
        for name, value in with_hook(own, execution).items():
            os.putenv(name, value)

    def adding_variables(start: Callable[..., object], position: int) -> Callable[..., object]:
        @wraps(start)
        def start_with_hook(*args: Any, **kwargs: Any) -> object:  # noqa: ANN401
            if kwargs.get("env") is not None:
                kwargs["env"] = with_hook(kwargs["env"], execution)
            elif len(args) > position and args[position] is not None:
                environment = with_hook(args[position], execution)
                args = (*args[:position], environment, *args[position + 1 :])
            return start(*args, **kwargs)

        return start_with_hook

    export()
    sys.addaudithook(lambda event, _: export() if event in _SPAWN_EVENTS else None)
    for owner, name, position in (
        (subprocess.Popen, "__init__", 11),
        (os, "execve", 2),
        (os, "posix_spawn", 2),
        (os, "posix_spawnp", 2),
    ):
        setattr(owner, name, adding_variables(getattr(owner, name), position))
