"""Seeded sequences of everyday commands and failures, on real daemons with small disks.

``GREEDW_RUN_SEEDS=1:9`` selects other seeds. A seed fixes the actions, but not their timing.
"""

import os
import random
import shutil
import signal
import sys
from pathlib import Path

import pytest

from tests.runs.conftest import EPOCHS, SCRIPT, WAITING

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SEEDS = range(*map(int, os.environ.get("GREEDW_RUN_SEEDS", "0:1").split(":")))
ALIVE = "queued", "running", "finishing"
STARTS = (), WAITING, ("--together",)


def submit(home, starts):
    shutil.copy(SCRIPT, ".")
    viewers = [home.submit(f"run{len(home.rates)}", options=options) for options in starts]
    for viewer in viewers:
        assert any(line.startswith("Job ") for line in viewer.stderr)
    edit()


def edit():
    edited = SCRIPT.read_text().replace("= 40", "= 41").replace("[model.weight", "[-model.weight")
    Path(SCRIPT.name).write_text(edited)


def in_state(home, *states):
    return [name for name in home.rates if home.run(name)["state"] in states]


def one_of(rng, names):
    return rng.sample(names, min(1, len(names)))


def stop(home, rng):
    for name in one_of(rng, in_state(home, *ALIVE, "starting", "interrupted")):
        daemon = rng.choice([home.desk, home.laptop])
        done = home.greedw("stop", home.run(name)["id"], on=daemon)
        assert done.code == 0, done
        home.wait_for(name, "stopped")


def kill_script(home, rng):
    number = rng.choice([signal.SIGKILL, signal.SIGTERM])
    home.kill_scripts(*one_of(rng, in_state(home, *ALIVE)), number=number)


def kill_daemon(home, rng):
    daemon = rng.choice([home.desk, home.laptop])
    daemon.kill()
    home.restart(daemon)


def revive(home, rng, names=None):
    for name in one_of(rng, in_state(home, "stopped", "interrupted")) if names is None else names:
        run = home.run(name)
        if run["needs_job"]:
            done = home.greedw("resume", run["id"], "--detach")
            assert done.code == 0, done
        else:
            home.start("run", "--attach", run["id"])
        home.wait_for(name, *ALIVE, "starting", "finished")


@pytest.mark.parametrize("seed", SEEDS)
def test_every_run_ends_with_pythons_weights_in_bounded_disk_space(home, seed):
    rng = random.Random(seed)  # noqa: S311
    starts = rng.sample(STARTS, len(STARTS))

    def submit_last(home, _rng):
        submit(home, starts[-1:])

    submit(home, starts[:-1])
    actions = [submit_last, stop, stop, kill_script, kill_daemon, revive]
    for action in rng.sample(actions, len(actions)):
        for name in home.rates:
            home.allow(name, rng.randrange(EPOCHS // 2))
        home.cluster.pause(rng.random())
        sys.stdout.write(f"{action.__name__}: {[home.run(n)['state'] for n in home.rates]}\n")
        action(home, rng)

    for name in home.rates:
        home.allow(name, "open")
    revive(home, rng, in_state(home, "interrupted"))
    revive(home, rng, in_state(home, "stopped"))
    home.assert_complete()
