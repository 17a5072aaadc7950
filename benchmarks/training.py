"""Compare the training time of greedw and plain PyTorch on the same model.

    python benchmarks/training.py hetero8 two_sites8

Needs root and iproute2. On each emulated network, nodes of unequal speed train with greedw and then
with DistributedDataParallel (gloo), using the same batch and optimizer. The metric is the time to
the lowest smoothed loss that both reach. See docs/benchmarks.md.
"""

import argparse
import json
import os
import sys
import time
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, Final

import msgspec

from greedw_cli.measuring.bench_train import machine_info
from greedw_daemon.harness.process import DaemonProcess
from greedw_p2p.errors import DaemonError
from network import peers
from network.bed import Bed, prepare_process
from network.cluster import BedCluster, CommandError
from network.commands import BedError, check_requirements
from network.programs import print_progress
from network.topology import Topology, TopologyError, load
from report import output_path, spread
from support import ENDED

PROGRAM: Final = Path(__file__).parent / "models" / "digits_cnn.py"
SPEEDS: Final = (1.0, 0.5, 0.25, 0.125)
"""Relative node speeds, repeated cyclically: a desktop, two laptops and a small board."""

BUSY: Final = 0.25
"""Fraction of the host's CPU for computation; the emulated network needs the rest."""

SMOOTHED: Final = 16
"""Window of the moving average of the loss, in steps."""

MICRO_BATCH: Final = 16
START_S: Final = 300.0
STEP_S: Final = 10.0
"""Timeout per step, in addition to ``START_S``."""

LINKS_S: Final = 60.0
POLL_S: Final = 0.5
GOAL: Final = 2.0


class Trace(msgspec.Struct, frozen=True):
    """The wall-clock end time and the loss of each training step."""

    ends_s: list[float]
    losses: list[float]

    def lowest(self) -> float:
        """Return the lowest smoothed loss."""
        return min(self._smoothed())

    def seconds_to(self, loss: float) -> float:
        """Return the time from the end of the first step until the smoothed loss is ``loss``."""
        step = next(step for step, mean in enumerate(self._smoothed()) if mean <= loss)
        return self.ends_s[step + SMOOTHED - 1] - self.ends_s[0]

    def step_s(self) -> float:
        """Return the median time of a step."""
        return median(self.steps_s())

    def steps_s(self) -> list[float]:
        """Return the time of each step except the first."""
        return [end - begin for begin, end in pairwise(self.ends_s)]

    def _smoothed(self) -> list[float]:
        last = len(self.losses) - SMOOTHED + 1
        return [sum(self.losses[at : at + SMOOTHED]) / SMOOTHED for at in range(last)]


class DdpComparison(msgspec.Struct, frozen=True):
    """Results of greedw and DistributedDataParallel on one topology."""

    topology: str
    loss: float
    greedw_s: float
    peer_s: float
    greedw_steps_s: list[float]
    peer_steps_s: list[float]

    @property
    def times_faster(self) -> float:
        """Speedup of greedw in the time to reach the loss."""
        return self.peer_s / self.greedw_s

    @classmethod
    def of(cls, topology: str, own: Trace, peer: Trace) -> "DdpComparison":
        """Compare two traces at the lowest loss that both have reached."""
        loss = max(own.lowest(), peer.lowest())
        seconds = own.seconds_to(loss), peer.seconds_to(loss)
        return cls(topology, loss, *seconds, own.steps_s(), peer.steps_s())

    def row(self) -> str:
        """Return the table row."""
        own, peer = (
            spread((1000 * step_s for step_s in steps_s), "ms", 0)
            for steps_s in (self.greedw_steps_s, self.peer_steps_s)
        )
        return (
            f"| {self.topology} | {self.loss:.3f} | {self.greedw_s:.1f} s | {self.peer_s:.1f} s |"
            f" {own} | {peer} | {self.times_faster:.1f} |"
        )


HEAD: Final = (
    "| topology | smoothed loss | greedw | DistributedDataParallel | greedw round"
    " | DistributedDataParallel step | speedup |\n"
    "| --- | ---: | ---: | ---: | ---: | ---: | ---: |"
)


def slowdowns(nodes: int) -> list[float]:
    """Return a slowdown factor for each node, such that the host can run all nodes."""
    speeds = [SPEEDS[number % len(SPEEDS)] for number in range(nodes)]
    fits = max(1.0, sum(speeds) / BUSY / len(os.sched_getaffinity(0)))
    return [fits / speed for speed in speeds]


def compare(topology: Topology, options: argparse.Namespace) -> DdpComparison:
    """Set up a network and train with greedw and with DistributedDataParallel."""
    print_progress(f"{topology.name}: node speeds cycle through {', '.join(map(str, SPEEDS))}")
    nodes = tuple(replace(node, cores=0) for node in topology.nodes)
    slow = slowdowns(len(nodes))
    with Bed(replace(topology, nodes=nodes)) as bed:
        with BedCluster(bed, slowdowns=slow) as cluster:
            cluster.form(LINKS_S)
            job = cluster.command(0, *_command(options), timeout_s=START_S).split()[-1]
            own = collect_trace(cluster.daemons[0], job, options.steps)
        print_progress(f"{topology.name}: greedw took {own.step_s():.2f} s per round")
        order = json.dumps(_ddp_options(options) | {"slowdowns": slow})
        words = [str(PROGRAM), order]
        limit_s = START_S + STEP_S * options.steps
        answer = peers.run_torch(bed, options.peer_python, "ddp", words, limit_s)
        peer = msgspec.convert(answer, Trace)
        print_progress(
            f"{topology.name}: DistributedDataParallel took {peer.step_s():.2f} s per step"
        )
    return DdpComparison.of(topology.name, own, peer)


def _ddp_options(options: argparse.Namespace) -> dict[str, Any]:
    return {
        "steps": options.steps,
        "batch": options.batch,
        "learning_rate": options.lr,
        "momentum": options.momentum,
        "seed": options.seed,
    }


def _command(options: argparse.Namespace) -> list[str]:
    """Return the command that starts the job, without evaluations, like the PyTorch run."""
    flags = {
        "--batch": options.batch,
        "--epochs": options.steps,  # more than are needed
        "--evaluate-every": options.steps,
        "--optimizer": "momentum",
        "--lr": options.lr,
        "--momentum": options.momentum,
        "--micro-batch": MICRO_BATCH,
        "--seed": options.seed,
    }
    words = [word for name, value in flags.items() for word in (name, str(value))]
    return ["train", str(PROGRAM), *words, "--together", "--detach"]


def collect_trace(daemon: DaemonProcess, job: str, steps: int) -> Trace:
    """Wait for ``steps`` rounds, stop the job, and return the trace from its metrics log.

    Raises:
        CommandError: the job ended early or timed out.
    """
    deadline_s = time.monotonic() + START_S + STEP_S * steps
    path = daemon.state_dir / "metrics" / f"{job}.jsonl"
    while True:
        lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
        rounds = [line for line in map(json.loads, lines) if line["event"] == "round"][:steps]
        if len(rounds) == steps:
            daemon.call("stop", timeout_s=START_S, job=job)
            return Trace([line["time"] for line in rounds], [line["loss"] for line in rounds])
        newest = daemon.newest_job()
        if newest is not None and newest["id"] == job and newest["state"] in ENDED:
            raise CommandError(f"the job {newest['state']}: {newest['reason']}")
        if time.monotonic() > deadline_s:
            raise CommandError(f"timed out after {len(rounds)} of {steps} rounds")
        time.sleep(POLL_S)


def parse() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("topologies", nargs="+", metavar="TOPOLOGY")
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--batch", type=int, default=512)
    parser.add_argument("--lr", type=float, default=0.02)
    parser.add_argument("--momentum", type=float, default=0.9)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--peer-python", default=sys.executable, metavar="PYTHON")
    parser.add_argument("--output", type=output_path, help="JSON file for all results")
    options = parser.parse_args()
    if options.steps <= SMOOTHED:
        parser.error(f"--steps must exceed {SMOOTHED}, the smoothing window of the loss")
    return options


def main() -> int:
    """Run the benchmark and print the table."""
    options = parse()
    prepare_process()
    try:
        check_requirements()
        topologies = [load(name) for name in options.topologies]
        found = [compare(topology, options) for topology in topologies]
    except (BedError, TopologyError, DaemonError, CommandError, peers.PeerError) as error:
        sys.stderr.write(f"training: {error}\n")
        return 1
    sys.stdout.write("\n".join([HEAD, *(each.row() for each in found)]) + "\n")
    if options.output:
        whole = {"machine": machine_info(), "steps": options.steps, "cases": found}
        options.output.write_bytes(msgspec.json.format(msgspec.json.encode(whole), indent=1))
    return int(any(each.times_faster < GOAL for each in found))


if __name__ == "__main__":
    sys.exit(main())
