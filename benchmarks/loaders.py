"""Measure what data loaders gain for a program whose samples are slow to read.

    python benchmarks/loaders.py --sample-ms 3 --loaders 0,1,2

One single-threaded process computes rounds of a small CNN. Prints the median and the range of the
round time, first with instant samples and then with slow samples and each number of loaders.
Run-queue wait is excluded. ``--busy`` is the fraction of a sample's read time that uses the CPU, as
decoding an image does; the rest is I/O wait.
"""

import argparse
import sys
import tempfile
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from threadpoolctl import threadpool_limits

from greedw_daemon.worker.micro_batches.loader_pool import LoaderPool
from greedw_daemon.worker.run_queue import RunQueueWait
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.mode import ExecutionMode
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.tasks import TrainingTask, UpdateRule
from greedw_p2p.ids import JobId
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.program_loader import ProgramLoader
from greedw_p2p.loading.registry import open_data, open_replica
from greedw_p2p.programs.host import ProgramHost
from greedw_p2p.programs.reading import Read
from report import spread, table

WARM_UP: Final = 4
PROGRAM_FILE: Final = """
import time
import torch
from torch import nn
from torch.nn.functional import cross_entropy

class Images:
    waits_s = works_s = 0.0

    def __len__(self):
        return 64_000

    def __getitem__(self, number):
        time.sleep(self.waits_s)
        until = time.thread_time() + self.works_s
        while time.thread_time() < until:
            pass
        return torch.randn(3, 32, 32), number % 10

def model():
    return nn.Sequential(
        nn.Conv2d(3, 64, 3), nn.ReLU(), nn.Conv2d(64, 64, 3, 2), nn.ReLU(), nn.Flatten(),
        nn.Linear(64 * 14 * 14, 10),
    )

def data():
    return Images(), []

def loss(model, batch):
    return cross_entropy(model(batch[0]), batch[1])
"""


def main() -> int:
    """Run the benchmark and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sample-ms", type=float, default=3.0)
    parser.add_argument("--busy", type=float, default=0.5)
    parser.add_argument("--loaders", default="0,1,2", help="numbers of loaders to compare")
    parser.add_argument("--batch", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--runs", type=int, default=5, help="alternating runs of each variant")
    options = parser.parse_args()
    threadpool_limits(1)
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "slow_images.py")
        path.write_text(PROGRAM_FILE, encoding="utf-8")
        spec = _spec(path, options.batch)
        images = sys.modules[path.stem].Images
        variants = [(0.0, 0), *((options.sample_ms, int(n)) for n in options.loaders.split(","))]
        medians = [list[float]() for _ in variants]
        for _ in range(options.runs):
            for (sample_ms, count), runs in zip(variants, medians, strict=True):
                images.works_s = sample_ms / 1000 * options.busy
                images.waits_s = sample_ms / 1000 - images.works_s
                runs.append(median(_times(spec, options.rounds, count)))
    rows = [
        [f"{sample_ms:g} ms", f"{count}", spread(runs, "ms", 0)]
        for (sample_ms, count), runs in zip(variants, medians, strict=True)
    ]
    sys.stdout.write(table(["read time per sample", "loaders", "round"], rows))
    return 0


def _spec(path: Path, batch: int) -> JobSpec:
    facts = open_data(PROGRAM, str(path))
    return JobSpec(
        id=JobId("loaders-1"),
        kind=PROGRAM,
        data_dir=str(path),
        data_digest=facts.digest,
        samples=facts.samples,
        held_out=0,
        epochs=1,
        batch=batch,
        task=TrainingTask(1, UpdateRule(0.01, 0.9)),
        payload_bytes=facts.payload_bytes,
        mode=ExecutionMode(micro_batch_size=16),
    )


def _times(spec: JobSpec, rounds: int, count: int) -> list[float]:
    """Return the time of each round in milliseconds, after a warm-up for the loaders."""
    made: list[LoaderPool] = []

    def make(read: Read) -> LoaderPool:
        made.append(LoaderPool(read, count))
        return made[-1]

    replica = open_replica(spec, ProgramLoader(ProgramHost(make_reader=make)))
    replica.initialize()
    gradient = aligned_floats(replica.layout.gradient.elements)
    compute = partial(replica.compute, count=spec.batch, gradient=gradient, ready=lambda _: None)
    waits, times = RunQueueWait(), list[float]()
    for number in range(WARM_UP + rounds):
        started_ns = waits.begin()
        replica.begin_share(spec.batch, lambda: None, extends=False)
        compute(round_number=number, start=spec.batch_range(number)[0])
        times.append(waits.worked_ns(started_ns) / 1e6)
    for loaders in made:
        loaders.close()
    return times[WARM_UP:]


if __name__ == "__main__":
    sys.exit(main())
