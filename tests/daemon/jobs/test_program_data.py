"""Uploading, serving, fetching and storing the data files of programs."""

import asyncio
import os
from pathlib import Path
from typing import Final

import numpy as np
import pytest

from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.datasets import program_data
from greedw_daemon.datasets.program_data import restore_stored_files
from greedw_daemon.store import download
from greedw_daemon.store.entries import (
    data_entry,
)
from greedw_p2p.compute.shipping.manifest import DataManifest, FileContent, ManifestFile
from greedw_p2p.errors import DataSetError
from tests.support.jobs.data_stores import JOB, Machine, damage, files_in

from .conftest import OTHER, run

_RANDOM: Final = np.random.default_rng(0)
FILES: Final = {
    **{f"pictures/{n % 7}/{n}.png": _RANDOM.bytes(1000 + n) for n in range(300)},
    "large.bin": _RANDOM.bytes(1_000_000),
    "same/a": b"twice",
    "same/b": b"twice",
    "empty": b"",
    os.fsdecode(b"caf\xe9"): b"not UTF-8",
}
STREAM_BYTES: Final = sum(map(len, set(FILES.values())))


@pytest.fixture(autouse=True)
def _small_parts(monkeypatch: pytest.MonkeyPatch) -> None:  # pyright: ignore[reportUnusedFunction]
    monkeypatch.setattr(download, "PART_BYTES_MAX", 70_000)
    monkeypatch.setattr(program_data, "PACK_BYTES_MAX", 100_000)
    monkeypatch.setattr(program_data, "READ_BYTES", 30_000)


@pytest.mark.slow
def test_files_reach_a_member_once_and_then_only_the_changed_ones(tmp_path: Path) -> None:
    async def main() -> None:
        a = Machine(tmp_path / "a")
        b = Machine(tmp_path / "b", a)
        first = await a.upload(FILES)
        assert await a.provide(first) == await b.provide(first) == FILES
        assert (b.data(first).directory / "nothing/here").is_dir()
        assert b.received_bytes == STREAM_BYTES

        changes = {name: content[::-1] for name, content in list(FILES.items())[:300:2]}
        changed = FILES | changes | {"renamed.bin": FILES["large.bin"]}
        second = await a.upload(changed)
        assert await a.provide(second) == await b.provide(second) == changed
        assert b.received_bytes - STREAM_BYTES == sum(map(len, changes.values()))
        assert files_in(b.data(first).directory) == {}  # only one working copy is kept
        assert restore_stored_files(b.store, b.data(first))
        assert files_in(b.data(first).directory) == FILES

    run(main())


@pytest.mark.slow_variants
@pytest.mark.parametrize("served_bytes", [100_000, 1_050_000])
def test_download_resumes_from_a_restarted_member_that_has_no_open_job(
    tmp_path: Path, served_bytes: int
) -> None:
    async def main() -> None:
        a = Machine(tmp_path / "a")
        manifest = await a.upload(FILES)
        await Machine(tmp_path / "b", a).provide(manifest)
        a.bytes_until_failure = served_bytes + 70_000
        with pytest.raises(DataSetError, match=r"lacks 1\.34 MB .* no source is left"):
            await (interrupted := Machine(tmp_path / "c", a)).provide(manifest)
        c = Machine(tmp_path / "c", Machine(tmp_path / "b"))
        assert await c.provide(manifest) == FILES
        assert interrupted.received_bytes >= served_bytes
        assert interrupted.received_bytes + c.received_bytes == STREAM_BYTES
        assert list(c.state_dir.glob("programs/*/incoming-*")) == []

    run(main())


@pytest.mark.slow
def test_source_with_wrong_bytes_is_reported_and_another_one_is_used(tmp_path: Path) -> None:
    async def main() -> None:
        wrong, right = Machine(tmp_path / "a"), Machine(tmp_path / "b")
        manifest, _ = await wrong.upload(FILES), await right.upload(FILES)
        damage(wrong.largest_pack())
        c = Machine(tmp_path / "c", wrong, right)
        assert await c.provide(manifest) == FILES
        (failure,) = c.failures
        assert failure.is_wrong
        assert "large.bin do not match its digest" in failure.reason

    run(main())


def test_source_is_not_blamed_for_a_damaged_start_of_a_resumed_file(tmp_path: Path) -> None:
    async def main() -> None:
        a = Machine(tmp_path / "a")
        manifest, a.bytes_until_failure = await a.upload(FILES), 500_000
        with pytest.raises(DataSetError):
            await Machine(tmp_path / "b", a).provide(manifest)
        b, a.bytes_until_failure = Machine(tmp_path / "b", a), 10**9
        damage(b.largest_pack())
        assert await b.provide(manifest) == FILES
        assert b.failures == []

    run(main())


def test_changed_working_copy_is_restored_and_a_damaged_store_is_fetched_again(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        a = Machine(tmp_path / "a")
        b, manifest = Machine(tmp_path / "b", a), await a.upload(FILES)
        await b.provide(manifest)
        directory = b.data(manifest).directory
        damage(directory / "large.bin")
        (directory / "same/b").unlink()
        assert await b.provide(manifest) == FILES
        assert b.received_bytes == STREAM_BYTES
        damage(directory / "large.bin")
        damage(b.largest_pack())
        assert await b.provide(manifest) == FILES
        assert b.received_bytes == STREAM_BYTES + len(FILES["large.bin"])

    run(main())


def test_owners_limits_apply_before_anything_is_fetched(tmp_path: Path) -> None:
    async def main() -> None:
        a = Machine(tmp_path / "a")
        a.limits = DataLimits(0, 0, 100)  # accept-data does not limit the owner's own data
        b, manifest = Machine(tmp_path / "b", a), await a.upload(FILES)
        assert await a.provide(manifest) == FILES
        for b.limits, message in (
            (DataLimits(10**6, 0, 100), "1.34 MB, but b accepts at most 1 MB"),
            (DataLimits(10**9, 10**18, 100), "b has no room for the job's data"),
        ):
            with pytest.raises(DataSetError, match=message):
                await b.provide(manifest)
        assert b.received_bytes == 0

    run(main())


def test_expired_data_is_deleted_with_its_working_copy_unless_a_job_uses_it(tmp_path: Path) -> None:
    async def main() -> None:
        a = Machine(tmp_path / "a")
        data = a.data(await a.upload(FILES))
        await a.resolver.provide_program_data(JOB, data, OTHER.node)
        (data.directory / "output").touch()
        a.limits = DataLimits(0, 0, 0)
        for expected in (FILES | {"output": b""}, {"output": b""}):
            a.store.expire()
            assert files_in(data.directory) == expected
            a.resolver.withdraw(JOB)
        assert list((a.state_dir / "data").iterdir()) == []
        assert not restore_stored_files(a.store, data)

    run(main())


def test_needed_program_protects_its_packs_without_an_open_job(tmp_path: Path) -> None:
    async def main() -> None:
        a = Machine(tmp_path / "a")
        needed, other = a.data(await a.upload(FILES)), a.data(await a.upload({"other": b"1"}))
        a.limits = DataLimits(0, 10**18, 0)
        a.store.pin("queue", [data_entry(needed.program)])
        with pytest.raises(DataSetError, match="no room"):
            a.store.make_room(1)
        a.store.expire()
        assert restore_stored_files(a.store, needed)
        assert not restore_stored_files(a.store, other)

    run(main())


@pytest.mark.slow
def test_concurrent_uploads_with_equal_or_overlapping_data_all_arrive(tmp_path: Path) -> None:
    async def main() -> None:
        a = Machine(tmp_path / "a")
        variants = [FILES, FILES, FILES | {"more": b"1"}, FILES | {"other": b"2"}]
        manifests = await asyncio.gather(*map(a.upload, variants))
        assert len(list(a.state_dir.glob("programs/*/files/large.bin"))) <= 1
        assert [await a.provide(manifest) for manifest in manifests] == variants

    run(main())


def test_upload_is_rejected_if_a_part_is_out_of_sequence_or_a_file_has_changed(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        a = Machine(tmp_path / "a")
        (tmp_path / "table").write_bytes(b"1234")
        data = a.data(DataManifest.create(tmp_path.joinpath, ["table"]))
        assert await a.resolver.begin_upload(data) == [(0, 4)]
        for position, part, message in (
            (1, b"234", "was interrupted"),
            (0, b"12345", "was interrupted"),
            (0, b"1235", "table has changed while it was being read"),
        ):
            with pytest.raises(DataSetError, match=message):
                await a.resolver.continue_upload(data.program, position, part)
        assert files_in(data.directory) == {}
        assert list(a.state_dir.glob("data/*/pack")) == []

    run(main())


@pytest.mark.parametrize("name", ["../x", "{outside}/x", "a/../../x", "a//x", "", ".", "x\0"])
def test_manifest_with_a_path_that_leaves_the_directory_is_rejected(
    tmp_path: Path, name: str
) -> None:
    path = os.fsencode(name.format(outside=tmp_path))

    async def main() -> None:
        a = Machine(tmp_path / "a")
        file = ManifestFile(path, FileContent(b"d" * 16, 0))
        for manifest in (DataManifest((file,)), DataManifest((), (path,))):
            with pytest.raises(DataSetError, match="invalid file name"):
                await a.provide(manifest)

    run(main())
    assert list(tmp_path.rglob("x")) == []
