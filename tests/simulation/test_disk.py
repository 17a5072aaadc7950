"""Durability of the simulated disk's contents across a power loss."""

import random

import pytest

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.durable import DurableState
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.ids import EntryIndex, Incarnation, LineageId, NodeId, StateDigest
from greedw_p2p.testing.checkpoint_writer import directory_name, write_steps
from greedw_p2p.testing.disk import MANIFEST_FILE, STATE_FILE, Disk, DiskFullError

LINEAGE = LineageId("1" * 32)
STEPS = 7


def checkpoint(index: int) -> Checkpoint:
    member = Member(NodeId("a" * 32), Incarnation(1), "a", Address("10.0.0.1", 7946))
    ledger = Ledger.founded(LINEAGE, Config((member,)))
    entry = type(ledger.entry)(
        **{
            name: getattr(ledger.entry, name)
            for name in ledger.entry.__struct_fields__
            if name != "index"
        },
        index=EntryIndex(index),
    )
    return Checkpoint(entry, ledger.view, StateDigest(index.to_bytes(16)), None)


def write(disk: Disk, index: int, *, keep: int) -> None:
    for _ in write_steps(disk, checkpoint(index), keep):
        pass


def survivors(disk: Disk, seed: int) -> list[int]:
    disk.lose_power(random.Random(seed))  # noqa: S311 - a test is seeded, not secret
    return [found.index for _, found in disk.checkpoints()]


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("done", range(STEPS + 1))
def test_a_checkpoint_survives_power_loss_at_any_step_of_writing_a_new_one(
    done: int, seed: int
) -> None:
    disk = Disk()
    write(disk, 1, keep=1)
    steps = write_steps(disk, checkpoint(2), keep=1)
    for _ in range(done):
        next(steps)
    assert disk.newest_durable_index() is not None
    found = survivors(disk, seed)
    assert found
    assert set(found) <= {1, 2}


def test_unsynced_checkpoint_is_sometimes_lost_or_torn_by_power_loss() -> None:
    lost = 0
    for seed in range(50):
        disk = Disk()
        name = directory_name(checkpoint(2))
        disk.write(f"{name}.new", STATE_FILE, checkpoint(2).state)
        disk.write(f"{name}.new", MANIFEST_FILE, checkpoint(2))
        disk.rename(f"{name}.new", name)
        disk.sync_directory()
        assert disk.newest_durable_index() is None
        lost += survivors(disk, seed) == []
    assert 0 < lost < 50


def test_unsynced_rename_may_revert_to_previous_checkpoint() -> None:
    seen: set[tuple[int, ...]] = set()
    for seed in range(50):
        disk = Disk()
        for number in (1, 2):
            disk.write("beside", STATE_FILE, checkpoint(number).state)
            disk.write("beside", MANIFEST_FILE, checkpoint(number))
            disk.sync("beside", STATE_FILE)
            disk.sync("beside", MANIFEST_FILE)
            disk.rename("beside", "checkpoint")
            if number == 1:
                disk.sync_directory()
        seen.add(tuple(survivors(disk, seed)))
    assert seen == {(1,), (2,)}


def test_full_disk_rejects_checkpoints_but_keeps_old_ones_and_the_durable_record() -> None:
    disk = Disk()
    write(disk, 1, keep=1)
    disk.full = True
    with pytest.raises(DiskFullError):
        write(disk, 2, keep=1)
    disk.durable = DurableState(LINEAGE, EntryIndex(5), None)
    assert survivors(disk, 0) == [1]
    assert disk.durable == DurableState(LINEAGE, EntryIndex(5), None)


def test_only_the_most_recently_written_checkpoints_are_kept() -> None:
    disk = Disk()
    for number in (5, 9, 3):
        write(disk, number, keep=2)
    assert [found.index for _, found in disk.checkpoints()] == [3, 9]
