"""The data files of a program reach the members of a cluster of real daemons."""

import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import numpy as np
import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from tests.compute.programs.tiny import TINY
from tests.support.training import Training

WAIT_S: Final = 60.0
SAMPLES: Final = 200
LARGE_BYTES: Final = 20_000_000
"""More than a bundle can hold."""

READS_FILES: Final = """
import ctypes, os, sys

class Rows:
    def __init__(self, names):
        self.names = names
    def __len__(self):
        return len(self.names)
    def __getitem__(self, index):
        row = np.load(f"rows/{self.names[index]}")[:6]
        return row, row.sum() > 0

def data():
    assert ctypes.CDLL(None).access(sys.argv[1].encode(), os.R_OK) == 0  # as a native reader
    names = open("index.txt").read().split()
    with open("output.txt", "w") as file:
        file.write("written by every run")
    return Rows(names[20:]), Rows(names[:20])

def predict(model, batch):
    return scores(model, batch[0])
"""

Run = Callable[..., Any]


@pytest.fixture
def cluster(form: Callable[..., LocalCluster]) -> LocalCluster:
    allowed = {"GREEDW_PROGRAMS": "members", "GREEDW_FREE_DISK": "0"}
    return form("a", "b", "c", a=allowed, b=allowed, c=allowed)


@pytest.fixture
def program(tmp_path: Path) -> Path:
    directory, generator = tmp_path / "mine", np.random.default_rng(0)
    names = [f"{number % 4}/{number}.npy" for number in range(SAMPLES)]
    for name in names:
        (directory / "rows" / name).parent.mkdir(parents=True, exist_ok=True)
        np.save(directory / "rows" / name, generator.normal(size=1000))
    (directory / "index.txt").write_text("\n".join(names))
    (directory / "large.bin").write_bytes(generator.bytes(LARGE_BYTES))
    for name in ("unused.bin", "rows/.env", "rows/api_key.txt"):
        (directory / name).write_text("private")
    (directory / "reads.py").write_text(TINY + READS_FILES)
    return directory / "reads.py"


def train(greedw: Run, daemon: DaemonProcess, program: Path, *options: object) -> Any:
    state = "--state-dir", daemon.state_dir
    return greedw("train", program, "--together", *state, *options, "--", "large.bin")


def fetched_sizes(daemon: DaemonProcess) -> list[str]:
    return re.findall(r'event="data fetched" .*size="([^"]+)"', daemon.log())


@pytest.mark.slow
def test_files_that_a_program_reads_reach_all_members_and_only_changes_are_sent_again(
    cluster: LocalCluster, program: Path, greedw: Run
) -> None:
    a, b, c = cluster.daemons.values()
    for run in range(2):
        done = train(greedw, a, program, "--epochs", 2, "--json")
        assert done.code == 0, done
        listed = "reads.py, index.txt, large.bin, rows/ (200 files, 1.63 MB); 21.6 MB in total\n"
        assert f"Files sent with the job: {listed}" in done.err
        assert "credentials are not sent: rows/api_key.txt." in done.err
        ended = Training(cluster, done.json()["job"]["id"]).wait_for_end((a, b, c), WAIT_S)
        assert len({report["digests"][name] for name, report in ended.items()}) == 1
        if run == 0:
            (copy,) = c.state_dir.glob("programs/*/files")
            for name in ("large.bin", "rows/3/199.npy"):
                assert (copy / name).read_bytes() == (program.parent / name).read_bytes()
            assert sorted(path.name for path in (copy / "rows").iterdir()) == list("0123")
            assert not (copy / "unused.bin").exists()
            np.save(program.parent / "rows/1/21.npy", np.ones(1000))
    assert fetched_sizes(a) == []
    assert fetched_sizes(b) == fetched_sizes(c) == ["21.6 MB", "8.13 kB"]

    # The first job's working copy was replaced, and predict restores it from the store.
    first = b.status()["jobs"][0]["id"]
    shutil.rmtree(program.parent)
    predicted = greedw("predict", "--job", first, "--json", "--state-dir", b.state_dir)
    assert (predicted.code, predicted.err) == (0, "")
    assert len(json.loads(predicted.out)["predictions"]) == 20


@pytest.mark.slow
def test_late_member_and_resume_get_the_data_after_the_submitter_has_died(
    cluster: LocalCluster, program: Path, greedw: Run
) -> None:
    a, b, c = cluster.daemons.values()
    c.kill()
    started = train(greedw, a, program, "--epochs", 100_000, "--detach")
    assert started.code == 0, started
    job = Training(cluster, started.out.strip())
    job.wait_for_rounds((a, b), 3, WAIT_S)
    shutil.rmtree(program.parent)
    shutil.rmtree(a.state_dir / "data")  # a can no longer serve the data
    cluster.start("c")
    throttled_s = 3 * WAIT_S  # a download yields to the running job, and more so on a busy host
    cluster.wait_for(
        lambda: "c" in (c.newest_job() or {}).get("digests", ()),
        throttled_s,
        "c to join",
        log_source=c,
    )
    assert re.search(r'event="data fetched" .*source=b', c.log())
    assert greedw("stop", "--state-dir", c.state_dir).code == 0
    rounds = job.wait_for_end((a, b, c), WAIT_S)["c"]["round"]

    a.kill()
    for directory in ("data", "programs"):
        shutil.rmtree(c.state_dir / directory)
    resumed = greedw("resume", "--epochs", rounds // 3 + 2, "--json", "--state-dir", c.state_dir)
    assert resumed.code == 0, resumed
    assert resumed.json()["job"]["state"] == "finished"
    assert fetched_sizes(c) == ["21.6 MB"] * 2


@pytest.mark.slow
def test_member_that_accepts_less_data_refuses_the_job_by_name(
    form: Callable[..., LocalCluster], program: Path, greedw: Run
) -> None:
    limited = {"GREEDW_PROGRAMS": "members", "GREEDW_ACCEPT_DATA": "10MB"}
    a, b = form("a", "b", a={"GREEDW_FREE_DISK": "0"}, b=limited).daemons.values()
    refused = train(greedw, a, program)
    assert refused.code == 6, refused
    assert "the job's data is 21.6 MB, but b accepts at most 10 MB per job" in refused.err
    assert list(b.state_dir.glob("data/*/pack")) == []
