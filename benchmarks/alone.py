"""Trains with all machines, as greedw chooses to, and with the best of them alone.

    python benchmarks/alone.py three hetero8 two_sites8 equal4
    python benchmarks/alone.py three --models "benchmarks/models/wide.py --epochs 10"

It needs root and iproute2. On each shaped network there are two clusters: one of all nodes, and one
of node 0 alone, which is as fast as any. They take turns to train each model with default options,
and all machines should take no longer. On equal4 they should also have 0.8 of the sum of their
speeds where computing dominates.

A time is that from typing the command until the job is finished there, loading included; when a
quorum has the result is told beside it. Node 0 has a core of its own in both clusters, as a machine
would, and the others share the rest: so they load more slowly than machines would. Where node 0 is
slowed down itself, all share all cores.

A shared host's speed changes from minute to minute by more than is to be seen here. So where one
machine has trained alone, the ratio is also given at equal speed: as if the rounds of all
had taken as long to compute as those of the one.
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
from greedw_p2p.errors import DaemonError
from greedw_p2p.jobs.kinds import MNIST_2NN, MNIST_CNN, TEXT_CNN, training_kinds
from network.bed import Bed, prepare_process
from network.cluster import PORT, BedCluster, CommandError
from network.commands import BedError, refuse_unless_possible
from network.programs import tell
from network.topology import Topology, TopologyError, load
from report import output_path, spread, table

COMPUTES_MOST: Final = f"{MNIST_CNN} --epochs 2 --batch 512"
ORDERS: Final = {
    "equal4": (MNIST_2NN, f"{MNIST_CNN} --epochs 1", COMPUTES_MOST, f"{TEXT_CNN} --epochs 1")
}
"""Where machines are so slow that all epochs would take an hour."""

LINKS_S: Final = 60.0
START_S: Final = 300.0
JOB_S: Final = 900.0
LOOK_S: Final = 0.5

GOAL: Final = 1.05
"""Maximum time of all machines over that of the best one, after subtracting ``STARTUP_S``."""

STARTUP_S: Final = 5.0
"""Allowed start-up cost of a job on several machines: it waits until the members have loaded."""

SHARED_GOAL: Final = 0.8
EVERYBODY: Final = "all"


class Trained(msgspec.Struct, frozen=True):
    """One training: until its start in the log, its end, its end in the log; what it computed."""

    loaded_s: float
    took_s: float
    agreed_s: float
    computed_s: float
    accuracy: float
    trainers: str


class Compared(msgspec.Struct, frozen=True):
    """A model on one network: for each turn, by the best machine alone and by all."""

    topology: str
    order: str
    turns: list[tuple[Trained, Trained]]
    speeds: float
    """The sum of all speeds, where that of the best machine is 1."""

    @property
    def ratio(self) -> float:
        """How many times as long all of them took."""
        return median(every.took_s / one.took_s for one, every in self.turns)

    @property
    def steady_ratio(self) -> float | None:
        """The same had the host kept its speed; None where rounds were shared."""
        if any(every.trainers == EVERYBODY for _, every in self.turns):
            return None
        return median(
            (every.took_s - every.computed_s + one.computed_s) / one.took_s
            for one, every in self.turns
        )

    @property
    def used(self) -> float:
        """How much of the sum of all speeds has come of it, once the job was loaded."""
        gains = ((a.took_s - a.loaded_s) / (b.took_s - b.loaded_s) for a, b in self.turns)
        return median(gains) / self.speeds

    @property
    def is_met(self) -> bool:
        """Tell whether it was as fast as it should be."""
        is_enough = self.order != COMPUTES_MOST or self.used >= SHARED_GOAL
        alone_s = median(one.took_s for one, _ in self.turns)
        return is_enough and (self.steady_ratio or self.ratio) <= GOAL + STARTUP_S / alone_s

    def row(self) -> list[str]:
        """Return its cells of a table."""
        sides, steady = zip(*self.turns, strict=True), self.steady_ratio
        return [
            self.topology,
            self.order,
            str(len(self.turns)),
            *(spread((run.took_s for run in side), "s", 1) for side in sides),
            spread((every.took_s - one.took_s for one, every in self.turns), "s", 1),
            f"{self.ratio:.2f}",
            "-" if steady is None else f"{steady:.2f}",
            f"{self.used:.2f}" if steady is None else "-",
            " or ".join(sorted({every.trainers for _, every in self.turns})),
            f"{median(every.agreed_s for _, every in self.turns):.1f} s",
            " and ".join(f"{100 * run.accuracy:.1f} %" for run in self.turns[-1]),
        ]


HEAD: Final = (
    "topology", "job", "runs", "best machine alone", "all machines", "difference", "time ratio",
    "at equal speed", "scaling efficiency", "nodes that computed", "on a quorum after",
    "accuracies",
)  # fmt: skip


def train(cluster: BedCluster, order: str, slowdowns: Sequence[float]) -> Trained:
    """Train a model, and wait until all machines have it: the next turn is to be undisturbed.

    Raises:
        CommandError: it could not be trained, or took too long.
    """
    before_s = [_computed_s(daemon) for daemon in cluster.daemons]
    asked_s = time.time()
    cluster.command(0, "train", *order.split(), "--detach", timeout_s=START_S)
    first, deadline_s = cluster.daemons[0], time.monotonic() + JOB_S
    while True:
        job = first.newest_job()
        if not job or time.monotonic() > deadline_s or job["state"] in {"failed", "paused"}:
            raise CommandError(f"{order} was not trained: {job}")
        if job["state"] == "finished" and len(job["digests"]) == len(cluster.daemons):
            break
        time.sleep(LOOK_S)
    loaded_s, took_s, agreed_s = (when_s - asked_s for when_s in job_times_s(first))
    each_s = [_computed_s(d) - s for d, s in zip(cluster.daemons, before_s, strict=True)]
    names = [d.name for d, s in zip(cluster.daemons, each_s, strict=True) if s > sum(each_s) / 20]
    # What a slower machine has computed counts as long as the best one would have taken.
    computed_s = sum(s * slowdowns[0] / slow for s, slow in zip(each_s, slowdowns, strict=False))
    trainers = EVERYBODY if len(names) == len(each_s) > 1 else ", ".join(names)
    return Trained(loaded_s, took_s, agreed_s, computed_s, job["accuracy"], trainers)


def _computed_s(daemon: DaemonProcess) -> float:
    return daemon.status()["totals"]["compute_us"] / 1e6


def job_times_s(daemon: DaemonProcess) -> tuple[float, float, float]:
    """Return when the newest job entered the log, was finished at a daemon, and ended in the log.

    That is read from the daemon's own log: to ask all the time would slow it.
    """
    told = re.findall(r'timestamp=(\S+) .*event="job (\w+)".* job=(\S+)', daemon.log())
    job = told[-1][2]
    times = {what: datetime.fromisoformat(at).timestamp() for at, what, of in told if of == job}
    return times["started"], times.get("trained", times["finished"]), times["finished"]


def set_apart(cluster: BedCluster) -> None:
    """Give node 0 a core, and the others the rest, before they start."""
    first, *rest = map(str, sorted(os.sched_getaffinity(0)))
    for number, daemon in enumerate(cluster.daemons):
        cores = ",".join(rest) if number and rest else first
        daemon.prefix = ["taskset", "--cpu-list", cores, *daemon.prefix]


def compare(topology: Topology, models: Sequence[str], turns: int, for_s: float) -> list[Compared]:
    """Bring a network up, and train on it with one node and with all."""
    tell(f"{topology.name}: {topology.about}")
    slowdowns = [1 / (node.cores or 1.0) for node in topology.nodes]
    speeds = sum(slowdowns[0] / slowdown for slowdown in slowdowns)
    nodes = tuple(replace(node, cores=0) for node in topology.nodes)
    shorter = ORDERS.get(topology.name, ())
    orders = [
        order
        for model in models
        for order in [each for each in shorter if each.split()[0] == model] or [model]
    ]
    found = [Compared(topology.name, order, [], speeds) for order in orders]
    with (
        Bed(replace(topology, nodes=nodes)) as bed,
        BedCluster(bed, members=1, slowdowns=slowdowns[:1], port=PORT + 1) as one,
        BedCluster(bed, slowdowns=slowdowns) as everybody,
    ):
        if slowdowns[0] == 1:
            set_apart(one)
            set_apart(everybody)
        one.form(LINKS_S)
        everybody.form(LINKS_S)
        one.command(0, "warm", timeout_s=START_S)  # or the first turn would compile
        for case in found:
            until_s = time.monotonic() + for_s
            while len(case.turns) < turns and time.monotonic() < until_s:
                alone, every = (train(c, case.order, slowdowns) for c in (one, everybody))
                case.turns.append((alone, every))
                tell(f"{case.order}: {alone}, {every}")
    return found


def parse() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("topologies", nargs="+", metavar="TOPOLOGY")
    parser.add_argument(
        "--models", default=",".join(training_kinds()), metavar="A,B", help="as for greedw train"
    )
    parser.add_argument("--turns", type=int, default=9, help="of each, if they are short")
    parser.add_argument("--seconds", type=float, default=60, help="after which no turn begins")
    parser.add_argument("--output", type=output_path, help="a file for all figures, as JSON")
    options = parser.parse_args()
    options.models = options.models.split(",")
    for model in (order.partition(" ")[0] for order in options.models):
        if model not in training_kinds() and not Path(model).is_file():
            parser.error(f"--models: {model} is no file, and none of {', '.join(training_kinds())}")
    return options


def main() -> int:
    """Measure and print."""
    options = parse()
    prepare_process()
    try:
        refuse_unless_possible()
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
