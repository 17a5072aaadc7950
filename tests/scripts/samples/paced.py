"""A training whose own steps are slow while a test wants that. Arguments: output and framework.

In the directory GATES, the file ``pace`` slows the script's own process down. A member's set-up
waits while a file has the name of its state directory, and builds other weights for ``other``.
With ``slow``, only the member ``desk`` computes at a useful speed. The script changes a weight
after step 3, except with the framework ``steady``, which is otherwise ``loop``. With ``hold``,
it waits after its current step. With ``other-loss``, the member ``desk`` doubles the loss.
The measured speeds are fixed, so they include neither these waits nor the host's load. Only with
``may-return`` does the script leave a job that is not faster.
"""

import os
import sys
import time
from pathlib import Path

import torch
from fixed_measurements import fix_speeds, keep_job, use_worker_process, work
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import greedw

OUTPUT, FRAMEWORK = Path(sys.argv[1]), sys.argv[2]
GATES, IS_MEMBER = os.environ.get("GATES"), "GREEDW_MEMBER" in os.environ
STEPS, EPOCH_STEPS = 320, 20


def is_set(name):
    return bool(GATES) and os.path.exists(f"{GATES}/{name}")


def after_step(number):
    if is_set("pace"):
        work(0.5)
    while is_set("hold"):
        time.sleep(0.1)
    # A job must not start from a state that lacks this change, and keep the result.
    if number == 3 and FRAMEWORK != "steady":
        with torch.no_grad():
            model[0].weight[0].zero_()
    if number % EPOCH_STEPS == 0:
        torch.save(model[2].bias.detach().clone(), OUTPUT / f"{number}.pt")


def loss_of(_, batch):
    if IS_MEMBER:
        work(0.02 if not is_set("slow") else 0.15 if "desk" in Path.cwd().parts else 2)
    factor = 2 if IS_MEMBER and is_set("other-loss") and "desk" in Path.cwd().parts else 1
    return factor * (model(batch[0]) - batch[1]).square().mean()


def train_in_loop():
    options = {"steps": STEPS, "scheduler": scheduler, "clip_norm": 1.0}
    for step in greedw.train(model, loader, optimizer, loss_of, **options):
        after_step(step.number)


def train_with_trainer():
    from transformers import Trainer, TrainerCallback, TrainingArguments  # noqa: PLC0415

    class Pace(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            after_step(state.global_step)

    class OwnTrainer(Trainer):
        def compute_loss(self, model, inputs, **_):
            return loss_of(model, (inputs["x"], inputs["y"]))

    arguments = TrainingArguments(
        str(OUTPUT / "trainer"),
        max_steps=STEPS,
        per_device_train_batch_size=8,
        save_steps=EPOCH_STEPS,
        save_total_limit=1,
        remove_unused_columns=False,
        disable_tqdm=True,
        report_to=[],
        use_cpu=True,
    )
    samples = [{"x": x, "y": y} for x, y in data]
    parts = {"optimizers": (optimizer, scheduler), "callbacks": [Pace()]}
    OwnTrainer(model, arguments, train_dataset=samples, **parts).train()


def train_with_lightning():
    import lightning  # noqa: PLC0415

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return loss_of(self, batch)

        def on_train_batch_end(self, *_):
            after_step(self.global_step)

        def configure_optimizers(self):
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
    lightning.Trainer(max_steps=STEPS, accelerator="cpu", **quiet).fit(Module(), loader)


fix_speeds()
if GATES and not (IS_MEMBER or is_set("may-return")):
    keep_job()
if not IS_MEMBER and any(map(is_set, ["desk", "other-loss", "split"])):
    use_worker_process()  # these gates would not act on a thread of the script
while IS_MEMBER and any(map(is_set, Path.cwd().parts[1:])):
    time.sleep(0.1)
torch.manual_seed(IS_MEMBER and is_set("other"))
model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 2))
inputs = torch.randn(8 * EPOCH_STEPS, 8, generator=torch.Generator().manual_seed(1))
data = TensorDataset(inputs, inputs[:, :2].sin())
loader = DataLoader(data, 8, shuffle=True, generator=torch.Generator().manual_seed(2))
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
OUTPUT.mkdir(exist_ok=True)
{"trainer": train_with_trainer, "lightning": train_with_lightning}.get(FRAMEWORK, train_in_loop)()
torch.save(model.state_dict(), OUTPUT / "final.pt")
