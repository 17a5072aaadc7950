"""Measure what a job gains when a member with a slow link is put on standby.

    python benchmarks/standby.py

Needs root and iproute2. On the topology wifi4, three members have fast links and one has a link
like Wi-Fi. The same job runs with default options, with ``--together`` (which turns standby off),
and on a cluster of node 0 alone. The runs alternate. A time runs from the command until the job
has finished on node 0, loading included.
"""

import argparse
import sys
from dataclasses import replace
from statistics import median
from typing import Final

from alone import LINKS_S, START_S, JobTimes, train
from greedw_p2p.description.kinds import MNIST_CNN
from greedw_p2p.errors import DaemonError
from network.bed import Bed, prepare_process
from network.cluster import PORT, BedCluster, CommandError
from network.commands import BedError, check_requirements
from network.programs import print_progress
from network.topology import Topology, TopologyError, load
from report import failed, spread, table

JOB: Final = f"{MNIST_CNN} --epochs 1 --batch 512"
"""A job for which data-parallel training on the fast links is worthwhile."""

GOAL: Final = 1.1
"""Minimum speedup over the faster alternative that justifies the mechanism."""

STANDBY: Final = "default options"
HEAD: Final = ("run", "job time", "ratio to default", "nodes that computed")


def measure(topology: Topology, job: str, runs: int) -> dict[str, list[JobTimes]]:
    """Return the runs of each variant, in the order in which they alternated."""
    slowdowns = [1 / (node.cores or 1.0) for node in topology.nodes]
    nodes = tuple(replace(node, cores=0) for node in topology.nodes)
    with (
        Bed(replace(topology, nodes=nodes)) as bed,
        BedCluster(bed, members=1, slowdowns=slowdowns[:1], port=PORT + 1) as single,
        BedCluster(bed, slowdowns=slowdowns) as cluster,
    ):
        single.form(LINKS_S)
        cluster.form(LINKS_S)
        single.command(0, "warm", timeout_s=START_S)  # otherwise the first run would compile
        variants = {
            STANDBY: (cluster, job),
            "`--together`": (cluster, f"{job} --together"),
            "best machine alone": (single, job),
        }
        results: dict[str, list[JobTimes]] = {name: [] for name in variants}
        for _ in range(runs):
            for name, (members, arguments) in variants.items():
                results[name].append(train(members, arguments, slowdowns))
                print_progress(f"{name}: {results[name][-1]}")
    return results


def ratios(results: dict[str, list[JobTimes]], name: str) -> list[float]:
    """Return the time of each run of a variant over that of the adjacent default run."""
    pairs = zip(results[name], results[STANDBY], strict=True)
    return [run.took_s / default.took_s for run, default in pairs]


def rows(results: dict[str, list[JobTimes]]) -> list[list[str]]:
    """Return one table row for each variant."""
    return [
        [
            name,
            spread((run.took_s for run in runs), "s", 1),
            "-" if name == STANDBY else spread(ratios(results, name)),
            " or ".join(sorted({run.trainers for run in runs})),
        ]
        for name, runs in results.items()
    ]


def main() -> int:
    """Print the table; return 1 if the measurement failed or the goal was missed."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--topology", default="wifi4")
    parser.add_argument("--job", default=JOB, help="arguments of greedw train")
    parser.add_argument("--runs", type=int, default=3, help="number of runs of each variant")
    options = parser.parse_args()
    prepare_process()
    try:
        check_requirements()
        results = measure(load(options.topology), options.job, options.runs)
    except (BedError, TopologyError, DaemonError, CommandError) as error:
        return failed(error)
    sys.stdout.write(table(HEAD, rows(results)))
    return int(any(median(ratios(results, name)) < GOAL for name in results if name != STANDBY))


if __name__ == "__main__":
    sys.exit(main())
