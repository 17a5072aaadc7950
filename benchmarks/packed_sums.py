"""Measure int8 quantization: its CPU cost, its effect on the loss, and its gain on slow links.

    python benchmarks/packed_sums.py price
    python benchmarks/packed_sums.py loss mnist-2nn --seeds 1,2,3 --nodes 4
    python benchmarks/packed_sums.py links --mbit 20 --nodes 4

``price`` prints the CPU time per megabyte of float32 values, with and without quantization.
``loss`` trains a model with default options and prints the final held-out loss. Its nodes have
equal shares and form a chain, which rounds partial sums most often. ``links`` starts daemons with
uplinks of ``--mbit`` and five times faster downlinks. They train 10 million parameters with almost
no computation, and the first round of each job is timed.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Final

import numpy as np
from threadpoolctl import threadpool_limits

from greedw_cli.jobs.program_start import PackedProgram, upload_program
from greedw_daemon.control.client import ControlClient
from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import set_conditions
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.description.kinds import training_kinds
from greedw_p2p.description.mode import Reduction
from greedw_p2p.ids import JobId
from greedw_p2p.kernels import quantization, summation
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.loading.registry import open_data, open_replica
from report import spread, table
from support import Training

TURNS: Final = 30
FLOATS: Final = 60 * 16 * 1024
"""A few megabytes, to exceed the CPU cache."""

CHUNK: Final = 16 * 1024
"""Elements per chunk (64 KiB)."""

CHILDREN: Final = (1, 3)
REDUCTIONS: Final = Reduction.FLOAT32, Reduction.INT8

LINKS_S: Final = 10.0
"""Time for the daemons to measure their links, as in a running cluster."""

START_S: Final = 400.0
"""Timeout that covers the initial state transfer, which may take minutes."""

PROGRAM: Final = """
import numpy as np

SUM = np.random.default_rng(0).standard_normal(10_000_000).astype(np.float32)

def model():
    return {"numbers": np.zeros(len(SUM))}

def data():
    return [(0,)] * 4000, []

def loss(model, batch):
    return float(model["numbers"][:9].mean()) ** 2 + 1

def gradient(model, batch):
    return {"numbers": SUM * len(batch[0])}
"""

Add = Callable[[Floats, Floats, Floats, int, int, int, np.float32], None]


def main() -> int:
    """Run the selected benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=("price", "loss", "links"))
    parser.add_argument("kind", nargs="?", default=training_kinds()[0], choices=training_kinds())
    parser.add_argument("--seeds", default="1,2,3")
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--mbit", type=float, default=20.0)
    parser.add_argument("--runs", type=int, default=3, help="runs of each reduction, for links")
    options = parser.parse_args()
    threadpool_limits(1)
    if options.what == "price":
        print_cost()
    elif options.what == "links":
        runs = [
            [first_round(reduction, options.nodes, options.mbit) for reduction in REDUCTIONS]
            for _ in range(options.runs)
        ]
        cells = (spread(times_s, "s", 1) for times_s in zip(*runs, strict=True))
        row = [f"{options.mbit:g} Mbit/s", *cells]
        sys.stdout.write(table(["uplink", *REDUCTIONS], [row]))
    else:
        compare(options.kind, [int(seed) for seed in options.seeds.split(",")], options.nodes)
    return 0


def print_cost() -> None:
    """Print the CPU time of each step of a reduction."""
    values = np.random.default_rng(0).standard_normal(FLOATS).astype(np.float32)
    quantized = aligned_floats(quantization.block_count(FLOATS) * 16)
    rows = [
        [
            "quantize the local gradient",
            "-",
            _cpu_time_cell(lambda: quantization.quantize(values, quantized)),
        ]
    ]
    for children in CHILDREN:
        floats = _cpu_time_cell(_adding(summation.sum_slots, values, children))
        int8s = _cpu_time_cell(_adding(quantization.sum_quantized_slots, quantized, children))
        rows.append([f"add partial sums, {children} received", floats, int8s])
    rows.append(
        [
            "dequantize the result",
            "-",
            _cpu_time_cell(lambda: quantization.dequantize(quantized, values)),
        ]
    )
    sys.stdout.write(table(["operation", *REDUCTIONS], rows))


def compare(kind: str, seeds: list[int], nodes: int) -> None:
    """Train with each seed in float32 and in int8, and print the losses."""
    found = {reduction: list[float]() for reduction in REDUCTIONS}
    for seed in seeds:
        for reduction in REDUCTIONS:
            found[reduction].append(held_out_loss(kind, reduction, seed, nodes))
        line = ", ".join(f"{reduction} {losses[-1]:.4f}" for reduction, losses in found.items())
        sys.stderr.write(f"{kind}, seed {seed}: {line}\n")
    row = [kind, *(spread(losses, digits=4) for losses in found.values())]
    sys.stdout.write(table(["model", *REDUCTIONS], [row]))


def first_round(reduction: Reduction, nodes: int, mbit: float) -> float:
    """Return the time of a job's first round in seconds."""
    names = [f"node-{number}" for number in range(nodes)]
    with tempfile.TemporaryDirectory() as directory, LocalCluster(names) as cluster:
        program = Path(directory) / "ten_million.py"
        program.write_text(PROGRAM, encoding="utf-8")
        set_conditions(cluster, dict.fromkeys(names, NodeConditions(mbit, 5 * mbit)))
        for daemon in cluster.daemons.values():
            daemon.environment["GREEDW_PROGRAMS"] = "members"
        cluster.start()
        cluster.form()
        time.sleep(LINKS_S)
        first = cluster.first
        order = upload_program(
            ControlClient(first.state_dir, START_S), PackedProgram.of(program, (), (), ())
        )
        answer = first.call(
            "train",
            timeout_s=START_S,
            **order,
            reduction=reduction,
            optimizer="sgd",
            batch=64,
            together=True,
        )
        started = time.monotonic()
        Training(cluster, str(answer["job"])).wait_for_rounds([first], 1, START_S)
        return time.monotonic() - started


def held_out_loss(kind: str, reduction: Reduction, seed: int, nodes: int) -> float:
    """Return the mean held-out loss after a whole job."""
    order = JobRequest(kind=kind, reduction=reduction, seed=seed)
    spec = order.spec(JobId("job-1"), open_data(kind, "", order.data_use()))
    job = open_replica(spec)
    add = quantization.sum_quantized_slots if reduction is Reduction.INT8 else summation.sum_slots
    job.initialize()
    own, total = (aligned_floats(job.layout.gradient.elements) for _ in range(2))
    for number in range(spec.rounds):
        start, stop = spec.batch_range(number)
        bounds = [start + (stop - start) * node // nodes for node in range(nodes + 1)]
        for node, (first, last) in enumerate(pairwise(bounds)):
            job.compute(number, first, last - first, gradient=own, ready=lambda _bucket: None)
            received = total.reshape(1, 1, -1)[: bool(node)].copy()
            divisor = np.float32(stop - start if node == nodes - 1 else 1)
            add(total, own, received, 0, 0, len(total), divisor)
        job.apply(number, total)
    scored = job.evaluate(0, spec.held_out)
    return scored.loss_sum / scored.samples


def _adding(add: Add, vector: Floats, children: int) -> Callable[[], None]:
    """Return a function that adds the partial sums of ``children`` nodes, chunk by chunk."""
    total, slots = np.empty_like(vector), aligned_floats(children, 8, CHUNK)
    slots[...] = vector[:CHUNK]

    def call() -> None:
        for number, start in enumerate(range(0, len(vector), CHUNK)):
            stop = min(start + CHUNK, len(vector))
            add(total, vector, slots, number % 8, start, stop, np.float32(1))

    return call


def _cpu_time_cell(work: Callable[[], None]) -> str:
    work()  # the first call compiles the kernel
    times_ms: list[float] = []
    for _ in range(TURNS):
        started = time.thread_time()
        work()
        times_ms.append((time.thread_time() - started) * 1e3 / (4 * FLOATS / 1e6))
    return spread(times_ms, "ms")


if __name__ == "__main__":
    sys.exit(main())
