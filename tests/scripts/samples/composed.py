"""composed.py DIRECTORY FRAMEWORK FEATURE...: one training with hooks, for three frameworks.

Only the feature ``random`` draws from the global generators after the set-up, so without it every
correct run agrees.
"""

import codecs
import collections
import copy
import json
import logging
import os
import random
import signal
import sys
import tempfile
import threading
import time
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, WeightedRandomSampler

OUT, FRAMEWORK, FEATURES = Path(sys.argv[1]), sys.argv[2], set(sys.argv[3:])
EPOCHS = 20 if "long" in FEATURES else 4
BATCH, ACCUMULATE = 8, 2 if "accumulation" in FEATURES else 1
torch.manual_seed(0)
random.seed(0)
np.random.seed(0)  # noqa: NPY002
POINTS = torch.randn(80, 4)
penalty = 0.0
SCRATCH = Path(tempfile.gettempdir(), f"composed-{os.getpid()}")
LATE_READS = sorted(one.removeprefix("read-") for one in FEATURES if one.startswith("read-"))
if IS_PACED := "paced" in FEATURES:  # a job takes over after step 5, and all machines are equal
    import fixed_measurements

    os.environ["OWN_STEPS"] = "5"
    fixed_measurements.fix_speeds()
    fixed_measurements.fix_hand_over(step_s=0)


class Points(torch.utils.data.Dataset):
    def __init__(self, first, count):
        points = POINTS[first : first + count]
        self.samples = [{"x": x, "labels": int(x[0] * x[1] > 0)} for x in points]
        self.shift, self.limit, self.cache = 0.0, 99, {}

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, number):
        self.cache.setdefault(number, True)
        x = self.samples[number]["x"].clamp(max=self.limit)
        if "random" in FEATURES:
            x = x + 0.1 * (random.random() - np.random.random())  # noqa: NPY002, S311
        return self.samples[number] | {"x": x + self.shift}


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.backbone, self.head = nn.Linear(4, 6), nn.Linear(6, 2)
        self.norm = nn.BatchNorm1d(6) if "normalization" in FEATURES else nn.Identity()
        if "cumulative-normalization" in FEATURES:  # and a layer that is called twice
            self.norm = nn.Sequential(
                twice := nn.BatchNorm1d(6),
                nn.Tanh(),
                nn.BatchNorm1d(6, momentum=None),
                nn.Tanh(),
                twice,
            )
        self.criterion, self.is_detached = nn.CrossEntropyLoss(), "flag" in FEATURES
        self.backbone.requires_grad_(not FEATURES & {"unfreezing", "new-group"})
        self.register_buffer("temperature", torch.ones(()))
        if "late-weight" in FEATURES:
            self.large = nn.Parameter(torch.ones(2**21), requires_grad=False)
        self.limit, self.limit_1 = nn.Hardtanh(-99, 99), 99

    def forward(self, x, labels):
        x = self.limit(x).clamp(max=getattr(self, f"limit_{x.ndim - 1}"))
        features = self.norm(self.backbone(x).tanh())
        if "random" in FEATURES:
            features = nn.functional.dropout(features, 0.2, self.training)
        logits = self.head(features.detach() if self.is_detached else features) / self.temperature
        loss = self.criterion(logits, labels) + penalty * logits.square().mean()
        return {"loss": loss, "logits": logits}


class Shadow:
    """An average that the step itself updates."""

    def __init__(self, network):
        self.weights = {n: p.detach().clone() for n, p in network.named_parameters()}
        self.copy = copy.deepcopy(network.head).requires_grad_(False)

    def update(self, network):
        for name, parameter in network.named_parameters():
            self.weights[name] = 0.8 * self.weights[name] + 0.2 * parameter.detach()
        self.copy.weight.data.lerp_(network.head.weight.detach(), 0.1)


class Training:
    """The objects of one training, and the hooks that each framework calls."""

    def __init__(self, fold):
        self.directory, self.log, self.steps_seen = OUT / str(fold), [], 0
        self.directory.mkdir(parents=True, exist_ok=IS_PACED)
        self.data, self.held_out, self.network = Points(8 * fold, 48), Points(64, 16), Network()
        network, generator = self.network, torch.Generator().manual_seed(fold)
        if "random" in FEATURES:
            generator = None
        self.sampler = WeightedRandomSampler(torch.ones(48), 48, generator=generator)
        trained = network.head if "new-group" in FEATURES else network
        self.optimizer = torch.optim.AdamW(trained.parameters(), 0.02)
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 5, 0.9)
        if "plateau" in FEATURES:
            plateau = torch.optim.lr_scheduler.ReduceLROnPlateau
            self.scheduler = plateau(self.optimizer, factor=0.5, patience=1, threshold=0.9)
        self.group, self.weights = self.optimizer.param_groups[0], network.state_dict()
        if "optimizer-hook" in FEATURES:
            self.optimizer.register_step_post_hook(lambda *_: network.head.bias.data.mul_(0.9))
        self.shadow = Shadow(network) if "average-in-step" in FEATURES else None
        self.late_number = 1.0
        self.late_list = [1.0]
        self.late_option = None
        self.average = None
        if FEATURES & {"average", "late-average"}:
            self.average = AveragedModel(network, multi_avg_fn=get_ema_multi_avg_fn(0.8))
        elif "epoch-average" in FEATURES:
            self.average = AveragedModel(network)

    def loader(self):
        workers = (
            {"num_workers": 1, "multiprocessing_context": "fork"} if "prefetch" in FEATURES else {}
        )
        return DataLoader(self.data, BATCH, sampler=self.sampler, **workers)

    def loss(self, batch):
        if IS_PACED:
            fixed_measurements.work(0.004 * len(batch["x"]), clock_factor=100)
        if self.shadow is not None:
            self.shadow.update(self.network)
        if FEATURES & {"late-buffer", "late-weight", "rate-in-loss"}:
            return self.scheduled_factor() * self.network(**batch)["loss"]
        return self.network(**batch)["loss"] * self.late_factor()

    def scheduled_factor(self):
        """Use the learning rate, and write to a tensor once it has decayed twice."""
        rate = self.optimizer.param_groups[0]["lr"]
        if "rate-in-loss" in FEATURES:
            return 50 * rate
        tensor = self.network.large if "late-weight" in FEATURES else self.network.temperature
        if rate < 0.017:
            (tensor.data if "unversioned" in FEATURES else tensor.detach()).mul_(1.01)
        return tensor.flatten()[0].clone()

    def late_factor(self):
        """Read variables without naming them, once the learning rate has decayed twice."""
        if not LATE_READS or self.optimizer.param_groups[0]["lr"] > 0.017:
            return 1.0
        values = (getattr(self, f"late_{name}", None) for name in LATE_READS)
        return sum(1.0 if one is None else torch.tensor(one).mean() for one in values)

    def held_out_loss(self):
        batch, was_training = next(iter(DataLoader(self.held_out, 16))), self.network.training
        with torch.no_grad():
            loss = self.network.eval()(**batch)["loss"].item()
        self.network.train(was_training)
        return loss

    def before_update(self):
        if "gradient-log" in FEATURES and self.steps_seen == 8:
            self.log.append(self.network.head.weight.grad.norm().item())

    def after_step(self, step):
        """Return whether the training ends."""
        global penalty  # noqa: PLW0603
        pause(step)
        self.steps_seen += 1
        if "timer" in FEATURES and step == 9:
            timer = threading.Timer(600, print)
            timer.daemon = True
            timer.start()
        if "signals" in FEATURES and step == 6:
            self.watch_groups()
        if "held" in FEATURES and step == 15:
            hold()
        if "kept-gradient-log" in FEATURES and step == 12 // ACCUMULATE:
            gradients = (one.grad for one in self.network.parameters())
            self.log.append(sum(one.norm().item() for one in gradients if one is not None))
        if LATE_READS and step == 3:
            self.late_number = self.late_option = self.late_addition = 0.2
            self.late_list.append(0.2)
        if "rate" in FEATURES and step == 5:
            self.optimizer.param_groups[0]["lr"] *= 0.3
        if "group-reference" in FEATURES and step == 8:
            self.group["weight_decay"] = 0.5
        if "moments-saved" in FEATURES and step == 4:
            self.log += (
                one["step"].item() for one in self.optimizer.state_dict()["state"].values()
            )
        if "alias" in FEATURES and step == 4:
            self.log.append(self.weights["head.bias"][0].item())
        if "global" in FEATURES and step == 7:
            penalty = 0.1
        if "evaluation" in FEATURES and step % 4 == 0:
            self.log.append(self.held_out_loss())
        if "moments-log" in FEATURES and step == 4:
            self.log.append(self.optimizer.state[self.network.head.bias]["exp_avg"][0].item())
        if "moments-replaced" in FEATURES and step == 4:
            self.optimizer.state = collections.defaultdict(dict)
        for feature in sorted(one for one in FEATURES if ":" in one):
            change_in_time(self, step, *feature.split(":"))
        if "average" in FEATURES or ("late-average" in FEATURES and step > 4 and step % 2):
            self.average.update_parameters(self.network)
        return "stop" in FEATURES and step == 11

    def watch_groups(self):
        """Let a signal handler fail if it sees another optimizer than the script's."""

        def compare(*_):
            if len(self.optimizer._optimizer_step_post_hooks) < hooks and self.steps_seen < 20:
                os._exit(3)

        hooks = len(self.optimizer._optimizer_step_post_hooks)
        signal.signal(signal.SIGALRM, compare)
        signal.setitimer(signal.ITIMER_REAL, 0.01, 0.01)

    def after_epoch(self, epoch):
        if epoch == EPOCHS:  # Lightning's end resets the handler, and the next signal would kill
            signal.setitimer(signal.ITIMER_REAL, 0)
        self.log.append(self.held_out_loss())
        torch.save(self.network.state_dict(), self.directory / f"epoch-{epoch}.pt")
        if "epoch-average" in FEATURES and not FEATURES & {"average", "late-average"}:
            self.average.update_parameters(self.network)
        for feature in sorted(FEATURES & CHANGES.keys()) if epoch == 1 else ():
            CHANGES[feature](self)

    def finish(self):
        tensors = dict(self.network.state_dict())
        if self.average is not None:
            tensors |= self.average.state_dict()
        if self.shadow is not None:
            tensors |= {f"shadow.{name}": one for name, one in self.shadow.weights.items()}
            tensors["shadow.copy"] = self.shadow.copy.weight.detach()
        torch.save(tensors, self.directory / "final.pt")
        self.data.cache.clear()  # a use outside the step, which must cause no refusal
        (self.directory / "log.json").write_text(json.dumps(self.log))
        if "random" in FEATURES:
            torch.save(self.optimizer.state_dict()["state"], self.directory / "moments.pt")
            draws = random.random(), np.random.random(), torch.rand(()).item()  # noqa: NPY002, S311
            groups = self.optimizer.state_dict()["param_groups"]
            rest = [repr(one) for one in (draws, groups, self.scheduler.state_dict())]
            (self.directory / "rest.json").write_text(json.dumps(rest))


class ReportingTraining(Training):
    """Reports the size of each batch once the learning rate has decayed twice."""

    def __init__(self, fold):
        super().__init__(fold)
        self.messages = logging.getLogger("composed")
        self.messages.addHandler(logging.FileHandler(f"../{OUT}.sizes"))
        self.messages.handlers[0].setLevel(logging.CRITICAL)
        self.messages.addHandler(logging.StreamHandler())
        if "late-logging" in FEATURES:
            logging.getLogger("composed.file").addHandler(logging.FileHandler(f"{OUT}.log"))

    def loss(self, batch):
        if self.optimizer.param_groups[0]["lr"] < 0.017:
            self.report(f"reported size {len(batch['x'])}")
        return super().loss(batch)

    def report(self, text):
        if "late-print" in FEATURES:
            print(text)
            self.messages.error(text)
        elif "late-logging" in FEATURES:
            logging.getLogger("composed.file.sizes").error(text)
        elif "late-file" in FEATURES:
            with open(f"{OUT}.log", "a") as file:
                print(text, file=file)
        elif "late-save" in FEATURES:
            torch.save(text, os.path.abspath(f"{OUT}.log"))
        elif "late-temporary" in FEATURES:
            SCRATCH.write_text(text)
            SCRATCH.unlink()


class EncodingTraining(ReportingTraining):
    """Uses a result of a library that greedw does not know."""

    def __init__(self, fold):
        super().__init__(fold)
        self.encoder = codecs.getincrementalencoder("ascii")()

    def report(self, text):
        assert self.encoder.encode(text)


def training_class():
    if "late-library" in FEATURES:
        return EncodingTraining
    reports = FEATURES & {"late-print", "late-logging", "late-file", "late-save", "late-temporary"}
    return ReportingTraining if reports else Training


def pause(step):
    """Wait while the file in PACE_FILE exists. Later steps wait longer, for slow members."""
    for _ in range(20 + step):
        if os.path.exists(os.environ.get("PACE_FILE", "")):
            time.sleep(0.05)


def hold():
    """Print the process id, and wait until the file ``released`` exists."""
    print("holding", os.getpid(), flush=True)
    while not os.path.exists("released"):
        time.sleep(0.05)


def add_group(training):
    backbone = training.network.backbone.requires_grad_()
    training.optimizer.add_param_group({"params": [*backbone.parameters()], "initial_lr": 0.02})
    if "plateau" in FEATURES:
        training.scheduler.min_lrs.append(0)


CHANGES = {
    "flag": lambda one: setattr(one.network, "is_detached", False),
    "unfreezing": lambda one: one.network.backbone.requires_grad_(),
    "new-group": add_group,
    "library-attribute": lambda one: setattr(one.network.criterion, "label_smoothing", 0.3),
    "class-weights": lambda one: setattr(one.network.criterion, "weight", torch.tensor([1, 9.0])),
    "buffer": lambda one: one.network.temperature.data.fill_(2),
    "clamping": lambda one: one.network.head.weight.data.clamp_(-0.1, 0.1),
    "moments-reset": lambda one: one.optimizer.state.clear(),
    "data-attribute": lambda one: setattr(one.data, "shift", 0.5),
    "one-label": lambda one: one.data.samples[37].update(labels=1 - one.data[37]["labels"]),
    "sampler": lambda one: one.sampler.weights[:24].fill_(5),
}


TIMED = {
    "ignored-label": (lambda one: (one.network.criterion, "ignore_index"), -100, -1, 0),
    "library-limit": (lambda one: (one.network.limit, "max_val"), 99, 90, 0.1),
    "data-limit": (lambda one: (one.data, "limit"), 99, 90, 0.1),
    "computed-name": (lambda one: (one.network, "limit_1"), 99, 90, 0.1),
}
"""Attributes with their initial value, one without an effect, and one with an effect."""


def change_in_time(training, step, name, *steps):
    """Change an attribute without an effect, then with one, and then undo the change."""
    locate, initial, idle, effective = TIMED[name]
    first, start, end = map(int, steps)
    if first <= step <= end:
        value = idle - step if step < start else effective if step < end else initial
        setattr(*locate(training), value)


def plain_loop(training):
    import greedw  # noqa: PLC0415

    scheduler = None if "plateau" in FEATURES else training.scheduler
    for step in greedw.train(
        training.network,
        training.loader(),
        training.optimizer,
        lambda _, batch: training.loss(batch),
        epochs=EPOCHS,
        scheduler=scheduler,
        accumulate=ACCUMULATE,
        clip_norm=1.0,
    ):
        training.log.append(step.loss)
        if training.after_step(step.number):
            break
        if step.ends_epoch:
            training.after_epoch(step.epoch)
            if scheduler is None:
                training.scheduler.step(training.log[-1])


def lightning_fit(training):
    import lightning.pytorch as pl  # noqa: PLC0415

    class Task(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = training.network

        def training_step(self, batch):
            self.log("loss", loss := training.loss(batch), on_step=False, on_epoch=True)
            return loss

        def on_before_optimizer_step(self, optimizer):
            if "late-clipping" in FEATURES and self.global_step >= 8:
                self.clip_gradients(optimizer, 0.01, "norm")
            training.before_update()

        def on_train_batch_end(self, _outputs, _batch, index):
            if (index + 1) % ACCUMULATE == 0 and training.after_step(self.global_step):
                self.trainer.should_stop = True

        def on_train_epoch_end(self):
            training.log.append(self.trainer.callback_metrics["loss"].item())
            training.after_epoch(self.current_epoch + 1)
            assert "training_step" not in vars(copy.copy(self))

        def configure_optimizers(self):
            interval = "epoch" if "plateau" in FEATURES else "step"
            schedule = {"scheduler": training.scheduler, "interval": interval, "monitor": "loss"}
            return {"optimizer": training.optimizer, "lr_scheduler": schedule}

    callbacks = [pl.callbacks.ModelCheckpoint(training.directory, monitor="loss")]
    if "averaging-callback" in FEATURES:
        callbacks.append(pl.callbacks.EMAWeightAveraging(decay=0.8, update_starting_at_step=3))
    pl.Trainer(
        accelerator="cpu",
        max_epochs=EPOCHS,
        accumulate_grad_batches=ACCUMULATE,
        gradient_clip_val=None if "late-clipping" in FEATURES else 1.0,
        callbacks=callbacks,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(Task(), training.loader())


def trainer_train(training):
    import transformers  # noqa: PLC0415

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, **_):
            if return_outputs:
                return (outputs := model(**inputs))["loss"], outputs
            if "step-log" in FEATURES:
                self.log({"reported size": len(inputs["x"])})
            return training.loss(inputs)

        def _get_train_sampler(self, *_):
            return training.sampler

    class Hooks(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, *_, **__):
            training.before_update()

        def on_step_end(self, _arguments, state, control, **_):
            control.should_training_stop |= training.after_step(state.global_step)

        def on_epoch_end(self, _arguments, state, *_, **__):
            training.after_epoch(round(state.epoch))

    arguments = transformers.TrainingArguments(
        str(training.directory),
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATE,
        eval_strategy="epoch",
        save_strategy="no",
        logging_steps=1,
        metric_for_best_model="loss",
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Trainer(
        training.network,
        arguments,
        torch.utils.data.default_collate,
        training.data,
        training.held_out,
        callbacks=[Hooks()],
        optimizers=(training.optimizer, training.scheduler),
    )
    trainer.train()
    for entry in trainer.state.log_history:
        training.log += (entry[name] for name in ("loss", "learning_rate") if name in entry)


def main():
    train = {"loop": plain_loop, "lightning": lightning_fit, "trainer": trainer_train}[FRAMEWORK]
    for fold in range(2 if "folds" in FEATURES else 1):
        train(training := training_class()(fold))
        training.finish()


main()
