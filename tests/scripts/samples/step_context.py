"""A small training in any framework, whose step reads its counters or its thread's state.

A test appends lines that replace ``factor``, ``collate`` or ``after_step``, and call ``train``.
"""
# ruff: noqa: PLC0415, PLW0603

import contextlib
import os

import torch

torch.manual_seed(0)
ROWS = list(torch.randn(40, 4))
BATCH, ACCUMULATE = 4, 4
"""An epoch has ten batches, so its third step is short."""

network = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
trainer = scheduler = None


def factor(output):
    return 1


def collate(rows):
    return {"rows": torch.stack(rows)}


def after_step(number):
    pass


def loss_of(model, batch):
    output = model(batch["rows"])
    return (output.float() - batch["rows"][:, :1]).square().mean() * factor(output)


def optimization():
    global scheduler
    optimizer = torch.optim.SGD(network.parameters(), 0.05)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    return optimizer, scheduler


def loader(batch=BATCH):
    return torch.utils.data.DataLoader(ROWS, batch, collate_fn=collate)


def train_loop(steps):
    import greedw

    optimizer, schedule = optimization()
    options = {"steps": steps, "accumulate": ACCUMULATE, "scheduler": schedule}
    for step in greedw.train(network, loader(), optimizer, loss_of, **options):
        if after_step(step.number):
            break


def train_trainer(steps, *, resume=False, batch=BATCH, **options):
    global trainer
    import transformers

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            return loss_of(model, inputs)

    class Callback(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= bool(after_step(state.global_step))

    arguments = transformers.TrainingArguments(
        "trainer",
        per_device_train_batch_size=batch,
        gradient_accumulation_steps=ACCUMULATE,
        max_steps=steps,
        max_grad_norm=0,
        save_steps=4,
        use_cpu=True,
        remove_unused_columns=False,
        report_to="none",
        disable_tqdm=True,
        **options,
    )
    trainer = Trainer(
        network, arguments, collate, ROWS, callbacks=[Callback()], optimizers=optimization()
    )
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train("trainer/checkpoint-4" if resume else None)


def train_lightning(steps, *, resume=False, batch=BATCH, **options):
    global trainer
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network

        def training_step(self, batch):
            return loss_of(self.network, batch)

        def on_train_batch_end(self, _output, _batch, index):
            if index % ACCUMULATE == ACCUMULATE - 1 and after_step(self.global_step):
                self.trainer.should_stop = True

        def configure_optimizers(self):
            optimizer, schedule = optimization()
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    trainer = lightning.Trainer(
        accelerator="cpu",
        max_steps=steps,
        accumulate_grad_batches=ACCUMULATE,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **options,
    )
    trainer.fit(Module(), loader(batch), ckpt_path="first.ckpt" if resume else None)
    if not resume and not os.path.exists("first.ckpt"):
        trainer.save_checkpoint("first.ckpt")


def train(framework, steps=11, around=contextlib.nullcontext(), **options):  # noqa: B008
    with around:
        globals()[f"train_{framework}"](steps, **options)
    print(*(f"{one:.6f}" for one in network[2].weight.flatten().tolist()))
