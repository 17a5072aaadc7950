"""slow_samples.py DIRECTORY: reads slow samples from an open file, and logs through pipes to gzip.

Its standard output is one of these pipes. It closes them after the step in which it has a fork.
"""

import os
import subprocess
import sys
import time
from pathlib import Path

import psutil
import torch
from fixed_measurements import fix_hand_over, fix_speeds, keep_job, work

import greedw

OUT = Path(sys.argv[1])


class Points(torch.utils.data.Dataset):
    def __len__(self):
        return 200

    def __getitem__(self, index):
        time.sleep(0.01)
        line = os.pread(POINTS, STARTS[index + 1] - STARTS[index], STARTS[index])
        *point, label = map(float, line.split())
        return torch.tensor(point), int(label)


def loss(model, batch):
    work(0.01 * len(batch[0]))
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])


def has_fork():
    own = psutil.Process()
    running = (one for one in own.children() if one.status() != psutil.STATUS_ZOMBIE)
    return any(one.cmdline() == own.cmdline() for one in running)


def close_logs():
    os.dup2(2, 1)
    for log in logs:
        log.communicate(timeout=30)
    logs.clear()


fix_speeds()
fix_hand_over()
keep_job()
OUT.mkdir(exist_ok=True)
TEXT = Path("data/points.txt").read_bytes()
STARTS = [0, *(at for at, byte in enumerate(TEXT) if byte == ord("\n")), len(TEXT)]
POINTS = os.open("data/points.txt", os.O_RDONLY)
logs = [
    subprocess.Popen(["gzip"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) for _ in range(2)
]
os.dup2(logs[0].stdin.fileno(), 1)
torch.manual_seed(0)
model = torch.nn.Linear(4, 2)
loader, optimizer = (
    torch.utils.data.DataLoader(Points(), 8),
    torch.optim.SGD(model.parameters(), 0.1),
)
for step in greedw.train(model, loader, optimizer, loss, epochs=4):
    if logs and step.number > 10 and has_fork():  # only loaders exist after the hand-over
        close_logs()
        print("closed the pipes beside a loader", file=sys.stderr)
close_logs()
torch.save(model.state_dict(), OUT / "final.pt")
