"""A program runs in the environment of its command, but only on the command's machine."""

import asyncio
import json
import subprocess
import sys
import venv

import pytest

from greedw_cli.models.interpreter_choice import training_interpreter
from greedw_daemon.cluster.state_dir import IDENTITY, SECONDARIES
from greedw_daemon.jobs.job_environment import JobEnvironment
from greedw_daemon.programs.environments import cache
from greedw_daemon.programs.environments.interpreters import upgrade_obstacle
from greedw_daemon.programs.secondary_files import SecondaryProgramFiles
from greedw_daemon.upgrading import upgrader
from greedw_daemon.upgrading.installation import installation_of_process
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.compute.shipping.bundle import digest_of
from greedw_p2p.compute.shipping.interpreter import Interpreter
from greedw_p2p.errors import Cause, DataSetError
from tests.compute.programs.tiny import TINY
from tests.daemon.programs.environments.conftest import WAIT_S, install
from tests.support.jobs.program_node import ProgramNode, packed_of

PACKED = packed_of(TINY)
DIGEST = digest_of(PACKED)
NOTEBOOK_CELL = """
%matplotlib inline
import greedw, only_here, torch

class Model(torch.nn.Linear):
    def get_extra_state(self):  # export must run the notebook for this
        return torch.tensor(width)

width = int(open("width.txt").read())
model = Model(width, 1)
loader = torch.utils.data.DataLoader(torch.randn(16, width), batch_size=4)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in greedw.train(model, loader, optimizer, lambda model, x: model(x).mean(), epochs=2):
    pass
torch.save(model.state_dict(), "saved.pt")
"""


def interpreter(directory, code=""):
    python = directory / "python"
    code = code or f"echo 'build: {installation_of_process().running}'"
    python.write_text(f"#!/bin/sh\n{code}\n")
    python.chmod(0o700)
    return str(python)


def second_environment(directory):
    venv.create(directory, symlinks=True)
    site = cache.site_directory_of(directory)
    (site / "first.pth").write_text(cache.base_site_code(Interpreter.current().sites))
    install(site, "only_here", "1")
    return site, cache.python_of(directory)


def environment_on(state_dir, python, *, is_local=True, setting=None):
    async def main():
        node = ProgramNode(state_dir)
        node.worker_resources = WorkerResources(python=setting)
        node.files.write_packed(DIGEST, PACKED, is_local=is_local)
        await node.programs.record_interpreter(DIGEST, python.encode())
        environment = JobEnvironment("job", node)
        await environment.provide(node.files.working_directory(DIGEST))
        await node.close()
        return environment

    return asyncio.run(main())


def test_commands_interpreter_applies_to_all_nodes_of_its_machine_unless_one_is_set(tmp_path):
    python, state_dir = interpreter(tmp_path), tmp_path / "a"
    assert environment_on(state_dir, python, is_local=False).resources.python is None
    assert environment_on(state_dir, sys.executable).resources.python is None
    assert environment_on(state_dir, python, setting="/set").resources.python == "/set"
    assert environment_on(state_dir, python).resources.python == python
    (state_dir / IDENTITY).touch()
    secondary = SecondaryProgramFiles(state_dir / SECONDARIES / "gpu1", "a", lambda: False)
    assert secondary.interpreter_of(DIGEST) == python


@pytest.mark.parametrize(
    ("code", "cause"),
    [
        (None, "No such file or directory; restore that environment"),
        ("echo build: 0.1", "has greedw 0.1 instead of"),
        ("echo No module >&2; exit 1", "cannot import greedw (No module; to install it"),
    ],
)
def test_unusable_interpreter_is_named_in_the_warning_and_in_a_refusal(tmp_path, code, cause):
    python = interpreter(tmp_path, code) if code else str(tmp_path / "deleted")
    environment = environment_on(tmp_path / "a", python)
    assert environment.resources.python is None
    assert python in environment.warning
    assert cause in environment.warning
    refusal = environment.explain(
        DataSetError("no module", hint="install it: pip install x", cause=Cause.MISSING_MODULE)
    )
    assert environment.warning in str(refusal)
    assert not refusal.hint


def test_export_uses_the_trainings_interpreter_while_it_has_the_same_build(
    tmp_path, monkeypatch, capsys
):
    python, job = interpreter(tmp_path), (tmp_path / "a", "job", DIGEST.hex())
    environment_on(tmp_path / "a", python)
    assert training_interpreter(*job, is_stored=True) == python
    assert not training_interpreter(*job, is_stored=False)
    with monkeypatch.context() as patch:
        patch.setenv("GREEDW_PYTHON", sys.executable)
        assert not training_interpreter(*job, is_stored=True)
    interpreter(tmp_path, "echo build: 0.1")
    assert not training_interpreter(*job, is_stored=True)
    assert "has greedw 0.1 instead of" in capsys.readouterr().err


def test_upgrade_is_refused_until_a_jobs_environment_has_the_new_build(tmp_path, monkeypatch):
    monkeypatch.setattr(upgrader, "installed_build", lambda: "new")
    jobs = {"job-1": interpreter(tmp_path)}

    async def main():
        machine = upgrader.Upgrader(
            lambda *_: None,
            lambda _: None,
            start=lambda _: asyncio.sleep(0, ""),
            obstacle=lambda build: upgrade_obstacle(jobs, build),
        )
        assert f"job-1 runs with {jobs['job-1']}" in (await machine.local_trial()).failure
        interpreter(tmp_path, "echo build: new")
        assert not (await machine.local_trial()).failure

    asyncio.run(main())


@pytest.mark.slow
def test_job_keeps_its_environment_after_a_restart_of_the_daemon(prepare, greedw, tmp_path):
    site, python = second_environment(tmp_path / "second")
    program = tmp_path / "project" / "tiny.py"
    program.parent.mkdir()
    program.write_text(f"import only_here\n{TINY}")
    cluster = prepare("a")
    cluster.start()
    cluster.form()
    at_a = "--state-dir", cluster.first.state_dir
    train = [python, "-P", "-m", "greedw_cli", "train", program, "--epochs=1", *at_a]
    subprocess.run(train, check=True, timeout=WAIT_S)

    cluster.first.kill()
    cluster.start()
    cluster.wait_for(lambda: cluster.first.status()["state"] == "member", WAIT_S, "the restart")
    resumed = greedw("resume", "--epochs=2", *at_a, limit_s=WAIT_S)
    assert resumed.code == 0, resumed

    python.unlink()
    refused = greedw("resume", "--epochs=3", *at_a, limit_s=WAIT_S)
    assert refused.code != 0
    assert f"instead of {python}, which greedwd cannot start" in refused.err, refused

    program.write_text(TINY)
    python.symlink_to(sys.executable)
    (site / "greedw_p2p-0.0.dist-info").mkdir()
    (site / "greedw_p2p-0.0.dist-info" / "METADATA").write_text("Name: greedw-p2p\nVersion: 0.0\n")
    done = subprocess.run(train, check=True, timeout=WAIT_S, capture_output=True, text=True)
    assert f"instead of {python}, which has greedw 0.0" in done.stderr, done


@pytest.mark.slow
def test_notebook_without_a_job_is_exported_from_another_environment(prepare, greedw, tmp_path):
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    _, python = second_environment(tmp_path / "second")
    directory = tmp_path / "project" / "notebooks"
    directory.mkdir(parents=True)
    cells = [{"cell_type": "code", "source": NOTEBOOK_CELL}]
    (directory / "a.ipynb").write_text(json.dumps({"cells": cells}))
    (directory / "width.txt").write_text("3")
    cluster = prepare("a")
    cluster.start()
    cluster.form()
    at_a = "--state-dir", cluster.first.state_dir
    run = [python, "-P", "-m", "greedw_cli", *at_a, "run", "notebooks/a.ipynb"]
    subprocess.run(run, check=True, timeout=WAIT_S, cwd=directory.parent)

    exported = greedw("export", "-o", tmp_path / "model.pt", *at_a, limit_s=WAIT_S)
    assert (exported.code, exported.err) == (0, "")
    weights = torch.load(tmp_path / "model.pt"), torch.load(directory / "saved.pt")
    torch.testing.assert_close(*weights, rtol=0, atol=0)
