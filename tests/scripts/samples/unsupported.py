"""Trainings that greedw cannot distribute: ``unsupported.py FRAMEWORK FEATURE ...``.

The output has the exact weights, the generators' next numbers, and the hooks during a late step.
"""

# ruff: noqa: NPY002, PLC0415, S311

import gc
import multiprocessing
import os
import random
import sys
import time
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.optim.optimizer import _global_optimizer_pre_hooks, register_optimizer_step_pre_hook
from torch.utils.data import DataLoader, IterableDataset

FRAMEWORK, *FEATURES = sys.argv[1:]


class Noisy(list):
    def __getitem__(self, number):
        return {"x": super().__getitem__(number) + random.random() + np.random.rand()}


class Stream(IterableDataset):
    def __init__(self):
        self.rows = Noisy(torch.randn(24, 4))

    def __iter__(self):
        return (self.rows[number] for number in torch.randperm(24))


class Filtering(DataLoader):
    def __iter__(self):
        return (batch for number, batch in enumerate(super().__iter__()) if number != 2)


class Decay:
    def __init__(self, optimizer):
        self.optimizer = optimizer

    def step(self):
        self.optimizer.param_groups[0]["lr"] *= 0.9

    def get_last_lr(self):
        return [self.optimizer.param_groups[0]["lr"]]

    def state_dict(self):
        return {}

    def load_state_dict(self, _):
        pass


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 4))
        self.hidden, self.outputs = (torch.zeros(4),), []
        self.unlabeled = iter(torch.randn(100, 4)) if "iterator" in FEATURES else None
        self.average = nn.Buffer(torch.zeros(4))

    def forward(self, x):
        if "writes" in FEATURES:
            self.layers[0].weight.data.mul_(0.99)
            x = x + nn.functional.embedding(x.argmax(1), self.layers[0].weight, max_norm=0.3)
        if self.unlabeled is not None:
            x = x + next(self.unlabeled)
        output = self.layers(x + self.hidden[0].to(x.device) + self.average)
        if "state" in FEATURES:
            self.hidden = (output.detach().mean(0),)
        if "stores" in FEATURES:
            self.outputs.append(output.detach())
        if "average" in FEATURES:
            self.average.lerp_(self.layers[2].bias.detach(), 0.1)
        return {"loss": (output - x).square().mean()}


def loader():
    workers = int("workers" in FEATURES)
    if "stream" in FEATURES:
        return DataLoader(Stream(), 4, num_workers=workers)
    kind = Filtering if "filter" in FEATURES else DataLoader
    return kind(Noisy(torch.randn(24, 4)), 4, shuffle=True, num_workers=workers)


def optimizer_of(model):
    if "lbfgs" in FEATURES:
        return torch.optim.LBFGS(model.parameters(), 0.05, max_iter=2)
    return torch.optim.Adam(model.parameters(), 0.01)


def patched_names():
    registry = sys.modules.get("greedw_p2p.compute.patches")
    return [one.target for one in registry.active()] if registry else []


def print_hooks(*owners):
    iterator = torch.utils.data.dataloader._BaseDataLoaderIter
    functions = torch.autograd._engine_run_backward, os.environ.__getitem__, iterator._next_index
    files = [Path(function.__code__.co_filename).name for function in functions]
    replaced = ["training_step" in vars(owner) for owner in owners]
    counts = len(_global_optimizer_pre_hooks), sys.getprofile(), gc.isenabled()
    print("hooks", files, replaced, counts, type(os.stat).__name__, patched_names())


def plain_loop(model):
    parts = model.layers[::2] if "gan" in FEATURES else [model]
    optimizers = [] if "manual" in FEATURES else list(map(optimizer_of, parts))
    register_optimizer_step_pre_hook(lambda *_: None)
    batches = loader()

    def gradient():
        model.zero_grad()
        loss = model(batch["x"].to(model.average.device))["loss"]
        loss.backward()
        return loss

    for _ in range(2):
        for batch in batches:  # noqa: B007
            for optimizer in optimizers:
                optimizer.step(gradient)
            if not optimizers:
                gradient()
                for parameter in model.parameters():
                    parameter.data -= 0.1 * parameter.grad
    print_hooks()


def trainer_train(model):
    import transformers

    class Trainer(transformers.Trainer):
        def get_train_dataloader(self):
            return self.accelerator.prepare(loader()) if "stream" in FEATURES else loader()

        def compute_loss(self, *args, **kwargs):
            if "two-passes" in FEATURES:
                self.accelerator.backward(super().compute_loss(*args, **kwargs))
            return super().compute_loss(*args, **kwargs)

    class Reporter(transformers.TrainerCallback):
        def on_train_end(self, *_, **__):
            print_hooks(trainer)

    arguments = transformers.TrainingArguments(
        "out",
        max_steps=8,
        use_cpu=True,
        save_strategy="no",
        disable_tqdm=True,
        auto_find_batch_size="option" in FEATURES,
    )
    optimizer = optimizer_of(model)
    scheduler = Decay(optimizer) if "scheduler" in FEATURES else None
    trainer = Trainer(model, arguments, optimizers=(optimizer, scheduler), callbacks=[Reporter()])
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()


def lightning_fit(model):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.automatic_optimization = model, "manual" not in FEATURES

        def training_step(self, batch):
            batches = batch if "loaders" in FEATURES else [batch]
            loss = sum(self.net(**one)["loss"] for one in batches)
            if not self.automatic_optimization:
                self.manual_backward(loss)
                self.optimizers().step()
            return loss

        def on_train_batch_start(self, batch, _):
            if "changed-batch" in FEATURES:
                batch["x"] = batch["x"] * 2

        def on_train_end(self):
            print_hooks(self)

        def configure_optimizers(self):
            return optimizer_of(self)

    trainer = lightning.Trainer(
        max_epochs=2,
        barebones=True,
        accelerator="cpu",
        accumulate_grad_batches=1 + ("average" in FEATURES),
        gradient_clip_val=0.1 if "option" in FEATURES else None,
        gradient_clip_algorithm="value" if "option" in FEATURES else None,
    )
    trainer.fit(Module(), [loader(), loader()] if "loaders" in FEATURES else loader())


def main():
    for seed in (random.seed, np.random.seed, torch.manual_seed):
        seed(0)
    model = Net().to("strict:0" if "gpu" in FEATURES else "cpu")
    train = {"loop": plain_loop, "trainer": trainer_train, "lightning": lightning_fit}[FRAMEWORK]
    if "warm-up" in FEATURES:
        model(torch.ones(1, 4))["loss"].backward()
        optimizer_of(model).step()
    train(model)
    if "then-stream" in FEATURES:
        FEATURES.append("stream")
        train(model)
    print([one.cpu().tolist() for one in (*model.state_dict().values(), *model.outputs)])
    print(random.random(), np.random.rand(), torch.rand(1).item(), flush=True)
    while "wait" in FEATURES and not Path("end").exists():
        time.sleep(0.1)


if __name__ == "__main__" and "process" in FEATURES:
    process = multiprocessing.get_context("fork").Process(target=main)
    process.start()
    process.join()
    sys.exit(process.exitcode)
if __name__ == "__main__":
    main()
    sys.exit(3 * ("fail" in FEATURES))
