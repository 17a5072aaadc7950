"""Fixtures that run the sample scripts with python and with greedw run."""

import json
import multiprocessing
import random
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.shell.conftest import closing, form, greedw, prepare, start_greedw  # noqa: F401
from tests.support.forked_process import ForkedPopen
from tests.support.hand_over import run_with_measured_hand_over
from tests.support.shared_clusters import per_test

SAMPLES = Path(__file__).parent / "samples"
WAIT_S = 180.0
ENVIRONMENT = {"GREEDW_PROGRAMS": "members", "GREEDW_THREADS": "1", "GREEDW_LOADERS": "0"}


@pytest.fixture(autouse=True)
def _without_other_tests_variables(monkeypatch):
    """A restart state covers a script's modules, and here those are all collected tests."""
    if variables := sys.modules.get("greedw_p2p.scripts.restart.script_variables"):
        own = variables.own_modules
        monkeypatch.setattr(
            variables, "own_modules", lambda: [one for one in own() if not one.startswith("tests.")]
        )


NUMBER = re.compile(r"-?\d+\.\d+")


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Make a directory with the sample scripts and their data the working directory."""
    directory = Path(shutil.copytree(SAMPLES, tmp_path / "project"))
    rng, lines = random.Random(0), []  # noqa: S311
    for _ in range(200):
        point = [rng.gauss(0, 1) for _ in range(4)]
        lines.append(" ".join(map(str, [*point, int(point[0] * point[1] > 0)])))
    (directory / "data").mkdir()
    (directory / "data" / "points.txt").write_text("\n".join(lines))
    monkeypatch.chdir(directory)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    yield directory
    Reference.processes.close()


@pytest.fixture(scope="module")
def _fork(fork_pytorch):
    """The fork server of ``pair``. A module overrides it to preload its framework."""


@contextmanager
def script_cluster(*names):
    """Yield a running cluster whose members accept scripts."""
    with closing(LocalCluster(names, popen=ForkedPopen, environment=ENVIRONMENT)) as cluster:
        cluster.start()
        cluster.form()
        yield cluster


@per_test
def pair(_fork, shared_clusters):
    """Yield two daemons that a module's tests share."""
    yield from shared_clusters.lend(script_cluster, "a", "b")


@pytest.fixture(scope="module")
def call():
    """Yield a function that calls another in a new process, whose state allows a fork."""
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(Path(__file__).parents[2])
        pool = multiprocessing.get_context("spawn").Pool(1)
    with pool:
        yield lambda function, *args, **kwargs: pool.apply_async(function, args, kwargs).get(WAIT_S)


@dataclass
class Reference:
    """A run of a script with python, which proceeds beside the test."""

    process: subprocess.Popen
    directory: Path
    processes: ClassVar[ExitStack] = ExitStack()
    """Ends the processes after a test, or a failure's leftovers would fail an unrelated test."""

    @classmethod
    def start(cls, script, directory, *options):
        command = [sys.executable, script, directory, *options]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process = cls.processes.enter_context(subprocess.Popen(command, text=True, **pipes))
        cls.processes.callback(process.kill)
        return cls(process, Path(directory))

    def output(self):
        out, err = self.process.communicate(timeout=WAIT_S)
        assert self.process.returncode == 0, err
        return out


def assert_same_output(found, expected):
    """Check that two outputs have the same words, and the same numbers within rounding."""
    assert NUMBER.findall(expected)
    assert NUMBER.sub("#", found) == NUMBER.sub("#", expected)
    numbers = [list(map(float, NUMBER.findall(text))) for text in (found, expected)]
    assert numbers[0] == pytest.approx(numbers[1], abs=2e-5)


def assert_same_values(found, expected, ignored=()):
    """Check that two runs have saved the same weights and optimizer state, within rounding."""
    torch = sys.modules["torch"]
    loaded = [torch.load(Path(directory) / "final.pt") for directory in (found, expected)]
    kept = [{k: v for k, v in one.items() if not k.endswith(ignored)} for one in loaded]
    torch.testing.assert_close(*kept, rtol=1e-3, atol=1e-4)


def assert_same_files(found, expected, tolerance=1e-5):
    """Check that two runs of ``composed.py`` have written the same files, within rounding."""
    torch = sys.modules["torch"]
    names = sorted(path.relative_to(expected) for path in expected.rglob("*.*"))
    assert sorted(path.relative_to(found) for path in found.rglob("*.*")) == names
    assert Path("0/final.pt") in names
    for name in names:
        if name.suffix == ".json":
            logs = [json.loads((one / name).read_text()) for one in (found, expected)]
            assert logs[0] == pytest.approx(logs[1], abs=tolerance), name
        else:
            states = [torch.load(one / name, weights_only=False) for one in (found, expected)]
            tensors = [state.get("state_dict", state) for state in states]
            torch.testing.assert_close(*tensors, atol=tolerance, rtol=0, msg=f"{name}: {{}}".format)


def assert_stays_on_cluster(done):
    """Check that a run has succeeded, and that its job has computed all steps."""
    assert done.code == 0, done
    assert "trains by itself" not in done.err, done
    assert "continues on this machine" not in done.err, done


def assert_both_compute(done):
    """Check that a run on ``pair`` has had no obstacle, and that each machine has had samples."""
    assert_stays_on_cluster(done)
    assert "warning: " not in done.err, done.err
    assert "has work for only" not in done.err, done.err
    assert re.search(r"Samples: [ab] [1-9]\d? %, [ab] [1-9]\d? %", done.err), done.err


def assert_further_job_takes_over(run_command, cluster, framework, *features):
    """Compare a training that changes once with python. Each fold needs two jobs."""
    errors = compare_composed(run_command, cluster, framework, *features)
    assert errors.count("The job continues the training") == 1 + ("folds" in features), errors


def compare_composed(run_command, cluster, framework, *features):
    """Compare a run of ``composed.py`` on real daemons with python, and return its messages."""
    reference = Reference.start("composed.py", "alone", framework, *features)
    command = "run", "--state-dir", cluster.first.state_dir, "--together", "composed.py"
    done = run_command(*command, "out", framework, *features, limit_s=2 * WAIT_S)

    assert done.code == 0, done
    assert "this machine only" not in done.err, done
    assert "no further job" not in done.err, done
    reference.output()
    assert_same_files(Path("out"), Path("alone"), tolerance=1e-4)
    return done.err


def assert_job_takes_over(start_command, cluster, framework, *features):
    """Compare a run without options with python: own steps, a job, and own steps after a change."""
    changed_step = 110
    arguments = framework, *features, "long", f"ignored-label:{changed_step}:{changed_step}:112"
    reference = Reference.start("composed.py", "alone", *arguments)
    own_steps, output = run_with_measured_hand_over(
        start_command, cluster, "composed.py", "out", *arguments, limit_s=WAIT_S
    )

    job = newest_job(cluster.first)
    assert 0 < own_steps == job["first_round"] < changed_step, output
    assert output.count("warning: ") == 1, output
    assert f"after step {changed_step} the script has changed" in output
    assert "are computed again for their weights" in output  # the script was following the job
    reference.output()
    assert_same_files(Path("out"), Path("alone"), tolerance=1e-4)


def waiting_options(batch):
    """Return options that make a script wait for its job, but still allow single-node mode."""
    return "--micro-batch", str(batch)


def newest_job(daemon):
    return daemon.call("jobs")["jobs"][-1]


@pytest.fixture
def gpu_turns(monkeypatch):
    """Make scripts take turns with their workers, as if each filled the test device."""
    monkeypatch.setenv("GREEDW_GPU_TURNS", "1")
