"""The public methods of ``LocalCluster``, on real daemons."""

import json
import os
import signal
import subprocess
import sys

import pytest

from greedw_daemon import LocalCluster
from greedw_daemon.control import calls
from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.cluster import alive_members
from greedw_daemon.harness.lab import set_conditions
from greedw_p2p import GreedwError

ENDLESS = {"epochs": 10_000, "together": True}


@pytest.mark.slow
def test_job_advances_after_each_change_of_the_members(tmp_path):
    with LocalCluster.formed(["a", "b"], joining=["c"], directory=tmp_path / "kept") as cluster:
        job = cluster.train("mnist-2nn", **ENDLESS)

        def assert_trains_on(*names):
            cluster.wait_for_members(names, 120)
            number = cluster.wait_for_round(job, 1).round + 5
            assert cluster.wait_for_round(job, number).round >= number

        assert not cluster.daemons["c"].is_running()
        cluster.join("c")
        assert alive_members(cluster.first.status()) == ["a", "b", "c"]
        assert_trains_on("a", "b", "c")
        cluster.kill("a")
        assert cluster.first.exit_code == -signal.SIGKILL
        assert_trains_on("b", "c")
        cluster.restart("a")
        assert_trains_on("a", "b", "c")
        cluster.leave("a")
        assert_trains_on("b", "c")
        cluster.join("a")
        assert_trains_on("a", "b", "c")

        cluster.first.send(calls.Stop(job), 60)
        with pytest.raises(GreedwError, match=r"is stopped after \d+ rounds, before its end"):
            cluster.wait_for_job(job)
        with pytest.raises(GreedwError, match="before round 1000000"):
            cluster.wait_for_round(job, 1_000_000)
        with pytest.raises(GreedwError, match="no running member knows a job 'other'"):
            cluster.wait_for_job("other")
    assert cluster.leftovers() == []
    assert "admitted" in (tmp_path / "kept" / "a.log").read_text()


@pytest.mark.slow
def test_wait_outlasts_a_restart_of_all_members():
    with LocalCluster.formed(["a", "b"]) as cluster:
        job = cluster.train("mnist-2nn", **ENDLESS)
        number = cluster.wait_for_round(job, 1).round
        cluster.wait_for(
            lambda: any(cluster.first.state_dir.glob("checkpoints/*/*")), 120, "a file"
        )
        cluster.kill("a")
        cluster.kill("b")
        with pytest.raises(GreedwError, match="restart one first"):
            cluster.wait_for_round(job, number)
        cluster.restart("a")
        cluster.restart("b")
        assert cluster.wait_for_round(job, number + 200).state == "running"
    assert cluster.leftovers() == []


@pytest.mark.slow
def test_daemons_measure_a_changed_link():
    with LocalCluster.formed(["a"], joining=["b"]) as cluster:
        cluster.set_link("b", mbit=10)
        cluster.join("b")

        def has_measured():
            command = [sys.executable, "-m", "greedw_cli", "topology", "--explain", "--json"]
            output = subprocess.check_output([*command, "--state-dir", cluster.first.state_dir])
            return any(8 <= hop["rate"]["mbit"] <= 12 for hop in json.loads(output)["hops"])

        assert cluster.wait_for(has_measured, 120, "the link to be measured")


@pytest.mark.slow
def test_traceback_quotes_the_log_of_a_daemon_that_does_not_start(monkeypatch):
    monkeypatch.setenv("GREEDW_LOG_LEVEL", "loud")
    with pytest.raises(GreedwError, match=r"(?s)a exited with code 78.*last lines.*loud"):
        LocalCluster.formed(["a"])


def test_link_and_slowdown_change_independently_and_within_their_bounds():
    with LocalCluster(["a", "b"]) as cluster:
        conditions = set_conditions(cluster, dict.fromkeys("ab", NodeConditions()))
        cluster.set_slowdown("b", 3)
        cluster.set_link("b", mbit=20)
        with pytest.raises(GreedwError, match="b: the bandwidth must be"):
            cluster.set_link("b", mbit=-1)
        with pytest.raises(GreedwError, match="b: the slowdown must be"):
            cluster.set_slowdown("b", 0.5)
        assert [*map(conditions.of, "ab")] == [NodeConditions(), NodeConditions(20, 20, 3)]


@pytest.mark.parametrize(
    ("members", "joining", "message"),
    [
        ([], ["a"], "needs a member"),
        (["a"], ["a"], "distinct names"),
        (["a/b"], [], "no name for a machine"),
        (["a"], [""], "no name for a machine"),
    ],
)
def test_unusable_names_are_refused(members, joining, message):
    with pytest.raises(GreedwError, match=message):
        LocalCluster.formed(members, joining=joining)


def test_existing_directory_is_refused(tmp_path):
    with pytest.raises(GreedwError, match="cannot be created: File exists"):
        LocalCluster.formed(["a"], directory=tmp_path)


@pytest.mark.parametrize(
    ("action", "message"),
    [
        (lambda cluster: cluster.join("c"), "no machine 'c', only a, b"),
        (lambda cluster: cluster.kill("c"), "no machine 'c'"),
        (lambda cluster: cluster.leave("a"), "it is not running"),
        (lambda cluster: cluster.train("mnist-3nn"), "unknown job kind"),
        (lambda cluster: cluster.train("mnist-2nn", epoch=1), "unknown field `epoch`"),
    ],
)
def test_wrong_argument_is_named(action, message):
    with LocalCluster(["a", "b"]) as cluster, pytest.raises(GreedwError, match=message):
        action(cluster)


@pytest.mark.slow
def test_join_reports_a_daemon_that_has_died_instead_of_starting_it_again():
    with LocalCluster(["a", "b"]) as cluster:
        cluster.start()
        cluster.form("home", names=["a"])
        os.kill(cluster.daemons["b"].pid, signal.SIGKILL)
        os.waitid(os.P_PID, cluster.daemons["b"].pid, os.WEXITED | os.WNOWAIT)

        with pytest.raises(GreedwError, match="b was killed by SIGKILL"):
            cluster.join("b")
