"""frozen_gpu.py DIRECTORY: trains a small head on large frozen layers, on the test device."""

import json
import sys
from pathlib import Path

import torch
from fixed_measurements import fix_hand_over, fix_speeds, work
from torch import nn

import greedw

OUT = Path(sys.argv[1])
OUT.mkdir(exist_ok=True)
fix_speeds()
fix_hand_over(step_s=0)
torch.manual_seed(0)
samples = torch.randn(48, 512)
frozen = nn.Sequential(*(nn.Linear(512, 512) for _ in range(24))).requires_grad_(False)
model = nn.Sequential(frozen, nn.Linear(512, 1)).to("strict:0")
optimizer = torch.optim.AdamW(model[1].parameters(), 1e-2)
log, uploads = {}, []


def loss_of(model, batch):
    work(0.004 * len(batch), clock_factor=100)
    return (model(batch) - batch[:, :1]).square().mean()


for step in greedw.train(
    model, torch.utils.data.DataLoader(samples, 8), optimizer, loss_of, epochs=4
):
    if step.ends_epoch:
        with torch.no_grad():
            log[f"held-out {step.epoch}"] = loss_of(model, samples[:8].to("strict:0")).item()
        uploads.append(sys.modules["tests.support.strict_device"].COPIES.bytes_to_device)
(OUT / "log.json").write_text(json.dumps(log))
(OUT / "uploads.json").write_text(json.dumps(uploads))
