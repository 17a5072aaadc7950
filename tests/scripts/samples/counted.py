"""counted.py DIRECTORY FRAMEWORK [OPTION...]: reports each pass, search and move of its weights.

It sends these events to the abstract socket EVENTS. A fixed time per sample stands for a GPU. On
the test device, ``small-member`` gives the machine ``gpu-small`` too little memory for a batch, and
``full`` leaves no room for a worker. With ``late-file``, the loss is the first to read a file.
With ``late-reference``, the script's first step lasts until a member has taken the framework's.
"""

import os
import socket
import sys
import time
from pathlib import Path

import torch
from fixed_measurements import fix_hand_over, fix_speeds, work
from torch import nn

import greedw

OUT, FRAMEWORK, OPTIONS = Path(sys.argv[1]), sys.argv[2], sys.argv[3:]
EVENTS = os.environ.get("EVENTS")
OWN_STEPS = int(os.environ.get("OWN_STEPS", "0"))
DEVICE = "strict:0" if hasattr(torch, "strict") else "cpu"
MIB = 2**20
CHANNEL = 900  # a further job gives the members the script's value of this variable


def connect():
    """Keep only a descriptor, because a step that reaches a socket gets no worker thread."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        channel.connect(f"\0{EVENTS}")
        os.dup2(channel.fileno(), CHANNEL)


def report(event):
    if EVENTS:
        os.write(CHANNEL, f"{PROCESS} {event}".encode())


def count_calls(module, kind, method, event, counts=lambda _: True):
    owner = getattr(__import__(f"greedw_p2p.{module}", fromlist=[kind]), kind)
    own = getattr(owner, method)

    def counted(self, *args):
        if counts(self):
            report(event)
        return own(self, *args)

    setattr(owner, method, counted)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 3))

    def forward(self, x, labels):
        report(f"pass {len(x)}")
        work(0.02 * len(x) * bool(EVENTS))
        if DEVICE != "cpu":
            torch.empty(len(x) * MIB // 2, dtype=torch.uint8, device=DEVICE)  # activations
        factor = float(Path("factor" + ".bin").read_text()) if "late-file" in OPTIONS else 1
        return {"loss": factor * nn.functional.cross_entropy(self.net(x), labels)}


def is_done(number):
    """End the training at the first kept step after the hand-over, or at the given step."""
    report("step")
    if number <= OWN_STEPS:
        return False
    return str(number) in OPTIONS or (bool(EVENTS) and number % 4 == 0)


def meet_at_first_step():
    """Let the script wait for the socket that a member binds at the same place."""
    channel = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    address = f"\0{EVENTS}-first-step"
    if PROCESS != "script":
        channel.bind(address)
        channel.detach()
        return
    deadline_s = time.monotonic() + 240
    with channel:
        while channel.connect_ex(address):
            if time.monotonic() > deadline_s:
                raise SystemExit("no member has taken the first step")
            time.sleep(0.05)


def train_with_trainer():
    from transformers import Trainer, TrainerCallback, TrainingArguments  # noqa: PLC0415

    class Steps(TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, **_):
            if "late-reference" in OPTIONS and not state.global_step:
                meet_at_first_step()
            if "other-gradient" in OPTIONS:
                model.net[0].weight.grad.neg_()

        def on_step_end(self, args, state, control, **_):
            control.should_training_stop = is_done(state.global_step)

    quiet = {"report_to": [], "disable_tqdm": True, "use_cpu": True, "save_steps": 4}
    arguments = TrainingArguments(
        str(OUT), max_steps=4000, per_device_train_batch_size=32, learning_rate=1e-2, **quiet
    )
    Trainer(model, arguments, train_dataset=samples, callbacks=[Steps()]).train()


def train_in_loop():
    accumulate = 4 if "accumulation" in OPTIONS else 1
    loader = torch.utils.data.DataLoader(samples, 32 // accumulate)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
    length = {"steps": 4000, "keep_every": 4, "accumulate": accumulate}
    for step in greedw.train(model, loader, optimizer, lambda m, b: m(**b)["loss"], **length):
        if is_done(step.number):
            break


fix_speeds()
fix_hand_over(step_s=0.5)
if EVENTS:
    connect()
PARTS = Path.cwd().parts
PROCESS = PARTS[PARTS.index("programs") - 1] if "GREEDW_MEMBER" in os.environ else "script"
count_calls("scripts.inputs.input_search", "InputSearch", "__init__", "search")
count_calls("compute.pytorch.offloading", "OffloadedTensors", "offload", "move")
count_calls(
    "compute.pytorch.offloading", "OffloadedTensors", "restore", "move", lambda one: one._offloaded
)
if DEVICE != "cpu":
    is_small = "small-member" in OPTIONS and PROCESS == "gpu-small"
    limit = 12 if is_small else 17 if "full" in OPTIONS else 24
    sys.modules["tests.support.strict_device"].STATE.limit_bytes = limit * MIB
torch.manual_seed(0)
samples = [{"x": x, "labels": x[:3].argmax()} for x in torch.randn(100 * 32, 8)]
model = Model().to(DEVICE)
OUT.mkdir(exist_ok=True)
train_with_trainer() if FRAMEWORK == "trainer" else train_in_loop()
torch.save(model.state_dict(), OUT / "final.pt")
