"""A running run in ``greedw-runs``, and its continuation after the loss of its host."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.whole_runs.conftest import WAIT_S, python

pytestmark = pytest.mark.slow

TRAINER = """\
import os, sys, time
from pathlib import Path
import torch
from transformers import Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1)
        )

    def forward(self, x, labels):
        return {"loss": (self.layers(x) - labels).square().mean()}

class PausingTrainer(Trainer):
    def _save_rng_state(self, directory):
        gates = Path(bytes.fromhex(sys.argv[1]).decode())
        with (gates / f"{self.state.global_step}.starts").open("a") as starts:
            print(os.getpid(), file=starts)
        while not (gates / str(self.state.global_step)).exists():
            time.sleep(0.05)
        super()._save_rng_state(directory)

torch.set_num_threads(1)
torch.manual_seed(0)
data = [{"x": x, "labels": x.sum(0, True)} for x in torch.randn(64, 4)]
arguments = TrainingArguments(
    "out", max_steps=20, save_steps=5, save_total_limit=1, learning_rate=0.01, report_to=[],
    use_cpu=True, disable_tqdm=True,
)
trainer = PausingTrainer(Model(), arguments, train_dataset=data)
last = get_last_checkpoint("out")
print("from", last)
trainer.train(resume_from_checkpoint=last)
Path("weights.txt").write_text(str([one.tolist() for one in trainer.model.parameters()]))
"""


def text_of(path):
    return path.read_text() if path.exists() else ""


def follow_advice(office, text):
    """Give the command in the last line of a message to a shell."""
    variables = {
        "GREEDW_STATE_DIR": str(office.laptop.state_dir),
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    command = ["/bin/sh", "-c", text.strip().splitlines()[-1].rpartition(": ")[2]]
    done = subprocess.run(
        command,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
        timeout=WAIT_S,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def lose_desk(office, run, *processes):
    """End the tie-breaker for good, and evict it as the refusal says."""
    office.desk.kill()
    for process in processes:
        os.killpg(os.getsid(process), signal.SIGKILL)
    office.wait_for(run, "desk, which is not connected")
    office.wait(lambda: office.laptop.status()["state"] == "frozen", "the loss of the quorum")
    assert "greedw recover --force" in office.greedw("evict", "desk").err
    follow_advice(office, office.wait_for(run, "has no quorum")["waits_for"])
    done = office.greedw("run", "--attach", run)
    assert done.code == 1
    assert "greedw resume" not in done.err
    return done.err


@pytest.mark.parametrize("host", ["desk", "laptop"])
def test_run_is_visible_while_it_runs_and_its_log_stays_open(office, host, monkeypatch):
    monkeypatch.setenv("SERVICE_API_KEY", secret := "k3Yq81LmZp0aXv77")
    code = f"print('one', flush=True); write('out/a', 'a'); gate('go'); print('two')  # {secret}"
    run = office.detach(code, "--env", "SERVICE_API_KEY", on=host)
    area = Path("greedw-runs", run)
    office.wait(lambda: text_of(area / "files/out/a") and text_of(area / "output.log"), "the copy")
    assert not Path("out").exists()
    assert secret not in office.greedw("jobs", "--json").out
    for name in ("notes.md", "files/out/mine"):
        (area / name).write_text("mine")
    with (area / "output.log").open() as log:
        assert log.read() == "one\n"
        office.open("go")
        office.wait_for(run, "finished")
        assert log.read() == "two\n"
    assert not area.is_symlink()
    assert sorted(os.listdir(area)) == ["added", "command", "output.log"]
    added = (path for path in (area / "added").rglob("*") if path.is_file())
    assert sorted(path.name for path in added) == ["mine", "notes.md"]
    assert (area / "command").read_text().endswith("# ********'\n")
    assert Path("greedw-runs/.gitignore").read_text() == "*\n"
    assert Path("out/a").read_text() == "a"
    assert not list(office.laptop.state_dir.glob(f"sent/{run}/*/view"))


def test_resumed_run_gets_its_own_view_and_an_unstarted_one_gets_none(office):
    run = office.detach("write(f'model{len(os.listdir())}', 'x'); gate('go')")
    queued = office.detach("pass")
    office.reach("go")
    for one in (queued, run):
        assert office.greedw("stop", one).code == 0
    assert office.greedw("resume", run, "--detach").code == 0
    office.wait(Path("greedw-runs", f"{run}.2/files/model2").exists, "the second copy")
    office.open("go")
    office.wait_for(run, "finished")
    assert sorted(os.listdir("greedw-runs")) == [".gitignore", run, f"{run}.2"]
    assert not any(path.is_symlink() for path in Path("greedw-runs").iterdir())


@pytest.mark.parametrize("restarts", ["0", "1"])
def test_run_continues_elsewhere_by_the_advice_after_the_loss_of_the_tie_breaker(
    own_office, restarts
):
    office = own_office()
    Path("model").write_text("submitted")
    Path(".settings").write_text("!")
    code = (
        "text = open('model').read() + os.environ['STEP'] + open('.settings').read(); "
        "write('model', text); gate('go')"
    )
    run = office.detach(code, "--env", "STEP=+1", "--with", ".settings", "--max-restarts", restarts)
    queued = office.detach("write('other', 'done')")
    copy = Path("greedw-runs", run, "files/model")
    office.wait(copy.exists, "the copy")
    message = lose_desk(office, run, office.reach("go"))
    assert (
        f"{copy.parent.parent}. Its newest checkpoint or result is files/model, written" in message
    )
    for listing in (office.greedw("jobs", run).out, office.greedw("jobs").out):
        assert ("cp -R" in listing, "greedw resume" in listing) == (True, False)
    assert f"greedw jobs {run} has the command" in office.greedw("resume", run).err
    assert Path("model").read_text() == "submitted"
    office.open("go")
    office.wait_for(follow_advice(office, message), "finished")
    assert Path("model").read_text() == "submitted+1!+1!"
    assert Path("model.~1~").read_text() == "submitted"
    office.wait_for(follow_advice(office, office.greedw("run", "--attach", queued).err), "finished")
    assert Path("other").read_text() == "done"
    assert "have not reached its project" in office.greedw("clean", run).err
    assert office.greedw("down").code == 0
    assert office.greedw("clean", run, "--yes").code == 0
    assert not os.path.lexists(Path("greedw-runs", run))


def test_restart_on_another_host_keeps_the_copy_of_the_lost_one(own_office):
    office = own_office("attic")
    code = "write('model', str(os.getppid())); gate('go')"
    run = office.detach(code, "--max-restarts", "1", "--without", "laptop", on="any")
    host = office.status(run)["whole"]["host"]
    first = office.reach("go")
    office.wait(Path("greedw-runs", run, "files/model").exists, "the first copy")
    office.cluster.daemons[host].kill()
    os.killpg(first, signal.SIGKILL)
    office.wait_for(run, f"{host}, which is not connected")
    assert office.greedw("evict", host).code == 0
    second = office.reach("go", 2)
    office.wait(Path("greedw-runs", f"{run}.2/files/model").exists, "the second copy")
    office.open("go")
    office.wait_for(run, "finished")
    assert Path("model").read_text() == str(second)
    assert Path("greedw-runs", run, "files/model").read_text() == str(first)
    restart = (office.laptop.state_dir / "sent" / run).glob("*/restart")
    assert "--without=laptop --max-restarts=1 train.py" in min(restart).read_text()


def test_trainer_that_loses_its_host_during_a_save_reaches_the_same_weights(
    own_office, tmp_path, monkeypatch
):
    pytest.importorskip("transformers")
    office = own_office()
    Path("train.py").write_text(TRAINER)
    gates = bytes(office.gates).hex()
    office.open("5")
    run = office.detach(gates)
    copy = Path("greedw-runs", run, "files/out")
    for step in (5, 10):
        office.open(str(step))
        office.wait((copy / f"checkpoint-{step}").exists, f"the copy of step {step}")
    script = office.reach("15")
    # The host lists a later file after it has seen the incomplete checkpoint.
    (out,) = office.desk.state_dir.glob("hosted/projects/**/out")
    (out / "later").touch()
    office.wait((copy / "later").exists, "another pass")
    message = lose_desk(office, run, script)
    assert "files/out/checkpoint-10, written" in message
    assert sorted(os.listdir(copy)) == ["checkpoint-10", "later"]
    office.open("15", "20")
    monkeypatch.setenv("SECRET_1", gates)  # a long hexadecimal argument looks like a key
    second = follow_advice(office, message)
    office.wait_for(second, "finished")
    assert "from out/checkpoint-10" in Path("greedw-runs", second, "output.log").read_text()
    (alone := tmp_path / "alone").mkdir()
    assert python(Path("train.py").absolute(), gates, cwd=alone).returncode == 0
    assert Path("weights.txt").read_text() == (alone / "weights.txt").read_text()
