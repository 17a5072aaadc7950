"""Runs daemons from a copy of the code that imitates the next release."""

import shutil
from pathlib import Path

import greedw_cli
import greedw_daemon
import greedw_p2p
from greedw_p2p.kernels.cache_dirs import cache_directories
from greedw_p2p.wire.messages import PROTOCOL_VERSION

PACKAGES = [
    Path(str(package.__file__)).parent for package in (greedw_p2p, greedw_daemon, greedw_cli)
]
KERNELS = cache_directories()[0]


def run_from(cluster, code, kernels):
    """Make daemons that start after this call run the code in a directory."""
    environment = {"PYTHONPATH": str(code), "NUMBA_CACHE_DIR": str(kernels)}
    for daemon in cluster.daemons.values():
        daemon.environment.update(environment)


def install_copy(place):
    """Copy the code under test into a directory, and return that."""
    for package in PACKAGES:
        shutil.copytree(package, place / package.name, ignore=shutil.ignore_patterns("*.nb?"))
    return place


def install_next(place):
    """Simulate installing a newer version by incrementing the protocol version."""
    file = place / "greedw_p2p" / "wire" / "messages.py"
    now, then = (f"PROTOCOL_VERSION = {PROTOCOL_VERSION + more}" for more in (0, 1))
    code = file.read_text()
    assert now in code
    file.write_text(code.replace(now, then))
