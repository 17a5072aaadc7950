"""A value that only a later step logs is that of ``python``, on real daemons."""

import re
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.scripts.conftest import WAIT_S, Reference, assert_same_output

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]

SET_UP = """
import torch
torch.manual_seed(0)
net, data = torch.nn.Linear(4, 1), torch.randn(48, 4)
sgd = torch.optim.SGD(net.parameters(), 0.05)
"""
TRAININGS = {
    "lightning": """
import lightning
class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = net
    def training_step(self, batch):
        loss = self.net(batch).square().mean()
        if self.global_step == 8:
            self.log("late", loss)
        return loss
    def on_train_end(self):
        print("late", float(self.trainer.callback_metrics.get("late", -1)))
    def configure_optimizers(self):
        return sgd
quiet = {"enable_progress_bar": False, "enable_checkpointing": False, "enable_model_summary": False}
trainer = lightning.Trainer(max_epochs=4, accelerator="cpu", logger=False, **quiet)
trainer.fit(Module(), torch.utils.data.DataLoader(data, 8))
""",
    "transformers": """
import transformers
class Trainer(transformers.Trainer):
    def compute_loss(self, model, inputs, **_):
        loss = model(inputs["x"]).square().mean()
        if self.state.global_step == 8:
            self.log({"late": loss.item()})
        return loss
arguments = transformers.TrainingArguments(
    "out", num_train_epochs=4, use_cpu=True, remove_unused_columns=False, save_strategy="no",
    disable_tqdm=True,
)
trainer = Trainer(net, arguments, train_dataset=[{"x": x} for x in data], optimizers=(sgd, None))
trainer.remove_callback(transformers.PrinterCallback)
trainer.train()
print("late", *[one["late"] for one in trainer.state.log_history if "late" in one])
""",
}


@pytest.mark.parametrize("package", TRAININGS)
def test_job_ends_before_the_step_that_first_logs_a_value(greedw, pair, package):
    if not find_spec(package):
        pytest.skip("pip install -r tests/frameworks.txt")
    Path("script.py").write_text(f"{SET_UP}{TRAININGS[package]}print(net.bias.item())")
    reference = Reference.start("script.py", "alone")
    words = "--state-dir", pair.first.state_dir, "--together", "script.py"

    done = greedw("run", *words, limit_s=WAIT_S)

    assert done.code == 0, done
    assert_same_output(done.out, reference.output())
    assert "after step 8 the script has logged a value that" in done.err
    assert re.search(r"Samples: [ab] [1-9]\d? %, [ab] [1-9]\d? %", done.err), done.err
