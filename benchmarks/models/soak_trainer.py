"""The script of benchmarks/soak.py: a linear regression with Trainer.

    python soak_trainer.py --steps 30000

The loss is convex, so rounding errors decay. The targets are noisy, so each batch still moves the
weights late in the training. A file named ``stop`` ends the training at the next checkpoint.
"""

import argparse
import os

import numpy as np
import torch
import transformers
from emulated_gpu import add_pass_time
from minilm_trainer import LossPrinter

BATCH, WIDTH, SAMPLES, HELD_OUT, INTERVAL = 32, 256, 10_000, 256, 100


class Regression(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = torch.nn.Linear(WIDTH, WIDTH)

    def forward(self, inputs, labels):
        add_pass_time(len(inputs) / BATCH)
        return {"loss": (self.linear(inputs) - labels).square().sum(1).mean()}


class Stop(transformers.TrainerCallback):
    def on_save(self, _args, state, control, **_):
        if state.global_step == options.last_step or os.path.exists("stop"):
            control.should_training_stop = True


class LoseBatch(transformers.TrainerCallback):
    def on_pre_optimizer_step(self, _args, state, _control, model, **_):
        if state.global_step + 1 == options.lost_step:
            model.zero_grad(set_to_none=False)


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, required=True, help="the length of the schedule")
parser.add_argument("--last-step", type=int, help="stop at the checkpoint of this step")
parser.add_argument("--lost-step", type=int, help="discard the gradient of this step")
options = parser.parse_args()

transformers.set_seed(1)
features = torch.randn(SAMPLES + HELD_OUT, WIDTH)
targets = features.flip(1) + torch.randn_like(features)
samples = [{"inputs": x, "labels": y} for x, y in zip(features, targets, strict=True)]
trainer = transformers.Trainer(
    model=Regression(),
    args=transformers.TrainingArguments(
        "checkpoints",
        max_steps=options.steps,
        per_device_train_batch_size=BATCH,
        per_device_eval_batch_size=BATCH,
        learning_rate=2e-3,
        logging_steps=1,
        eval_strategy="steps",
        eval_steps=INTERVAL,
        save_steps=INTERVAL,
        save_total_limit=1,
        disable_tqdm=True,
        dataloader_pin_memory=False,
    ),
    train_dataset=samples[HELD_OUT:],
    eval_dataset=samples[:HELD_OUT],
    callbacks=[LossPrinter(), Stop(), *([LoseBatch()] if options.lost_step else [])],
)
trainer.remove_callback(transformers.PrinterCallback)
trainer.train()
np.save("weights.npy", trainer.model.linear.weight.detach().numpy())
