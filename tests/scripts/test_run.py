"""``greedw run`` with a plain loop on real daemons: results, refusals, crashes and attaching."""

import json
import os
import re
import signal
import sys
from pathlib import Path

import psutil
import pytest

from tests.scripts.compositions import composition, seeds
from tests.scripts.conftest import (
    ENVIRONMENT,
    WAIT_S,
    Reference,
    assert_further_job_takes_over,
    assert_job_takes_over,
    assert_same_output,
    assert_same_values,
    compare_composed,
    newest_job,
    waiting_options,
)
from tests.support.training import Training

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork_pytorch", "project")]


@pytest.fixture
def run(greedw, pair):
    return lambda *words: greedw("run", "--state-dir", pair.first.state_dir, *words, limit_s=WAIT_S)


@pytest.mark.boundary(cases=1)
@pytest.mark.parametrize("loss", ["--weighted", "--summed"])
def test_data_parallel_run_prints_and_saves_what_python_does(run, greedw, pair, loss):
    reference = Reference.start("own_loop.py", "alone", loss)
    done = run("--together", "own_loop.py", "out", "--exit-7", loss)

    assert done.code == 7, done
    assert "own_loop.py, augmented.py, composed.py, counted.py, data/points.txt" in done.err
    assert_same_output(done.out, reference.output())
    assert_same_values("out", "alone")
    job = newest_job(pair.first)["id"]
    assert greedw("jobs", "audit", job, "--state-dir", pair.first.state_dir).code == 0
    pair.wait_for(
        lambda: (
            not [p for d in pair.daemons.values() for p in d.state_dir.glob("scripts/*/*.safe*")]
        ),
        WAIT_S,
        "the release of the kept states",
    )


@pytest.mark.usefixtures("fork_scripts")
def test_script_that_stops_early_has_that_steps_weights_and_ends_its_job(run, pair):
    options = "--norm", "--long", "--stop-early"
    reference = Reference.start("own_loop.py", "alone", *options)
    Path("paused").touch()
    pause = "--env", f"PAUSE_FILE={Path.cwd()}/paused"
    done = run("--together", *pause, "own_loop.py", "out", *options)

    assert done.code == 0, done
    assert "batch normalization, so batches stay whole" in done.err
    losses = [re.sub(r"epoch .*\n", "", text) for text in (done.out, reference.output())]
    assert_same_output(*losses)
    assert_same_values("out", "alone", ("running_mean", "running_var", "num_batches_tracked"))
    assert newest_job(pair.first)["state"] == "stopped"


@pytest.mark.usefixtures("fork_scripts")
def test_script_that_changes_each_step_computes_them_itself_with_pythons_result(run):
    options = "--evaluate-always", "--set-rate", "--change-loss"
    reference = Reference.start("own_loop.py", "alone", *options)
    done = run(*waiting_options(16), "own_loop.py", "out", *options)

    assert done.code == 0, done
    assert done.err.count("other machines do not repeat. It continues on this machine") == 1
    assert "Samples: a " in done.err.splitlines()[-1]
    assert_same_output(done.out, reference.output())
    assert_same_values("out", "alone")


@pytest.mark.usefixtures("fork_scripts")
def test_fastest_reports_its_mode_and_trains_to_the_end(run, pair):
    done = run("--fastest", *waiting_options(16), "own_loop.py", "out")
    assert (done.code, done.err.count("Estimated time per step")) == (0, 1), done
    assert "step 12 loss" in done.out
    assert "trains by itself" not in done.err
    assert re.search(r"^Machines: [ab].*\. Mode: ", done.err, re.MULTILINE), done
    timing = pair.first.call("status")["runs"][-1]["timing"]
    assert done.err.splitlines()[-1].startswith(
        f"Time: {timing['seconds']:.1f} s. Estimate for {timing['best']} alone: "
        f"{timing['alone_seconds']:.1f} s. greedw was "
    )


OWN_LOOP = """
import torch
model = torch.nn.Linear(1, 1)
optimizers = [torch.optim.SGD(model.parameters(), 0.1) for _ in range({count})]
model(torch.ones(1)).backward()
optimizers[0].step()
"""

BATCHED_READING = """
import greedw, torch
class Centered(list):
    def __getitems__(self, numbers):
        return [self[n] - sum(self[m] for m in numbers) / len(numbers) for n in numbers]
model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(Centered(torch.rand(8, 1)), 4)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
list(greedw.train(model, loader, optimizer, lambda m, b: m(b).square().mean(), epochs=1))
"""
RANDOM_BATCHED_READING = BATCHED_READING.replace(
    "    def __getitems__",
    "    __getitem__ = lambda self, n: list.__getitem__(self, n) + torch.rand(1)\n"
    "    def __getitems__",
)


@pytest.mark.parametrize(
    ("source", "message"),
    [
        (BATCHED_READING, "__getitems__ returns other samples"),
        (RANDOM_BATCHED_READING, "__getitems__ returns other samples"),
        (OWN_LOOP.format(count=1), "for step in greedw.train(model, loader, optimizer"),
        (OWN_LOOP.format(count=2), "as in a GAN"),
        ("import gymnasium" + OWN_LOOP.format(count=1), "reinforcement learning is not supported"),
        ("def f():\n    1 / 0\nf()", 'line 3, in <module>\n    f()\n  File "'),
    ],
)
@pytest.mark.usefixtures("fork_scripts")
def test_script_that_cannot_run_says_why(run, source, message):
    Path("gymnasium.py").touch()
    Path("script.py").write_text(source)
    done = run("--together", "script.py")
    unmarked = re.sub(r"(?m)^ +[~^]+\n", "", done.err)  # Python 3.13 underlines calls
    assert (done.code, message in unmarked, "runpy" in done.err) == (1, True, False), done


UNUSUAL_GLOBALS = """
import asyncio, weakref
class Unbound:
    def fail(self, *_):
        raise RuntimeError("outside of a context")
    __getattr__ = __eq__ = __bool__ = __repr__ = fail
    __class__ = __dict__ = property(fail)
class Slots:
    __slots__ = ("unset", "__weakref__")
    __getattr__ = Unbound.fail
events = asyncio.new_event_loop()
events.run_until_complete(task := events.create_task(asyncio.sleep(0)))
unbound, slots, dead, reference = Unbound(), Slots(), weakref.proxy(Slots()), weakref.ref(Slots())
unusual = [task, unbound, slots, dead, reference]
"""

TRAINING_CELL = """%%time
import os, greedw, torch, sizes
torch.manual_seed(0)
samples = torch.rand(len(open("points.txt").readlines()), sizes.WIDTH)
model, loader = torch.nn.Linear(sizes.WIDTH, 1), torch.utils.data.DataLoader(samples, 50)
vars(model).update(unusual=unusual, dead=dead, unbound=unbound)
optimizer = torch.optim.SGD(model.parameters(), float(os.environ["RATE"]))
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
def loss(model, batch):
    return model(batch).square().mean() / len(unusual)
for step in greedw.train(model, loader, optimizer, loss, epochs=4):
    print(f"{step.loss:.6f}")
    unbound = Unbound()
    if step.number == 12:
        scheduler.step()
"""


def test_notebook_with_magics_and_unusual_globals_trains_like_its_script(run):
    magics = "%%writefile sizes.py\nWIDTH = 3", "%env RATE=0.1\n%cd ../data"
    sources = *magics, UNUSUAL_GLOBALS, TRAINING_CELL
    cells = [{"cell_type": "code", "source": source} for source in sources]
    Path("notebooks").mkdir()
    Path("notebooks/a.ipynb").write_text(json.dumps({"cells": cells}))
    done = run("--together", "notebooks/a.ipynb")

    assert done.code == 0, done.err
    assert "after step 12 the script has set the learning rate" in done.err, done.err
    assert 'pass scheduler=scheduler, scheduler_interval="epoch"' in done.err
    assert_same_output(done.out, Reference.start("notebooks/a.ipynb.py", "alone").output())


LAUNCHER = """#!/usr/bin/env python3
import os, sys
command = "cd work; PYTHONPATH=../lib RATE=0.1 python -m pkg.train; echo status $?"
os.execvp("sh", ["sh", "-c", command])
"""

LAUNCHED = """
import os, random, time, rich.console, greedw, torch
from . import WIDTH
samples = torch.rand(8, WIDTH) + random.random()
model, loader = torch.nn.Linear(WIDTH, 1), torch.utils.data.DataLoader(samples, 4)
model(samples).sum().backward()
optimizer = torch.optim.SGD(model.parameters(), float(os.environ["RATE"]))
for step in greedw.train(model, loader, optimizer, lambda m, b: m(b).square().mean(), epochs=2):
    print("step", step.number, os.getpid())
    time.sleep(200 * (step.number == 3 and not os.path.exists("restarted")))
"""


def test_unseeded_module_behind_a_launcher_trains_and_restarts(
    run, start_greedw, pair, monkeypatch
):
    monkeypatch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)
    for directory in ("work", "lib/pkg"):
        Path(directory).mkdir(parents=True)
    Path("launch").write_text(LAUNCHER)
    Path("lib/pkg/__init__.py").write_text("WIDTH = 3")
    Path("lib/pkg/train.py").write_text(LAUNCHED)
    viewer = start_greedw("run", "--state-dir", pair.first.state_dir, "--together", "launch")
    line = next((line for line in viewer.stdout if line.startswith("step 3")), "")
    assert line, viewer.stderr.read()
    os.kill(int(line.split()[2]), signal.SIGKILL)
    err = viewer.communicate(timeout=WAIT_S)[1]
    assert (viewer.returncode, "before the script was complete" in err) == (1, True), err
    assert "backward pass" not in err, "a single pass of the set-up is no training"

    Path("work/restarted").touch()
    Path("lib/pkg/train.py").write_text("edited")
    done = run("--attach", newest_job(pair.first)["id"])
    assert (done.code, re.findall(r"step (\d)", done.out)) == (0, ["3", "4"]), done
    assert done.out.endswith("status 0\n")


def script_process(daemon):
    runs = str(daemon.state_dir / "runs")
    processes = psutil.process_iter(["cmdline"])  # a zombie has no command line
    return next(p for p in processes if runs in " ".join(p.info["cmdline"] or ()))


@pytest.mark.usefixtures("fork_scripts")
def test_run_survives_ctrl_c_the_death_of_its_daemon_and_of_its_script(form, greedw, start_greedw):
    reference = Reference.start("own_loop.py", "alone", "--long")
    cluster = form("a", "b", "c", **dict.fromkeys("abc", ENVIRONMENT))
    user, *others = reversed(cluster.daemons.values())
    state, paused = ("--state-dir", user.state_dir), Path("paused").absolute()
    paused.touch()
    words = "--together", "--env", f"PAUSE_FILE={paused}", "own_loop.py", "out", "--long"
    viewer = start_greedw("run", *state, *words)
    assert "epoch 2" in next(line for line in viewer.stdout if "epoch 2" in line)
    os.killpg(viewer.pid, signal.SIGINT)
    job = Training(cluster, newest_job(user)["id"])
    assert f"greedw run --attach {job.id}" in viewer.communicate(timeout=WAIT_S)[1]
    assert viewer.returncode == 130

    script = script_process(user)
    user.kill()
    script.kill()
    job.wait_for_rounds(others, 10, WAIT_S)
    cluster.start(user.name)
    paused.unlink()
    attached = greedw("run", *state, "--attach", job.id, limit_s=WAIT_S)

    assert attached.code == 0, attached
    first = int(re.search(r"continues after step (\d+)", attached.err)[1])
    expected = reference.output()
    assert first >= 4
    assert_same_output(attached.out, expected[expected.index(f"step {first + 1} ") :])
    assert_same_values("out", "alone")
    again = greedw("run", *state, "--attach", job.id)
    assert (again.code, "Restarting" in again.err, "epoch 40" in again.out) == (0, False, True)


@pytest.mark.usefixtures("fork_scripts")
def test_restarted_script_follows_its_further_job_with_its_changes(run):
    options = "--long", "--change-once"
    reference = Reference.start("own_loop.py", "alone", *options)
    killed = run("--together", "own_loop.py", "out", *options, "--die")
    assert "The job continues the training" in killed.err, killed
    attached = run("--attach", re.search(r"--attach (\S+)", killed.err)[1])

    assert (attached.code, "warning" in attached.err) == (0, False), attached
    expected = reference.output()
    assert_same_output(attached.out, expected[expected.index("step 13 ") :])
    assert_same_values("out", "alone")


def evaluations(output):
    return "\n".join(re.findall(r"epoch .*", output))


@pytest.mark.usefixtures("fork_scripts")
def test_local_sgd_on_one_machine_has_pythons_weights_at_each_kept_step(form, greedw):
    reference = Reference.start("own_loop.py", "alone", "--resume")
    daemon = form("a", a=ENVIRONMENT).first
    words = "--local-steps", "3", "own_loop.py", "out", "--resume"
    done = greedw("run", "--state-dir", daemon.state_dir, *words, limit_s=WAIT_S)

    assert done.code == 0, done
    assert_same_output(evaluations(done.out), evaluations(reference.output()))
    assert (newest_job(daemon)["rounds"], newest_job(daemon)["steps_done"]) == (6, 12)


@pytest.mark.usefixtures("fork_scripts")
def test_local_sgd_continues_with_equal_replicas_when_a_machine_dies(form, greedw, start_greedw):
    cluster = form("a", "b", "c", **dict.fromkeys("abc", ENVIRONMENT))
    victim, other, user = cluster.daemons.values()
    state, paused = ("--state-dir", user.state_dir), Path("paused").absolute()
    paused.touch()
    words = "--env", f"PAUSE_FILE={paused}", "own_loop.py", "out", "--long"
    viewer = start_greedw("run", *state, "--local-steps", "1", *words)
    assert any("epoch 2" in line for line in viewer.stdout)
    job = Training(cluster, newest_job(user)["id"])
    victim.kill()
    paused.unlink()
    out = viewer.stdout.read()
    err = viewer.communicate(timeout=WAIT_S)[1]

    assert viewer.returncode == 0, err
    ended = job.wait_for_end([other, user], WAIT_S)
    assert len({status["digests"][name] for name, status in ended.items()}) == 1
    assert ended[user.name]["rounds"] < ended[user.name]["steps_done"] == 160
    assert greedw("jobs", "audit", job.id, *state).code == 0
    assert [int(number) for number in re.findall(r"step (\d+)", out)] == list(range(9, 161))


@pytest.mark.usefixtures("fork_scripts")
def test_further_jobs_take_over_changed_and_later_trainings(project, greedw, pair):
    features = (
        "average", "average-in-step", "flag", "new-group", "library-attribute", "buffer",
        "clamping", "data-attribute", "one-label", "sampler", "folds",
    )  # fmt: skip
    assert_further_job_takes_over(greedw, pair, "loop", *features)


@pytest.mark.boundary
@pytest.mark.usefixtures("fork_scripts")
def test_job_takes_over_the_scripts_own_steps_with_pythons_result(start_greedw, pair):
    assert_job_takes_over(start_greedw, pair, "loop", "average", "average-in-step")


@pytest.mark.parametrize("seed", seeds("5:6"))
@pytest.mark.usefixtures("fork_scripts")
def test_composed_script_has_pythons_result(greedw, pair, seed):
    compare_composed(greedw, pair, "loop", *composition(seed))


DIFFERING = """
import os, sys, torch, greedw

def differs(name):
    return "GREEDW_MEMBER" in os.environ and sys.argv[1] == name

torch.manual_seed(0)
model, samples = torch.nn.Linear(4, 1), torch.randn(32 + differs("length"), 4) + differs("samples")
model.weight.data += differs("weights")
optimizer = torch.optim.SGD(model.parameters(), 0.01 + differs("rate"))
loader, offset = torch.utils.data.DataLoader(samples, 8), differs("loss")
loss = lambda model, batch: model(batch).square().mean() + offset
for step in greedw.train(model, loader, optimizer, loss, epochs=1):
    print(step.number)
"""


@pytest.mark.parametrize(
    ("difference", "reason"),
    [
        ("length", "its number of samples is 33 instead of 32"),
        ("samples", "its samples differ"),
        ("weights", "its initial weights differ"),
        ("rate", "its learning rate or another optimizer setting differs"),
        ("loss", "the loss of a batch is"),
    ],
)
@pytest.mark.usefixtures("fork_scripts")
def test_script_that_sets_up_another_training_on_members_is_refused(run, difference, reason):
    Path("train.py").write_text(DIFFERING)
    done = run("--together", "train.py", difference)

    assert (done.code, done.out) == (1, ""), done
    assert reason in " ".join(done.err.split())
