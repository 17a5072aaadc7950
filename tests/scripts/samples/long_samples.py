"""long_samples.py DIRECTORY [qlora] [all-long|late]: some samples exceed ``gpu-small``'s memory.

It needs the test device. The long samples have different positions in their batches, so some are in
any share. Their memory is needed in the backward pass, after the last layer has its gradient.
``gpu-small`` reports its passes over long and over final samples to the abstract socket EVENTS.
"""

import json
import os
import socket
import sys
from pathlib import Path

import torch
from fixed_measurements import fix_speeds, work
from torch import nn

import greedw

OUT, IS_QLORA = Path(sys.argv[1]), "qlora" in sys.argv
DEVICE, MIB = "strict:0", 2**20
BATCH, STEPS, LONG_TOKEN, FINAL_TOKEN = 4, 16, 31, 30
IS_SMALL = "GREEDW_MEMBER" in os.environ and "gpu-small" in Path.cwd().parts
EVENTS = os.environ.get("EVENTS")
LONG_SAMPLES = 7 * BATCH, 8 * BATCH + 3, 9 * BATCH, 9 * BATCH + 3
if "all-long" in sys.argv:
    STEPS = 44
    # The admission computes the first and the middle sample.
    LONG_SAMPLES = tuple(range(23 * BATCH, STEPS * BATCH))
if "late" in sys.argv:  # long enough for a hand-over
    LONG_SAMPLES = tuple(number + 400 * BATCH for number in LONG_SAMPLES)
    STEPS += 400


def qlora_model():
    import bitsandbytes  # noqa: PLC0415
    import peft  # noqa: PLC0415

    def linear():
        return bitsandbytes.nn.LinearNF4(64, 64, bias=False, compute_dtype=torch.float32)

    base = nn.Sequential(nn.Embedding(32, 64), linear(), nn.Tanh(), linear()).to("cpu")
    base.is_loaded_in_4bit = True
    return peft.inject_adapter_in_model(peft.LoraConfig(r=4, target_modules=["1", "3"]), base)


def plain_model():
    return nn.Sequential(nn.Embedding(32, 64), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 64))


def report(event):
    if IS_SMALL:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            channel.sendto(event.encode(), f"\0{EVENTS}")


def loss_of(model, batch):
    tokens = batch.to(DEVICE)
    if EVENTS:
        work(0.1 * len(tokens))  # equal speeds give each member a share
    hidden = model[2](model[1](model[0](tokens)))
    with torch._C.DisableTorchFunction():  # this stands for a longer text, not for a read
        first_tokens = tokens[:, 0].tolist()
    if hidden.requires_grad and LONG_TOKEN in first_tokens:
        report("long")
        wide = hidden[:, :1, :1].expand(-1, -1, 3 * MIB // len(hidden))
        hidden = hidden + 0 * wide[..., :1]  # the view's gradient has 12 MiB
    if FINAL_TOKEN in first_tokens:
        report("final")
    return nn.functional.cross_entropy(model[3](hidden).flatten(0, 1), tokens.flatten())


if IS_SMALL:
    sys.modules["tests.support.strict_device"].STATE.limit_bytes = 8 * MIB
fix_speeds()
torch.manual_seed(0)
samples = torch.randint(FINAL_TOKEN, (BATCH * STEPS, 6))
samples[LONG_SAMPLES, 0] = LONG_TOKEN
samples[-4 * BATCH :, 0] = FINAL_TOKEN
model = (qlora_model() if IS_QLORA else plain_model()).to(DEVICE)
trained = {name: one for name, one in model.named_parameters() if one.requires_grad}
optimizer = torch.optim.SGD(trained.values(), 0.01 if "late" in sys.argv else 0.3, momentum=0.5)
loader = torch.utils.data.DataLoader(list(samples), BATCH)
losses = [step.loss for step in greedw.train(model, loader, optimizer, loss_of, epochs=1)]
OUT.mkdir(exist_ok=True)
(OUT / "log.json").write_text(json.dumps(losses))
torch.save({name: one.detach().cpu() for name, one in trained.items()}, OUT / "final.pt")
