"""Recognize the operating system. This module must be importable on every system."""

import platform
import shutil
import subprocess
import sys
from typing import Final

_WSLINFO_S: Final = 5.0


def require_linux(program: str, exit_code: int) -> None:
    """Exit with one sentence on other systems, before the import of a Linux-only module fails."""
    system: str = sys.platform  # the annotation keeps type checkers from assuming their own system
    if system == "linux":
        return
    name, alternative = {
        "darwin": ("macOS", "a Linux virtual machine or container"),
        "win32": ("native Windows", "WSL2 (wsl --install)"),
    }.get(system, (system, "a Linux virtual machine"))
    sys.stderr.write(f"{program} supports only Linux, not {name}: run it in {alternative}.\n")
    sys.exit(exit_code)


def wsl_version() -> int:
    """Return the version of the Windows Subsystem for Linux that runs this process, or else 0."""
    release = platform.release()
    if release.endswith("-Microsoft"):
        return 1
    return 2 if "microsoft" in release.lower() else 0


def wsl_networking_mode() -> str:
    """Return WSL2's networking mode, such as ``nat`` or ``mirrored``; empty if it is unknown."""
    wslinfo = shutil.which("wslinfo")
    if wslinfo is None:  # an old version of WSL, or a container on it
        return ""
    try:
        result = subprocess.run(  # noqa: S603 - a system program with a fixed argument
            [wslinfo, "--networking-mode"], capture_output=True, timeout=_WSLINFO_S, check=True
        )
    except (OSError, subprocess.SubprocessError):
        return ""
    return result.stdout.decode(errors="replace").strip()
