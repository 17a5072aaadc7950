"""A script that follows the printed remedy is shared by two real daemons."""

import re
import shlex
import shutil
import sys
import sysconfig
from importlib.util import find_spec
from pathlib import Path
from textwrap import indent

import pytest

from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.lab import set_conditions
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.script_files import ScriptFiles
from tests.scripts.conftest import (
    ENVIRONMENT,
    WAIT_S,
    Reference,
    assert_both_compute,
    assert_same_output,
    newest_job,
)
from tests.scripts.remedy_cases import CASES, HOST_CASES, PRELUDE, RANK_CASES
from tests.support.landlock import HIDE_LANDLOCK, needs_landlock

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("project", "fork_scripts"),
    pytest.mark.skipif(not find_spec("lightning"), reason="pip install -r tests/frameworks.txt"),
]

OTHER_WAYS = (
    "--ranks all",
    "--on ",
    "--ignore-checks",
    "Alternatively",
    ": python ",
    "train without",
    "Too few machines",
)
"""Recommendations that fit almost any obstacle, and must not follow a specific remedy."""


@pytest.fixture(scope="module", autouse=True)
def _fork(fork_lightning):
    """Use the framework's fork server."""


@pytest.fixture
def run(greedw, pair):
    start = "run", "--state-dir", pair.first.state_dir
    return lambda words: greedw(*start, *shlex.split(words), limit_s=WAIT_S)


def refuse_and_correct(run, case):
    """Check the refusal of a case, and correct its script. Return the printed commands' words."""
    Path("script.py").write_text(case.source(is_corrected=False))
    errors = run(f"{case.start} script.py").err
    refused = " ".join(errors.split())
    assert case.obstacle in refused, errors
    assert case.remedy in refused, errors
    for way in OTHER_WAYS:
        assert (way in refused) == (way in case.remedy), f"one obstacle, one remedy: {errors}"
    Path("script.py").write_text(case.source(is_corrected=True))
    return re.findall(r"(?m): greedw run (.*)$", errors)


@pytest.mark.parametrize("name", CASES)
def test_second_machine_computes_after_the_remedy(run, monkeypatch, name):
    case = CASES[name]
    if "--env SCALE" in case.options:  # with a further variable, scripts cannot be forked
        monkeypatch.setenv("SCALE", "2")
    refuse_and_correct(run, case)

    done = run(f"--together {case.options} script.py")

    if case.keeps_change:
        assert (done.code, done.err.count("warning: ")) == (0, 1), done.err
        assert done.err.count("The job continues the training") == 1, done.err
        assert re.search(r"Samples: [ab] [1-9]\d? %, [ab] [1-9]\d? %", done.err), done.err
    else:
        assert_both_compute(done)


@pytest.mark.parametrize("name", RANK_CASES)
def test_each_machine_has_a_rank_after_the_remedy(run, name):
    case = RANK_CASES[name]
    commands = refuse_and_correct(run, case)

    done = run(f"{case.options} script.py" if case.options else commands[0])

    assert (done.code, "warning: " in done.err) == (0, False), done.err
    assert "Samples: a 50 %, b 50 %" in done.err, done.err


@pytest.mark.parametrize("name", HOST_CASES)
def test_second_machine_runs_all_of_a_script_that_has_no_other_remedy(run, name):
    commands = refuse_and_correct(run, HOST_CASES[name])

    done = run(commands[0])

    assert (done.code, "finished on b" in done.err) == (0, True), done.err


def allow_programs(greedw, cluster):
    done = greedw("up", "--programs", "--packages", "--state-dir", cluster.daemons["b"].state_dir)
    assert done.code == 0, done


def lift_limits(_greedw, cluster):
    cluster.daemons["b"].environment |= {"GREEDW_ACCEPT_DATA": "1GB", "GREEDW_FREE_DISK": "1MB"}
    cluster.restart("b")


@pytest.mark.parametrize(
    ("settings", "remedy", "follow"),
    [
        ({}, "run on b: greedw up --programs --packages", allow_programs),
        (ENVIRONMENT | {"GREEDW_ACCEPT_DATA": "1MB"}, "greedwd --accept-data SIZE", lift_limits),
        (ENVIRONMENT | {"GREEDW_FREE_DISK": "900TB"}, "lower greedwd --free-disk", lift_limits),
    ],
    ids=["programs", "data limit", "disk"],
)
def test_machine_computes_after_the_remedy_for_its_setting(greedw, form, settings, remedy, follow):
    cluster = form("a", "b", a=ENVIRONMENT, b={"GREEDW_THREADS": "1"} | settings)
    Path("table.bin").write_bytes(bytes(2**24))
    Path("script.py").write_text(f"{PRELUDE}open('table.bin', 'rb').close()\nloop()")
    command = "run", "--state-dir", cluster.first.state_dir, "--together", "script.py"
    refused = greedw(*command, limit_s=WAIT_S).err
    assert remedy in " ".join(refused.split()), refused

    follow(greedw, cluster)
    cluster.wait_for_members("ab")

    assert_both_compute(greedw(*command, limit_s=WAIT_S))


@needs_landlock
def test_machine_computes_once_it_has_landlock(greedw, form, tmp_path):
    (hook := tmp_path / "hook").mkdir()
    (hook / "sitecustomize.py").write_text(HIDE_LANDLOCK)
    cluster = form("a", "b", a=ENVIRONMENT, b=ENVIRONMENT | {"PYTHONPATH": str(hook)})
    Path("script.py").write_text(f"{PRELUDE}loop()")
    command = "run", "--state-dir", cluster.first.state_dir, "--together", "script.py"
    refused = " ".join(greedw(*command, limit_s=WAIT_S).err.split())
    assert "with Landlock enabled" in refused, refused
    assert not any(way in refused for way in OTHER_WAYS), refused

    (hook / "sitecustomize.py").unlink()
    cluster.restart("b")
    cluster.wait_for_members("ab")

    assert_both_compute(greedw(*command, limit_s=WAIT_S))


def install_scale(directory, version):
    """Install a package whose constant is its version."""
    (metadata := directory / "scale-0.dist-info").mkdir(parents=True, exist_ok=True)
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: scale\nVersion: {version}\n")
    (metadata / "RECORD").write_text("scale.py,,\n")
    (directory / "scale.py").write_text(f"FACTOR = {version}")
    shutil.rmtree(directory / "__pycache__", ignore_errors=True)


def test_machine_computes_once_it_has_the_scripts_package_version(
    greedw, form, tmp_path, monkeypatch
):
    homes = {name: tmp_path / name for name in "ab"}
    sites = {
        name: Path(sysconfig.get_path("purelib", "posix_user", {"userbase": home}))
        for name, home in homes.items()
    }
    install_scale(sites["a"], 1)
    install_scale(sites["b"], 2)
    settings = {name: ENVIRONMENT | {"PYTHONPATH": str(site)} for name, site in sites.items()}
    cluster = form("a", "b", **settings)
    monkeypatch.setenv("PYTHONPATH", str(sites["a"]))
    scaled = "import scale\nloop(lambda model, batch: scale.FACTOR * loss(model, batch))"
    Path("script.py").write_text(PRELUDE + scaled)
    command = "run", "--state-dir", cluster.first.state_dir, "--together", "script.py"
    refused = " ".join(greedw(*command, limit_s=WAIT_S).err.split())
    assert re.search(r"other versions: scale 2; .* install .*scale==1", refused), refused

    install_scale(sites["b"], 1)

    assert_both_compute(greedw(*command, limit_s=WAIT_S))


SUBCLASS = """
import fixed_measurements
fixed_measurements.fix_speeds()
fixed_measurements.fix_hand_over()
def slow_loss(model, batch):
    fixed_measurements.work(0.004 * len(batch[0]), clock_factor=100)
    return loss(model, batch)
class Tagged(torch.Tensor):
    pass
{}
model.register_buffer("tag", torch.ones(1).as_subclass(Tagged))
for step in greedw.train(model, DataLoader(data, 8), sgd, slow_loss, epochs=8):
    pass
"""


def test_job_takes_over_after_the_remedy_for_a_class_of_tensors(run):
    Path("script.py").write_text(PRELUDE + SUBCLASS.format(""))
    refused = run("--env OWN_STEPS=5 script.py").err
    assert "allow with torch.serialization.add_safe_globals()" in refused, refused
    remedy = "torch.serialization.add_safe_globals([Tagged])"
    Path("script.py").write_text(PRELUDE + SUBCLASS.format(remedy))

    done = run("--env OWN_STEPS=5 script.py")

    assert (done.code, "warning: " in done.err) == (0, False), done.err
    assert re.search(r"Samples.* b [1-9]\d* %", done.err), done.err


def test_added_machine_computes_after_a_run_without_another_one(greedw, start_greedw, prepare):
    cluster = prepare("a", "b")
    for daemon in cluster.daemons.values():
        daemon.environment |= ENVIRONMENT
    cluster.start()
    cluster.form(names="a")
    waiting = "import time\nwhile not os.path.exists('../end'):\n    time.sleep(0.1)"
    Path("script.py").write_text(f"{PRELUDE}for step in steps():\n{indent(waiting, '    ')}")
    start = "run", "--state-dir", cluster.first.state_dir
    viewer = start_greedw(*start, "script.py")
    note = next((line for line in viewer.stderr if "no other machine is connected" in line), "")
    Path("../end").touch()
    viewer.communicate(timeout=WAIT_S)
    assert "Start one, or add one" in note

    cluster.join("b")
    cluster.wait_for_members("ab")

    assert_both_compute(greedw(*start, "--together", "script.py", limit_s=WAIT_S))


LARGE_MODEL = """
import time
from fixed_measurements import fix_speeds, measurements
fix_speeds()
def work(seconds):  # a lab times its workers by their CPU time, which omits a sleep
    end_s = time.thread_time() + seconds
    while time.thread_time() < end_s:
        pass
    measurements.advance_clock(seconds)
model = nn.Sequential(nn.Linear(4, 1024), nn.Linear(1024, 1024), nn.Linear(1024, 2))
def slow_loss(model, batch):
    work(0.15 * len(batch[0]))
    return loss(model, batch)
sgd = torch.optim.SGD(model.parameters(), 0.001)
for step in greedw.train(model, DataLoader(data, 8), sgd, slow_loss, steps=20_000):
    if os.path.exists("../end"):
        break
"""


def test_second_machine_computes_after_the_remedy_for_slow_links(start_greedw, prepare):
    cluster = prepare("a", "b")
    set_conditions(cluster, dict.fromkeys("ab", NodeConditions(up_mbit=10, down_mbit=10)))
    for daemon in cluster.daemons.values():
        daemon.environment |= ENVIRONMENT
    cluster.start()
    cluster.form()
    Path("script.py").write_text(PRELUDE + LARGE_MODEL)
    start = "run", "--state-dir", cluster.first.state_dir

    def has_shared_rounds():
        jobs = cluster.daemons["b"].status()["jobs"]
        return any(sorted((one["timing"] or {}).get("machines", ())) == ["a", "b"] for one in jobs)

    def has_declined():
        paths = (run.outputs[1] for run, _ in RunDirectory.all(cluster.first.state_dir))
        return any(p.exists() and "would not be clearly faster" in p.read_text() for p in paths)

    def errors_of(words, until):
        Path("../end").unlink(missing_ok=True)
        viewer = start_greedw(*start, *shlex.split(words))
        try:
            cluster.wait_for(until, WAIT_S, until.__name__)
        finally:
            Path("../end").touch()
            errors = viewer.communicate(timeout=WAIT_S)[1]
            sys.stdout.write(errors)
        assert viewer.returncode == 0
        return errors

    assert "greedw run --fastest" in errors_of("script.py", has_declined)

    assert "The job continues the training" in errors_of("--fastest script.py", has_shared_rounds)


FORCED_RESTART = """
import time, fixed_measurements
from pathlib import Path
from greedw_p2p.scripts.script_process.job_follower import JobFollower
fixed_measurements.fix_hand_over()
is_first = not Path("../failed").exists()
if is_first:
    JobFollower.catch_up = lambda *_: Path("../failed").touch() or 1 / 0
for step in greedw.train(model, DataLoader(data, 8), sgd, loss, epochs=20):
    if step.number == 15 and is_first:
        sgd.param_groups[0]["lr"] = 0.05
    if step.number == 19 and not Path("../stopped").exists():
        print("restarted", flush=True)
        time.sleep(170)
"""


def test_second_machine_computes_when_a_restarted_run_is_stopped_and_resumed(
    greedw, start_greedw, pair
):
    Path("script.py").write_text(PRELUDE + FORCED_RESTART)
    state = "--state-dir", pair.first.state_dir
    viewer = start_greedw("run", *state, "--env", "OWN_STEPS=5", "script.py")
    assert viewer.stdout.readline() == "restarted\n", viewer.communicate(timeout=WAIT_S)
    assert greedw("stop", *state, limit_s=WAIT_S).code == 0
    errors = viewer.communicate(timeout=WAIT_S)[1]
    assert "greedw stop, and then greedw resume" in errors, errors
    Path("../stopped").touch()

    done = greedw("resume", *state, limit_s=WAIT_S)

    assert (done.code, "The job continues the training" in done.err) == (0, True), done.err
    assert re.search(r"Samples.* b [1-9]\d* %", done.err), done.err


LOST_STATES = """
import time
from pathlib import Path
from greedw_cli.scripts import followed_job
followed_job._LOST_AFTER_S = 1
for step in greedw.train(model, DataLoader(data, 8), sgd, loss, epochs=8):
    if step.number == 14 and not Path("../removed").exists():
        print("waiting", flush=True)
        while not Path("../removed").exists():
            time.sleep(0.05)
    if step.number % 6 == 0:
        print(step.number, f"{model[0].weight.sum():.6f}")
"""


def test_second_machine_computes_the_steps_whose_states_no_machine_has(greedw, start_greedw, pair):
    Path("script.py").write_text(PRELUDE + LOST_STATES)
    state = "--state-dir", pair.first.state_dir
    viewer = start_greedw("run", *state, "--together", "script.py")
    before = list(iter(viewer.stdout.readline, "waiting\n"))
    pair.wait_for(lambda: newest_job(pair.first)["state"] == "finished", WAIT_S, "its end")
    run = newest_job(pair.first)["run"]
    for daemon in pair.daemons.values():
        files = ScriptFiles(daemon.state_dir, run)
        pair.wait_for(files.state_path(48).exists, WAIT_S, "the last state")
        for step in range(18, 49, 6):
            files.state_path(step).unlink()
    Path("../removed").touch()
    errors = " ".join(viewer.communicate(timeout=WAIT_S)[1].split())
    assert "no machine has the state of step 18" in errors, errors
    assert f"To compute the steps after 12 again: greedw resume {run}" in errors, errors

    done = greedw("resume", run, *state, limit_s=WAIT_S)

    assert done.code == 0, done
    assert re.search(r"Samples.* b [1-9]\d* %", done.err), done.err
    assert_same_output("".join(before) + done.out, Reference.start("script.py", "alone").output())


CLOSED_DATA = """
import io, fixed_measurements
fixed_measurements.fix_hand_over()
file = io.BytesIO()
class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return len(data)
    def __getitem__(self, index):
        if file.closed:
            raise ValueError("the file is closed")
        return data[index]
for step in greedw.train(model, DataLoader(Rows(), 8), sgd, loss, epochs=4):
    if step.number == 15:
        {leaving}
print(f"{{model[0].weight.sum():.6f}}")
file.close()
"""


def test_closed_data_is_an_error_with_the_remedy_if_the_run_needs_its_job(run):
    source = CLOSED_DATA.format(leaving="file.close(); break").replace(
        "print(", "with contextlib.suppress(Exception): model[0].weight.sum()\nprint("
    )
    Path("script.py").write_text(f"{PRELUDE}import contextlib{source}")

    done = run("--together script.py")

    assert (done.code, done.out, "Traceback" in done.err) == (1, "", False), done
    errors = " ".join(done.err.split())
    assert "now fail with ValueError('the file is closed')" in errors, errors
    assert "keep the training's data open" in errors, errors


def test_second_machine_computes_without_a_restart_if_the_data_stays_open(run):
    Path("script.py").write_text(PRELUDE + CLOSED_DATA.format(leaving="file.close(); break"))
    errors = " ".join(run("--env OWN_STEPS=5 script.py").err.split())
    assert "keep the training's data open" in errors, errors
    Path("script.py").write_text(PRELUDE + CLOSED_DATA.format(leaving="break"))

    done = run("--env OWN_STEPS=5 script.py")

    assert (done.code, "restart" in done.err) == (0, False), done
    assert re.search(r"Samples.* b [1-9]\d* %", done.err), done.err
    assert_same_output(done.out, Reference.start("script.py", "alone").output())
