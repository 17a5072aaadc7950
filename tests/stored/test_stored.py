"""State files of earlier releases load completely, and a node resumes from them (README.md)."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from greedw_cli.observation.status import HEALTHY, health_of
from greedw_daemon.checkpoints.export import export
from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.control import calls
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.jobs.resumption import ResumeRequest, choose_checkpoint
from greedw_daemon.security.certificates import id_of_key, public_key_of
from greedw_daemon.security.contexts import TlsContexts
from greedw_p2p.loading.inference.prediction import predict
from tests.support.forked_process import ForkedPopen

from .archives import unpack

SAMPLES = sorted(Path(__file__).parent.glob("*.tar.xz"))
NAMES = ("attic", "cellar")
COMMAND_S = 120.0


@pytest.fixture(scope="module", params=SAMPLES, ids=lambda path: path.name.removesuffix(".tar.xz"))
def sample(request, tmp_path_factory):
    return unpack(request.param, tmp_path_factory.mktemp("stored"))


@pytest.fixture(scope="module")
def recorded(sample):
    """Return the output of the release's own commands for the sample."""
    return json.loads((sample / "told.json").read_text())


@pytest.fixture(scope="module")
def jobs(recorded):
    return {job["id"]: job for job in recorded["jobs"]}


@pytest.fixture(params=NAMES)
def directory(request, sample, tmp_path):
    with StateDir.open(shutil.copytree(sample / request.param, tmp_path / "copy")) as opened:
        yield opened


def test_there_is_a_sample_of_the_first_release():
    assert "0.1.0.tar.xz" in [path.name for path in SAMPLES]


def test_identity_keys_and_cluster_match_the_member(directory, recorded):
    (member,) = [m for m in recorded["members"] if m["name"] == directory.identity.name]
    assert directory.identity.node == member["id"]
    assert id_of_key(public_key_of(directory.node_key())) == member["id"]
    directory.check_keys()
    assert TlsContexts.of(directory.path) is not None
    assert directory.authority() is not None
    cluster = directory.cluster()
    assert (cluster.name, cluster.founder) == ("house", member["name"] == "attic")
    assert directory.next_incarnation() == member["incarnation"] + 1


def test_consensus_state_has_the_members_and_the_lineage_before_the_power_failure(
    directory, recorded
):
    consensus = directory.consensus_state()
    assert sorted(consensus.config.nodes) == sorted(member["id"] for member in recorded["members"])
    assert [ancestor.lineage for ancestor in consensus.ancestors] == [directory.cluster().lineage]
    assert consensus.lineage != directory.cluster().lineage


def test_invitations_and_evicted_nodes_are_kept(directory, recorded):
    assert len(directory.evicted()) == 1
    assert directory.evicted()[0] not in {member["id"] for member in recorded["members"]}
    if directory.identity.name == "attic":
        kept = [(i.uses_left, i.expires_s, list(i.redeemed_by)) for i in directory.invites()]
        assert kept == [
            (i["uses_left"], i["expires"], i["redeemed_by"]) for i in recorded["invites"]
        ]


def test_history_has_the_final_state_and_audit_trail_of_each_ended_job(directory, recorded, jobs):
    records = {record.state.spec.id: record for record in directory.history().jobs}
    for what in ("finished", "stopped", "ranked"):
        job, record = jobs[recorded["ended"][what]], records[recorded["ended"][what]]
        assert (record.state.phase.value, record.state.next_round) == (job["state"], job["round"])
        assert (record.state.accuracy, record.state.loss) == (job["accuracy"], job["loss"])
        assert record.trail is not None


def test_every_checkpoint_verifies_and_matches_the_final_state_of_its_job(
    directory, recorded, jobs
):
    store = CheckpointStore(directory.path)
    assert set(store.jobs()) == set(recorded["ended"].values())
    damaged = []
    found = list(store.list_checkpoints(on_damaged=lambda *why: damaged.append(why)))
    assert damaged == []
    for stored in found:
        store.load(stored)
        state = stored.checkpoint.entry.job
        if state.spec.id != recorded["ended"]["cut"]:
            job = jobs[state.spec.id]
            assert (state.phase.value, state.next_round) == (job["state"], job["round"])
            assert (state.loss, state.accuracy) == (job["loss"], job["accuracy"])
        assert stored.checkpoint.state.hex() == stored.path.name.split("-")[1]
    assert found[0].checkpoint.entry.job.spec.id == recorded["ended"]["cut"], (
        "the interrupted job ran last"
    )


def test_metrics_have_one_line_per_committed_round(directory, recorded, jobs):
    job = recorded["ended"]["finished"]
    lines = (directory.path / "metrics" / f"{job}.jsonl").read_text().splitlines()
    rounds = [one["round"] for one in map(json.loads, lines) if one["event"] == "round"]
    assert rounds == list(range(1, jobs[job]["round"] + 1))


@pytest.fixture(scope="module")
def cluster(sample, fork):
    """Start a daemon on a copy of one member's directory. The other members never return."""
    with LocalCluster(NAMES[:1], directory=sample / "running", popen=ForkedPopen) as started:
        started.directory.mkdir()
        shutil.copytree(sample / NAMES[0], started.first.state_dir)
        started.first.working_directory = sample
        started.start()
        yield started


@pytest.fixture(scope="module")
def greedw(cluster, sample):
    def run(*arguments):
        where = ("--state-dir", cluster.first.state_dir)
        command = [sys.executable, "-P", "-m", "greedw_cli", *map(str, (*arguments, *where))]
        piped = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        with ForkedPopen(command, cwd=sample, text=True, **piped) as done:
            out, err = done.communicate(timeout=COMMAND_S)
        assert done.returncode == 0, out + err
        return out

    return run


def test_models_predict_as_before_and_can_be_exported(sample, recorded, tmp_path, monkeypatch):
    monkeypatch.chdir(sample)  # the jobs' data paths resolve through the working directory
    store = CheckpointStore(sample / NAMES[0])
    for job in recorded["ended"].values():
        stored = choose_checkpoint(store, ResumeRequest(job=job))
        spec, state = stored.checkpoint.entry.job.spec, store.load(stored)
        assert export(stored, state, tmp_path / f"{job}.npz", full_state=True)
        if job in recorded["predictions"]:
            file = "new.txt" if spec.text else "digits/t10k-images-idx3-ubyte"
            now = [(one.label, one.probability) for one in predict(spec, state, file, "")]
            before = recorded["predictions"][job]["predictions"]
            assert [label for label, _ in now] == [one["label"] for one in before]
            assert [p for _, p in now] == pytest.approx([one["probability"] for one in before])


def verdict(daemon):
    return health_of(daemon.send(calls.GetStatus()))


@pytest.mark.slow
def test_daemon_is_healthy_lists_the_jobs_and_resumes_them(cluster, greedw, recorded, jobs):
    greedw("recover", "--force", "--yes")
    interrupted, stopped = recorded["ended"]["cut"], recorded["ended"]["stopped"]

    def listed():
        return {job["id"]: job for job in cluster.first.call("jobs")["jobs"]}

    # This job was interrupted, so it resumes automatically.
    cluster.wait_for(
        lambda: listed()[interrupted]["round"] > jobs[interrupted]["round"], COMMAND_S, "a round"
    )
    cluster.wait_for(lambda: verdict(cluster.first) == HEALTHY, COMMAND_S, "health")
    greedw("stop", interrupted)
    for job in (recorded["ended"][what] for what in ("finished", "stopped", "ranked")):
        same = ("kind", "state", "round", "rounds", "accuracy", "loss")
        assert [listed()[job][field] for field in same] == [jobs[job][field] for field in same]
    epochs = jobs[stopped]["round"] // 10 + 2
    answer = json.loads(greedw("resume", stopped, "--epochs", epochs, "--json"))
    assert answer["job"]["state"] == "finished"
    assert answer["job"]["first_round"] == jobs[stopped]["round"]
    assert answer["job"]["round"] == 10 * epochs
