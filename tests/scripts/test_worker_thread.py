"""The worker on the script's machine is a thread of the script. Real daemons compute the jobs."""

import json
import os
import re
import signal
import subprocess
from importlib.util import find_spec
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

import torch

from tests.scripts.conftest import ENVIRONMENT, WAIT_S, Reference, assert_same_files, newest_job
from tests.scripts.device_cluster import assert_same_log, device_cluster, with_device
from tests.support.hand_over import OWN_STEPS

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project", "fork_scripts")]

THREAD, PROCESS = "thread", "process"
FRAMEWORKS = {"loop": "torch", "lightning": "lightning", "trainer": "transformers"}


class Run:
    """A run of ``composed.py`` with a hand-over, beside its run with python."""

    def __init__(self, start_greedw, daemon, framework, *features):
        if not find_spec(FRAMEWORKS[framework]):
            pytest.skip("pip install -r tests/frameworks.txt")
        self._daemon = daemon
        self._start = start_greedw
        self._known_log = len(daemon.log())
        unheld = (one for one in features if one != "held")
        self._reference = Reference.start("composed.py", "alone", framework, *unheld)
        self.output = ""
        self.view("composed.py", "out", framework, "paced", *features)

    def view(self, *words):
        state = "--state-dir", self._daemon.state_dir
        self.viewer = self._start("run", *state, *words, stderr=subprocess.STDOUT)

    def wait_until_held(self):
        """Return the script's process id."""
        for line in self.viewer.stdout:
            self.output += line
            if line.startswith("holding"):
                return int(line.split()[1])
        raise AssertionError(self.output)

    def end(self):
        self.output += self.viewer.communicate(timeout=WAIT_S)[0]
        return self.viewer.returncode

    def assert_pythons_result(self):
        assert self.end() == 0, self.output
        assert f"The job continues the training after step {OWN_STEPS}" in self.output
        self._reference.output()
        assert_same_files(Path("out"), Path("alone"), tolerance=1e-4)

    @property
    def log(self):
        return self._daemon.log()[self._known_log :]

    @property
    def workers(self):
        """The kinds of the workers that the script's machine has started."""
        starts = (line for line in self.log.splitlines() if "worker started" in line)
        return [THREAD if "the script's process" in line else PROCESS for line in starts]

    def assert_both_have_computed(self):
        assert re.search(r'shares="[ab] [1-9]\d*, [ab] [1-9]\d*"', self.log), self.log


@pytest.mark.boundary(cases=1)
@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize(
    "features",
    [("signals",), ("normalization", "accumulation", "long"), ("rate-in-loss",)],
    ids="+".join,
)
def test_thread_gives_pythons_evaluations_and_checkpoints(start_greedw, pair, framework, features):
    run = Run(start_greedw, pair.first, framework, *features)

    run.assert_pythons_result()
    assert run.workers == [THREAD], run.log
    run.assert_both_have_computed()
    assert "warning: " not in run.output
    assert newest_job(pair.first)["state"] == "finished"


def test_loader_that_prefetches_with_its_own_generator_gets_a_thread(start_greedw, pair):
    run = Run(start_greedw, pair.first, "lightning", "prefetch")

    run.assert_pythons_result()
    assert run.workers == [THREAD], run.log
    run.assert_both_have_computed()


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize(
    "change",
    ["global", "evaluation", "ignored-label:8:8:10", "read-number", "late-buffer", "stop"],
)
def test_change_of_the_training_gives_pythons_result(start_greedw, pair, framework, change):
    run = Run(start_greedw, pair.first, framework, change)

    run.assert_pythons_result()
    assert run.workers[0] == THREAD, run.log
    assert "Restarting" not in run.output
    assert ("warning: " in run.output) == (change != "stop"), run.output


@pytest.mark.parametrize("write", ["versioned", "unversioned"])
def test_late_write_to_a_shared_weight_restarts_the_script(start_greedw, pair, write):
    run = Run(start_greedw, pair.first, "loop", "late-weight", write)

    run.assert_pythons_result()
    assert run.workers[0] == THREAD, run.log
    assert "a step on this machine has changed large" in run.output


@pytest.mark.parametrize(
    ("output", "workers"),
    [("late-print", [THREAD]), ("late-temporary", [THREAD, PROCESS]), ("late-library", [PROCESS])],
)
def test_output_of_a_share_stays_out_of_the_scripts_logs(start_greedw, pair, output, workers):
    run = Run(start_greedw, pair.first, "loop", output)

    run.assert_pythons_result()
    sizes = set(re.findall(r"reported size (\d+)", run.output + Path("../out.sizes").read_text()))
    # A share has 4 samples. The script's checks have 2, and reach its files.
    assert sizes <= (set() if output == "late-print" else {"2"})
    assert run.workers == workers, run.log
    run.assert_both_have_computed()


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize(
    ("output", "read"),
    [("late-file", Path.read_text), ("late-logging", Path.read_text), ("late-save", torch.load)],
)
def test_file_of_later_steps_has_pythons_content(start_greedw, pair, framework, output, read):
    run = Run(start_greedw, pair.first, framework, output)

    run.assert_pythons_result()
    assert read(Path("out.log")) == read(Path("alone.log"))
    assert "the script has written out.log inside its step" in run.output
    assert "write the file in a callback" in run.output
    run.assert_both_have_computed()


def test_trainer_logs_no_value_of_a_share_or_a_check(start_greedw, pair):
    run = Run(start_greedw, pair.first, "trainer", "step-log")

    run.assert_pythons_result()
    assert re.findall(r"'reported size': '?(\d+)", run.output) == ["8"] * OWN_STEPS, run.output
    assert "the other machines cannot return reported size" in run.output
    assert run.workers == [THREAD], run.log


def test_script_with_an_obstacle_has_a_worker_process(start_greedw, pair):
    run = Run(start_greedw, pair.first, "loop", "average")

    run.assert_pythons_result()
    assert set(run.workers) == {PROCESS}, run.log
    run.assert_both_have_computed()


def test_process_replaces_the_thread_once_the_script_has_another_thread(start_greedw, pair):
    run = Run(start_greedw, pair.first, "loop", "timer", "long")

    run.assert_pythons_result()
    assert run.workers == [THREAD, PROCESS], run.log
    assert newest_job(pair.first)["state"] == "finished"


@pytest.mark.parametrize("victim", ["member", "script", "daemon"])
def test_run_has_pythons_result_after_a_kill(start_greedw, form, victim):
    cluster = form("a", "b", "c", **dict.fromkeys("abc", ENVIRONMENT))
    run = Run(start_greedw, cluster.first, "loop", "long", "held")
    script = run.wait_until_held()
    assert run.workers == [THREAD], run.log
    job = newest_job(cluster.first)["id"]

    if victim == "member":
        cluster.kill("b")
    elif victim == "daemon":
        cluster.first.kill()
        cluster.start("a")
    else:
        os.kill(script, signal.SIGKILL)
        assert run.end() != 0
        cluster.wait_for(lambda: newest_job(cluster.first)["steps_done"] > 30, WAIT_S, "steps")
        run.view("--attach", job)
    Path("released").touch()

    run.assert_pythons_result()
    assert (newest_job(cluster.first)["id"], newest_job(cluster.first)["state"]) == (
        job,
        "finished",
    )


@pytest.mark.device
def test_device_has_one_copy_of_the_frozen_weights(greedw):
    script = with_device("frozen_gpu.py")
    with device_cluster(greedw, "gpu", "other-gpu") as machines:
        alone_bytes = machines.python(script, "alone")
        with machines.shell_of("gpu") as command:
            words = "--env", f"OWN_STEPS={OWN_STEPS}", script, "out"
            done = greedw(*command, *words, limit_s=WAIT_S)

        assert (done.code, "warning: " in done.err) == (0, False), done
        assert "the script's process" in machines.cluster.first.log()
        assert re.search(r"Samples: \S+ [1-9]\d %, \S+ [1-9]\d %", done.err), done.err
        machines.assert_memory_like_python("gpu", alone_bytes)
    assert_same_log("out", "alone", 1e-4)
    uploads = json.loads(Path("out/uploads.json").read_text())
    assert uploads[0] < 1.5 * alone_bytes, "the frozen weights are uploaded once"
    assert uploads[-1] - uploads[0] < 0.1 * alone_bytes, "they stay on the device during the job"
