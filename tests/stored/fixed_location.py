"""Namespaces in which a sample has the same path, ports and user id as at its creation.

The files of a whole run contain absolute paths, and are named by their digests, so they cannot be
rewritten. Each use has its own namespaces, so parallel tests share no file and no port.
"""

import contextlib
import os
import subprocess
from collections.abc import Generator
from pathlib import Path

LOCATION = Path("/tmp/greedw-stored")  # noqa: S108 - an empty mount point
"""The stored samples depend on this path."""

_HOLD = 'ip link set lo up; mkdir -p "$2"; mount --bind "$1" "$2"; echo ready; exec cat'


class NoNamespacesError(Exception):
    """This system or this user cannot create the namespaces."""


@contextlib.contextmanager
def mounted(directory: Path) -> Generator[list[str]]:
    """Yield the prefix of commands that see a directory at ``LOCATION``, and run as user 0.

    These commands share a loopback network. They start in the root directory.
    """
    is_root = os.geteuid() == 0
    unshare = ["unshare", "--mount", "--net", *([] if is_root else ["--map-root-user"])]
    with subprocess.Popen(
        ["env", *unshare, "sh", "-ec", _HOLD, "sh", directory, LOCATION],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as holder:
        if (line := holder.stdout.readline()) != "ready\n":
            raise NoNamespacesError(f"needs ip, unshare, and root or user namespaces: {line}")
        user = [] if is_root else ["--user", "--preserve-credentials"]
        yield ["nsenter", f"--target={holder.pid}", "--mount", "--net", *user]
