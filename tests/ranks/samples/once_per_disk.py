"""Records the ranks that each of the frameworks' means selects for work on the shared disk."""

import os
import time
from pathlib import Path

import lightning
import lightning_fabric
import pytorch_lightning
import torch
from accelerate import Accelerator
from rank_cases import network, points, record
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

selected = []


def go_first(name, context):
    """Select the ranks that find no file. The first one takes its time."""
    with context:
        if not Path(name).exists():
            selected.append(name)
            time.sleep(0.5)
            Path(name).touch()


def fit(package):
    class Data(package.LightningDataModule):
        def prepare_data(self):
            selected.append(f"data of {package.__name__}")

        def train_dataloader(self):
            return DataLoader(points(), 8)

    class Model(package.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network()

        def prepare_data(self):
            selected.append(f"module of {package.__name__}")

        def training_step(self, batch):
            return torch.nn.functional.cross_entropy(self.network(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    trainer = package.Trainer(max_steps=1, barebones=True)
    trainer.fit(Model(), Data())
    return trainer.local_rank


accelerator = Accelerator()
arguments = TrainingArguments("trained", save_on_each_node=True, report_to=[])
choices = {
    "is_local_main_process": accelerator.is_local_main_process,
    "should_save": arguments.should_save,
    "is_local_process_zero": Trainer(network(), arguments).is_local_process_zero(),
}
selected += [name for name, is_selected in choices.items() if is_selected]
accelerator.on_local_main_process(selected.append)("on_local_main_process")
accelerator.on_local_process(selected.append, local_process_index=1)("on_local_process")
go_first("local_main_process_first", accelerator.local_main_process_first())
go_first("main_process_first", arguments.main_process_first())
for package in lightning, lightning_fabric:
    (fabric := package.Fabric()).launch()
    go_first(f"fabric of {package.__name__}", fabric.rank_zero_first(local=True))
indices = [int(os.environ["LOCAL_RANK"]), accelerator.local_process_index, fabric.local_rank]
indices += [fit(lightning), fit(pytorch_lightning)]
record("selected", selected)
record("indices", indices)
