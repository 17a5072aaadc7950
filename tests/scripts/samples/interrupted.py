"""A training that saves when it is interrupted. Arguments: output, framework, and features.

Each step adds 1 to the weight, so the saved weight shows which step it belongs to.
"""

import multiprocessing
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import greedw

OUTPUT, FRAMEWORK, *FEATURES = sys.argv[1:]
STEPS = 20_000

multiprocessing.set_start_method("fork", force=True)  # Python 3.14 would import this file again


def loss_of(model, batch):
    time.sleep(0.05)
    return -model(batch["x"]).mean()


def after_step(number):
    print("step", number, flush=True)


def save():
    time.sleep(0.5)  # a repeated signal, or the run's early end, would arrive meanwhile
    Path(OUTPUT).write_text(str(round(model.weight.item(), 2)))
    print("saved", flush=True)


def train_in_loop():
    for step in greedw.train(model, loader, optimizer, loss_of, steps=STEPS):
        after_step(step.number)


def train_as_rank():
    torch.distributed.init_process_group("gloo")
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
    for number, batch in enumerate(loader, 1):
        loss = loss_of(wrapped, batch)
        time.sleep(0.5 * torch.distributed.get_rank())  # rank 0 mostly waits in its backward pass
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        after_step(number)


def train_with_trainer():
    from transformers import Trainer, TrainerCallback, TrainingArguments  # noqa: PLC0415

    class Steps(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            after_step(state.global_step)

    class OwnTrainer(Trainer):
        def compute_loss(self, model, inputs, **_):
            return loss_of(model, inputs)

    arguments = TrainingArguments(
        "trainer",
        max_steps=STEPS,
        lr_scheduler_type="constant",
        remove_unused_columns=False,
        disable_tqdm=True,
        report_to=[],
        use_cpu=True,
    )
    parts = {"optimizers": (optimizer, None), "callbacks": [Steps()]}
    OwnTrainer(model, arguments, train_dataset=samples, **parts).train()


def train_with_lightning():
    import lightning  # noqa: PLC0415

    class Save(lightning.Callback):
        def on_train_batch_end(self, trainer, *_):
            after_step(trainer.global_step)

        def on_exception(self, *_):
            save()

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return loss_of(self.model, batch)

        def configure_optimizers(self):
            return optimizer

    quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
    trainer = lightning.Trainer(max_steps=STEPS, accelerator="cpu", callbacks=[Save()], **quiet)
    trainer.fit(Module(), loader)


model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
samples = [{"x": torch.ones(1)}] * 8000
loader = DataLoader(samples, 8, num_workers=FEATURES.count("workers"))
optimizer = torch.optim.SGD(model.parameters(), 1.0)
trainings = {
    "loop": train_in_loop,
    "ranks": train_as_rank,
    "trainer": train_with_trainer,
    "lightning": train_with_lightning,
}
if "own-handler" in FEATURES:
    signal.signal(signal.SIGINT, lambda *_: save())
try:
    if "set-up" in FEATURES:
        after_step(0)
        time.sleep(600)
    trainings[FRAMEWORK]()
except KeyboardInterrupt:
    if "abrupt" in FEATURES:
        os._exit(7)
    save()
    if "raises" in FEATURES:
        raise
