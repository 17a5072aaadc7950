"""Compare data-parallel rounds, int8, local SGD and DistributedDataParallel on slow links.

    python benchmarks/local_steps.py digits
    python benchmarks/local_steps.py wide
    python benchmarks/local_steps.py loss digits wide examples/cnn.py --seeds 1,2,3

``digits`` and ``wide`` need root and iproute2. Four equal nodes with uplinks of 20 Mbit/s and
downlinks of 100 Mbit/s train a model of 0.4 or 10 million parameters with each method. Prints the
time per 1,000 samples; the goal is the speedup of local SGD over data-parallel rounds. ``loss``
simulates nodes of unequal speed without daemons, and prints the held-out loss after the same
samples.
"""

import argparse
import json
import os
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import mean
from typing import Final

import msgspec
import numpy as np
from threadpoolctl import threadpool_limits

from greedw_cli.measuring.bench_train import machine_info
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import JobId
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.kernels.quantization import sum_quantized_slots
from greedw_p2p.kernels.summation import sum_slots
from greedw_p2p.loading.registry import open_data, open_replica
from network import peers
from network.bed import Bed, prepare_process
from network.cluster import BedCluster, CommandError
from network.commands import BedError, check_requirements
from network.programs import print_progress
from network.topology import QUEUE_MS, Node, Topology
from report import output_path, spread, table
from training import Trace, collect_trace

MODELS: Final = Path(__file__).parent / "models"
NODES: Final = 4
UP_MBIT: Final = 20.0
DOWN_MBIT: Final = 100.0
SLOWDOWN: Final = 4.0
"""Factor on computation time, because the nodes share two cores with the emulated network."""

STEP: Final = 16
"""Samples per node and step, for all methods."""

SETTLING: Final = 2
"""Warm-up rounds in which the plan adapts to the bandwidth."""

LINKS_S: Final = 40.0
START_S: Final = 200.0
POLL_S: Final = 0.02
LOSS_GOAL: Final = 0.03
SPEEDS: Final = (4, 4, 2, 1)
"""Relative speeds of the simulated nodes in the loss comparison."""


@dataclass(frozen=True, slots=True)
class Case:
    """A model, its local steps per round, the numbers of timed rounds, and the speedup goal."""

    program: Path
    steps: int
    rounds: int
    local_rounds: int
    goal: float


CASES: Final = {
    "digits": Case(MODELS / "digits_cnn.py", steps=40, rounds=8, local_rounds=4, goal=5.0),
    "wide": Case(MODELS / "wide.py", steps=20, rounds=3, local_rounds=3, goal=10.0),
}


class MethodTime(msgspec.Struct, frozen=True):
    """Time per 1,000 samples with one method."""

    way: str
    seconds: float
    rounds_s: list[float]
    """Seconds per 1,000 samples in each timed round."""


def measure(case: Case, peer_python: str) -> list[MethodTime]:
    """Train with each method in turn, on the same network."""
    node = Node(UP_MBIT, DOWN_MBIT)
    topology = Topology("slow4", "", (node,) * NODES, {}, QUEUE_MS, "reno")
    local = ["--local-steps", str(case.steps), "--batch", str(STEP)]
    plain = ["--batch", str(NODES * STEP), "--together"]
    methods = {
        "data-parallel": (plain, 1, case.rounds),
        "data-parallel, int8": ([*plain, "--reduction", "int8"], 1, case.rounds),
        f"local SGD, {case.steps} steps, int8": (
            [*local, "--reduction", "int8"],
            case.steps,
            case.local_rounds,
        ),
    }
    found: list[MethodTime] = []
    with Bed(topology) as bed:
        with BedCluster(bed, slowdowns=[SLOWDOWN] * NODES) as cluster:
            cluster.form(LINKS_S)
            for name, (options, steps, rounds) in methods.items():
                trace = train(bed, cluster, [str(case.program), *options], rounds)
                found.append(_timed(name, trace, steps))
        order = {
            "steps": 1 + case.rounds,
            "batch": NODES * STEP,
            "learning_rate": 0.01,
            "momentum": 0.9,
            "seed": 1,
            "slowdowns": [SLOWDOWN] * NODES,
        }
        words = [str(case.program), json.dumps(order)]
        answer = peers.run_torch(bed, peer_python, "ddp", words, START_S)
        found.append(_timed("DistributedDataParallel", msgspec.convert(answer, Trace), 1))
    return found


def train(bed: Bed, cluster: BedCluster, options: Sequence[str], rounds: int) -> Trace:
    """Run the warm-up rounds and then ``rounds`` timed rounds.

    Bandwidth is unlimited until the first round has finished, because the initial state transfer
    could otherwise take minutes.
    """
    _limit(bed, 0, 0)
    output = cluster.command(
        0, "train", *options, "--epochs", "1000", "--evaluate-every", "1000", "--detach",
        timeout_s=START_S,
    )  # fmt: skip
    job, first = output.split()[-1], cluster.daemons[0]
    deadline_s = time.monotonic() + START_S
    while not (first.newest_job() or {}).get("round"):
        if time.monotonic() > deadline_s:
            raise CommandError(f"{job} has not finished a round after {START_S:.0f} s")
        time.sleep(POLL_S)
    _limit(bed, UP_MBIT, DOWN_MBIT)
    trace = collect_trace(first, job, 1 + SETTLING + rounds)
    return Trace(trace.ends_s[SETTLING:], trace.losses[SETTLING:])


def _limit(bed: Bed, up_mbit: float, down_mbit: float) -> None:
    for number in range(NODES):
        bed.set_node(number, up_mbit=up_mbit, down_mbit=down_mbit)


def _timed(method: str, trace: Trace, steps: int) -> MethodTime:
    samples = NODES * STEP * steps * (len(trace.ends_s) - 1)
    seconds = (trace.ends_s[-1] - trace.ends_s[0]) * 1000 / samples
    print_progress(f"{method}: {seconds:.2f} s per 1,000 samples")
    return MethodTime(method, seconds, [s * 1000 / (NODES * STEP * steps) for s in trace.steps_s()])


def compare_losses(names: Sequence[str], seeds: Sequence[int], epochs: int) -> float:
    """Print the data-parallel and local SGD losses; return the worst relative difference."""
    rows: list[list[str]] = []
    worst = -1.0
    # One process per task: a process can load only one program, and changes to its directory.
    with ProcessPoolExecutor(max_tasks_per_child=1) as pool:
        for name in names:
            case = CASES.get(name)
            kind, steps = (str(case.program), case.steps) if case else (name, STEP)
            found = list(pool.map(partial(_losses, kind, steps, epochs), seeds))
            plain, local = (mean(losses) for losses in zip(*found, strict=True))
            single = [100 * (after / before - 1) for before, after in found]
            more = (
                f"{100 * (local / plain - 1):+.1f} %",
                f"{min(single):+.0f} to {max(single):+.0f} %",
            )
            rows.append([name, str(steps), f"{plain:.3f}", f"{local:.3f}", *more])
            worst = max(worst, local / plain - 1)
    head = "model", "local steps", "data-parallel", "local SGD, int8", "difference", "range"
    sys.stdout.write(table(head, rows))
    return worst


def _losses(kind: str, steps: int, epochs: int, seed: int) -> tuple[float, float]:
    os.environ["OMP_NUM_THREADS"] = "1"  # before PyTorch is imported
    threadpool_limits(1)
    kind = str(Path(kind).absolute()) if kind.endswith(".py") else kind
    options = {"epochs": epochs, "seed": seed}
    plain = _spec(kind, **options, optimizer="adamw", batch=len(SPEEDS) * STEP)
    local = _spec(
        kind, **options, local_steps=steps, batch=STEP, members=len(SPEEDS), reduction="int8"
    )
    found = held_out_loss(plain, [1]), held_out_loss(local, SPEEDS)
    print_progress(f"{Path(kind).name}, seed {seed}: plain {found[0]:.4f}, local {found[1]:.4f}")
    return found


def _spec(kind: str, **order: object) -> JobSpec:
    path = kind if kind.endswith(".py") else ""
    program = {"kind": PROGRAM, "program": "0" * 32} if path else {"kind": kind}
    parsed = JobRequest.parse(program | order)
    spec = parsed.spec(JobId("job-1"), open_data(parsed.kind, path, parsed.data_use()))
    return msgspec.structs.replace(spec, data_dir=path)


def held_out_loss(spec: JobSpec, speeds: Sequence[int]) -> float:
    """Return the mean held-out loss after training on nodes with the given speeds."""
    replicas = [open_replica(spec) for _ in speeds]
    for replica in replicas:
        replica.warm()
        replica.initialize()
    total = aligned_floats(replicas[0].layout.gradient.elements)
    parts = aligned_floats(len(replicas), 1, len(total))
    add = sum_quantized_slots if spec.mode.reduction is Reduction.INT8 else sum_slots
    nothing: Callable[..., None] = lambda *_: None  # noqa: E731 - a no-op callback
    for number in range(spec.rounds):
        start, stop = spec.batch_range(number)
        micro_batches, done = -(-(stop - start) // spec.unit_samples), 0
        for replica, speed, (own,) in zip(replicas, speeds, parts, strict=True):
            first, last = (
                min(start + micro_batches * part // sum(speeds) * spec.unit_samples, stop)
                for part in (done, done + speed)
            )
            done += speed
            replica.begin_share(last - first, nothing, extends=False)
            replica.compute(number, first, last - first, gradient=own, ready=nothing)
        add(total, parts[0, 0], parts[1:], 0, 0, len(total), np.float32(stop - start))
        for replica in replicas:
            replica.apply(number, total)
    scored = replicas[0].evaluate(0, spec.held_out)
    return scored.loss_sum / scored.samples


def parse() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("what", choices=(*CASES, "loss"))
    parser.add_argument("kinds", nargs="*", default=["mnist-2nn"], help="models to train for loss")
    parser.add_argument("--seeds", default="1,2,3")
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--peer-python", default=sys.executable, metavar="PYTHON")
    parser.add_argument("--output", type=output_path, help="JSON file for all results")
    return parser.parse_args()


def main() -> int:
    """Run the benchmark and print the table."""
    options = parse()
    if options.what == "loss":
        seeds = [int(seed) for seed in options.seeds.split(",")]
        return int(compare_losses(options.kinds, seeds, options.epochs) > LOSS_GOAL)
    prepare_process()
    case = CASES[options.what]
    try:
        check_requirements()
        found = measure(case, options.peer_python)
    except (BedError, DaemonError, CommandError, peers.PeerError) as error:
        sys.stderr.write(f"local_steps: {error}\n")
        return 1
    plain, local = found[0].seconds, found[2].seconds
    rows = [
        [each.way, spread(each.rounds_s, "s", 1), f"{plain / each.seconds:.1f}"] for each in found
    ]
    sys.stdout.write(table(["method", "time per 1,000 samples", "speedup"], rows))
    if options.output:
        whole = {"machine": machine_info(), "cases": found}
        options.output.write_bytes(msgspec.json.format(msgspec.json.encode(whole), indent=1))
    return int(plain < case.goal * local)


if __name__ == "__main__":
    sys.exit(main())
