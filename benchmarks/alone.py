"""Compare training on a whole cluster with training on its best machine alone.

    python benchmarks/alone.py three hetero8 two_sites8 equal4
    python benchmarks/alone.py three --models "benchmarks/models/wide.py --epochs 10"

Needs root and iproute2. Each emulated network has two clusters: one of all nodes, and one of only
node 0, which is among the fastest. They alternate in training each model with default options. The
whole cluster should be no slower, apart from a start-up cost. On equal4, a compute-bound job should
also reach a scaling efficiency of 0.8.

A time runs from the command until the job has finished on node 0, loading included. The time until
a quorum has the result is reported separately. In both clusters node 0 has its own core and the
other nodes share the remaining cores, so they load more slowly than real machines would. If node 0
is itself slowed down, all nodes share all cores.

The speed of a shared host varies by more than the effect being measured. For jobs in single-node
mode, the ratio is therefore also given at equal speed: as if both runs had spent the same time
computing.
"""

import argparse
import os
import re
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from statistics import median
from typing import Final

import msgspec

from greedw_cli.measuring.bench_train import machine_info
from greedw_daemon.harness.process import DaemonProcess
from greedw_p2p.description.kinds import MNIST_2NN, MNIST_CNN, TEXT_CNN, training_kinds
from greedw_p2p.errors import DaemonError
from network.bed import Bed, prepare_process
from network.cluster import PORT, BedCluster, CommandError
from network.commands import BedError, check_requirements
from network.programs import print_progress
from network.topology import Topology, TopologyError, load
from report import output_path, spread, table

COMPUTE_BOUND_JOB: Final = f"{MNIST_CNN} --epochs 2 --batch 512"
SHORT_JOBS: Final = {
    "equal4": (MNIST_2NN, f"{MNIST_CNN} --epochs 1", COMPUTE_BOUND_JOB, f"{TEXT_CNN} --epochs 1")
}
"""Shorter jobs for topologies on which the default epochs would take an hour."""

LINKS_S: Final = 60.0
START_S: Final = 300.0
JOB_S: Final = 900.0
POLL_S: Final = 0.5

GOAL: Final = 1.05
"""Maximum time of all machines over that of the best one, after subtracting ``STARTUP_S``."""

STARTUP_S: Final = 5.0
"""Allowed start-up cost of a job on several machines: it waits until the members have loaded."""

EFFICIENCY_GOAL: Final = 0.8
ALL_NODES: Final = "all"


class JobTimes(msgspec.Struct, frozen=True):
    """One job's times until it started, finished and was committed, and its compute time."""

    loaded_s: float
    took_s: float
    agreed_s: float
    computed_s: float
    accuracy: float
    trainers: str


class SoloComparison(msgspec.Struct, frozen=True):
    """Pairs of runs of one job on one network: the best machine alone, then all machines."""

    topology: str
    order: str
    turns: list[tuple[JobTimes, JobTimes]]
    speeds: float
    """Sum of the nodes' speeds, relative to the best machine."""

    @property
    def ratio(self) -> float:
        """Median time of all machines divided by that of the best machine."""
        return median(every.took_s / one.took_s for one, every in self.turns)

    @property
    def steady_ratio(self) -> float | None:
        """The time ratio at equal host speed, or None if all nodes computed."""
        if any(every.trainers == ALL_NODES for _, every in self.turns):
            return None
        return median(
            (every.took_s - every.computed_s + one.computed_s) / one.took_s
            for one, every in self.turns
        )

    @property
    def efficiency(self) -> float:
        """Scaling efficiency: the speedup after loading, divided by the sum of the speeds."""
        gains = ((a.took_s - a.loaded_s) / (b.took_s - b.loaded_s) for a, b in self.turns)
        return median(gains) / self.speeds

    @property
    def is_met(self) -> bool:
        """Whether the goals are met."""
        is_enough = self.order != COMPUTE_BOUND_JOB or self.efficiency >= EFFICIENCY_GOAL
        alone_s = median(one.took_s for one, _ in self.turns)
        return is_enough and (self.steady_ratio or self.ratio) <= GOAL + STARTUP_S / alone_s

    def row(self) -> list[str]:
        """Return the table row."""
        sides, steady = zip(*self.turns, strict=True), self.steady_ratio
        return [
            self.topology,
            self.order,
            str(len(self.turns)),
            *(spread((run.took_s for run in side), "s", 1) for side in sides),
            spread((every.took_s - one.took_s for one, every in self.turns), "s", 1),
            f"{self.ratio:.2f}",
            "-" if steady is None else f"{steady:.2f}",
            f"{self.efficiency:.2f}" if steady is None else "-",
            " or ".join(sorted({every.trainers for _, every in self.turns})),
            f"{median(every.agreed_s for _, every in self.turns):.1f} s",
            " and ".join(f"{100 * run.accuracy:.1f} %" for run in self.turns[-1]),
        ]


HEAD: Final = (
    "topology", "job", "runs", "best machine alone", "all machines", "difference", "time ratio",
    "at equal speed", "scaling efficiency", "nodes that computed", "time to quorum",
    "accuracies",
)  # fmt: skip


def train(cluster: BedCluster, order: str, slowdowns: Sequence[float]) -> JobTimes:
    """Run a job and wait until all members have its result, so the next run is undisturbed.

    Raises:
        CommandError: the job failed or timed out.
    """
    before_s = [_computed_s(daemon) for daemon in cluster.daemons]
    asked_s = time.time()
    cluster.command(0, "train", *order.split(), "--detach", timeout_s=START_S)
    first, deadline_s = cluster.daemons[0], time.monotonic() + JOB_S
    while True:
        job = first.newest_job()
        if not job or time.monotonic() > deadline_s or job["state"] in {"failed", "paused"}:
            raise CommandError(f"{order} did not finish: {job}")
        if job["state"] == "finished" and len(job["digests"]) == len(cluster.daemons):
            break
        time.sleep(POLL_S)
    loaded_s, took_s, agreed_s = (when_s - asked_s for when_s in job_times_s(first))
    each_s = [_computed_s(d) - s for d, s in zip(cluster.daemons, before_s, strict=True)]
    names = [d.name for d, s in zip(cluster.daemons, each_s, strict=True) if s > sum(each_s) / 20]
    # Scale each node's compute time to the speed of the best machine.
    computed_s = sum(s * slowdowns[0] / slow for s, slow in zip(each_s, slowdowns, strict=False))
    trainers = ALL_NODES if len(names) == len(each_s) > 1 else ", ".join(names)
    return JobTimes(loaded_s, took_s, agreed_s, computed_s, job["accuracy"], trainers)


def _computed_s(daemon: DaemonProcess) -> float:
    return float(daemon.status()["totals"]["compute_us"]) / 1e6


def job_times_s(daemon: DaemonProcess) -> tuple[float, float, float]:
    """Return when the newest job started, finished on the daemon, and ended in the log.

    The times come from the daemon's log file, because frequent polling would slow the daemon down.
    """
    events = re.findall(r'timestamp=(\S+) .*event="job (\w+)".* job=(\S+)', daemon.log())
    job = events[-1][2]
    times = {what: datetime.fromisoformat(at).timestamp() for at, what, of in events if of == job}
    return times["started"], times.get("trained", times["finished"]), times["finished"]


def pin_cores(cluster: BedCluster) -> None:
    """Pin node 0 to one core and all other nodes to the rest. Call before they start."""
    first, *rest = map(str, sorted(os.sched_getaffinity(0)))
    for number, daemon in enumerate(cluster.daemons):
        cores = ",".join(rest) if number and rest else first
        daemon.prefix = ["taskset", "--cpu-list", cores, *daemon.prefix]


def compare(
    topology: Topology, models: Sequence[str], turns: int, for_s: float
) -> list[SoloComparison]:
    """Set up a network and train on one node and on all nodes."""
    print_progress(f"{topology.name}: {topology.about}")
    slowdowns = [1 / (node.cores or 1.0) for node in topology.nodes]
    speeds = sum(slowdowns[0] / slowdown for slowdown in slowdowns)
    nodes = tuple(replace(node, cores=0) for node in topology.nodes)
    shorter = SHORT_JOBS.get(topology.name, ())
    orders = [
        order
        for model in models
        for order in [each for each in shorter if each.split()[0] == model] or [model]
    ]
    found = [SoloComparison(topology.name, order, [], speeds) for order in orders]
    with (
        Bed(replace(topology, nodes=nodes)) as bed,
        BedCluster(bed, members=1, slowdowns=slowdowns[:1], port=PORT + 1) as one,
        BedCluster(bed, slowdowns=slowdowns) as cluster,
    ):
        if slowdowns[0] == 1:
            pin_cores(one)
            pin_cores(cluster)
        one.form(LINKS_S)
        cluster.form(LINKS_S)
        one.command(0, "warm", timeout_s=START_S)  # otherwise the first run would compile
        for case in found:
            until_s = time.monotonic() + for_s
            while len(case.turns) < turns and time.monotonic() < until_s:
                alone, every = (train(c, case.order, slowdowns) for c in (one, cluster))
                case.turns.append((alone, every))
                print_progress(f"{case.order}: {alone}, {every}")
    return found


def parse() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("topologies", nargs="+", metavar="TOPOLOGY")
    parser.add_argument(
        "--models", default=",".join(training_kinds()), metavar="A,B", help="as for greedw train"
    )
    parser.add_argument(
        "--turns", type=int, default=9, help="maximum number of runs of each variant"
    )
    parser.add_argument(
        "--seconds", type=float, default=60, help="start no further run of a job after this time"
    )
    parser.add_argument("--output", type=output_path, help="JSON file for all results")
    options = parser.parse_args()
    options.models = options.models.split(",")
    for model in (order.partition(" ")[0] for order in options.models):
        if model not in training_kinds() and not Path(model).is_file():
            parser.error(
                f"--models: {model} is neither a file nor one of {', '.join(training_kinds())}"
            )
    return options


def main() -> int:
    """Run the benchmark and print the table."""
    options = parse()
    prepare_process()
    try:
        check_requirements()
        topologies = [load(name) for name in options.topologies]
        found = [
            case
            for topology in topologies
            for case in compare(topology, options.models, options.turns, options.seconds)
        ]
    except (BedError, TopologyError, DaemonError, CommandError) as error:
        sys.stderr.write(f"alone: {error}\n")
        return 1
    sys.stdout.write(table(HEAD, [case.row() for case in found]))
    if options.output:
        whole = {"machine": machine_info(), "cases": found}
        options.output.write_bytes(msgspec.json.format(msgspec.json.encode(whole), indent=1))
    return int(not all(case.is_met for case in found))


if __name__ == "__main__":
    sys.exit(main())
