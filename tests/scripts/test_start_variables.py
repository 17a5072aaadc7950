"""A script and the machines that repeat it have the user's hash seed and other settings."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.conftest import WAIT_S, assert_same_output, assert_stays_on_cluster

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]

SETTINGS = """
import os, sys, time
settings = os.environ.get("PYTHONHASHSEED"), hash("a"), __debug__, time.localtime(0).tm_hour
print("settings", *settings, flush=True)
"""

# Only late steps depend on the settings, so that no check of the first ones can notice another.
TRAINING = f"""{SETTINGS}
import torch, greedw

os.environ["PYTHONHASHSEED"] = "5"  # many scripts do that, without any effect
late = 1.0 + hash("a") % 7 + __debug__ + settings[3] + float(os.environ.get("LATE_FACTOR", 0))
torch.manual_seed(1)
model = torch.nn.Linear(1, 1)
loader = torch.utils.data.DataLoader(torch.arange(64.0)[:, None] / 64, 8)
optimizer = torch.optim.SGD(model.parameters(), 0.01)

def loss(model, batch):
    return (model(batch).square() * torch.where((batch > 0.71) & (batch < 0.72), late, 1.0)).mean()

for step in greedw.train(model, loader, optimizer, loss, epochs=3):
    if step.number == 12 and os.path.exists(sys.argv[-1] + ".fails"):
        raise RuntimeError("a fault of the script")
print(f"weight {{model.weight.item():.6f}}")
"""

RANKS = """
import os, torch.distributed as dist
dist.init_process_group("gloo")
settings = [None] * dist.get_world_size()
dist.all_gather_object(settings, f'{os.environ.get("PYTHONHASHSEED")} {hash("a")}')
if not dist.get_rank():
    print("settings", *settings)
"""


@pytest.fixture
def run(pair, greedw, monkeypatch):
    """Return a function that runs a command from a shell with some variables."""
    for name, source in {"settings": SETTINGS, "training": TRAINING, "ranks": RANKS}.items():
        Path(f"{name}.py").write_text(source)
    Path("launch.sh").write_text('export PYTHONHASHSEED=${PYTHONHASHSEED:-42}\npython "$@"\n')

    def run(*words, command="run", **variables):
        with monkeypatch.context() as shell:
            shell.delenv("PYTHONHASHSEED")
            for name, value in variables.items():
                shell.setenv(name, value)
            return greedw(command, "--state-dir", pair.first.state_dir, *words, limit_s=WAIT_S)

    return run


def under_python(script, seed="42", **variables):
    environment = os.environ | {"PYTHONHASHSEED": seed} | variables
    return subprocess.check_output([sys.executable, script], env=environment, text=True)


@pytest.mark.parametrize(
    ("words", "shell"),
    [
        ((), {"PYTHONHASHSEED": "42", "PYTHONOPTIMIZE": "1", "TZ": "EAST-5", "LATE_FACTOR": "9"}),
        (("--env", "PYTHONHASHSEED=42"), {"PYTHONHASHSEED": "7"}),
        (("bash", "launch.sh"), {}),
        (("--on", "b,a"), {"PYTHONHASHSEED": "42", "TZ": "EAST-5"}),
        (("--on", "b,a", "--env", "PYTHONHASHSEED=42"), {}),
    ],
    ids=["shell", "option", "launcher", "hosted", "hosted with option"],
)
def test_job_has_the_result_of_python_with_the_users_settings(run, words, shell):
    done = run("--together", *words, "training.py", **shell)

    assert_stays_on_cluster(done)
    assert_same_output(done.out, under_python("training.py", **shell | {"PYTHONHASHSEED": "42"}))


@pytest.mark.parametrize("shell", [{}, {"PYTHONHASHSEED": "random"}], ids=["unset", "random"])
def test_script_without_a_fixed_seed_and_its_job_get_the_same_one(run, shell):
    done = run("--together", "training.py", **shell)

    assert_stays_on_cluster(done)
    seen = f"settings {shell.get('PYTHONHASHSEED')} "
    assert_same_output(done.out, under_python("training.py", "0").replace("settings 0 ", seen))


@pytest.mark.parametrize("first", [{"PYTHONHASHSEED": "42"}, {}], ids=["fixed", "unset"])
def test_resumed_script_has_the_settings_of_its_first_shell(run, pair, tmp_path, first):
    (fault := tmp_path / "run.fails").touch()
    failed = run("--together", "training.py", tmp_path / "run", **first)
    assert "a fault of the script" in failed.err, failed
    fault.unlink()
    name = pair.first.status()["runs"][-1]["id"]

    done = run(name, command="resume", PYTHONHASHSEED="7", TZ="EAST-5")

    assert_stays_on_cluster(done)
    expected = under_python("training.py", first.get("PYTHONHASHSEED", "0"))
    assert_same_output(done.out, expected.replace("settings 0 ", "settings None "))


@pytest.mark.parametrize(
    ("words", "shell"),
    [
        ((), {"PYTHONHASHSEED": "42"}),
        (("--env", "PYTHONHASHSEED=42"), {}),
        (("bash", "launch.sh"), {}),
    ],
    ids=["shell", "option", "launcher"],
)
class TestOtherKindsOfRun:
    def test_every_rank_has_the_users_seed(self, run, words, shell):
        done = run("--ranks", "all", *words, "ranks.py", **shell)

        expected = " ".join(under_python("settings.py").split()[1:3])
        assert (done.code, done.out) == (0, f"settings {expected} {expected}\n"), done

    def test_whole_run_has_the_users_seed(self, run, words, shell):
        done = run("--on", "b", *words, "settings.py", **shell)

        assert (done.code, done.out) == (0, under_python("settings.py")), done


def test_ranks_without_a_seed_get_the_same_one(run):
    done = run("--ranks", "all", "ranks.py")

    expected = f"None {under_python('settings.py', '0').split()[2]}"
    assert (done.code, done.out) == (0, f"settings {expected} {expected}\n"), done
