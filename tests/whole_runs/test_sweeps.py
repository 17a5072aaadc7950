"""Several runs are submitted, listed, stopped, resumed and awaited together."""

import re
import shutil
import time
from pathlib import Path

import pytest

from greedw_cli.diagnosis.bugreport import collect
from greedw_cli.web.command import DashboardPage
from greedw_cli.web.view import DashboardView
from greedw_daemon.control.client import ControlClient
from greedw_daemon.whole_runs.status import open_status
from greedw_p2p.cluster.whole_runs.placement import KnownHost
from greedw_p2p.cluster.whole_runs.records import (
    AttemptId,
    HostDevice,
    HostedAttempt,
    HostPhase,
    HostReport,
    RunOrder,
    StoredBytes,
    Submission,
)
from greedw_p2p.cluster.whole_runs.sent_run import HostChoice, SentPhase, SentRun
from tests.whole_runs.conftest import WAIT_S

WITHOUT_RUNS = shutil.ignore_patterns("greedw-runs")


@pytest.mark.parametrize(
    ("named", "advice"), [("a", "; another GPU is idle: --on shed:gpu1"), (None, "")]
)
def test_wait_names_the_run_ahead_its_age_and_an_idle_gpu(tmp_path, monkeypatch, named, advice):
    monkeypatch.setattr(time, "time", lambda: 1000 + 3 * 3600)
    submission = Submission(StoredBytes(), StoredBytes(), "train.py", "laptop", 0)
    ahead, order = (RunOrder(AttemptId("laptop", one, 1), submission) for one in ("long", "short"))
    attempts = (HostedAttempt(ahead, HostPhase.RUNNING, started_s=1000),)
    hosts = {
        "a": KnownHost("shed", HostReport(HostDevice(), attempts)),
        "b": KnownHost("shed:gpu1", HostReport(HostDevice())),
        "c": KnownHost("shed2", HostReport(HostDevice())),
    }
    run = SentRun(order, 1, HostChoice(named), phase=SentPhase.QUEUED, host="a", host_name="shed")
    status = open_status(run, tmp_path, hosts, "", "")
    assert status.waits_for == f"long, which uses the device of shed (age 3 h){advice}"


@pytest.mark.slow
@pytest.mark.parametrize("is_origin", [True, False])
def test_stop_of_a_sweep_starts_no_run_and_resume_restarts_all(office, is_origin):
    runs = [office.detach(f"gate('go'); print('accuracy 0.{n}')") for n in range(3)]
    office.reach("go")
    assert office.greedw("stop", *runs, "mistyped").code == 1
    assert office.greedw("stop", "train-*", on=office.desk).code == 1
    assert "more than one run" in office.greedw("stop", on=office.desk).err
    assert [office.status(run)["state"] for run in runs] == ["running", "queued", "queued"]

    done = (
        office.greedw("stop", "train-*")
        if is_origin
        else office.greedw("stop", *runs, on=office.desk)
    )
    assert "Stopped 3 runs" in done.out, done
    for run in runs:
        office.wait_for(run, "stopped")
    assert len(office.starts("go")) == 1

    Path("train.py").write_text("edited")
    office.open("go")
    done = office.greedw("resume", *runs)
    assert done.code == 0, done
    assert "old source, without your changes to train.py" in done.err
    for number, run in enumerate(runs):
        assert re.search(rf"(?m)^{run} +finished +desk +\d+ \w+ .* accuracy 0.{number}$", done.out)


@pytest.mark.slow
def test_pattern_omits_the_runs_of_another_project(office, tmp_path, monkeypatch):
    first_project = Path.cwd()
    first = office.detach("gate('go')")
    monkeypatch.chdir(shutil.copytree(first_project, tmp_path / "second", ignore=WITHOUT_RUNS))
    second = office.detach("gate('go')")

    done = office.greedw("stop", "train-*")
    assert f"other projects: {first} ({first_project})" in done.err
    office.wait_for(second, "stopped")
    office.wait_for(first, "running")

    monkeypatch.chdir(tmp_path)
    assert office.greedw("stop", "train-*").code == 0
    office.wait_for(first, "stopped")

    monkeypatch.chdir(first_project)
    office.open("go")
    assert office.greedw("resume", "--detach", "train-*").out.split() == [first]
    office.wait_for(first, "finished")
    assert office.status(second)["state"] == "stopped"


@pytest.mark.slow
def test_stop_without_an_id_ends_a_run_only_on_its_origin_or_its_host(own_office):
    office = own_office("shed")
    run = office.detach("gate('go')")
    office.reach("go")
    shed = office.cluster.daemons["shed"]
    office.wait_for(run, "running", on=shed)
    assert "no run of this machine is open" in office.greedw("stop", on=shed).err
    assert office.status(run)["state"] == "running"
    assert office.greedw("stop", on=office.desk).code == 0
    office.wait_for(run, "stopped")


@pytest.mark.slow
def test_follow_waits_for_all_runs_and_fails_with_one(office):
    failed = office.detach("sys.exit('no data')")
    office.wait_for(failed, "failed")
    last = office.detach("gate('go')")
    waiting = office.start("jobs", "--follow")
    assert waiting.stderr.readline().startswith("Waiting: ")
    office.open("go")
    out, err = waiting.communicate(timeout=WAIT_S)
    assert (waiting.returncode, f"not finished: {failed} (failed)\n" in err) == (1, True)
    assert re.search(f"{failed} +failed .* no data\n(.*\n)+{last} +finished", out), out
    assert office.greedw("jobs", last, "--follow", "--json").json()["runs"][0]["exit_code"] == 0

    assert office.greedw("resume", failed, last, "--detach").code == 5
    assert office.status(failed)["state"] == "failed"


@pytest.mark.slow
def test_later_submissions_print_only_their_place_and_new_notes(office):
    for name in (".gitignore", ".settings"):
        Path(name).write_text("x")
    Path(".tools").mkdir()
    Path(".tools/pyvenv.cfg").touch()
    first = office.run("gate('go')", "--detach")
    office.reach("go")
    second = office.run("pass", "--detach")
    assert first.err.startswith("Files sent")
    assert "not sent: .settings (hidden)" in first.err
    lines = [line for line in second.err.splitlines() if not line.startswith("Waiting")]
    assert len(lines) == 1
    assert re.match(rf"The run is on desk \(CPU.*\), behind {first.out.strip()} \(", lines[0])
    Path(".other").write_text("x")
    assert "not sent: .other" in office.run("pass", "--detach").err


@pytest.mark.slow
def test_last_output_is_masked_text_and_stays_out_of_a_bug_report(office, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "private-value")
    code = "print('<b> '.upper() + os.environ['HF_TOKEN'], flush=True); gate('go')"
    run = office.detach(code, "--env", "HF_TOKEN")
    line = office.wait(lambda: office.status(run).get("last_output"), "a line")
    assert line.startswith("<B> ")
    assert "private-value" not in line
    assert office.status(run, office.desk)["last_output"] == ""
    office.reach("go")
    state_dir = office.laptop.state_dir
    page = DashboardPage(DashboardView(state_dir, ControlClient(state_dir, WAIT_S)))().decode()
    assert ("&lt;B&gt; " in page, "<B>" in page) == (True, False)
    assert "<B>" not in collect(state_dir)["status.json"]


@pytest.mark.slow
def test_run_that_names_an_evicted_host_is_not_resumed(own_office):
    office = own_office("attic")
    run = office.detach("gate('go')", on="attic")
    office.reach("go")
    assert office.greedw("stop", run).code == 0
    assert office.greedw("evict", "attic").code == 0
    office.wait(lambda: office.status(run)["is_closed"], "the eviction")
    done = office.greedw("resume", run)
    assert done.code == 5
    for text in (done.err, office.greedw("status").out):
        assert "greedw run --on any train.py" in text
        assert "greedw resume" not in text
