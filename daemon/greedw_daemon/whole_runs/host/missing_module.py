"""The remedy for a command that has ended because Python could not find a module."""

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from packaging.utils import canonicalize_name

from greedw_p2p.compute.program_errors import BASE_FILE
from greedw_p2p.compute.shipping.packages import PackageList, read_package_list
from greedw_p2p.errors import DataSetError

_TAIL_BYTES: Final = 8192
"""Launchers such as torchrun, and loggers such as wandb, print their own lines after the error."""

_COLOR: Final = re.compile(rb"\x1b\[[\d;]*m")
_ERROR: Final = re.compile(
    rb"(?m)(?:ModuleNotFoundError|python[\d.]*): No module named '?([\w.]{1,80})(?:'|\s*$)"
)
_LAUNCHER_ERROR: Final = re.compile(rb"ChildFailedError|CalledProcessError")
_TRACEBACK: Final = b"Traceback (most recent call last)"


def missing_module_remedy(outputs: Iterable[Path], program: Path, python: str) -> str:
    """Return the advice for a failed command's closing lines; empty for any other failure."""
    modules = [_missing_module_in(output) for output in outputs]
    if not (module := max(modules, default="")):
        return ""
    listed = PackageList()
    with suppress(DataSetError):
        listed = read_package_list(program)
    subject, name = (
        f"the run's environment lacks {module}",
        canonicalize_name(module.partition(".")[0]),
    )
    if name in {pin.distribution for pin in listed.local}:
        return f"{subject}, which is from a path or URL. Install the same source on that machine"
    is_installed_by_greedw = (Path(python).parent.parent / BASE_FILE).exists()
    permission = "" if is_installed_by_greedw else ". The host needs: greedw up --packages"
    return (
        f"{subject}. List its package in requirements.txt or pyproject.toml, or send your own "
        f"module with --with PATH{permission}"
    )


def _missing_module_in(output: Path) -> str:
    """Return the module of the last traceback. A library may have logged an earlier one."""
    tracebacks = _COLOR.sub(b"", _tail_of(output)).split(_TRACEBACK)
    own = [one for one in tracebacks if not _LAUNCHER_ERROR.search(one)] or [b""]
    return b"".join(_ERROR.findall(own[-1])[-1:]).decode()


def _tail_of(path: Path) -> bytes:
    with suppress(OSError), path.open("rb") as file:
        file.seek(max(file.seek(0, os.SEEK_END) - _TAIL_BYTES, 0))
        return file.read()
    return b""
