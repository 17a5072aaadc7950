"""Trains with DDP, Accelerate or Lightning: placed_loops.py DEVICE FRAMEWORK...

The loss is a sum, so any other division of the samples changes the result. ``--torchrun`` adds the
settings that the frameworks need under torchrun on a CPU.
"""

import importlib
import os
import sys

import torch
import torch.distributed as dist
from rank_cases import network, numbers, points, record
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

device, *names = (word for word in sys.argv[1:] if word != "--torchrun")
if device == "strict":
    importlib.import_module("strict_device")


def loss_of(model, inputs, labels):
    assert inputs.device.type == device
    return cross_entropy(model(inputs), labels, reduction="sum")


def ddp():
    model = DistributedDataParallel(network().to(device), bucket_cap_mb=1e-4)
    optimizer, data = torch.optim.SGD(model.parameters(), 0.02), points(200)
    for inputs, labels in DataLoader(data, 8, sampler=DistributedSampler(data)):
        optimizer.zero_grad()
        loss_of(model, inputs.to(device), labels.to(device)).backward()
        optimizer.step()
    return model


def accelerate():
    os.environ["ACCELERATE_TORCH_DEVICE"] = device
    if "--torchrun" in sys.argv:
        os.environ["ACCELERATE_USE_CPU"] = "true"
    accelerator = importlib.import_module("accelerate").Accelerator(gradient_accumulation_steps=2)
    loader = DataLoader(points(200), 8, shuffle=True)
    model, optimizer, loader = accelerator.prepare(
        model := network(), torch.optim.SGD(model.parameters(), 0.02), loader
    )
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(loss_of(model, *batch))
            optimizer.step()
            optimizer.zero_grad()
    return model


def lightning():
    package = importlib.import_module("lightning.pytorch")

    class Classifier(package.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network()

        def training_step(self, batch):
            return loss_of(self.network, *batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.02)

    class Strategy(package.strategies.DDPStrategy):
        """Lightning has no accelerator for the test device."""

        root_device = property(lambda _: torch.device(device))

        def _setup_model(self, model):
            return DistributedDataParallel(model)

    class Accelerator(package.accelerators.CPUAccelerator):
        def setup_device(self, device):
            pass

    options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    if device == "strict":
        options |= {"accelerator": Accelerator(), "strategy": Strategy()}
    if "--torchrun" in sys.argv:
        options |= {"devices": 3, "strategy": "ddp"}
    trainer = package.Trainer(max_epochs=1, **options)
    trainer.fit(model := Classifier(), DataLoader(points(200), 8, shuffle=True))
    return model


dist.init_process_group("gloo")
for name in names:
    torch.manual_seed(0)
    record(name, numbers(globals()[name]().parameters()))
dist.barrier()
if "--torchrun" in sys.argv:
    # gloo's threads outlive a group that DDP has used. One that releases a tensor during the
    # interpreter's shutdown aborts the process (pytorch/pytorch#179291).
    os._exit(0)
dist.destroy_process_group()
