"""Real workers report the settings of a script's own schedule, and the script compares them."""

import json
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.scripts.conftest import WAIT_S, Reference, newest_job
from tests.support.hand_over import run_with_hand_over

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork_pytorch", "fork_scripts", "project")]

SCRIPT = """
import argparse, decimal, json, math, os, sys
import numpy, torch
from fixed_measurements import fix_hand_over

fix_hand_over()
output, framework, *options = sys.argv[1:]
torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.AdamW([{"params": [model.weight]}, {"params": [model.bias]}], 0.002)
loader = torch.utils.data.DataLoader(torch.rand(320, 2), 16)
config = argparse.Namespace(warmup=5, epochs=10 if "long" in options else 2)
native = decimal.Context(prec=4)  # no search of variables shows its state

def shape(step):
    with open(f"{output}.steps", "a") as file:
        print(step, file=file)
    return numpy.minimum(step / config.warmup, math.cos(step / 200)) * native.prec / 4

def loss(model, batch):
    return (model(batch) - 3).square().mean()

def after_step(number):
    if number == 27 and "change" in options:
        native.prec = 1
    if number == 27 and os.path.exists("crash"):
        os.remove("crash")
        os.kill(os.getpid(), 9)

scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, shape)
if framework == "greedw":
    import greedw
    settings = {"epochs": config.epochs, "scheduler": scheduler}
    for step in greedw.train(model, loader, optimizer, loss, **settings):
        after_step(step.number)
elif framework == "lightning":
    import lightning
    class Task(lightning.LightningModule):
        def training_step(self, batch):
            return loss(self.model, batch)
        def configure_optimizers(self):
            return [optimizer], [{"scheduler": scheduler, "interval": "step", "frequency": 2}]
    task = Task()
    task.model = model
    lightning.Trainer(accelerator="cpu", max_epochs=2, barebones=True).fit(task, loader)
else:
    import transformers
    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            return loss(model, inputs["points"])
    arguments = transformers.TrainingArguments(
        output, max_steps=20, gradient_accumulation_steps=2, save_steps=8, report_to="none",
        use_cpu=True, disable_tqdm=True,
    )
    collate = lambda samples: {"points": torch.stack(samples)}
    Trainer(model, arguments, collate, loader.dataset, optimizers=(optimizer, scheduler)).train()
with open(f"{output}.json", "w") as file:
    json.dump(model.weight[0].tolist(), file)
"""


@pytest.fixture(autouse=True)
def _script(project):
    Path("scheduled.py").write_text(SCRIPT)


@pytest.fixture
def run_together(greedw, pair):
    def run(*options):
        words = "--state-dir", pair.first.state_dir, "--together", "scheduled.py", "out"
        done = greedw("run", *words, *options, limit_s=WAIT_S)
        assert done.code == 0, done
        assert_has_pythons_result(*options)
        return done.err

    return run


def assert_has_pythons_weights(*options):
    Reference.start("scheduled.py", "alone", *options).output()
    found, expected = (json.loads(Path(f"{one}.json").read_text()) for one in ("out", "alone"))
    assert found == pytest.approx(expected, abs=1e-5)


def assert_has_pythons_result(*options):
    assert_has_pythons_weights(*options)
    assert Path("out.steps").read_text() == Path("alone.steps").read_text()


def test_job_takes_over_a_schedule_that_writes_a_file(start_greedw, pair):
    script = "scheduled.py", "out", "greedw", "long"

    _, output = run_with_hand_over(start_greedw, pair, *script, limit_s=WAIT_S)

    assert "continues on this machine" not in output
    assert_has_pythons_result("greedw", "long")


@pytest.mark.parametrize("framework", ["lightning", "transformers"])
def test_job_computes_all_steps_of_a_frameworks_own_schedule(run_together, pair, framework):
    if not find_spec(framework):
        pytest.skip("pip install -r tests/frameworks.txt")

    assert "continues on this machine" not in run_together(framework)
    assert newest_job(pair.first)["state"] == "finished"


def test_script_leaves_its_job_at_the_first_step_with_another_rate(run_together):
    errors = run_together("greedw", "change")

    assert "after step 29 the script has changed its schedule of lr" in errors


def test_restarted_script_follows_the_job_with_its_own_schedule(greedw, pair):
    Path("crash").touch()
    words = "run", "--state-dir", pair.first.state_dir
    assert greedw(*words, "--together", "scheduled.py", "out", "greedw", limit_s=WAIT_S).code

    done = greedw(*words, "--attach", newest_job(pair.first)["id"], limit_s=WAIT_S)

    assert done.code == 0, done
    assert "continues on this machine" not in done.err
    assert_has_pythons_weights("greedw")
