"""User programs on three daemons: permission, transfer, training and recovery after a restart."""

import importlib.util
import os
import shutil
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
import xxhash
from safetensors.numpy import load_file

from greedw_daemon.emulation.conditions import Conditions, NodeConditions
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import CONDITIONS_FILE
from greedw_daemon.harness.process import DaemonProcess
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.ids import JobId
from greedw_p2p.loading.main_file import load
from greedw_p2p.loading.registry import open_data
from tests.compute.programs.conftest import _own_process  # noqa: F401 - undoes a program's side effects
from tests.compute.programs.rounds import Rounds
from tests.compute.programs.tiny import TINY
from tests.support.training import Training

WAIT_S = 40.0
PYTORCH_S = 120.0
SLOWDOWN = 300.0
"""Worker slowdown: a few rounds per second instead of hundreds, which would saturate the CPUs."""

EXAMPLES = Path(__file__).parents[2] / "examples"
REQUEST = {"epochs": 100_000, "batch": 60, "reduction": "exact", "learning_rate": 0.05}
OPTIONS = ("--epochs", 100_000, "--batch", 60, "--reduction", "exact", "--lr", 0.05)
TOGETHER = (*OPTIONS, "--together")
"""For tests that wait until c computes. On a busy host, the planner may prefer it on standby."""

FAULT = """
plain, calls = gradient, 0
def gradient(model, batch):
    global calls
    calls += 1
    if calls == 40:
        print("forty calls were made")
    if calls > 40:
        raise ValueError("too late")
    return plain(model, batch)
"""

Run = Callable[..., Any]


@pytest.fixture(scope="module")
def cluster(fork_pytorch: None, networked: Callable[..., LocalCluster]) -> LocalCluster:
    """Return a cluster of three daemons, none of which allows other members' programs."""
    return networked("a", "b", "c", slowdown=SLOWDOWN)


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("mine") / "tiny.py"
    path.write_text(TINY)
    return path


def is_participating(daemon: DaemonProcess) -> bool:
    """Return whether a daemon has the newest job's state and is not catching up."""
    status = daemon.status()
    return daemon.name in status["jobs"][-1]["digests"] and not status["catching_up"]


def compute_reference(program: Path, rounds: int) -> Rounds:
    """Compute ``rounds`` rounds in this process, and return the replica."""
    program_fields = {"kind": PROGRAM, "program": "0" * 32}
    request = JobRequest.parse(program_fields | REQUEST)
    spec = request.spec(JobId("alone-1"), open_data(PROGRAM, str(program), request.data_use()))
    reference = Rounds(msgspec.structs.replace(spec, data_dir=str(program)))
    for _ in range(rounds):
        reference.step()
    return reference


@pytest.mark.boundary
@pytest.mark.slow
def test_program_runs_where_it_is_allowed_and_matches_a_single_process_bit_for_bit(
    cluster: LocalCluster, program: Path, tmp_path: Path, greedw: Run
) -> None:
    a, b, c = cluster.daemons.values()
    command = ("train", program, *TOGETHER, "--detach", "--state-dir", a.state_dir)

    refused = greedw(*command)
    assert refused.code == 6, refused
    assert "greedw up --programs" in refused.err
    assert "Files sent with the job: tiny.py; " in refused.err
    for daemon in (b, c):
        assert not (daemon.state_dir / "programs").exists()
        allowed = greedw("join", "--programs", "--state-dir", daemon.state_dir)
        assert allowed.code == 0, allowed

    started = greedw(*command)
    assert started.code == 0, started
    job = Training(cluster, started.out.strip())
    assert job.id.startswith("tiny-")
    job.wait_for_rounds((a, b, c), 10, WAIT_S)
    c.kill()
    job.wait_for_rounds((a, b), 10, WAIT_S)

    # Simulate a power failure. One node restarts without the program, like a new member.
    b.kill()
    a.kill()
    shutil.rmtree(c.state_dir / "programs")
    cluster.start()
    job.wait_for_rounds((a, b, c), 10, WAIT_S)
    cluster.wait_for(partial(is_participating, c), WAIT_S, "c to compute again", log_source=c)
    assert greedw("stop", "--state-dir", c.state_dir).code == 0
    ended = job.wait_for_end((a, b, c), WAIT_S)
    rounds = ended["a"]["round"]
    reference = compute_reference(program, rounds)
    digest = xxhash.xxh3_128_hexdigest(reference.state.data)
    assert {report["digests"][name] for name, report in ended.items()} == {digest}

    # The exported file loads without greedw.
    output = tmp_path / "model.safetensors"
    exported = greedw("export", "-o", output, "--state-dir", b.state_dir)
    assert exported.code == 0, exported
    found = load_file(output)
    expected = reference.arrays()
    assert found.keys() == expected.keys()
    assert all((found[name] == expected[name]).all() for name in found)
    program.write_text(TINY + "def predict(model, batch): return scores(model, batch[0])")
    asked = ("predict", "--program", program, "--json", "--state-dir", b.state_dir)
    scores = greedw(*asked).json()["predictions"]
    labels = [label for _, label in load(str(program)).held_out]
    assert sum((score > 0.5) == label for score, label in zip(scores, labels, strict=True)) > 35

    more = rounds // 5 + 2
    resumed = greedw("resume", "--epochs", more, "--json", "--state-dir", b.state_dir)
    assert resumed.json()["job"]["held_out_loss"] < 0.5
    digests = set(resumed.json()["job"]["digests"].values())
    for _ in range(more * 5 - rounds):
        reference.step()
    assert digests == {xxhash.xxh3_128_hexdigest(reference.state.data)}
    listed = greedw("jobs", "--state-dir", a.state_dir).out
    assert f"loss {resumed.json()['job']['held_out_loss']:#.3g}" in listed


@pytest.mark.slow
def test_machine_that_disallows_programs_can_be_excluded_and_reports_it(
    cluster: LocalCluster, program: Path, greedw: Run
) -> None:
    a, b, c = cluster.daemons.values()
    for daemon, flag in ((b, "--programs"), (c, "--no-programs")):
        assert greedw("join", flag, "--state-dir", daemon.state_dir).code == 0
    # Use a program that has not run on these machines yet.
    other = program.with_name("other.py")
    other.write_text(TINY + "# of another digest\n")
    command = ("train", other, *OPTIONS, "--detach", "--state-dir", a.state_dir)
    refused = greedw(*command)
    assert refused.code == 6
    assert "packages and data were not checked yet" in refused.err
    assert refused.err.endswith("run on c: greedw up --programs --packages\n")

    for begin in ((*command, "--without", "c"), ("resume", "--detach", "--state-dir", b.state_dir)):
        started = greedw(*begin)
        assert started.code == 0, started
        job = Training(cluster, started.out.strip())
        job.wait_for_rounds((a, b), 5, WAIT_S)
        assert (
            "this machine is not participating" in greedw("status", "--state-dir", c.state_dir).out
        )
        assert greedw("stop", "--state-dir", c.state_dir).code == 0
        ended = job.wait_for_end((a, b), WAIT_S)
        assert "c" not in ended["a"]["digests"]
    assert not list((c.state_dir / "checkpoints").glob("other-*"))


@pytest.mark.slow
def test_machine_joins_the_running_job_once_programs_are_allowed(
    cluster: LocalCluster, program: Path, greedw: Run
) -> None:
    a, b, c = cluster.daemons.values()
    for daemon, flag in ((b, "--programs"), (c, "--no-programs")):
        assert greedw("join", flag, "--state-dir", daemon.state_dir).code == 0
    c.kill()
    late = program.with_name("late.py")
    late.write_text(TINY + "# of yet another digest\n")
    started = greedw("train", late, *TOGETHER, "--detach", "--state-dir", a.state_dir)
    assert started.code == 0, started
    job = Training(cluster, started.out.strip())
    job.wait_for_rounds((a, b), 5, WAIT_S)
    cluster.start("c")
    cluster.wait_for(
        lambda: "c does not run programs" in c.status()["pause"],
        WAIT_S,
        "c to refuse",
        log_source=c,
    )
    assert greedw("join", "--programs", "--state-dir", c.state_dir).code == 0
    cluster.wait_for(partial(is_participating, c), WAIT_S, "c to compute", log_source=c)
    job.wait_for_rounds((a, b, c), 5, WAIT_S)
    assert greedw("stop", "--state-dir", c.state_dir).code == 0
    job.wait_for_end((a, b, c), WAIT_S)


@pytest.mark.slow
def test_failing_program_ends_its_job_with_the_users_traceback_and_daemons_survive(
    cluster: LocalCluster, tmp_path: Path, greedw: Run
) -> None:
    path = tmp_path / "broken.py"
    path.write_text(TINY + FAULT)
    for daemon in cluster.daemons.values():
        assert greedw("join", "--programs", "--state-dir", daemon.state_dir).code == 0
    noise = (
        tmp_path / "noise.bin"
    )  # Larger than one control-socket line and than one piece of a transfer to a member.
    noise.write_bytes(os.urandom(200_000))
    answer = greedw("train", path, "--with", noise, "--state-dir", cluster.first.state_dir)
    assert answer.code == 1, answer
    assert "broken.py, noise.bin; 201 kB in total" in answer.err
    assert "ValueError: too late" in answer.err
    assert 'File "broken.py", line ' in answer.err
    assert "greedw_p2p" not in answer.err
    assert "forty calls were made" in cluster.first.log()
    assert "forty calls were made\n" in answer.out
    cluster.wait_for_members("abc")

    path.write_text(TINY + "print('so far')\nraise ValueError('too early')")
    refused = greedw("train", path, "--state-dir", cluster.first.state_dir)
    assert refused.code == 6
    assert refused.err.endswith("\nIt had printed:\nso far\n")


@pytest.mark.slow
def test_pytorch_model_is_trained_by_all_and_loads_without_greedw(
    cluster: LocalCluster, tmp_path: Path, greedw: Run
) -> None:
    torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    conditions = Conditions(cluster.directory / CONDITIONS_FILE)
    for name, daemon in cluster.daemons.items():
        conditions.set(name, NodeConditions())
        assert greedw("join", "--programs", "--state-dir", daemon.state_dir).code == 0
    start = ("train", EXAMPLES / "cnn.py", "--epochs", 1, "--batch", 500, "--lr", 0.01)
    trained = greedw(*start, "--json", "--state-dir", cluster.first.state_dir, limit_s=PYTORCH_S)
    job = trained.json()["job"]
    assert "cnn.py, digits.py" in trained.err
    assert job["accuracy"] > 0.5
    output = tmp_path / "model.safetensors"
    assert greedw("export", "-o", output, "--state-dir", cluster.first.state_dir).code == 0

    sys.path.insert(0, str(EXAMPLES))  # like a user who has the program's directory
    spec = importlib.util.spec_from_file_location("cnn", EXAMPLES / "cnn.py")
    assert spec is not None
    cnn = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(cnn)
    model = cnn.model()
    model.load_state_dict({name: torch.from_numpy(a) for name, a in load_file(output).items()})
    model.eval()
    held_out = cnn.data()[1]
    batch = torch.utils.data.default_collate([held_out[i] for i in range(len(held_out))])
    with torch.no_grad():
        right = float(torch.as_tensor(cnn.correct(model, batch)).sum()) / len(held_out)
    assert right == pytest.approx(job["accuracy"], abs=0.002)
