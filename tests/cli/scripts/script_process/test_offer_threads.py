"""The threads of a script's successive offers read its files one after the other."""

import threading
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_cli.scripts.script_process import pending_job
from greedw_cli.scripts.script_process.pending_notices import PendingNotices
from greedw_cli.scripts.script_process.submission import JobDraft
from greedw_daemon.jobs.pending.records import PendingUpdate
from greedw_daemon.runs.record import RunRecord

WAIT_S = 60


def test_offer_that_is_replaced_while_it_waits_reads_no_files(tmp_path, monkeypatch):
    monkeypatch.setattr(pending_job, "_INTERVAL_S", 0.01)
    has_begun = threading.Event()
    may_end = threading.Event()
    readers = []

    def read_files(name):
        readers.append(name)
        has_begun.set()
        may_end.wait(WAIT_S)
        raise OSError

    def offer(name):
        directory = SimpleNamespace(state_dir=tmp_path, read=lambda: RunRecord(b"", (), 0))
        job = pending_job.RemotePendingJob(
            directory, PendingUpdate(name, "run"), 9, PendingNotices(RunRecord(b"", (), 0))
        )
        draft = JobDraft(partial(read_files, name), nullcontext, lambda: None)
        job.offer(draft, SimpleNamespace(is_examined=True), waits=False)
        return job

    offer("first")
    assert has_begun.wait(WAIT_S)
    second = offer("second")
    third = offer("third")
    second.is_replaced = True
    second._thread.join(WAIT_S)
    assert readers == ["first"]

    may_end.set()
    third._thread.join(WAIT_S)
    assert readers == ["first", "third"]
