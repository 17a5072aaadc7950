"""Measure what speculative rounds gain when computation and communication take about as long.

    python benchmarks/speculation.py mnist-cnn

Needs root and iproute2. Four equal nodes train in data-parallel mode, in alternating jobs without
and with speculative rounds. greedw has no switch for speculation, so the baseline clips gradients
at a norm that is never reached, which rules speculation out and costs about 1 %. A trace of each
run checks that the setting worked.
"""

import argparse
import json
import sys
import time
from dataclasses import dataclass
from statistics import median
from typing import Final

import msgspec

from greedw_cli.observation.trace import summary
from greedw_daemon.events.spans import SpanKind
from greedw_daemon.harness.process import DaemonProcess
from greedw_daemon.network.tracing import NodeTrace
from greedw_p2p.description.kinds import MNIST_CNN
from greedw_p2p.errors import DaemonError
from network.bed import Bed, prepare_process
from network.cluster import BedCluster, CommandError
from network.commands import BedError, check_requirements
from network.programs import print_progress
from network.topology import QUEUE_MS, Node, Topology
from report import failed, spread, table
from training import LINKS_S, POLL_S, START_S

NODES: Final = 4
SLOWDOWN: Final = 12.0
"""Factor on computation time, so that the nodes do not compete for the cores of the host."""

COMMON: Final = ("--batch", "256", "--epochs", "1000", "--evaluate-every", "1000", "--together")
CLIPPING: Final = ("--clip-norm", "10000")
SETTLING_ROUNDS: Final = 2
TRACED_ROUNDS: Final = 2
GOAL: Final = 1.1
"""Minimum speedup that justifies the mechanism."""

MBIT: Final = {MNIST_CNN: 200.0}
"""For each model, the bandwidth at which an all-reduce takes as long as a share."""

HEAD: Final = (
    "model", "links", "computation", "all-reduce", "round without speculation",
    "round with speculation", "speedup",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Run:
    """Times of one run: the mean round, the longest share, and the predicted all-reduce."""

    round_ms: float
    compute_ms: float
    all_reduce_ms: float


def start(cluster: BedCluster, *arguments: str) -> str:
    """Start a job, wait for its first round, and return its id."""
    output = cluster.command(0, "train", *arguments, *COMMON, "--detach", timeout_s=START_S)
    wait_for_round(cluster, 1)
    return output.split()[-1]


def wait_for_round(cluster: BedCluster, number: int) -> int:
    """Wait until the newest job has finished ``number`` rounds; return how many it has finished.

    Raises:
        CommandError: the job did not get that far in time.
    """
    deadline_s = time.monotonic() + START_S
    while (finished := int((cluster.daemons[0].newest_job() or {}).get("round", 0))) < number:
        if time.monotonic() > deadline_s:
            raise CommandError(f"the job has not finished round {number} after {START_S:.0f} s")
        time.sleep(POLL_S)
    return finished


def round_ends_s(daemon: DaemonProcess, job: str, count: int) -> list[float]:
    """Return when each round ended, once the job's metrics file lists ``count`` rounds.

    Raises:
        CommandError: the job did not get that far in time.
    """
    path = daemon.state_dir / "metrics" / f"{job}.jsonl"
    deadline_s = time.monotonic() + START_S
    while time.monotonic() < deadline_s:
        *lines, _incomplete = path.read_text(encoding="utf-8").split("\n")
        ends_s = [line["time"] for line in map(json.loads, lines) if line["event"] == "round"]
        if len(ends_s) >= count:
            return ends_s
        time.sleep(POLL_S)
    raise CommandError(f"{path} does not list {count} rounds after {START_S:.0f} s")


def timed(cluster: BedCluster, job: str, rounds: int, *, speculates: bool) -> Run:
    """Trace a few rounds of a running job, then time the given number of rounds.

    Raises:
        CommandError: the job stalled, or the trace contradicts ``speculates``.
    """
    first = cluster.daemons[0]
    wait_for_round(cluster, wait_for_round(cluster, 0) + SETTLING_ROUNDS)
    answer = first.call("trace", timeout_s=START_S, rounds=TRACED_ROUNDS)
    nodes = msgspec.convert(answer["nodes"], tuple[NodeTrace, ...])
    speculative = {SpanKind.COMPUTE_SPECULATIVE, SpanKind.COMPUTE_DISCARDED}
    if any(span.kind in speculative for node in nodes for span in node.spans) != speculates:
        raise CommandError(f"{job}: speculative rounds should be {'on' if speculates else 'off'}")
    all_reduce_ms = cluster.topology()["predicted_ms"]
    skipped = wait_for_round(cluster, 0)
    ends_s = round_ends_s(first, job, skipped + rounds + 1)
    round_ms = 1000 * (ends_s[skipped + rounds] - ends_s[skipped]) / rounds
    return Run(round_ms, summary(nodes)["compute_ms"], all_reduce_ms)


def run_job(cluster: BedCluster, model: str, rounds: int, *, speculates: bool) -> Run:
    """Start a job, time its rounds, and stop it."""
    job = start(cluster, model, *(() if speculates else CLIPPING))
    run = timed(cluster, job, rounds, speculates=speculates)
    cluster.daemons[0].call("stop", timeout_s=START_S, job=job)
    return run


def measure(name: str, runs: int, rounds: int) -> list[tuple[Run, Run]]:
    """Return pairs of adjacent runs, the first without speculation and the second with it."""
    topology = Topology(name, "", (Node(MBIT[name], MBIT[name]),) * NODES, {}, QUEUE_MS, "reno")
    pairs: list[tuple[Run, Run]] = []
    with Bed(topology) as bed, BedCluster(bed, slowdowns=[SLOWDOWN] * NODES) as cluster:
        cluster.form(LINKS_S)
        for _ in range(runs):
            off = run_job(cluster, name, rounds, speculates=False)
            on = run_job(cluster, name, rounds, speculates=True)
            pairs.append((off, on))
            print_progress(f"{name}: without {off}, with {on}")
    return pairs


def speedups(pairs: list[tuple[Run, Run]]) -> list[float]:
    """Return, for each pair, the round time without speculation over that with it."""
    return [off.round_ms / on.round_ms for off, on in pairs]


def row(name: str, pairs: list[tuple[Run, Run]]) -> list[str]:
    """Return the table row of a model."""
    return [
        name,
        f"{MBIT[name]:g} Mbit/s",
        spread((off.compute_ms for off, _ in pairs), "ms", 0),
        spread((off.all_reduce_ms for off, _ in pairs), "ms", 0),
        spread((off.round_ms for off, _ in pairs), "ms", 0),
        spread((on.round_ms for _, on in pairs), "ms", 0),
        spread(speedups(pairs)),
    ]


def main() -> int:
    """Print the table; return 1 if the measurement failed or the goal was missed."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("models", nargs="+", choices=MBIT)
    parser.add_argument("--runs", type=int, default=3, help="number of runs of each variant")
    parser.add_argument("--rounds", type=int, default=12, help="timed rounds of each run")
    options = parser.parse_args()
    prepare_process()
    try:
        check_requirements()
        results = {name: measure(name, options.runs, options.rounds) for name in options.models}
    except (BedError, DaemonError, CommandError) as error:
        return failed(error)
    sys.stdout.write(table(HEAD, [row(name, pairs) for name, pairs in results.items()]))
    return int(any(median(speedups(pairs)) < GOAL for pairs in results.values()))


if __name__ == "__main__":
    sys.exit(main())
