"""The life cycle of runs on real daemons, as the user's commands show it."""

import re
import signal
from pathlib import Path

import pytest

from tests.runs.conftest import EPOCHS, RESERVE_BYTES, SCRIPT, WAIT_S, WAITING, enlarge_disk

pytestmark = pytest.mark.slow


def test_run_can_be_debugged_stopped_and_completed_in_every_phase(home, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")  # a narrow row has shortened arguments
    viewer = home.submit("first", "--debug", options=WAITING)
    run = home.wait_for("first", "input: greedw run --attach", on=home.desk)["id"]
    viewer.stdin.write("p step.number * 21\nc\n")
    viewer.stdin.flush()
    home.wait_for_epoch("first", 2)
    home.wait_for("first", "disk space on")
    assert home.least_free_bytes >= RESERVE_BYTES
    for command in ("jobs", "status"):
        shown = home.greedw(command, on=home.desk).out
        assert re.search(
            rf"(?m)^{run} +running +laptop +\d+ \w+ +gated.py first 0.1 --debug", shown
        )
    details = home.greedw("jobs", run, on=home.desk).out
    assert "gated.py first 0.1 --debug: running, started 2" in details

    home.kill_scripts("first", number=signal.SIGTERM)  # as in a shutdown
    assert "(Pdb) 42" in viewer.communicate(timeout=WAIT_S)[0]
    Path(SCRIPT.name).unlink()
    home.allow("first", "fail")
    failed = home.greedw("run", "--attach", run[:-3])
    assert (failed.code, "OSError: the evaluation has failed" in failed.err) == (1, True), failed
    assert home.wait_for("first", "interrupted")["job"]["state"] == "running"
    assert max(map(home.kept_states, (home.desk, home.laptop))) > 10

    assert f"greedw resume {run}" in home.greedw("stop").out
    home.wait(lambda: max(map(home.kept_states, (home.desk, home.laptop))) <= 4, "free space")
    home.allow("first", EPOCHS)
    viewer = home.start("resume")
    home.wait_for_epoch("first", EPOCHS)
    home.wait_for("first", "finishing", on=home.desk)
    assert home.greedw("stop", run, on=home.desk).code == 0
    assert f"the run {run} is stopped" in viewer.communicate(timeout=WAIT_S)[1]
    assert viewer.returncode == 1

    home.allow("first", "open")
    assert home.greedw("resume", run, "--json").json()["job"]["state"] == "finished"
    home.assert_complete()
    assert home.greedw("export", run, "-o", "all.npz", "--json").json()["round"] == 3 * EPOCHS
    assert len(home.greedw("clean", run, "--yes", "--json").json()["removed"]) == 2

    home.desk.kill()
    home.wait(lambda: not home.laptop.status()["hears_quorum"], "the loss of the quorum")
    Path("other.py").write_text("print('loaded')")
    refused = home.greedw("run", "--together", "other.py", "a b")
    assert (refused.code, refused.out) == (1, "")
    assert "no quorum without desk" in refused.err
    assert "alone: python other.py 'a b'" in refused.err


def test_laptop_that_was_off_learns_how_its_jobs_ended_and_completes_their_scripts(home):
    home.submit("first", options=["--together"])
    first = home.wait_for("first", "disk space on")["id"]
    viewer = home.submit("second")
    second = home.wait_for("second", f"{first} (gated.py first 0.1), which is ahead")["id"]
    assert any(f"waits for {first}" in line for line in viewer.stderr)
    home.laptop.kill()
    home.kill_scripts("first", "second")
    enlarge_disk(home.desk.state_dir)
    home.wait_for("second", "finishing", on=home.desk)
    assert "has not seen the end" in home.greedw("export", first, "-o", "old.npz").err

    home.restart(home.laptop)
    for name, run in (("first", first), ("second", second)):
        home.wait_for(name, f"greedw run --attach {run}")
        home.wait(lambda name=name: home.run(name)["job"]["state"] == "finished", "the job's end")
        home.allow(name, "open")
    assert "is finished at round 120" in home.greedw("export", first, "-o", "old.npz").err
    for run in (first, second):
        done = home.greedw("run", "--attach", run)
        assert done.code == 0, done
    home.assert_complete()
