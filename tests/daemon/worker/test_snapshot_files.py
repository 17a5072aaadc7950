"""Where snapshots are stored: in memory, on disk, and in memory again if the disk fails."""

import os
import shutil
from pathlib import Path

import pytest

from greedw_daemon.store.local import LocalStore
from greedw_daemon.store.reserved_space import ReservedSpace
from greedw_daemon.worker import snapshot_files
from greedw_daemon.worker.snapshot_files import (
    SnapshotFile,
    release_inherited_snapshots,
    store_snapshot,
)
from greedw_p2p.compute.snapshot import Snapshot, SnapshotArray, SnapshotContent, pieces_of
from greedw_p2p.disk_limit import publish_limit
from greedw_p2p.errors import CheckpointError
from greedw_p2p.ids import StateDigest
from greedw_p2p.limits import SNAPSHOT_IN_MEMORY_BYTES_MAX
from tests.daemon.snapshots import file_bytes

STATE = StateDigest(b"s" * 16)
LARGE = SNAPSHOT_IN_MEMORY_BYTES_MAX + 1


def content_of(nbytes: int) -> SnapshotContent:
    return SnapshotContent(
        [SnapshotArray("a", "U8", (nbytes,), lambda: pieces_of(memoryview(bytes(nbytes))))]
    )


def location_of(snapshot: Snapshot) -> str:
    return os.readlink(f"/proc/self/fd/{snapshot.descriptor}")


def make_read_only(file: SnapshotFile) -> None:
    """Make all further writes to a file fail, as they do on a failing disk."""
    descriptor = file._descriptor
    read_only = os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY)
    os.dup2(read_only, descriptor)
    os.close(read_only)


def test_only_a_large_snapshot_is_on_disk_and_it_has_no_name(tmp_path: Path) -> None:
    small, large = (store_snapshot(tmp_path, content_of(size), STATE) for size in (1000, LARGE))
    assert location_of(small).startswith("/memfd:")
    assert location_of(large).startswith(str(tmp_path))
    assert list(tmp_path.iterdir()) == []
    large.verify(STATE)


def test_large_snapshot_is_in_memory_if_the_disk_is_nearly_full(tmp_path: Path) -> None:
    publish_limit(tmp_path, shutil.disk_usage(tmp_path).total)
    assert location_of(store_snapshot(tmp_path, content_of(LARGE), STATE)).startswith("/memfd:")


def test_snapshot_without_free_memory_takes_the_reserved_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    space = ReservedSpace(LocalStore(tmp_path), is_shared=True)
    assert space.resize(LARGE + 100) == 0
    publish_limit(tmp_path, 2**60)
    monkeypatch.setattr(snapshot_files, "available_bytes", lambda: 0)
    store_snapshot(tmp_path, content_of(LARGE), STATE).verify(STATE)
    assert space.nbytes == 100
    with pytest.raises(CheckpointError, match="--free-disk"):
        SnapshotFile(tmp_path, LARGE)


def test_snapshot_is_written_again_in_memory_if_the_disk_fails(tmp_path: Path) -> None:
    file = SnapshotFile(tmp_path, LARGE)
    make_read_only(file)
    file.write(content_of(1000), STATE, lambda: None)
    snapshot = file.finish()
    snapshot.verify(STATE)
    assert location_of(snapshot).startswith("/memfd:")


def test_transfer_continues_in_memory_if_the_disk_fails(tmp_path: Path) -> None:
    data = memoryview(file_bytes(store_snapshot(None, content_of(1000), STATE)))
    file = SnapshotFile(tmp_path, LARGE)
    file.append(data[:500], 0)
    make_read_only(file)
    file.append(data[500:], 500)
    assert file_bytes(file.finish()) == data


def test_snapshot_that_fits_nowhere_is_refused_with_both_reasons(tmp_path: Path) -> None:
    reasons = r"No space left on device; only [\d,]+ MiB of memory are free"
    with pytest.raises(CheckpointError, match=reasons) as caught:
        SnapshotFile(tmp_path, 2**60)
    assert caught.value.hint == f"free up space on the file system of {tmp_path}"


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_process_releases_its_snapshots() -> None:
    snapshot = store_snapshot(None, content_of(1000), STATE)
    if (child := os.fork()) == 0:
        try:
            release_inherited_snapshots()
        finally:
            os._exit(location_of(snapshot) != os.devnull)
    assert os.waitpid(child, 0)[1] == 0
    snapshot.verify(STATE)
