"""``status``, ``top`` and the dashboard for a run with ranks that follows a job."""

import re
import shutil
from pathlib import Path

import pytest
from rich.console import Console

from greedw_cli.observation.top import TopScreen
from greedw_cli.web.command import DashboardPage
from greedw_cli.web.view import DashboardView
from greedw_daemon.control.client import ControlClient
from tests.ranks.comparison import SAMPLES
from tests.scripts.conftest import WAIT_S
from tests.support.ranks.endless_run import SCRIPT, EndlessRun, wait_until


@pytest.mark.slow
def test_all_views_show_the_ranks_and_not_the_earlier_job(
    trio, greedw, start_greedw, tmp_path, monkeypatch
):
    (project := tmp_path / "project").mkdir()
    shutil.copy(SAMPLES / SCRIPT, project)
    monkeypatch.chdir(project)
    Path("times").write_text('{"a": 1000, "b": 1000}')
    observer = trio.daemons["c"]
    at_c = "--state-dir", observer.state_dir
    assert greedw("train", "mnist-2nn", "--steps", 5, *at_c, limit_s=WAIT_S).code == 0
    endless = EndlessRun(start_greedw, trio, "--ranks", "a=2,b=1")

    def details():
        return [run["ranks"] for run in observer.status()["runs"] if run["ranks"]]

    wait_until(lambda: any(one["steps_per_second"] for one in details()))
    client = ControlClient(observer.state_dir, WAIT_S)
    (screen := TopScreen(client, observer.state_dir)).poll()
    with (console := Console(width=120)).capture() as top:
        console.print(screen.render(120))
    status, view = greedw("status", *at_c).out, DashboardView(observer.state_dir, client)
    page = " ".join(re.sub("<[^>]*>", " ", DashboardPage(view)().decode()).split())
    assert "3 ranks on a (2) and b" in greedw("jobs", *at_c).out
    endless.finish()

    for text in status, top.get(), page.partition("Events")[0]:
        assert re.search(r"3 ranks on a \(2\) and b, at [\d.]+ (steps per second|s per step)", text)
        assert re.search(r"a +2 +\d+ % +[\d.]+ \w+/s\s+b +1 +\d+ %", text), text
        assert not re.search("loss|accuracy|share", text, re.IGNORECASE), text
    assert [(one["name"], one["ranks"]) for one in details()[0]["devices"]] == [("a", 2), ("b", 1)]
