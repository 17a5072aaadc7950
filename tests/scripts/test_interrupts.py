"""One Ctrl-C detaches, and a second one raises KeyboardInterrupt in the script."""

import os
import re
import signal
from pathlib import Path

import pytest

from greedw_daemon.runs.directory import RunDirectory
from tests.scripts.conftest import WAIT_S
from tests.support.scripts.terminal import Terminal

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

pytestmark = pytest.mark.slow


@pytest.fixture
def run(pair, project, greedw, start_greedw, tmp_path):
    terminals = []

    def start(words):
        path = tmp_path / f"terminal-{len(terminals)}"
        terminals.append(Terminal(pair, start_greedw, path, words.split()))
        return terminals[-1]

    yield start
    print(*(terminal.text[-3000:] for terminal in terminals))  # noqa: T201 - shown on failure
    for directory, record in RunDirectory.all(pair.first.state_dir):
        if directory.is_running():
            greedw("stop", record.id, "--state-dir", pair.first.state_dir, limit_s=WAIT_S)


def assert_cluster_becomes_free(cluster):
    def is_free():
        status = cluster.first.status()
        states = {one["state"] for one in (*status["jobs"], *status["runs"])}
        return states <= {"finished", "failed", "stopped"}

    cluster.wait_for(is_free, WAIT_S, "all jobs and runs to end")


@pytest.mark.parametrize(
    ("words", "code"),
    [
        ("interrupted.py out loop workers", 0),
        ("--together sh wrapper.sh loop workers raises", 130),
        ("--together interrupted.py out trainer", 0),
        ("--together interrupted.py out lightning", 1),
        ("--ranks 2 interrupted.py out ranks workers", 0),
        ("--ranks 2 --max-restarts 1 sh wrapper.sh ranks raises", 130),
    ],
)
def test_handler_saves_the_current_weights(run, pair, words, code):
    Path("wrapper.sh").write_text('python interrupted.py out "$@"\ntouch next\n')
    terminal = run(words)
    terminal.wait_for("step 5\n")
    assert terminal.interrupt() == code
    terminal.assert_saved()
    assert not Path("next").exists()
    assert_cluster_becomes_free(pair)


def test_set_up_is_interrupted(run):
    terminal = run("interrupted.py out loop set-up raises")
    terminal.wait_for("step 0\n")
    assert terminal.interrupt() == 130
    terminal.assert_saved()


def test_own_signal_handler_may_save_and_continue(run):
    terminal = run("--together interrupted.py out loop own-handler")
    terminal.wait_for("step 5\n")
    terminal.press_twice()
    terminal.wait_for("saved\n")
    assert 5 <= float(Path("out").read_text()) <= terminal.last_step + 1
    terminal.wait_for(f"step {terminal.last_step + 20}\n")


def test_queued_and_attached_runs_release_the_cluster(run, pair):
    first = run("--together interrupted.py out loop abrupt")
    first.wait_for("step 5\n")
    os.killpg(first.process.pid, signal.SIGINT)
    assert first.process.wait(WAIT_S) == 130
    name = re.search(r"greedw run --attach (\S+)\.", first.text)[1]

    queued = run("--together interrupted.py queued loop")
    queued.wait_for("queued")
    assert queued.interrupt() == 0
    queued.assert_saved("queued")
    ranks = run("--ranks 2 interrupted.py out ranks")
    ranks.wait_for("Waiting for")
    assert ranks.interrupt() == 130

    attached = run(f"--attach {name}")
    attached.wait_for("step ")
    assert attached.interrupt() == 7
    assert_cluster_becomes_free(pair)
