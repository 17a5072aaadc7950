"""graph_network.py DIRECTORY OPTION...: a small network that sums over nodes, on a GPU if any."""

import json
import os
import sys
import time
from pathlib import Path

import torch
from torch import nn

import greedw

OUT, OPTIONS = Path(sys.argv[1]), set(sys.argv[2:])
DEVICE = "strict:0" if hasattr(torch, "strict") else "cpu"
WIDTH, LAYERS = (256, 16) if "wide" in OPTIONS else (8, 1)
OUT.mkdir(exist_ok=True)
graphs = torch.randn(
    32, 1 if "wide" in OPTIONS else 40, 4, generator=torch.Generator().manual_seed(0)
)
loader, log = torch.utils.data.DataLoader(graphs, 4), {}
if "unseeded" not in OPTIONS:
    torch.manual_seed(0)
if "default-device" in OPTIONS:
    torch.set_default_device(DEVICE)


class Recurrent(nn.LSTM):
    def forward(self, nodes):
        return super().forward(nodes)[0]


layers = [nn.Linear(4, WIDTH), *(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS))]
if "recurrent" in OPTIONS:
    layers.insert(1, Recurrent(WIDTH, WIDTH, batch_first=True))
model = nn.Sequential(*layers).to(DEVICE)
if "cuda-graphs" in OPTIONS:
    model = torch.compile(model, mode="reduce-overhead")
while "hold" in OPTIONS and "GREEDW_MEMBER" not in os.environ and not os.path.exists("released"):
    time.sleep(0.1)
optimizer = torch.optim.AdamW(model.parameters(), 1e-3 if "wide" in OPTIONS else 0.02)


def loss_of(model, batch):
    nodes = model(batch)
    if "unordered" not in OPTIONS:
        return (nodes.float().mean(1) - 1).square().mean() * (1e-6 if "lightning" in OPTIONS else 1)
    owners = torch.arange(len(batch)).repeat_interleave(batch.shape[1])
    sums = torch.zeros(len(batch), WIDTH, dtype=torch.bfloat16)
    sums.index_add_(0, owners, nodes.flatten(0, 1).bfloat16())
    return (sums.float() / 40 - 1).square().mean()


@torch.no_grad()
def evaluate(epoch):
    log[f"held-out {epoch}"] = loss_of(model, graphs[:4].to(DEVICE)).item()
    if "change" in OPTIONS and epoch == 1:
        model[0].weight.data.mul_(0.5)


def plain_loop():
    def paced_loss(model, batch):
        time.sleep(0.05 * ("endless" in OPTIONS))
        return loss_of(model, batch)

    epochs = 10_000 if "endless" in OPTIONS else 3
    batches = 1 if "cuda-graphs" in OPTIONS else 2  # CUDA graphs allow no accumulation
    parts = model, loader, optimizer, paced_loss
    for step in greedw.train(*parts, epochs=epochs, accumulate=batches):
        if step.ends_epoch:
            evaluate(step.epoch)
            (OUT / "has-evaluated").touch()


def lightning_fit():
    import lightning.pytorch as pl  # noqa: PLC0415

    class Accelerator(pl.accelerators.CPUAccelerator):
        def setup_device(self, _device):
            pass

    class Task(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return loss_of(model, batch)

        def on_train_epoch_end(self):
            evaluate(self.current_epoch + 1)

        def configure_optimizers(self):
            return optimizer

    precision = pl.plugins.MixedPrecision("16-mixed", "strict", torch.amp.GradScaler("strict"))
    pl.Trainer(
        strategy=pl.strategies.SingleDeviceStrategy(DEVICE, Accelerator(), None, precision),
        max_epochs=3,
        accumulate_grad_batches=2,
        callbacks=[pl.callbacks.ModelCheckpoint(OUT, "{epoch}", save_top_k=-1)],
        logger=False,
        enable_progress_bar=False,
    ).fit(Task(), loader, ckpt_path="start.ckpt" if "resume" in OPTIONS else None)


lightning_fit() if "lightning" in OPTIONS else plain_loop()
(OUT / "log.json").write_text(json.dumps(log))
