"""On three very unequal machines, only those that help compute, with the result of python."""

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.runs.directory import RunDirectory
from tests.scripts.conftest import ENVIRONMENT, WAIT_S, Reference, assert_same_values
from tests.shell.conftest import closing
from tests.support.forked_process import ForkedPopen

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project", "fork_pytorch", "fork_scripts")]

NAMES = ("laptop", "left", "right")
FAST, SLOW, SLOW_OPTIMIZER = (0.05, 0), (0.45, 0), (0.05, 1.0)


class Fleet:
    def __init__(self, cluster, directory):
        self.cluster, self.directory = cluster, directory

    def pace(self, **paces):
        for name, pace in paces.items():
            (home := self.directory / f"home-{name}").mkdir(exist_ok=True)
            (home / "next").write_text(" ".join(map(str, pace)))
            (home / "next").replace(home / ".pace")

    def job(self):
        return next(iter(self.cluster.daemons["left"].status()["jobs"]), None)

    def wait_for_rounds(self, *, standby):
        """Wait for five rounds in which exactly the other machines have computed."""
        since = None

        def has_lasted():
            nonlocal since
            job, members = self.job(), self.cluster.daemons["left"].status()["members"]
            others = [name for name in NAMES if name not in standby]
            machines = sorted(((job or {}).get("timing") or {}).get("machines", ()))
            if not machines == others == sorted(m["name"] for m in members if m["share"]):
                since = None
                return False
            since = since or job["round"]
            return job["round"] >= since + 5

        self.cluster.wait_for(has_lasted, WAIT_S, f"rounds without {standby}")

    def finish(self, viewer):
        self.pace(**dict.fromkeys(NAMES, (0, 0)))
        reference = Reference.start("unequal.py", "alone")
        errors = viewer.communicate(timeout=WAIT_S)[1]
        assert viewer.returncode == 0, errors
        assert errors.count("The job continues the training") == 1, errors
        assert "warning" not in errors
        reference.output()
        assert_same_values("out", "alone")


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    cluster = LocalCluster(NAMES, popen=ForkedPopen, environment=ENVIRONMENT)
    found = Fleet(cluster, tmp_path)
    found.pace(**dict.fromkeys(NAMES, FAST))
    for name, daemon in cluster.daemons.items():
        daemon.environment["HOME"] = str(tmp_path / f"home-{name}")
    with closing(cluster):
        cluster.start()
        cluster.form()
        monkeypatch.setenv("HOME", str(tmp_path / "home-laptop"))
        try:
            yield found
        finally:
            for directory, _ in RunDirectory.all(cluster.first.state_dir):
                directory.stop()


@pytest.mark.boundary
def test_slow_submitter_has_no_share_until_its_load_has_passed(fleet, greedw, start_greedw):
    fleet.pace(laptop=SLOW)
    state_dir = "--state-dir", fleet.cluster.first.state_dir
    viewer = start_greedw(*state_dir, "run", "unequal.py", "out")
    fleet.wait_for_rounds(standby=["laptop"])
    fleet.cluster.wait_for(lambda: fleet.job()["round"] > 30, WAIT_S, "a kept step")

    status = greedw(*state_dir, "status", "--check")
    assert status.code == 0, status
    assert "no share    laptop: it needs" in status.out

    fleet.pace(laptop=FAST)
    fleet.wait_for_rounds(standby=[])
    fleet.finish(viewer)


def test_member_leaves_the_rounds_under_load_and_if_it_applies_results_slowly(fleet, start_greedw):
    viewer = start_greedw("--state-dir", fleet.cluster.first.state_dir, "run", "unequal.py", "out")
    fleet.wait_for_rounds(standby=[])
    fleet.pace(right=(0.45, 0.1))
    fleet.wait_for_rounds(standby=["right"])
    fleet.pace(right=FAST)
    fleet.wait_for_rounds(standby=[])
    fleet.pace(right=SLOW_OPTIMIZER)
    fleet.wait_for_rounds(standby=["right"])
    fleet.finish(viewer)


def test_members_that_were_loaded_during_their_timing_take_over_later(fleet, start_greedw):
    fleet.pace(left=(0.7, 0), right=(0.7, 0))
    state_dir = fleet.cluster.first.state_dir
    viewer = start_greedw("--state-dir", state_dir, "run", "unequal.py", "out")

    def stays_alone():
        paths = (run.outputs[1] for run, _ in RunDirectory.all(state_dir))
        return any(p.exists() and "would not be clearly faster" in p.read_text() for p in paths)

    fleet.cluster.wait_for(stays_alone, WAIT_S, "the forecast")
    fleet.pace(left=FAST)
    fleet.wait_for_rounds(standby=["right"])
    fleet.finish(viewer)
