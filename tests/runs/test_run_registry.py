"""The daemon's scan of the local runs skips those that are closed and unchanged."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.history.job_history import JobHistoryStore
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.runs.registry import RunRegistry
from greedw_daemon.store.local import LocalStore
from tests.support.daemon.history_records import RUN


def create(state_dir, name, **fields):
    record = RunRecord(b"", (), 0, name=name, interpreter=b"python", **fields)
    run = RunDirectory.create(state_dir, record)
    os.utime(run.path, (0, 5))
    return run


@pytest.fixture
def scan(tmp_path, monkeypatch):
    """Return a function that returns the runs' statuses, and the runs that it has read."""
    read, names = RunDirectory.read, set()
    monkeypatch.setattr(RunDirectory, "read", lambda run: names.add(read(run).id) or read(run))

    async def open_registry():
        history = JobHistoryStore(state)
        me, node = SimpleNamespace(node=RUN.origin, name="desk"), SimpleNamespace(ledger=None)
        callbacks = {"peers": tuple, "send": None, "on_change": id, "stop_job": None}
        return RunRegistry(me, node, LocalStore(tmp_path), history, **callbacks), history

    def scan():
        names.clear()
        runner.run(registry.refresh())
        return {run.id: run for run in registry.statuses([])}, set(names)

    with StateDir.open(tmp_path) as state, asyncio.Runner() as runner:
        registry, history = runner.run(open_registry())
        yield scan
        runner.run(history.close())


def test_only_open_and_recently_changed_runs_are_read_again(tmp_path, scan):
    create(tmp_path, "finished", exit_code=0)
    create(tmp_path, "interrupted", job="job")
    os.utime(create(tmp_path, "recent", exit_code=0).path, (0, 2**32))
    first, read = scan()
    assert read == first.keys() == {"finished", "interrupted", "recent"}
    assert scan() == (first, {"interrupted", "recent"})


def test_closed_run_shows_the_later_output_of_a_background_process(tmp_path, scan):
    run = create(tmp_path, "train", exit_code=0)
    for modified_s, line in enumerate(("first", "second"), 1):
        run.outputs[0].write_text(line)
        os.utime(run.outputs[0], (0, modified_s))
        os.utime(run.path, (0, 5))
        assert scan()[0]["train"].last_output == line
