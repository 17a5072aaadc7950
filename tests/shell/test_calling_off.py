"""A job that is called off while it is loaded does not run, and leaves no worker."""

import signal

import pytest

from tests.programs.tiny import TINY

WAIT_S = 60.0

HELD = """
import os, pathlib, time
if os.environ.get("HOLDS"):
    pathlib.Path({reached!r}).touch()
    while not pathlib.Path({gate!r}).exists():
        time.sleep(0.05)
"""
"""A member with that variable loads it when the gate is open."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("slow", "way"), [("a", "Ctrl-C"), ("b", "Ctrl-C"), ("b", "stop"), ("a", "stop")]
)
def test_job_that_is_called_off_while_a_member_loads_it_does_not_run(
    form, greedw, start_greedw, tmp_path, slow, way
):
    allowed = {"GREEDW_PROGRAMS": "members"}
    cluster = form("a", "b", **{"a": allowed, "b": allowed, slow: allowed | {"HOLDS": "1"}})
    here = "--state-dir", cluster.daemons["b"].state_dir
    path, reached, gate = (tmp_path / name for name in ("held.py", "reached", "gate"))
    path.write_text(TINY + HELD.format(reached=str(reached), gate=str(gate)))
    command = start_greedw("train", path, "--epochs", 10_000, *here)
    cluster.wait_for(reached.exists, WAIT_S, f"{slow} to load the job")
    if way == "stop":
        stopped = greedw("stop", *here)
        assert stopped.code == 0, stopped
    else:
        command.send_signal(signal.SIGINT)
    _, err = command.communicate(timeout=WAIT_S)
    code, said = (1, "stopped by a user") if way == "stop" else (130, "called off")
    assert (command.returncode, said in err) == (code, True), err

    def is_gone():
        return not any(d.children() or d.newest_job() for d in cluster.daemons.values())

    cluster.wait_for(is_gone, WAIT_S, "the job and its workers to be gone")
    gate.touch()
    assert greedw("train", path, "--epochs", 1, *here).code == 0
