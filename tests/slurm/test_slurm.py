"""``greedw run`` in Slurm jobs: on Debian's Slurm with two nodes, and its rules for resuming."""

import contextlib
import os
import re
import shlex
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import msgspec
import psutil
import pytest

from greedw_cli.slurm.allocation import Task
from greedw_cli.slurm.shared_directory import SharedDirectory
from greedw_cli.slurm.task_daemon import task_daemon
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.errors import DaemonError
from tests.scripts.conftest import (  # noqa: F401
    WAIT_S,
    Reference,
    assert_same_output,
    assert_same_values,
    project,
)
from tests.slurm.slurm_cluster import SlurmCluster, missing_requirement, wait_for

pytestmark = pytest.mark.usefixtures("project")

RUN = sys.executable, "-m", "greedw_cli", "run"
TASK = Task(7, 0, 0, 0, 2, 0, 2, "n1", 1, 1, "")
RECORD = RunRecord(b"/", (b"train.py",), seed=1)


@pytest.fixture(scope="module")
def slurm(tmp_path_factory):
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    if reason := missing_requirement():
        (pytest.fail if "TESTS_NEED_SYSTEM" in os.environ else pytest.skip)(reason)
    with SlurmCluster(tmp_path_factory.mktemp("slurm"), nodes=2) as cluster:
        yield cluster


def assert_clean(slurm):
    wait_for(slurm.is_idle, "the end of the job", WAIT_S)
    assert not slurm.processes("greedw_")
    assert not [path for path in slurm.temporary_files() if "greedw" in path.name]
    assert not list(Path().glob(".greedw*"))


@pytest.mark.slow
def test_script_runs_once_without_ranks_and_gives_its_exit_code_to_the_job(slurm):
    Path("exits.py").write_text("import os; print(os.getenv('SLURM_NTASKS')); raise SystemExit(7)")
    process = slurm.start("salloc", "--nodes=1", "--ntasks=2", *RUN, "exits.py")
    out, err = process.communicate(timeout=WAIT_S)

    assert (process.returncode, out) == (7, "None\n"), err
    assert ": 2 tasks." in err
    assert_clean(slurm)


@pytest.mark.slow
def test_requeued_job_ends_like_an_uninterrupted_run_on_another_node(slurm):
    reference = Reference.start("own_loop.py", "alone", "--long")
    paused, out, err = Path("paused").absolute(), Path("job.out"), Path("job.err")
    for path in (paused, out, err):
        path.touch()
    # The launcher survives the preemption, and hides the script's exit code.
    launcher = f"trap : TERM; {shlex.quote(sys.executable)} own_loop.py out --long; true"
    words = "--together", f"--env=PAUSE_FILE={paused}", "sh", "-c", launcher
    options = "--parsable", "--nodes=2", "--open-mode=append", f"--output={out}", f"--error={err}"
    job = slurm.call("sbatch", *options, "--wrap", shlex.join(["srun", *RUN, *words]))
    wait_for(lambda: "step 5 " in out.read_text() or "error" in err.read_text(), "step 5", WAIT_S)
    assert ": 2 tasks." in err.read_text()
    assert Path(f".greedw-slurm-{job}.0.0/token").stat().st_mode & 0o777 == 0o600

    slurm.call("scontrol", "requeue", job)
    wait_for(slurm.is_idle, "the preemption", WAIT_S)
    assert not list(Path().glob(".greedw-slurm-*/token"))
    paused.unlink()
    smaller = "ExcNodeList=n1", "NumNodes=1-1", "NumTasks=1"
    slurm.call("scontrol", "update", f"JobId={job}", "StartTime=now", *smaller)
    wait_for(lambda: not slurm.call("squeue", "--noheader"), "the second attempt", WAIT_S)

    assert "ExitCode=0:0" in slurm.call("scontrol", "show", "job", job), err.read_text()
    assert ": 1 task. To observe it on n2" in err.read_text()
    assert 5 <= int(re.search(r"continues after step (\d+)", err.read_text())[1]) < 160
    assert_same_output(out.read_text(), reference.output())
    assert_same_values("out", "alone")
    assert_clean(slurm)


@pytest.mark.slow
def test_script_finishes_after_another_node_has_failed(slurm):
    Path("waits.py").write_text(
        "import os, time\nopen('started', 'w')\n"
        "while not os.path.exists('failed'): time.sleep(0.1)\nprint('finished')"
    )
    process = slurm.start("salloc", "--no-kill", "--nodes=2", *RUN, "waits.py")
    wait_for(Path("started").exists, "the script", WAIT_S)
    (task,) = [p for p in slurm.processes("waits.py") if p.environ().get("SLURM_PROCID") == "1"]
    slurm.call("scontrol", "update", "NodeName=n2", "State=DOWN", "Reason=test")
    with contextlib.suppress(psutil.NoSuchProcess):  # Slurm kills it too, at once or much later
        task.kill()
    wait_for(lambda: not task.is_running(), "the end of task 1", WAIT_S)
    Path("failed").touch()
    out, err = process.communicate(timeout=WAIT_S)
    for path in slurm.root.glob("tmp-n2/greedw*"):  # a killed task cannot clean up
        shutil.rmtree(path)

    assert "Node failure on n2" in err
    assert out == "finished\n", err


@pytest.mark.parametrize(
    ("task", "command", "rate", "step"),
    [
        (replace(TASK, restarts=2, step=3), b"train.py", "1", 40),
        (replace(TASK, restarts=1), b"other.py", "1", 0),
        (replace(TASK, restarts=1), b"train.py", "2", 0),
        (replace(TASK, restarts=1, job=8), b"train.py", "1", 0),
        (replace(TASK, step=1), b"train.py", "1", 0),
    ],
)
def test_only_the_same_run_of_a_requeued_job_is_resumed(monkeypatch, task, command, rate, step):
    earlier = SharedDirectory(TASK)
    earlier.claim(RECORD, resume=False)
    earlier.publish_token("old")
    variables = {b"RATE": b"1", b"SLURM_JOB_NODELIST": b"n1"}
    earlier.write(msgspec.structs.replace(earlier.read(), resume_step=40, environment=variables))
    monkeypatch.setenv("RATE", rate)

    later = SharedDirectory(task)
    record = later.claim(msgspec.structs.replace(RECORD, command=(command,), seed=2), resume=False)

    assert (record.resume_step, record.seed) == (step, 1 if step else 2)
    assert (earlier.path.exists(), later.read_token()) == (not step, None)


@pytest.mark.parametrize(("visible", "chosen"), [("2,5", "5"), ("3", "3")])
def test_second_task_of_a_node_gets_one_gpu(monkeypatch, visible, chosen):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    replace(TASK, rank=1, local_rank=1).isolate_environment()
    assert os.environ["CUDA_VISIBLE_DEVICES"] == chosen


def test_insecure_daemon_is_refused_because_tasks_run_programs(monkeypatch):
    monkeypatch.setenv("GREEDW_INSECURE", "true")
    with pytest.raises(DaemonError, match="could run programs as you"), task_daemon(TASK):
        pass


@pytest.mark.slow
def test_command_does_not_import_pytorch():
    code = "import sys, greedw_cli.scripts.command.run; sys.exit('torch' in sys.modules)"
    assert subprocess.call([sys.executable, "-c", code], timeout=WAIT_S) == 0
