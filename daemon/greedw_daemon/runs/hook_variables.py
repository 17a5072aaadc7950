"""The environment variables that load greedw's hook into the Python processes of a command.

A process removes them from ``os.environ``, and adds them whenever it starts a program. The script
therefore sees its own ``PYTHONPATH``, and can replace it for a subprocess.
"""

import os
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import wraps
from pathlib import Path
from typing import Any, Final

from greedw_daemon import runs
from greedw_p2p.compute import patches
from greedw_p2p.compute.program_errors import BASE_FILE

EXECUTION_VARIABLE: Final = "_GREEDW_EXECUTION"
_HOOK: Final = "_GREEDW_HOOK"
"""Names the module whose ``install`` function ``sitecustomize`` calls."""

_SEARCH_PATH: Final = "PYTHONPATH"
_SPAWN_EVENTS: Final = frozenset({"os.exec", "os.posix_spawn", "os.system", "subprocess.Popen"})

_WRAPPER: Final = """\
#!/bin/sh
export PYTHONPATH={startup}"${{PYTHONPATH:+:$PYTHONPATH}}"
set -f; IFS=:; _rest=
for _entry in $PATH; do [ "$_entry" -ef {wrappers} ] || _rest=${{_rest:+$_rest:}}$_entry; done
_found=$(PATH=$_rest; command -v {name})
if [ -z "$_found" ] || [ "${{_found%/*}}" -ef {base} ]; then exec {own} "$@"; fi
PATH=$_rest exec "$_found" "$@"
"""
"""Looks its program up at each call, because a shell script may activate another environment."""


def path_with_wrappers(
    execution: Path,
    environment: Mapping[str, str] | None = None,
    console_scripts: Iterable[str] = (),
) -> str:
    """Return a ``PATH`` whose ``python`` has the hook even after ``PYTHONPATH=. python``.

    The named console scripts need their own wrappers, because they start Python by its path.
    """
    (wrappers := execution / "bin").mkdir(exist_ok=True)
    base_file = Path(sys.prefix, BASE_FILE)  # a job environment replaces its base
    base = os.fsdecode(base_file.read_bytes()) if base_file.is_file() else sys.executable
    programs = {name: [str(Path(base).with_name(name))] for name in console_scripts}
    for name, script in {**programs, "python": [], "python3": []}.items():
        source = _WRAPPER.format(
            name=shlex.quote(name),
            startup=shlex.quote(_startup_directory()),
            wrappers=shlex.quote(str(wrappers)),
            base=shlex.quote(os.path.dirname(base)),
            own=shlex.join([sys.executable, *script]),
        )
        (wrappers / name).write_bytes(os.fsencode(source))
        (wrappers / name).chmod(0o700)
    added = [] if os.pathsep in str(wrappers) else [str(wrappers)]
    return os.pathsep.join([*added, *os.get_exec_path(environment)])


def with_hook(environment: Mapping[Any, Any], execution: Path, hook: str) -> dict[str, str]:
    """Return an environment in which a Python process takes part in an execution."""
    found = {os.fsdecode(name): os.fsdecode(value) for name, value in environment.items()}
    entries = filter(None, [_startup_directory(), found.get(_SEARCH_PATH)])
    return found | {
        EXECUTION_VARIABLE: str(execution),
        _HOOK: hook,
        _SEARCH_PATH: os.pathsep.join(entries),
    }


def take_execution() -> Path | None:
    """Remove the variables from this process, and return the directory that they name."""
    entries = os.environ.pop(_SEARCH_PATH, "").split(os.pathsep)
    if own := [entry for entry in entries if entry != _startup_directory()]:
        os.environ[_SEARCH_PATH] = os.pathsep.join(own)
    os.environ.pop(_HOOK, None)
    return Path(path) if (path := os.environ.pop(EXECUTION_VARIABLE, "")) else None


def pass_to_children(execution: Path, hook: str) -> None:
    """Add the variables for each program that this process starts."""

    def export() -> None:
        own = {_SEARCH_PATH: os.environ.get(_SEARCH_PATH, "")}
        for name, value in with_hook(own, execution, hook).items():
            os.putenv(name, value)

    def adding_variables(start: Callable[..., object], position: int) -> Callable[..., object]:
        @wraps(start)
        def start_with_hook(*args: Any, **kwargs: Any) -> object:  # noqa: ANN401
            if kwargs.get("env") is not None:
                kwargs["env"] = with_hook(kwargs["env"], execution, hook)
            elif len(args) > position and args[position] is not None:
                environment = with_hook(args[position], execution, hook)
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
        patches.replace(owner, name, adding_variables(getattr(owner, name), position))


def _startup_directory() -> str:
    """Return the directory of ``sitecustomize``, in the run's stored build if it has one."""
    return os.path.abspath(os.path.join(runs.__path__[0], "startup"))
