"""Mutants of durable storage: checkpoints and the incarnation number."""

from collections.abc import Iterator
from typing import Final

from greedw_p2p.log.checkpoint import Checkpoint
from greedw_p2p.testing import saving
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.disk import MANIFEST_FILE, STATE_FILE, Disk
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.mutants.mutant import Mutant, replaced

# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001 - mutants patch private members


def _never_syncs(disk: Disk, checkpoint: Checkpoint, keep: int) -> Iterator[str]:
    name = saving.name_of(checkpoint)
    yield "state"
    disk.write(f"{name}.new", STATE_FILE, checkpoint.state)
    yield "manifest"
    disk.write(f"{name}.new", MANIFEST_FILE, checkpoint)
    yield "rename"
    disk.rename(f"{name}.new", name)
    yield "sync names"
    disk.sync_names()
    yield "remove old"
    saving.remove_old(disk, checkpoint, keep)


def _renames_first(disk: Disk, checkpoint: Checkpoint, keep: int) -> Iterator[str]:
    """Rename the checkpoint before syncing its files."""
    name = saving.name_of(checkpoint)
    yield "state"
    disk.write(f"{name}.new", STATE_FILE, checkpoint.state)
    yield "manifest"
    disk.write(f"{name}.new", MANIFEST_FILE, checkpoint)
    yield "rename"
    disk.rename(f"{name}.new", name)
    disk.sync_names()
    yield "remove old"
    saving.remove_old(disk, checkpoint, keep)
    yield "sync state"
    disk.sync(name, STATE_FILE)
    yield "sync manifest"
    disk.sync(name, MANIFEST_FILE)


def _removes_first(disk: Disk, checkpoint: Checkpoint, keep: int) -> Iterator[str]:
    """Remove all older checkpoints before writing the new one."""
    for name, _ in disk.checkpoints():
        disk.remove(name)
    disk.sync_names()
    yield from _steps_of(disk, checkpoint, keep)


_steps_of: Final = saving.steps_of
_next_life: Final = SimCluster._next_life


def _begins_no_new_life(self: SimCluster, host: SimHost) -> None:
    """Restart a process with its previous incarnation number."""
    host.disk.incarnation -= 1
    _next_life(self, host)


KEEPING: Final = (
    Mutant(
        "checkpoint-not-synced",
        "a checkpoint is renamed into place, but its files are never synced",
        replaced(saving, "steps_of", _never_syncs),
        profiles=("power", "mixed"),
    ),
    Mutant(
        "checkpoint-renamed-before-sync",
        "a checkpoint is renamed into place and older ones are removed before its files are synced",
        replaced(saving, "steps_of", _renames_first),
        profiles=("power", "mixed"),
    ),
    Mutant(
        "old-checkpoints-removed-first",
        "older checkpoints are removed before the new one is written",
        replaced(saving, "steps_of", _removes_first),
        profiles=("power", "mixed"),
    ),
    Mutant(
        "restart-in-the-same-life",
        "a restarted process keeps its incarnation number and votes as the same member",
        replaced(SimCluster, "_next_life", _begins_no_new_life),
        profiles=("mixed", "power"),
    ),
)
