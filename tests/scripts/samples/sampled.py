"""sampled.py OUTPUT FRAMEWORK SAMPLER OPTION...: a training whose weights show its sample order.

Each step adds its learning rate to the weights of its samples, and each step has another rate.
With the option ``plain``, it has no dropout, and only ``drawing`` makes its hooks draw numbers.
"""

import json
import multiprocessing
import os
import random
import sys
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import DataLoader, RandomSampler, Sampler

OUTPUT, FRAMEWORK, SAMPLER, *OPTIONS = sys.argv[1:]
SAMPLES = 30
BATCH = 4
SAVED_STEP = 11
STEPS = 5 if "rounds" in OPTIONS else 160 if "long" in OPTIONS else 40
ACCUMULATE = 2 if "accumulation" in OPTIONS else 1
WORKERS = int("workers" in OPTIONS or "persistent" in OPTIONS)
IS_PLAIN = "plain" in OPTIONS
VALIDATES = "validation" in OPTIONS

multiprocessing.current_process().daemon = False  # a test's pool would forbid loader workers
multiprocessing.set_start_method("fork", force=True)
torch.manual_seed(3)
random.seed(0)
rng = np.random.default_rng(0)
generator = torch.Generator() if SAMPLER == "generator" else None
seen = []
openings = []

if "OWN_STEPS" in os.environ:
    from fixed_measurements import fix_hand_over

    fix_hand_over()


class Custom(Sampler):
    def __init__(self):
        self.indices = list(range(SAMPLES))
        self.weights = torch.ones(SAMPLES)

    def __len__(self):
        return SAMPLES * (100 if "curriculum" in OPTIONS else 1)

    def set_epoch(self, _epoch):
        if SAMPLER == "set-epoch":
            random.shuffle(self.indices)

    def __iter__(self):
        if "counted" in OPTIONS:
            openings.append(len(self))
        if SAMPLER == "lazy":
            return (int(torch.multinomial(self.weights, 1)) for _ in range(len(self)))
        if SAMPLER == "chunks":
            return (one + n for one in (0, 10, 20) for n in torch.randperm(10).tolist())
        if SAMPLER == "variable":
            return iter(rng.permutation(SAMPLES).tolist())
        if SAMPLER == "in-place":
            random.shuffle(self.indices)
        return iter(self.indices)


class Totals(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.totals = torch.nn.Parameter(torch.zeros(SAMPLES))
        self.noise = torch.nn.Parameter(torch.zeros(8))

    def forward(self, x, input_ids=None):
        drops = self.training and not IS_PLAIN
        noise = torch.nn.functional.dropout(self.noise.expand(len(x), 8), 0.5, drops)
        return {"loss": -self.totals[x].sum() - noise.sum() - len(x)}


class Augmented(list):
    def __getitem__(self, number):
        torch.rand(1)
        return super().__getitem__(number)


class Repeated(torch.utils.data.BatchSampler):
    def __iter__(self):
        while True:
            yield from super().__iter__()


class InfiniteLoader(DataLoader):
    """Keeps one iterator, and so its workers, for all epochs."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        repeated = Repeated(self.sampler, self.batch_size, drop_last=False)
        object.__setattr__(self, "batch_sampler", repeated)
        self.batches = super().__iter__()

    def __iter__(self):
        for _ in range(len(self)):
            yield next(self.batches)


data = [{"x": number} for number in range(SAMPLES)]
if SAMPLER == "lengths":
    data = [one | {"input_ids": [1] * (1 + one["x"] % 7)} for one in data]
if "augmented" in OPTIONS:
    data = Augmented(data)
if SAMPLER == "endless":
    sampler = RandomSampler(data, replacement=True, num_samples=10**12)
elif SAMPLER in {"shuffle", "generator"}:
    sampler = RandomSampler(data, generator=generator)
else:
    sampler = Custom()
if "uncopyable" in OPTIONS:
    sampler.numbers = (number for number in range(3))
workers = {"num_workers": WORKERS, "persistent_workers": "persistent" in OPTIONS}
loader_class = InfiniteLoader if "infinite" in OPTIONS else DataLoader
loader = loader_class(data, BATCH, sampler=sampler, generator=generator, **workers)
batch_sampler = loader.batch_sampler
model = Totals()


def after_step(step):
    assert loader.batch_sampler is batch_sampler
    if not IS_PLAIN or "drawing" in OPTIONS:
        torch.rand(step)
    if "curriculum" in OPTIONS and step == 10:
        sampler.weights[1:] = 0
    if "evaluation" in OPTIONS and step % 8 == 0:
        list(DataLoader(range(4)) if IS_PLAIN else loader)


def plain_loop(optimizer, scheduler):
    import greedw  # noqa: PLC0415

    def loss(model, batch):
        return model(**batch)["loss"]

    options = {"steps": STEPS, "scheduler": scheduler, "accumulate": ACCUMULATE}
    for step in greedw.train(model, loader, optimizer, loss, **options):
        after_step(step.number)


def lightning_fit(optimizer, scheduler):
    import lightning.pytorch as pl  # noqa: PLC0415

    class Task(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def validation_step(self, _batch, _index, dataloader_idx=0):
            pass

        def configure_optimizers(self):
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    class Hooks(pl.Callback):
        def on_train_batch_end(self, trainer, _module, _outputs, batch, _index):
            seen.append(batch["x"].tolist())
            after_step(trainer.global_step)

        def on_train_batch_start(self, trainer, *_):
            if "save" in OPTIONS and trainer.global_step == SAVED_STEP:
                trainer.save_checkpoint(f"{OUTPUT}.ckpt")

    validation = [DataLoader(data[:4], BATCH, generator=generator, **workers)]
    if "several" in OPTIONS:
        validation.append(DataLoader(data[:4], BATCH, shuffle=True))
    pl.Trainer(
        val_check_interval=3 if "interval" in OPTIONS else None,
        check_val_every_n_epoch=None if "running" in OPTIONS else 1 + ("rare" in OPTIONS),
        limit_val_batches=1.0 if VALIDATES else 0,
        accelerator="cpu",
        max_steps=STEPS,
        accumulate_grad_batches=ACCUMULATE,
        callbacks=[Hooks()],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(Task(), loader, validation, ckpt_path=f"{OUTPUT}.ckpt" if "resume" in OPTIONS else None)


def trainer_train(optimizer, scheduler):
    import transformers  # noqa: PLC0415

    class Trainer(transformers.Trainer):
        def _get_train_sampler(self, *arguments):
            return super()._get_train_sampler(*arguments) if SAMPLER == "lengths" else sampler

    class Hooks(transformers.TrainerCallback):
        def on_step_end(self, _arguments, state, *_, **__):
            after_step(state.global_step)

    def collate(samples):
        return {"x": torch.tensor([one["x"] for one in samples])}

    grouping = {"group_by_length": True}
    if hasattr(transformers.TrainingArguments, "train_sampling_strategy"):
        grouping = {"train_sampling_strategy": "group_by_length"}
    strategy = "steps" if "interval" in OPTIONS else "epoch"
    arguments = transformers.TrainingArguments(
        f"{OUTPUT}-trainer",
        eval_strategy=strategy if VALIDATES else "no",
        eval_steps=3,
        eval_delay=0 if "rare" not in OPTIONS else 13 if strategy == "steps" else 3,
        **(grouping if SAMPLER == "lengths" else {}),
        max_steps=STEPS,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATE,
        max_grad_norm=0,
        save_strategy="steps" if "save" in OPTIONS else "no",
        save_steps=SAVED_STEP,
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
        **{f"dataloader_{name}": value for name, value in workers.items()},
    )
    parts = {"callbacks": [Hooks()], "optimizers": (optimizer, scheduler)}
    if SAMPLER == "lengths":
        parts["data_collator"] = collate
    if VALIDATES:
        parts["eval_dataset"] = {"a": data[:4], "b": data[4:8]} if "several" in OPTIONS else data
    checkpoint = f"{OUTPUT}-trainer/checkpoint-{SAVED_STEP}" if "resume" in OPTIONS else None
    Trainer(model, arguments, train_dataset=data, **parts).train(checkpoint)


def main():
    train = {"loop": plain_loop, "lightning": lightning_fit, "trainer": trainer_train}[FRAMEWORK]
    for _ in range(4 if "rounds" in OPTIONS else 1):
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        train(optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step + 1))
    result = {name: one.tolist() for name, one in model.named_parameters()}
    draws = torch.rand(()).item(), random.random(), rng.random()  # noqa: S311
    Path(OUTPUT).write_text(json.dumps(result | {"draws": [*draws, *openings], "seen": seen}))


main()
