"""The limits for many files, and the results that are cached between runs."""

import mmap
import os
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from greedw_cli.jobs import data_digests
from greedw_cli.jobs.data_digests import DataDigests
from greedw_cli.jobs.program_start import PackedProgram, upload_program
from greedw_daemon.control.client import RESPONSE_BYTES_MAX, ControlClient
from greedw_daemon.control.job_calls import UploadReply
from greedw_daemon.system.file_systems import ChangeTimes
from greedw_p2p.compute.shipping import bundle, credentials, file_cache
from greedw_p2p.compute.shipping.file_access import FileAccesses
from greedw_p2p.compute.shipping.file_layout import ENTRY_KEY_BYTES
from greedw_p2p.compute.shipping.manifest import (
    MANIFEST_FILE,
    DataManifest,
    FileContent,
    ManifestFile,
    hash_file,
)
from greedw_p2p.compute.shipping.packages import PackageList
from greedw_p2p.limits import DATA_FILES_MAX
from greedw_p2p.record import pack


@pytest.fixture
def reads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Count the hashed files, with an empty cache that accepts files after ``settle``."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))
    monkeypatch.setattr(file_cache, "SETTLED_NS", 20_000_000)
    read = Mock(wraps=FileContent.read)
    monkeypatch.setattr(FileContent, "read", read)
    return read


@pytest.fixture(params=[ChangeTimes.CURRENT, ChangeTimes.CURRENT_WHEN_OPENED])
def table(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a file whose digest is cached even if the temporary directory is in memory."""
    monkeypatch.setattr(data_digests, "change_times_at", Mock(return_value=request.param))
    (tmp_path / "table").write_bytes(b"1234")
    return tmp_path / "table"


def settle() -> None:
    time.sleep(0.03)


def content_of(path: Path, on_progress: Callable[[int], None] = lambda _: None) -> FileContent:
    settle()
    with closing(DataDigests("project", on_progress)) as digests:
        return digests.content_of(str(path))


def test_second_run_reads_only_the_changed_files(
    table: Path, reads: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks = Mock(wraps=credentials.find_evidence)
    monkeypatch.setattr(credentials, "find_evidence", checks)
    client = Mock(spec=ControlClient)
    client.with_longer_timeout.return_value = client
    client.send.return_value = UploadReply(())
    main = table.with_name("train.py")
    main.touch()
    folder = table.with_name("samples")
    folder.mkdir()
    for number in range(30):
        (folder / f"{number}.bin").write_bytes(bytes(50_000))

    def submit() -> str:
        settle()
        reads.reset_mock()
        checks.reset_mock()
        accesses = FileAccesses(listed=frozenset({"samples"}))
        program = PackedProgram.of(main, (), (), (), accesses, PackageList())
        return upload_program(client, program)["program"]

    first = submit()
    assert reads.call_count == checks.call_count == 30
    assert submit() == first
    assert reads.call_count == checks.call_count == 0
    (folder / "1.bin").write_bytes(b"\1\0" * 25_000)
    (folder / "2.bin").write_text("-----BEGIN PRIVATE KEY")
    assert submit() != first
    assert (reads.call_count, checks.call_count) == (1, 2)


@pytest.mark.usefixtures("reads")
@pytest.mark.parametrize("written", ["table", "replacement"])
def test_change_with_the_same_size_and_modification_time_is_found(
    table: Path, written: str
) -> None:
    before = content_of(table)
    status = table.stat()
    table.with_name(written).write_bytes(b"1235")
    os.utime(table.with_name(written), ns=(status.st_atime_ns, status.st_mtime_ns))
    table.with_name(written).replace(table)
    assert content_of(table) == hash_file(str(table)) != before


def test_large_file_that_was_just_written_is_read_only_once(
    table: Path, reads: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(data_digests, "_AWAITED_BYTES_MIN", 1)
    monkeypatch.setattr(file_cache, "SETTLED_NS", 10**15)
    waits = Mock(side_effect=lambda _: monkeypatch.setattr(file_cache, "SETTLED_NS", 0))
    monkeypatch.setattr(data_digests, "time", Mock(sleep=waits))
    assert content_of(table) == content_of(table)
    assert (reads.call_count, waits.call_count) == (1, 1)


@pytest.mark.usefixtures("reads")
def test_change_during_the_read_is_found(table: Path) -> None:
    def change(_: int) -> None:
        table.write_bytes(b"1235")

    assert content_of(table, change) != content_of(table) == hash_file(str(table))


@pytest.mark.usefixtures("reads")
@pytest.mark.parametrize("single_flushes", [1, 0])
def test_second_write_to_a_memory_map_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, single_flushes: int
) -> None:
    monkeypatch.setattr(data_digests, "_SINGLE_FLUSHES_MAX", single_flushes)
    path = tmp_path / "labels"
    path.write_bytes(b"1234")
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        for label in range(3):
            mapped[0] = label
            assert content_of(path) == hash_file(str(path))


@pytest.mark.parametrize("obstacle", ["new file", "file system", "damage", "no directory", "sudo"])
def test_file_is_read_again_if_the_cache_is_not_safe(
    table: Path, reads: Mock, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    if obstacle == "new file":
        monkeypatch.setattr(file_cache, "SETTLED_NS", 10**15)
    elif obstacle == "file system":
        monkeypatch.setattr(
            data_digests, "change_times_at", Mock(return_value=ChangeTimes.UNRELIABLE)
        )
    elif obstacle == "no directory":
        table.with_name(".cache").touch()
    elif obstacle == "sudo":
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    content = content_of(table)
    if obstacle == "damage":
        (cache,) = table.parent.glob(".cache/greedw/files/*")
        cache.write_bytes(cache.read_bytes().replace(content.digest, bytes(16)))
    assert content_of(table) == content
    assert reads.call_count == 2


def test_files_that_the_run_has_changed_are_marked(tmp_path: Path) -> None:
    (tmp_path / "train.py").touch()
    (tmp_path / "input").touch()
    settle()
    accesses = FileAccesses(read=frozenset({"input", "database"}), started_ns=time.time_ns())
    settle()
    (tmp_path / "database").touch()
    program = PackedProgram.of(tmp_path / "train.py", (), (), (), accesses, PackageList())
    assert program.data.modified == {"database"}


@pytest.mark.slow
def test_dependent_limits_fit_the_largest_number_of_files() -> None:
    assert DATA_FILES_MAX > 1_431_167  # all of ImageNet
    rng = np.random.default_rng(0)
    scale = 40
    count = DATA_FILES_MAX // scale
    names = sorted(
        f"data/ILSVRC/Data/CLS-LOC/train/{rng.bytes(16).hex()}.JPEG" for _ in range(count)
    )
    files = (
        ManifestFile(name.encode(), FileContent(rng.bytes(16), int(rng.integers(10**6))))
        for name in names
    )
    lists = {
        MANIFEST_FILE: pack(DataManifest(tuple(files))),
        "orders": rng.bytes(count * ENTRY_KEY_BYTES),
    }
    program = bundle.Bundle("orders", lists)
    assert scale * program.nbytes < bundle.UNPACKED_BYTES_MAX - bundle.SOURCE_BYTES_MAX
    assert scale * len(bundle.pack(program)) < bundle.PACKED_BYTES_MAX
    # An upload has the most ranges if every second file is missing.
    assert DATA_FILES_MAX // 2 * len(f"{[10**13, 10**7]}, ") < RESPONSE_BYTES_MAX
