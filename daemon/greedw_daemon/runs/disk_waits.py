"""Serves the processes of a run that wait in ``greedw_p2p.disk_limit.wait_for_room``."""

import contextlib
from pathlib import Path

from greedw_daemon.store.local import LocalStore
from greedw_p2p.disk_limit import WAIT_PREFIX, describe_wait
from greedw_p2p.errors import DataSetError


def evict_for_waits(run: Path, store: LocalStore) -> str:
    """Make room for a running script, as the daemon. Return what it still waits for, or ""."""
    for link in run.glob(f"{WAIT_PREFIX}*"):
        with contextlib.suppress(OSError, ValueError, DataSetError):
            if missing := store.evict_for(int(link.readlink().name)):
                return describe_wait(store.name, link.name.removeprefix(WAIT_PREFIX), missing)
    return ""


def clear_waits(run: Path) -> None:
    """Remove the waits of killed processes."""
    for link in run.glob(f"{WAIT_PREFIX}*"):
        link.unlink(missing_ok=True)
