"""Trainings with Accelerate, Fabric, transformers and Lightning.

``--configured`` adds the settings that they need under torchrun on a CPU.
"""

import os
import sys
from unittest import mock

import lightning
import lightning.fabric.cli
import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from rank_cases import network, numbers, points, record
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

nodes = {}
if "--configured" in sys.argv:
    os.environ["ACCELERATE_USE_CPU"] = "true"
    nodes = {"num_nodes": int(os.environ["WORLD_SIZE"]), "devices": 1, "strategy": "ddp"}


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = network()

    def forward(self, inputs, labels):
        return {"loss": cross_entropy(self.network(inputs), labels)}

    def training_step(self, batch):
        self.log("loss", loss := self(*batch)["loss"], sync_dist=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def accelerate():
    accelerator, model = Accelerator(gradient_accumulation_steps=2), Classifier()
    model, optimizer, loader = accelerator.prepare(
        model, model.configure_optimizers(), DataLoader(points(101), 8, shuffle=True)
    )
    for inputs, labels in loader:
        with accelerator.accumulate(model):
            accelerator.backward(model(inputs, labels)["loss"])
            optimizer.step()
            optimizer.zero_grad()
        yield accelerator.gather_for_metrics(labels)
    yield from model.parameters()
    AcceleratorState._reset_state(reset_partial_state=True)


def trainer():
    arguments = TrainingArguments(
        "trained", max_steps=5, optim="sgd", learning_rate=0.1, save_strategy="no", report_to=[]
    )
    data = [{"inputs": inputs, "labels": label} for inputs, label in points()]
    output = Trainer(model := Classifier(), arguments, train_dataset=data).train()
    return *model.parameters(), torch.tensor(output.training_loss)


def fabric():
    (fabric := lightning.Fabric(**nodes)).launch()
    model, optimizer = fabric.setup(model := network(), torch.optim.SGD(model.parameters(), 0.1))
    for inputs, labels in fabric.setup_dataloaders(DataLoader(points(), 8, shuffle=True)):
        optimizer.zero_grad()
        fabric.backward(loss := cross_entropy(model(inputs), labels))
        optimizer.step()
    return *model.parameters(), fabric.all_reduce(loss.detach())


def fabric_run():
    """The script gets the variables of the command, which asks for GPUs that are elsewhere."""
    assert lightning.fabric.cli._get_num_processes("cuda", "4") == 1
    with mock.patch.dict(os.environ, LT_CLI_USED="1", LT_DEVICES="4", LT_NUM_NODES="1"):
        fabric = lightning.Fabric()
    with fabric.rank_zero_first():
        return fabric.global_rank, fabric.world_size


def lightning_defaults(**options):
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(max_epochs=1, **quiet, **options | nodes)
    trainer.fit(model := Classifier(), DataLoader(points(), 8, shuffle=True))
    return *model.parameters(), trainer.callback_metrics["loss"]


def lightning_for_one_host():
    result = lightning_defaults(devices=4, strategy="ddp_spawn")
    assert lightning.Trainer(devices=1, logger=False).world_size == 1
    return result


for case in accelerate, trainer, fabric, lightning_defaults, lightning_for_one_host:
    torch.manual_seed(0)
    record(case.__name__, numbers(case()))
    if not nodes:  # gloo cannot reuse its store
        dist.destroy_process_group()
if not nodes:
    record("fabric_run", fabric_run())
