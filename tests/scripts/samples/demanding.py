"""A plain loop that may need a suitable device, and a token for the hub at ``HUB``."""

import os
import urllib.request

import torch

import greedw
from greedw_p2p.compute.program_errors import UnsuitableDeviceError

MACHINE = os.environ.get("MACHINE")  # only daemons have it
if MACHINE in os.environ.get("UNSUITABLE", "").split():
    raise UnsuitableDeviceError("it has no bfloat16")
if hub := os.environ.get("HUB"):
    token = os.environ.get("HF_TOKEN", "")
    headers = {"Authorization": f"Bearer {token}"}
    request = urllib.request.Request(f"http://{hub}/config.json", headers=headers)
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request).close()
    if MACHINE:
        print(f"logged in with {token}", flush=True)
    if os.environ.get("FAILING", "") == MACHINE:
        raise ValueError(f"no quota for {token}")


def loss(model, batch):
    return (model(batch) - batch.flip(1)).square().mean()


torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
loader = torch.utils.data.DataLoader(torch.randn(48, 8), 16)
for step in greedw.train(model, loader, optimizer, loss, epochs=3):
    print(f"{step.number} {step.loss:.6f}")
    if step.ends_epoch:
        print(f"bias {model.bias.sum():.6f}")
