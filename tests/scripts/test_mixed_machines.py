"""A laptop that breaks ties and a desktop: members that are left out, and tokens for a hub."""

import contextlib
import io
import runpy
import threading
import zipfile
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.scripts.conftest import (
    ENVIRONMENT,
    SAMPLES,
    WAIT_S,
    assert_same_output,
    assert_stays_on_cluster,
)
from tests.shell.conftest import closing
from tests.support.forked_process import ForkedPopen
from tests.support.shared_clusters import per_test

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]

SCRIPT = "demanding.py"
PAIR = "laptop", "desk"
TOKEN = "hf_" + "Qz" * 17
PROGRAM = """\
import os
import time
import torch

assert len(os.environ["DB_PASSWORD"]) == 37

def model():
    return torch.nn.Linear(2, 2)

def loss(model, batch):
    time.sleep(0.02)  # an endless job must leave the processor idle
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

def data():
    return torch.utils.data.TensorDataset(torch.randn(64, 2), torch.arange(64) % 2), []
"""


@pytest.fixture(scope="module")
def _fork(fork_pytorch):
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")


@per_test
def cluster(_fork, shared_clusters):
    yield from shared_clusters.lend(mixed_cluster)


@contextlib.contextmanager
def mixed_cluster():
    found = LocalCluster([*PAIR, "netbook"], popen=ForkedPopen, environment=ENVIRONMENT)
    for name, daemon in found.daemons.items():
        daemon.environment |= {"MACHINE": name, "HF_TOKEN": ""}
    with closing(found):
        found.start(*PAIR)
        found.form(names=PAIR)
        yield found


@pytest.fixture(scope="module")
def expected(_fork):
    with contextlib.redirect_stdout(io.StringIO()) as out:
        runpy.run_path(str(SAMPLES / SCRIPT))
    return out.getvalue()


@pytest.fixture
def laptop(cluster, greedw, monkeypatch):
    monkeypatch.delenv("HF_TOKEN", raising=False)
    return lambda *words: greedw("--state-dir", cluster.first.state_dir, *words, limit_s=WAIT_S)


class GatedHub(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.headers["Authorization"] == f"Bearer {TOKEN}" else 401)
        self.end_headers()


@pytest.fixture
def hub():
    """Yield the options that make the script download from a mock hub."""
    with HTTPServer(("127.0.0.1", 0), GatedHub) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield "--env", f"HUB=127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def assert_no_token(cluster, *results):
    for result in results:
        assert TOKEN not in result.out + result.err
    for daemon in map(cluster.daemons.get, PAIR):
        assert not daemon.is_running() or TOKEN not in str(daemon.status())
        for path in filter(Path.is_file, (daemon.log_path, *daemon.state_dir.rglob("*"))):
            with contextlib.suppress(FileNotFoundError):
                assert TOKEN.encode() not in path.read_bytes(), path


def start_endless_job(laptop, *options):
    Path("endless.py").write_text(PROGRAM)
    options += "--without", "desk", "--env", f"DB_PASSWORD={TOKEN}", "--detach", "--json"
    return laptop("train", "endless.py", "--epochs", 100_000, *options).json()["job"]


def test_laptop_runs_a_gated_script_on_the_desktop_only(cluster, laptop, hub, expected):
    done = laptop("run", "--without", "laptop", *hub, "--env", f"HF_TOKEN={TOKEN}", SCRIPT)
    assert_stays_on_cluster(done)
    assert_same_output(done.out, expected)
    assert "Machines: desk. Mode: single-node." in done.err, done
    assert "logged in with ****" in cluster.daemons["desk"].log_path.read_text()
    assert_no_token(cluster, done, laptop("jobs", "--json"), laptop("bugreport", "-o", "r.zip"))
    with zipfile.ZipFile("r.zip") as report:
        assert not any(TOKEN.encode() in report.read(name) for name in report.namelist())


@pytest.fixture
def _netbook(cluster):
    cluster.start("netbook")
    cluster.request_join("netbook", by="laptop")
    cluster.wait_for_members(cluster.daemons, WAIT_S)
    yield
    cluster.daemons["netbook"].call("leave", timeout_s=WAIT_S)
    cluster.wait_for_members(PAIR, WAIT_S)
    cluster.daemons["netbook"].kill()


@pytest.mark.usefixtures("_netbook")
def test_desktop_trains_without_the_submitter_and_an_unsuitable_member(cluster, laptop, expected):
    done = laptop("run", "--without", "laptop", "--env", "UNSUITABLE=netbook", SCRIPT)
    assert_stays_on_cluster(done)
    assert_same_output(done.out, expected)
    assert "netbook is left out: the device cannot run the script: it has no bfloat16" in done.err
    assert "Machines: desk. Mode: single-node." in done.err, done
    cluster.wait_for(lambda: cluster.first.call("status")["quorum"] == 2, WAIT_S, "three votes")


def test_errors_name_the_remedy_for_a_401_and_hide_the_token(cluster, laptop, hub, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", TOKEN)
    denied = laptop("run", "--together", *hub, SCRIPT)
    assert "add --env HF_TOKEN to the command" in denied.err, denied
    failed = laptop("run", "--together", *hub, "--env", "HF_TOKEN", "--env", "FAILING=desk", SCRIPT)
    assert "no quota for ****" in failed.err, failed
    assert_no_token(cluster, denied, failed)


def test_stopped_run_resumes_with_the_token_of_the_shell(
    cluster, laptop, hub, expected, start_greedw, monkeypatch
):
    ahead = start_endless_job(laptop)
    options = "--together", "--without", "laptop", *hub, "--env", f"HF_TOKEN={TOKEN}"
    viewer = start_greedw("--state-dir", cluster.first.state_dir, "run", *options, SCRIPT)
    run = next(line for line in viewer.stderr if line.startswith("Job ")).split()[1].rstrip(":")
    assert_no_token(cluster)  # a member that fails now has nothing to delete
    assert (laptop("stop", run).code, laptop("stop", ahead).code) == (0, 0)
    viewer.communicate(timeout=WAIT_S)
    refused = laptop("resume", run)
    assert (refused.code, "export HF_TOKEN in this shell" in refused.err) == (2, True), refused
    monkeypatch.setenv("HF_TOKEN", TOKEN)
    done = laptop("resume", run)
    assert done.code == 0, done
    assert_same_output(done.out, expected)
    assert_no_token(cluster, done)


def test_only_copy_of_a_token_survives_the_rollback_after_a_lost_worker(cluster, laptop):
    job, daemon = start_endless_job(laptop, "--together"), cluster.first

    def train():
        target = daemon.newest_job()["round"] + 20
        cluster.wait_for(lambda: daemon.newest_job()["round"] > target or None, WAIT_S, "rounds")

    train()
    daemon.kill_workers()
    # Before the new lineage, the node catches up on the old one, which looks like training.
    cluster.wait_for(lambda: "lineage begun" in daemon.log() or None, WAIT_S, "a rollback")
    assert "node began a new life" in daemon.log()
    cluster.wait_for_members(PAIR, WAIT_S)
    train()
    assert laptop("stop", job).code == 0


def test_laptop_exports_and_resumes_a_program_that_it_did_not_train(cluster, laptop, monkeypatch):
    Path("tiny.py").write_text(PROGRAM)
    secret = "--env", f"DB_PASSWORD={TOKEN}"
    trained = laptop("train", "tiny.py", "--epochs", 1, "--without", "laptop", *secret)
    assert trained.code == 0, trained
    for name in PAIR:
        cluster.daemons[name].kill()
    assert_no_token(cluster, trained)
    cluster.start(*PAIR)
    cluster.wait_for_members(PAIR, WAIT_S)
    refused = laptop("resume", "tiny", "--epochs", 2)
    assert "export DB_PASSWORD" in refused.err, refused
    monkeypatch.setenv("DB_PASSWORD", TOKEN)
    for command in (("resume", "tiny", "--epochs", 2), ("export", "-o", "tiny.pt")):
        done = laptop(*command)
        assert done.code == 0, done
        assert_no_token(cluster, done)
