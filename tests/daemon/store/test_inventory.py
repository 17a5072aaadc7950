"""Listing and removing stored files without a daemon."""

import os
from pathlib import Path

import pytest

from greedw_daemon.cleaning.inventory import CACHES, SHARED, StorageInventory
from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.store.entries import (
    ALL_STEPS,
    RELEASED,
    data_entry,
    program_entries,
    program_entry,
)
from greedw_daemon.store.local import LocalStore
from greedw_p2p.errors import DaemonError
from tests.support.jobs.file_stores import PROGRAM, RESULTS, add_job, stored


@pytest.fixture
def store(tmp_path: Path) -> LocalStore:
    """A store with an incomplete run, its data and environment, and unused ones."""
    StateDir.open(tmp_path / "node").close()
    store = LocalStore(tmp_path / "node")
    add_job(store)
    store.pin("run", program_entries(PROGRAM, "job-1"), is_durable=True)
    store.put(RESULTS, "5.safetensors", store.put(RESULTS, "4.safetensors", bytes(1000)))
    for digest, name, nbytes in ((PROGRAM, "needed", 10), (b"other", "unused", 20)):
        store.put(data_entry(digest), "file", bytes(nbytes))
        python = store.state_dir / "environments" / name / "bin" / "python"
        python.parent.mkdir(parents=True)
        python.write_bytes(bytes(nbytes))
        if digest == PROGRAM:
            store.path(program_entry(PROGRAM), "python").symlink_to(python)
    return store


def parts(store: LocalStore) -> dict[str, dict[str, int]]:
    return {item.name: item.parts for item in StorageInventory(store, None).items()}


def test_hard_links_count_once_and_caches_exclude_needed_files(store: LocalStore) -> None:
    before = parts(store)
    assert before["job-1"]["kept_states"] == 1000
    assert before[SHARED] == {"data": 10, "environments": 10}
    assert before.pop(CACHES) == {"data": 20, "environments": 20}
    StorageInventory(store, None).remove([CACHES], pytest.fail)
    assert parts(store) == before


def test_run_is_given_up_only_when_neither_its_job_nor_its_script_runs(store: LocalStore) -> None:
    run = RunDirectory.create(store.state_dir, RunRecord(b"/", (b"train.py",), 0, job="job-1"))
    before, released, lock = parts(store), list[str](), run.lock()
    for name, active, message in (
        ("job-1", {}, "its script is running"),
        ("job-1", {"job-1": "queued"}, "it is queued"),
        ("..", {}, "it is not stored"),
    ):
        with pytest.raises(DaemonError, match=message):
            StorageInventory(store, active).remove([CACHES, name], released.append)
    assert parts(store) == before
    os.close(lock)
    StorageInventory(store, None).remove([CACHES, "job-1"], released.append)
    assert (released, parts(store), stored(store)) == (["job-1"], {}, {RESULTS})
    assert int(store.path(RESULTS, RELEASED).read_text()) == ALL_STEPS
