"""A job that is canceled while it loads does not run and leaves no worker behind."""

import signal

import pytest

from tests.compute.programs.tiny import TINY

WAIT_S = 60.0

BLOCKS_LOADING = """
import os, pathlib, time
if os.environ.get("HOLDS"):
    pathlib.Path({reached!r}).touch()
    while not pathlib.Path({gate!r}).exists():
        time.sleep(0.05)
"""
"""Program suffix: on a member with ``HOLDS`` set, loading blocks until the gate file exists."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("slow", "method"), [("a", "Ctrl-C"), ("b", "Ctrl-C"), ("b", "stop"), ("a", "stop")]
)
def test_job_canceled_while_a_member_loads_it_does_not_run(
    form, greedw, start_greedw, tmp_path, slow, method
):
    allowed = {"GREEDW_PROGRAMS": "members"}
    cluster = form("a", "b", **{"a": allowed, "b": allowed, slow: allowed | {"HOLDS": "1"}})
    here = "--state-dir", cluster.daemons["b"].state_dir
    path, reached, gate = (tmp_path / name for name in ("held.py", "reached", "gate"))
    path.write_text(TINY + BLOCKS_LOADING.format(reached=str(reached), gate=str(gate)))
    command = start_greedw("train", path, "--epochs", 10_000, *here)
    cluster.wait_for(reached.exists, WAIT_S, f"{slow} to load the job")
    if method == "stop":
        stopped = greedw("stop", *here)
        assert stopped.code == 0, stopped
    else:
        command.send_signal(signal.SIGINT)
    _, err = command.communicate(timeout=WAIT_S)
    code, message = (1, "stopped by a user") if method == "stop" else (130, "is canceled")
    assert (command.returncode, message in err) == (code, True), err

    def is_gone():
        return not any(d.children() or d.newest_job() for d in cluster.daemons.values())

    cluster.wait_for(is_gone, WAIT_S, "the job and its workers to be gone")
    gate.touch()
    assert greedw("train", path, "--epochs", 1, *here).code == 0
