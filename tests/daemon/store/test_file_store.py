"""Pins, limits, eviction and transfers of the file store."""

import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.runs import run_events
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.store import download, local
from greedw_daemon.store.entries import (
    ALL_STEPS,
    RELEASED,
    Entry,
    Kind,
    data_entry,
    model_entry,
    program_entries,
    program_entry,
)
from greedw_daemon.store.file_store import NotFetchedError
from greedw_daemon.store.local import LocalStore, NoRoomError
from greedw_p2p.disk_limit import RECORDS_BYTES
from greedw_p2p.errors import DataSetError, PeerError
from tests.daemon.jobs.conftest import run
from tests.support.jobs.file_stores import PROGRAM, RESULTS, Machine, add_job, stored


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    """A machine with a simulated disk of 500 kB."""
    usage = shutil.disk_usage(tmp_path)

    def simulated(_path: Path) -> object:
        sizes = {p.stat().st_ino: p.stat().st_size for p in tmp_path.rglob("*") if p.is_file()}
        return usage._replace(free=RECORDS_BYTES + 500_000 - sum(sizes.values()))

    monkeypatch.setattr(shutil, "disk_usage", simulated)
    return Machine(tmp_path / "lab-2")


def test_least_recently_used_entry_is_evicted_and_expired_ones_are_removed(
    machine: Machine,
) -> None:
    store = machine.store
    used, oldest, newer = entries = [data_entry(bytes([n])) for n in (3, 2, 1)]
    for entry in entries:
        store.put(entry, "file", bytes(100_000))
    store.pin("job", [used])
    store.make_room(250_000)
    assert set(entries) - stored(store) == {oldest}
    store.expire()
    assert stored(store) == {used, newer}
    machine.limits = DataLimits(0, 0, 0)
    store.expire()
    assert stored(store) == {used}


def test_owners_limits_refuse_a_copy_but_not_a_link(machine: Machine, tmp_path: Path) -> None:
    store = machine.store
    for machine.limits, check, message in (
        (DataLimits(200_000, 0, 100), store.check_size, "300 kB, but lab-2 accepts at most 200 kB"),
        (DataLimits(0, 0, 100), store.check_size, "lab-2 accepts no data from other members"),
        (DataLimits(0, 250_000, 100), store.make_room, "lab-2 .* 1.3 MB must stay free"),
    ):
        with pytest.raises(DataSetError, match=message) as refused:
            check(300_000)
        assert "greedwd --" in refused.value.hint
    (tmp_path / "state").write_bytes(bytes(200_000))
    assert store.room() == 50_000
    with pytest.raises(NoRoomError):
        store.put(RESULTS, "copy", bytes(60_000))
    with pytest.raises(NoRoomError):
        store.write(RESULTS, "part", 0, memoryview(bytes(60_000)))
    for _ in range(2):
        assert store.put(RESULTS, "link", tmp_path / "state").samefile(tmp_path / "state")
    assert os.listdir(store.path(RESULTS)) == ["link"]


def test_durable_pin_holds_after_a_restart_until_it_is_released(tmp_path: Path) -> None:
    store, entry = LocalStore(tmp_path), data_entry(b"d")
    store.put(entry, "file", b"1")
    store.pin("run a/b", [entry], is_durable=True)
    for expected in ({entry}, set[Entry]()):
        store = LocalStore(tmp_path)
        store.expire()
        assert stored(store) == expected
        store.release("run a/b")


def test_entry_that_is_pinned_during_an_eviction_stays(tmp_path: Path) -> None:
    store, first, second = LocalStore(tmp_path), data_entry(b"1"), data_entry(b"2")
    for entry in (first, second):
        store.put(entry, "file", b"1")

    def pin_second(entry: Entry) -> bool:
        if entry == second:
            store.pin("job", [second])
        return True

    store.evict(Kind, pin_second)
    assert stored(store) == {second}


@pytest.mark.parametrize("ids", [{"job": "job-1"}, {"name": "job-1", "job": "job-2"}])
def test_incomplete_run_and_unreleased_results_pin_their_files(
    ids: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, everything = LocalStore(tmp_path), program_entries(PROGRAM, "job-1")
    add_job(store)
    directory = RunDirectory.create(tmp_path, RunRecord(b"/", (b"train.py",), 0, **ids))
    store.evict(Kind)
    assert stored(store) == everything
    directory.record(run_events.ScriptExited(0, has_failed=False))
    store.evict(Kind)
    assert stored(store) == everything - {data_entry(PROGRAM)}
    store.put(RESULTS, RELEASED, str(ALL_STEPS).encode())
    store.expire()
    assert stored(store) == everything - {data_entry(PROGRAM)}
    monkeypatch.setattr(local, "GRACE_S", 0)
    store.expire()
    assert stored(store) == set()


def test_fetch_skips_peers_without_a_valid_copy_and_reports_each_reason(tmp_path: Path) -> None:
    def verify(path: Path) -> None:
        if path.read_bytes() != b"model":
            raise PeerError("it is damaged")

    async def main() -> None:
        empty, wrong, right = (Machine(tmp_path / name) for name in "abc")
        entry, fetcher = model_entry(PROGRAM, "job-1"), Machine(tmp_path / "d", empty, wrong, right)
        wrong.store.put(entry, "", b"other")
        with pytest.raises(NotFetchedError, match=r"asked once; it is damaged; .* asked once"):
            await fetcher.store.fetch(entry, verify=verify)
        add_job(right.store)
        fetcher.limits = DataLimits(0, 10**18, 0)
        with pytest.raises(NoRoomError):
            await fetcher.store.fetch(entry, verify=verify)
        assert os.listdir(tmp_path / "d") == []
        path = await fetcher.store.fetch(entry, verify=verify, is_record=True)
        assert (path, path.read_bytes()) == (tmp_path / "d" / entry, b"model")

        right.store.put(program_entry(PROGRAM), "files/output", b"model")
        with pytest.raises(NotFetchedError):
            await fetcher.store.fetch(program_entry(PROGRAM), "files/output", verify=verify)

    run(main())


def test_growing_file_is_fetched_with_its_size_at_the_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(download, "PART_BYTES_MAX", 70_000)

    async def main() -> None:
        a = Machine(tmp_path / "a")
        b, source = Machine(tmp_path / "b", a), a.store.put(RESULTS, "losses", os.urandom(300_000))
        b.after_part = lambda: os.truncate(source, source.stat().st_size + 8)
        for _ in range(2):
            expected = source.read_bytes()
            path = await b.store.fetch(RESULTS, "losses", verify=Path.stat, save_as="copy")
            assert (path.name, path.read_bytes()) == ("copy", expected)

    run(main())
