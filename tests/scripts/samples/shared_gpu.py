"""shared_gpu.py DIRECTORY [hold]: trains a head on a frozen layer, on the test device.

With ``hold``, its fourth evaluation waits for a file, and then runs out of memory.
"""

import json
import sys
import time
from pathlib import Path

import torch
from torch import nn

import greedw

OUT = Path(sys.argv[1])
OUT.mkdir(exist_ok=True)
torch.manual_seed(0)
samples = torch.randn(8, 256)
model = nn.Sequential(nn.Linear(256, 256).requires_grad_(False), nn.Linear(256, 1)).to("strict:0")
optimizer = torch.optim.AdamW(model[1].parameters(), 1e-3)
log, uploads = {}, []


def loss_of(model, batch):
    time.sleep(0.05)
    return (model(batch) - 1).square().mean()


loader = torch.utils.data.DataLoader(samples, 4)
for step in greedw.train(model, loader, optimizer, loss_of, epochs=10_000):
    if not step.ends_epoch:
        continue
    with torch.no_grad():
        log[f"held-out {step.epoch}"] = loss_of(model, samples.to("strict:0")).item()
    uploads.append(sys.modules["tests.support.strict_device"].COPIES.bytes_to_device)
    if len(log) < 4:
        continue
    (OUT / "log.json").write_text(json.dumps(log))
    (OUT / "uploads.json").write_text(json.dumps(uploads))
    if "hold" not in sys.argv:
        break
    (OUT / "is-holding").touch()
    while not (OUT / "released").exists():
        time.sleep(0.1)
    raise torch.OutOfMemoryError("strict out of memory")
