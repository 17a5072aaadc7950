"""System commands for the testbed, and a check of its requirements."""

import os
import shutil
import subprocess
from typing import Final

COMMAND_S: Final = 20.0
NEEDED: Final = {
    "ip": "iproute2",
    "tc": "iproute2",
    "nsenter": "util-linux",
    "unshare": "util-linux",
    "mount": "mount",
}
"""Required commands and their Debian packages."""


class BedError(Exception):
    """A network could not be created or changed."""


def check_requirements() -> None:
    """Check the privileges and commands that the testbed needs.

    Raises:
        BedError: something is missing. The message lists everything.
    """
    missing: list[str] = []
    if os.geteuid() != 0:
        missing.append("root (namespaces, links and limits need it; try sudo)")
    missing += [
        f"the command {name} (package {package})"
        for name, package in NEEDED.items()
        if shutil.which(name) is None
    ]
    if missing:
        raise BedError("emulated networks need: " + "; ".join(missing))


def run(*command: str) -> str:
    """Run a command and return its standard output.

    Raises:
        BedError: the command failed or timed out.
    """
    try:
        done = subprocess.run(  # noqa: S603 - fixed commands, no shell
            command, capture_output=True, text=True, timeout=COMMAND_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BedError(f"{' '.join(command)}: {error}") from error
    if done.returncode != 0:
        raise BedError(f"{' '.join(command)}: {(done.stderr or done.stdout).strip()}")
    return done.stdout
