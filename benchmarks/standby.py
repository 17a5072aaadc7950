"""Measure what a job gains when a member with a slow link is on standby.

    python benchmarks/standby.py

Needs root and iproute2. Four machines have 0.4 cores each. Three have gigabit links, and one has
20 Mbit/s, like weak Wi-Fi. The same job runs with default options, with all machines in every
round, and on the first machine alone. The runs alternate, and each time is that of a whole command.
The exit code is 1 if standby saves less than 10 % against either alternative.
"""

import argparse
import sys
import time
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple

from greedw_p2p.errors import DaemonError
from network.bed import Bed, prepare_process
from network.cluster import BedCluster, CommandError
from network.programs import print_progress
from network.topology import Node, Topology
from report import failed, spread, table

TOPOLOGY: Final = Topology(
    "wifi4", "", (*[Node(1000, 1000, cores=0.4)] * 3, Node(20, 20, cores=0.4))
)
JOB: Final = ("mnist-cnn", "--epochs", "2", "--batch", "512")
STANDBY: Final = "default: the slow member is on standby"
VARIANTS: Final = {
    STANDBY: (),
    "`--together`": ("--together",),
    "one machine alone": tuple(f"--without=node-{number}" for number in (1, 2, 3)),
}
GOAL: Final = 0.9
LINKS_S: Final = 60.0
JOB_S: Final = 900.0


class Run(NamedTuple):
    """The time of one command, and its final held-out loss."""

    time_s: float
    loss: float


def train(cluster: BedCluster, options: Sequence[str]) -> Run:
    """Time the job."""
    began_s = time.monotonic()
    cluster.command(0, "train", *JOB, *options, timeout_s=JOB_S)
    time_s = time.monotonic() - began_s
    job = cluster.daemons[0].newest_job()
    if not job or job["held_out_loss"] is None:
        raise CommandError(f"the job has no held-out loss: {job}")
    return Run(time_s, job["held_out_loss"])


def measure(repetitions: int) -> dict[str, list[Run]]:
    """Return the runs of each variant."""
    runs: dict[str, list[Run]] = {name: [] for name in VARIANTS}
    with Bed(TOPOLOGY) as bed, BedCluster(bed, encrypts=True) as cluster:
        cluster.form(LINKS_S)
        cluster.command(0, "warm", timeout_s=JOB_S)  # otherwise the first run would compile
        for _ in range(repetitions):
            for name, options in VARIANTS.items():
                cluster.settle(LINKS_S)
                runs[name].append(train(cluster, options))
                print_progress(f"{name}: {runs[name][-1]}")
    return runs


def time_ratio(runs: Mapping[str, Sequence[Run]], name: str) -> float:
    """Return the median time with standby, divided by that of a variant."""
    return median(run.time_s for run in runs[STANDBY]) / median(run.time_s for run in runs[name])


def summary(runs: Mapping[str, Sequence[Run]]) -> str:
    """Return the table."""
    rows = [
        [
            name,
            spread((run.time_s for run in runs[name]), "s", 0),
            "-" if name == STANDBY else f"{time_ratio(runs, name):.2f}",
            f"{median(run.loss for run in runs[name]):.3f}",
        ]
        for name in runs
    ]
    return table(("run", "time", "time with standby, relative to it", "held-out loss"), rows)


def main() -> int:
    """Run the benchmark and print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--repetitions", type=int, default=3)
    options = parser.parse_args()
    if options.repetitions < 1:
        parser.error("--repetitions must be positive")
    prepare_process()
    try:
        runs = measure(options.repetitions)
    except (CommandError, DaemonError) as error:
        return failed(error)
    sys.stdout.write(summary(runs))
    return int(any(time_ratio(runs, name) > GOAL for name in runs if name != STANDBY))


if __name__ == "__main__":
    sys.exit(main())
