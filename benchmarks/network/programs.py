"""Benchmark runs on a live network: greedw through its command line, and the peers."""

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from network import peers
from network.cluster import BedCluster
from network.results import GREEDW, GreedwMetrics
from network.topology import Topology, bound

START_S: Final = 180.0
REPETITION_S: Final = 10.0
BOUNDS: Final = 8.0
WARM_UPS: Final = 3
"""A block's timeout is ``START_S`` plus, per repetition, ``REPETITION_S`` and ``BOUNDS`` times the
bound. It allows for as many warm-up rounds as greedw's command runs at most."""


@dataclass(frozen=True)
class GreedwBlock:
    """One run of ``greedw bench allreduce``."""

    times_s: list[float]
    own: GreedwMetrics


def print_progress(line: str) -> None:
    """Print a progress line on standard error."""
    sys.stderr.write(line + "\n")
    sys.stderr.flush()


def choose(requested: Sequence[str], python: str) -> tuple[list[str], dict[str, str]]:
    """Return the programs that can run on this host, and why the others cannot."""
    missing: dict[str, str] = {}
    for name in requested:
        if name != GREEDW and (reason := peers.missing(name, python)):
            missing[name] = reason
            print_progress(f"skipping {name}: {reason}")
    return [name for name in requested if name not in missing], missing


def limit_s(topology: Topology, work: peers.Work) -> float:
    """Return the timeout of a block."""
    return START_S + sum(
        (repetitions + WARM_UPS) * (REPETITION_S + BOUNDS * bound(topology, nbytes).seconds)
        for nbytes, repetitions in work.items()
    )


def run_greedw(
    cluster: BedCluster, nbytes: int, rounds: int, plan: str, timeout_s: float
) -> GreedwBlock:
    """Run ``greedw bench allreduce`` on node 0.

    Raises:
        CommandError: the command failed, timed out, or found a wrong result.
    """
    order = ["bench", "allreduce", "--bytes", str(nbytes), "--rounds", str(rounds), "--plan", plan]
    answer = cluster.answer(0, *order, timeout_s=timeout_s)
    result: dict[str, Any] = answer["plans"][plan]
    own = GreedwMetrics(
        predicted_s=result["predicted_s"],
        view_bound_s=answer["bound_s"],
        depth=result["depth"],
        stripes=result["stripes"],
        sent_bytes_per_node=result["sent_bytes_per_node"],
    )
    return GreedwBlock(result["times_s"], own)
