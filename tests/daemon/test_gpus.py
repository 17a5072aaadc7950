"""A machine with several GPUs, with real daemons and a script in place of nvidia-smi."""

import contextlib
import json
import os
import shutil
import signal

import psutil
import pytest

from greedw_cli.scripts.command.background import with_gpus, with_one_gpu
from greedw_daemon.cluster.state_dir import secondary_directory
from greedw_daemon.configuration.secondary_role import SINGLE_NODE
from greedw_daemon.harness.process import RawClient
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.system.gpus import GPUS_VARIABLE, isolate_gpu, visible_gpus
from tests.support.daemon.gpu_host import WAIT_S, call, greedw, has_members, start_greedw
from tests.support.daemon.gpu_host import _four_gpus as _four_gpus
from tests.support.daemon.gpu_host import desk as desk

from .processes import starting, wait_for

SCRIPT = """
import os, torch, greedw
print("sees", os.environ["CUDA_VISIBLE_DEVICES"])
model = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.randn(64, 4), batch_size=16)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in greedw.train(model, loader, optimizer, lambda m, x: m(x).square().mean(), epochs=2):
    pass
"""


def gpus_and_threads(daemon):
    for process in daemon.children(recursive=True):
        with contextlib.suppress(psutil.Error):
            if "greedw_daemon.worker.main" in process.cmdline() and (found := process.environ()):
                yield found[GPUS_VARIABLE], found["OMP_NUM_THREADS"]


@pytest.mark.parametrize(
    ("listed", "gpus"),
    [
        ("3, 1", ["3", "1"]),
        ("", []),
        ("0,-1,2", ["0"]),
        ("2,4,1", ["2"]),
        ("GPU-b,GPU-a", ["GPU-b", "GPU-a"]),
        ("NoDevFiles", []),
    ],
)
def test_visible_gpus_end_at_the_first_invalid_item(listed, gpus):
    assert visible_gpus({GPUS_VARIABLE: listed}) == gpus


def test_broken_driver_has_no_gpus(tmp_path):
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho Failed; echo to initialize; exit 9")
    assert visible_gpus({GPUS_VARIABLE: "0,1"}) == []


@pytest.mark.parametrize(
    ("device", "listed", "expected"),
    [
        ("auto", None, ("auto", "0")),
        ("cuda:2", None, ("cuda", "2")),
        ("cuda:1", "3,2", ("cuda", "2")),
        ("cuda:2", "3,2", ("cuda:2", None)),
        ("auto", "3", ("auto", None)),
        ("cpu", None, ("cpu", "")),
    ],
)
def test_worker_sees_only_its_device(device, listed, expected):
    name, variables = isolate_gpu(device, {GPUS_VARIABLE: listed} if listed else {})
    assert (name, variables.get(GPUS_VARIABLE)) == expected


@pytest.mark.slow
@pytest.mark.usefixtures("fork")
@pytest.mark.parametrize(
    ("environment", "gpu"),
    [({"GREEDW_DEVICE": "cuda:2"}, "2"), ({GPUS_VARIABLE: "1"}, "1"), (SINGLE_NODE, "0")],
)
def test_daemon_for_one_gpu_stays_alone_and_scripts_default_to_its_gpu(desk, environment, gpu):
    with starting() as start:
        assert start(desk, **environment).started().call("status")["secondaries"] == []
        assert with_one_gpu({}, desk) == {GPUS_VARIABLE: gpu}
        assert with_one_gpu({GPUS_VARIABLE: "3,0"}, desk) == {GPUS_VARIABLE: "3"}


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("fork")
def test_secondary_node_follows_its_primary_through_failures_permissions_and_leave(desk):
    second = secondary_directory(desk, 1)
    second.parent.touch()
    with starting() as start:
        daemon = start(desk, CUDA_VISIBLE_DEVICES="3,1").started()
        problem = "desk:gpu1 (GPU 1) does not train: cannot create"
        wait_for(lambda: problem in str(daemon.call("status")["concerns"]))
        second.parent.unlink()
        wait_for(lambda: has_members(desk, "desk", "desk:gpu1"))
        for is_allowed, policy in ((True, "members"), (False, "own")):
            daemon.call("consent", programs=is_allowed)
            wait_for(lambda policy=policy: call(second, "consent")["programs"] == policy)

        os.kill(call(second, "status")["pid"], signal.SIGKILL)
        wait_for(lambda: daemon.call("status")["members"][-1]["incarnation"] > 1)
        daemon.end(signal.SIGKILL)  # returns when both processes have closed the log
        daemon = start(desk, CUDA_VISIBLE_DEVICES="3,1").started()
        wait_for(lambda: has_members(desk, "desk", "desk:gpu1"))

        pid = call(second, "status")["pid"]
        assert "the cluster no longer exists" in greedw(desk, "leave")
        assert not psutil.pid_exists(pid)
        assert not list(desk.rglob("ca.key"))


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("fork")
def test_every_selected_gpu_trains_the_owners_script_after_up(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    desk, project = tmp_path / "desk", tmp_path / "project"
    project.mkdir()
    (project / "train.py").write_text(SCRIPT)
    monkeypatch.chdir(project)
    monkeypatch.setenv("GREEDW_THREADS", "2")
    up = "up", "--name=desk", "--listen=127.0.0.1:0", "--no-programs"
    try:
        monkeypatch.setenv(GPUS_VARIABLE, "2")
        assert "gpu1" not in greedw(desk, *up)
        monkeypatch.setenv(GPUS_VARIABLE, "3,1")
        assert "take part as desk:gpu1" in greedw(desk, *up)
        monkeypatch.delenv(GPUS_VARIABLE)
        wait_for(lambda: has_members(desk, "desk", "desk:gpu1"))
        assert "2 of 2 members, quorum 1 of 1 machine" in greedw(desk, "status")

        daemon, workers = psutil.Process(call(desk, "status")["pid"]), set()
        run = start_greedw(desk, "run", "--together", "train.py")
        wait_for(lambda: workers.update(gpus_and_threads(daemon)) or run.poll() is not None)
        output = run.communicate()[0]
        assert run.returncode == 0, output
        assert workers == {("3", "1"), ("1", "1")}
        assert "the script sees one of 4 GPUs" in output
        assert "sees 3\n" in output
        assert all(member["sent_bytes"] for member in call(desk, "status")["members"])
        job = call(desk, "status")["jobs"][-1]["id"]
        assert not any(
            item["copies"] for item in json.loads(greedw(desk, "clean", "--json"))["items"]
        )
    finally:
        greedw(desk, "down", "--yes")
    assert not RawClient(secondary_directory(desk, 1), WAIT_S).is_running()
    assert list(secondary_directory(desk, 1).rglob("*.safetensors"))
    shutil.copytree(desk / "gpus/1", project / "copy", symlinks=True)
    greedw(desk, "clean", "--yes", job)
    assert not list(desk.rglob("*.safetensors"))
    (project / "copy").rename(secondary_directory(desk, 2))
    greedw(desk, "clean", "--yes", job)  # only a secondary node has the job
    assert not list(desk.rglob("*.safetensors"))


@pytest.mark.parametrize(
    ("source", "argument", "seen"),
    [
        ("model.to('cuda:1')", "", "2,3"),
        ("model.to(options.device)", "--device=cuda:1", "2,3"),
        ("model.to(f'cuda:{index}')", "", "2,3"),
        ("nn.DataParallel(model)", "", "2,3"),
        ("load(device_map='auto')", "", "2,3"),
        ("model.cuda(); batch.to('cuda:0')", "", "2"),
        ("import greedw\nteacher.cuda(1)", "", "2,3"),
        ("import lightning\nTrainer(devices=2)", "", "2,3"),
        ("import lightning\nTrainer(devices=1)  # not cuda:1", "", "2"),
        ("TrainingArguments(); load(device_map={'a': 0, 'b': 1})", "", "2,3"),
        ("TrainingArguments(); load(device_map='auto'); device_count()", "", "2"),
    ],
)
def test_script_keeps_the_gpus_that_it_needs_without_a_job(tmp_path, source, argument, seen):
    (tmp_path / "train.py").write_text("import network_parts")
    (tmp_path / "network_parts.py").write_text(source)
    fields = {"command": (b"train.py", argument.encode()), "directory": bytes(tmp_path), "seed": 0}
    for options, expected in (b"{}", seen), (b'{"together": true}', "2"):
        record = RunRecord(**fields, options=options)
        assert with_gpus({GPUS_VARIABLE: "2,3"}, tmp_path, record) == {GPUS_VARIABLE: expected}
