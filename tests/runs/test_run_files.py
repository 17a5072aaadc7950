"""The directories of runs, and the files that a restarted script sees."""

import importlib
import os
from pathlib import Path

import msgpack
import pytest

from greedw_daemon.runs.directory import RUNS_KEPT, RunDirectory
from greedw_daemon.runs.record import Hosting, RunRecord
from greedw_p2p.compute.interception import interceptor
from greedw_p2p.errors import DaemonError

HOSTING = Hosting("laptop", "train.py", ("desk",), (), ())


def create(state_dir, name, **fields):
    run = RunDirectory.create(state_dir, RunRecord(b"", (), 0, name=name, job=name, **fields))
    run.set_stopped(is_stopped=name == "stopped")
    os.utime(run.path, (0, len(os.listdir(run.path.parent))))
    return run


@pytest.mark.parametrize(("hosting", "fields"), [(None, 39), (HOSTING, 40)])
def test_record_has_the_fields_of_0_7_0_unless_it_is_hosted(tmp_path, hosting, fields):
    run = create(tmp_path, "train", hosting=hosting)
    assert len(msgpack.unpackb((run.path / "record").read_bytes())) == fields
    assert run.read() == RunRecord(b"", (), 0, name="train", job="train", hosting=hosting)


def test_old_runs_are_deleted_only_if_they_cannot_be_continued(tmp_path):
    create(tmp_path, "interrupted")
    create(tmp_path, "failed", exit_code=1, has_failed=True)
    create(tmp_path, "stopped")
    for number in range(RUNS_KEPT + 3):
        create(tmp_path, f"run-{number}", exit_code=0)
    states = [run.state() for run, _ in RunDirectory.all(tmp_path)]
    assert states == ["finished"] * RUNS_KEPT + ["stopped", "failed", "interrupted"]


def test_run_is_found_by_a_unique_prefix(tmp_path):
    for name in ("train-ab", "train-ac"):
        create(tmp_path, f"{name}1234")
    assert RunDirectory.named(tmp_path, "train-ac").read().id == "train-ac1234"
    for given, error in (("train-a", "more than one"), ("x", "no script"), ("", "no script")):
        with pytest.raises(DaemonError, match=error):
            RunDirectory.named(tmp_path, given)


def test_restart_sees_submitted_modules_and_settings_and_leaves_the_edits(tmp_path, monkeypatch):
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    from greedw_cli.scripts.submitted_files import SubmittedFiles  # noqa: PLC0415

    names = "was_edited.py", "was_deleted/__init__.py", "was_deleted/part.py", "rate.cfg"
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    for name in (names[0], names[-1]):
        Path(name).write_text("rate = 2")
    files = SubmittedFiles({os.path.realpath(name): b"rate = 1" for name in names})
    files.install()
    try:
        assert Path("rate.cfg").read_text() == "rate = 1"
        files.end_setup()
        assert Path("rate.cfg").read_text() == "rate = 2"
        assert importlib.import_module("was_deleted.part").rate == 1
        edited = importlib.import_module("was_edited")
        assert (edited.rate, edited.__file__) == (1, str(tmp_path / names[0]))
    finally:
        interceptor.remove(files)
    assert importlib.reload(edited).rate == 2


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (b"{}", [False, False]),
        (b'{"fastest": true}', [False, True]),
        (b'{"together": true}', [True, True]),
        (b'{"micro_batch": 4}', [True, True]),
    ],
)
def test_worker_competes_with_the_set_up_only_if_the_script_will_wait(options, expected):
    record = RunRecord(b"/", (b"train.py",), 0, options=options)
    assert [record.needs_early_worker(processors) for processors in (2, 4)] == expected
