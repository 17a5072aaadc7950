"""An earlier release's scripts with regrouped texts can be completed (README.md)."""

import json
from importlib.util import find_spec
from pathlib import Path

import pytest

from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.runs.directory import RunDirectory
from greedw_p2p.description.program_settings import Regrouping
from tests.shell.conftest import closing, greedw  # noqa: F401
from tests.support.daemon_timers import QUICK_RECOVERY
from tests.support.forked_process import ForkedPopen

from .archives import assert_same_output, assert_same_weights, relocate_runs, unpack
from .make import TEXT_EPOCHS

# ruff: noqa: F811 - an imported fixture

SAMPLES = sorted((Path(__file__).parent / "texts").glob("*.tar.xz"))
NAME = "attic"
EPOCH_STEPS = 10
WAIT_S = 180.0

needs_torch = pytest.mark.skipif(not find_spec("torch"), reason="needs PyTorch")


@pytest.fixture(params=SAMPLES, ids=lambda path: path.name.removesuffix(".tar.xz"))
def sample(request, tmp_path_factory):
    directory = unpack(request.param, tmp_path_factory.mktemp("stored"))
    relocate_runs(directory)
    return directory


@pytest.fixture
def jobs(sample):
    """Return the release's status of each job, by case."""
    return json.loads((sample / "jobs.json").read_text())


@pytest.mark.parametrize("case", TEXT_EPOCHS)
def test_checkpoint_verifies_and_has_the_regrouping_of_its_release(sample, jobs, case):
    store = CheckpointStore(sample / NAME)
    stored = store.newest(job=jobs[case]["id"], on_damaged=lambda _, error: pytest.fail(error))
    store.load(stored)
    state = stored.checkpoint.entry.job
    assert state.spec.program.findings.regrouping is Regrouping.ACROSS_BATCHES
    assert (state.next_round == state.spec.rounds) == (case == "finished")


@pytest.mark.slow
@needs_torch
@pytest.mark.usefixtures("fork_pytorch")
def test_interrupted_script_and_both_exports_have_the_results_of_python(sample, jobs, greedw):
    run = RunDirectory.named(sample / NAME, jobs["interrupted"]["id"])
    record, printed = run.read(), run.outputs[0].read_text()
    assert (record.exit_code, record.resume_step > 0) == (None, True)
    cluster = LocalCluster([NAME], directory=sample, popen=ForkedPopen, environment=QUICK_RECOVERY)
    with closing(cluster):
        cluster.start()
        at_daemon = "--state-dir", cluster.first.state_dir
        try:
            result = greedw("run", "--attach", record.id, *at_daemon, limit_s=WAIT_S)
        finally:
            run.stop()
        assert result.code == 0, result
        output = run.outputs[0].read_text().removeprefix(printed)
        assert "epoch 1 " not in output, "the script has started from its beginning"
        assert_same_output(sample, "interrupted", output, record.resume_step // EPOCH_STEPS + 1)
        assert_same_weights(sample, "interrupted", sample / "project" / "interrupted.npz")
        for case, job in jobs.items():
            file = sample / f"exported-{case}.npz"
            result = greedw("export", job["id"], "--output", file, *at_daemon)
            assert result.code == 0, result
            assert_same_weights(sample, case, file)
