"""A model whose training passes take as long as they would on an emulated GPU.

The variable ``BENCHMARK_VISIBLE_DEVICES`` holds the fixed seconds of a pass, the further seconds
for a whole batch and optionally a log file, as in ``0.03,0.57``. Without it, nothing is delayed.
greedw treats a name with this suffix as specific to a machine; otherwise, all ranks would get the
value of rank 0. Ranks with the same log share a GPU, and take turns on it (emulated_turns.py).

A pass sleeps until deadlines, so its real CPU time does not add to the emulated time. The
deadlines are on a clock that stands still during the thread's copies (emulated_copies.py).
"""

import os
import threading
import time
from functools import partial

import emulated_copies
import emulated_turns
import torch
from torch import nn

GPU = os.environ.get("BENCHMARK_VISIBLE_DEVICES", "")
FORWARD = 1 / 3

if emulated_copies.BYTE_S:
    emulated_copies.install()


class EmulatedSequential(nn.Sequential):
    def __init__(self, batch, *layers):
        super().__init__(*layers)
        self.batch = batch

    def forward(self, hidden):
        if not GPU or not torch.is_grad_enabled():
            return super().forward(hidden)
        fixed_s, batch_s, *log = GPU.split(",", 2)
        start_s, waited_s, batches = now_s(), run_queue_s(), len(hidden) / self.batch
        pass_s = float(fixed_s) + float(batch_s) * batches
        if log and torch.distributed.is_initialized():
            start_s += emulated_turns.reserve(f"{log[0]}.turn", time.monotonic(), pass_s)
            sleep_until(start_s)
        outputs = []
        for layer in self:
            hidden = layer(hidden)
            if hidden.requires_grad:
                outputs.append(hidden)
        # The layers' gradients appear at even intervals, so communication can overlap the pass.
        for number, output in enumerate(reversed(outputs), 1):
            fraction = FORWARD + (1 - FORWARD) * number / len(outputs)
            output.register_hook(partial(sleep_until, start_s + fraction * pass_s))
        if log and outputs:
            outputs[0].register_hook(partial(log_pass, log[0], batches, start_s + pass_s, waited_s))
        sleep_until(start_s + FORWARD * pass_s)
        return hidden


def add_pass_time(batches):
    """Sleep for the time of a pass, in addition to its real CPU time."""
    if GPU and torch.is_grad_enabled():
        fixed_s, batch_s, *log = GPU.split(",", 2)
        deadline_s, waited_s = now_s() + float(fixed_s) + float(batch_s) * batches, run_queue_s()
        sleep_until(deadline_s)
        if log:
            log_pass(log[0], batches, deadline_s, waited_s)


def now_s():
    return time.monotonic() - emulated_copies.copied_s()


def sleep_until(deadline_s, _gradient=None):
    time.sleep(max(deadline_s - now_s(), 0))


def run_queue_s():
    """Return the total time that this thread has waited for a core."""
    with open("/proc/thread-self/schedstat", "rb") as file:
        return int(file.read().split()[1]) / 1e9


def log_pass(path, batches, deadline_s, waited_s, _gradient=None):
    late_s = now_s() - deadline_s
    with open(path, "a", encoding="ascii") as file:
        print(threading.get_native_id(), batches, late_s, waited_s, run_queue_s(), file=file)
