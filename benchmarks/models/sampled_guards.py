"""sampled_guards.py STEPS KEPT_STEPS: the script of ``benchmarks/guard_share.py``.

It trains the workload ``quick``. A profiling timer samples the main thread's stack, so the result
does not depend on the guards' own accounts.
"""

import json
import signal
import sys
import time
from contextvars import ContextVar
from pathlib import Path

import transformers
from quick_trainer import build

INTERVAL_S = 0.001
PARTS = {
    "passes on two samples": ("/step_probe.py", "/outcome_check.py"),
    "data": ("/data_records.py", "/step_files.py"),
    "digests of the weights": (":JobFollower._state_digests",),
    "gradients and outdated weights": (
        "/gradient_access.py", "/outdated_state.py", "/tensor_watch.py",
    ),
    "optimizer settings": ("/schedule_guard.py",),
    "sample order": (":OrderGuard.check_batch",),
    "variables": ("/scripts/guards/", "/scripts/inputs/", ":JobFollower.check"),
}  # fmt: skip
"""A sample belongs to the first part that has a function on the stack."""


class StackSampler:
    def __init__(self):
        self.samples = []
        self.started_s = self.cpu_s = None

    def start(self):
        if self.started_s is None:
            self.started_s = time.monotonic()
            self.cpu_s = time.thread_time()
            signal.signal(signal.SIGPROF, self.sample)
            signal.setitimer(signal.ITIMER_PROF, INTERVAL_S)

    def sample(self, _signal, frame):
        cpu_s = time.thread_time() - self.cpu_s
        codes = []
        while frame is not None:
            codes.append(frame.f_code)
            frame = frame.f_back
        self.samples.append((cpu_s, tuple(codes)))
        self.cpu_s = time.thread_time()
        signal.setitimer(signal.ITIMER_PROF, INTERVAL_S)

    def report(self):
        """Return the times; None if the script has computed a step itself."""
        signal.signal(signal.SIGPROF, signal.SIG_IGN)
        ended_s = time.monotonic()
        parts = dict.fromkeys(PARTS, 0.0)
        for cpu_s, codes in self.samples:
            stack = " ".join(f"{one.co_filename}:{one.co_qualname}" for one in codes)
            names = [name for name, marks in PARTS.items() if any(one in stack for one in marks)]
            if names:
                parts[names[0]] += cpu_s
            elif ":Trainer.training_step" in stack:
                return None
        return {"elapsed_s": ended_s - self.started_s, "parts": parts}


SAMPLER = ContextVar("sampler")
"""The guards would compare an ordinary variable, and restart checkpoints would store it."""


class SamplingStart(transformers.TrainerCallback):
    def on_step_end(self, *_, **__):
        SAMPLER.get().start()


def main():
    SAMPLER.set(StackSampler())
    trainer = build(int(sys.argv[1]), checkpoints=int(sys.argv[2]))
    trainer.add_callback(SamplingStart())
    trainer.train()
    Path("report.json").write_text(json.dumps(SAMPLER.get().report()))


main()
