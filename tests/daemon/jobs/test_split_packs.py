"""The submitting machine stores a program's data once, and shares it with its workers."""

import asyncio
import errno
import os
from dataclasses import replace
from pathlib import Path
from typing import Final
from unittest.mock import Mock

import pytest

from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.datasets import program_data
from greedw_daemon.datasets.program_data import ProgramDataCopy, WrongContentError
from greedw_daemon.store import packs
from greedw_daemon.store.entries import data_entry
from greedw_p2p.compute.shipping.manifest import DataManifest
from greedw_p2p.errors import DataSetError
from tests.support.jobs.data_stores import Machine, damage, files_in

from .conftest import run

FILES: Final = {f"{n:02}.png": bytes([n]) * 20_000 for n in range(12)}
STREAM: Final = b"".join(FILES.values())
PACK_BYTES: Final = 80_000


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch: pytest.MonkeyPatch) -> None:  # pyright: ignore[reportUnusedFunction]
    monkeypatch.setattr(program_data, "SPLIT_BYTES_MIN", 0)
    monkeypatch.setattr(program_data, "PACK_CONTENTS_MAX", 4)


def stored_copies(machine: Machine) -> float:
    files = (path.stat() for path in machine.state_dir.rglob("*") if path.is_file())
    return round(sum({one.st_ino: one.st_size for one in files}.values()) / len(STREAM), 1)


def begin_upload(machine: Machine, directory: Path, *directories: str) -> ProgramDataCopy:
    for name, content in FILES.items():
        (directory / name).write_bytes(content)
    manifest = DataManifest.create(directory.joinpath, FILES, directories)
    return ProgramDataCopy(machine.store, machine.data(manifest), is_upload=True)


def test_data_is_stored_once_for_all_workers_and_versions_of_a_program(tmp_path: Path) -> None:
    async def main() -> None:
        a = Machine(tmp_path / "a")
        variants = [FILES, FILES | {"empty": b""}]
        manifests = await asyncio.gather(*map(a.upload, variants))
        assert stored_copies(a) == 1
        for manifest, files in zip(manifests, variants, strict=True):
            a.store.pin("test", a.data(manifest).entries)
            assert await a.provide(manifest) == files
        assert stored_copies(a) == 1
        assert await Machine(tmp_path / "b", a).provide(manifests[0]) == FILES
        a.store.release("test")
        a.limits = DataLimits(0, 0, 0)
        a.store.expire()
        assert stored_copies(a) == 0

    run(main())


def test_modified_duplicate_and_replaced_files_do_not_damage_the_store(tmp_path: Path) -> None:
    async def main() -> None:
        a = Machine(tmp_path / "a")
        files = FILES | {"same.png": FILES["01.png"]}
        manifest = await a.upload(files, "00.png")
        await a.provide(manifest)
        directory = a.data(manifest).directory
        damage(directory / "00.png")
        damage(directory / "same.png")
        (directory / "02.png").rename(directory / "03.png")
        assert await a.provide(manifest) == files

    run(main())


def test_write_through_a_link_is_repaired_by_a_member_or_by_the_next_upload(tmp_path: Path) -> None:
    async def main() -> None:
        a = Machine(tmp_path / "a")
        manifest = await a.upload(FILES)
        b = Machine(tmp_path / "b", a)
        assert await a.provide(manifest) == await b.provide(manifest)
        damage(a.data(manifest).directory / "05.png")
        with pytest.raises(DataSetError, match=r"lacks 80 [kK]B"):
            await a.provide(manifest)
        assert await a.provide(await a.upload(FILES)) == FILES
        assert a.uploaded_bytes == len(STREAM) + PACK_BYTES
        damage(a.data(manifest).directory / "05.png")
        a.sources.append(b)
        assert await a.provide(manifest) == FILES
        assert a.received_bytes == PACK_BYTES

    run(main())


def test_data_without_workers_has_one_file_per_pack_and_a_short_pack_is_sent_again(
    tmp_path: Path,
) -> None:
    machine = Machine(tmp_path / "a")
    for name, content in FILES.items():
        (tmp_path / name).write_bytes(content)
    data = replace(machine.data(DataManifest.create(tmp_path.joinpath, FILES)), has_workers=False)
    ProgramDataCopy(machine.store, data, is_upload=True).write(memoryview(STREAM))
    stored = sorted(machine.state_dir.glob(f"data/*/{packs.PACK}"))
    assert [path.stat().st_size for path in stored] == [PACK_BYTES] * 3
    assert ProgramDataCopy(machine.store, data, is_upload=True).remaining_bytes == 0
    os.truncate(stored[0], PACK_BYTES - 1)
    assert ProgramDataCopy(machine.store, data, is_upload=True).remaining_bytes == PACK_BYTES


def test_files_are_copied_without_hard_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        a = Machine(tmp_path / "a")
        assert await a.provide(await a.upload(FILES)) == FILES

    monkeypatch.setattr(os, "link", Mock(side_effect=OSError(errno.EPERM, "no links")))
    run(main())


@pytest.mark.parametrize("sent", [20_000, 110_000])
def test_interrupted_upload_resumes_at_its_last_byte(tmp_path: Path, sent: int) -> None:
    async def main() -> None:
        a = Machine(tmp_path / "a")
        begin_upload(a, tmp_path).write(memoryview(STREAM)[:sent])
        assert await a.provide(await a.upload(FILES)) == FILES
        assert a.uploaded_bytes == len(STREAM) - sent

    run(main())


def test_wrong_bytes_of_a_concurrent_upload_never_enter_a_complete_pack(tmp_path: Path) -> None:
    a = Machine(tmp_path / "a")
    right = begin_upload(a, tmp_path)
    begin_upload(a, tmp_path, "other").write(memoryview(b"changed"))
    with pytest.raises(WrongContentError):
        right.write(memoryview(STREAM))
    assert not any("contents" in name for name in files_in(a.state_dir))


def test_members_and_evictions_share_the_uploads_lookup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        a = Machine(tmp_path / "a")
        entry = data_entry(a.data(await a.upload(FILES)).program)
        locate = Mock(wraps=packs.locate)
        monkeypatch.setattr(packs, "locate", locate)
        assert packs.stored_stream(a.state_dir, entry).read(1, len(STREAM)) == STREAM[1:]
        deleted, *others = packs.with_packs(a.state_dir, [entry]) - {entry}
        assert locate.call_count == 0
        a.store.delete(deleted)
        assert packs.with_packs(a.state_dir, [entry]) == {entry, *others}

    run(main())
