"""Mutants of durable storage: checkpoints and the incarnation number."""

from collections.abc import Iterator
from typing import Final

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.testing import checkpoint_writer
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.disk import MANIFEST_FILE, STATE_FILE, Disk
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.mutants.mutant import Mutant, patch_attribute

# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001 - mutants patch private members


def _never_syncs(disk: Disk, checkpoint: Checkpoint, keep: int) -> Iterator[str]:
    name = checkpoint_writer.directory_name(checkpoint)
    yield "state"
    disk.write(f"{name}.new", STATE_FILE, checkpoint.state)
    yield "manifest"
    disk.write(f"{name}.new", MANIFEST_FILE, checkpoint)
    yield "rename"
    disk.rename(f"{name}.new", name)
    yield "sync names"
    disk.sync_directory()
    yield "remove old"
    checkpoint_writer.remove_old(disk, checkpoint, keep)


def _renames_first(disk: Disk, checkpoint: Checkpoint, keep: int) -> Iterator[str]:
    """Rename the checkpoint before syncing its files."""
    name = checkpoint_writer.directory_name(checkpoint)
    yield "state"
    disk.write(f"{name}.new", STATE_FILE, checkpoint.state)
    yield "manifest"
    disk.write(f"{name}.new", MANIFEST_FILE, checkpoint)
    yield "rename"
    disk.rename(f"{name}.new", name)
    disk.sync_directory()
    yield "remove old"
    checkpoint_writer.remove_old(disk, checkpoint, keep)
    yield "sync state"
    disk.sync(name, STATE_FILE)
    yield "sync manifest"
    disk.sync(name, MANIFEST_FILE)


def _removes_first(disk: Disk, checkpoint: Checkpoint, keep: int) -> Iterator[str]:
    """Remove all older checkpoints before writing the new one."""
    for name, _ in disk.checkpoints():
        disk.remove(name)
    disk.sync_directory()
    yield from _original_write_steps(disk, checkpoint, keep)


_original_write_steps: Final = checkpoint_writer.write_steps
_original_start_next_incarnation: Final = SimCluster._start_next_incarnation


def _reuses_incarnation(self: SimCluster, host: SimHost) -> None:
    """Restart a process with its previous incarnation number."""
    host.disk.incarnation -= 1
    _original_start_next_incarnation(self, host)


DURABILITY: Final = (
    Mutant(
        "checkpoint-not-synced",
        "a checkpoint is renamed into place, but its files are never synced",
        patch_attribute(checkpoint_writer, "write_steps", _never_syncs),
        profiles=("power", "mixed"),
    ),
    Mutant(
        "checkpoint-renamed-before-sync",
        "a checkpoint is renamed into place and older ones are removed before its files are synced",
        patch_attribute(checkpoint_writer, "write_steps", _renames_first),
        profiles=("power", "mixed"),
    ),
    Mutant(
        "old-checkpoints-removed-first",
        "older checkpoints are removed before the new one is written",
        patch_attribute(checkpoint_writer, "write_steps", _removes_first),
        profiles=("power", "mixed"),
    ),
    Mutant(
        "restart-in-the-same-life",
        "a restarted process keeps its incarnation number and votes as the same member",
        patch_attribute(SimCluster, "_start_next_incarnation", _reuses_incarnation),
        profiles=("mixed", "power"),
    ),
)
