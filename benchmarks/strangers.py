"""Measure training throughput during a flood of TLS handshakes.

    python benchmarks/strangers.py
    python benchmarks/strangers.py --per-second 1000 --seconds 30 --repetitions 3

Needs root and iproute2. Two daemons train over TLS on an isolated network. A third node, which is
not a member, opens connections to the leader and starts a TLS handshake in each. Rounds are counted
alternately without and with the flood. Each node has its own CPU quota, so any slowdown comes from
the daemon's work and not from the client's.
"""

import argparse
import json
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from typing import Final

import msgspec

from greedw_cli.measuring.bench_train import machine_info
from greedw_p2p.errors import DaemonError
from network.bed import Bed, prepare_process
from network.cluster import PORT, BedCluster, CommandError
from network.commands import BedError
from network.peers import clean_environment
from network.programs import print_progress
from network.topology import Node, Topology
from report import failed, output_path, spread
from support import Training

CLIENT: Final = Path(__file__).parent / "peers" / "stranger.py"
MEMBERS: Final = 2
MEMBER, OUTSIDER = Node(cores=0.7), Node(cores=0.6)
"""The quotas add up to the two cores that the benchmark needs."""

EPOCHS: Final = 1_000_000
WAIT_S: Final = 60.0
LINKS_S: Final = 20.0
GOAL: Final = 0.10


class FloodResult(msgspec.Struct, frozen=True):
    """Rounds per second without and with the flood, and the outcomes of the connections."""

    calm: float
    flooded: float
    ends: dict[str, int]


class Flood:
    """The cluster, its job, and the unauthenticated client."""

    def __init__(self, bed: Bed, cluster: BedCluster, job: Training) -> None:
        self._bed = bed
        self._member = cluster.daemons[0]
        self._job = job

    def measure(self, per_second: float, seconds: float) -> FloodResult:
        """Count rounds for ``seconds`` without the flood, and then with it."""
        calm = self._rounds_per_s(seconds)
        order = [self._bed.host(0), str(PORT), str(per_second), str(seconds + 1)]
        command = [*self._bed.command_prefix(MEMBERS), sys.executable, str(CLIENT), *order]
        with subprocess.Popen(  # noqa: S603 - our own interpreter and program
            command, stdout=subprocess.PIPE, text=True, env=clean_environment()
        ) as client:
            time.sleep(1.0)
            flooded = self._rounds_per_s(seconds)
            out, _ = client.communicate(timeout=WAIT_S)
        if client.returncode != 0:
            raise CommandError(f"the flooding client exited with {client.returncode}")
        return FloodResult(calm, flooded, json.loads(out))

    def _rounds_per_s(self, seconds: float) -> float:
        begin_s, before = time.monotonic(), self._job.round_at(self._member)
        time.sleep(seconds)
        done = self._job.round_at(self._member) - before
        return done / (time.monotonic() - begin_s)


def measure(per_second: float, seconds: float, repetitions: int) -> list[FloodResult]:
    """Set up the network and the cluster, and run the repetitions."""
    nodes = (*[MEMBER] * MEMBERS, OUTSIDER)
    topology = Topology(
        "strangers", "two members and an unauthenticated client", nodes, {}, 50.0, "reno"
    )
    turns: list[FloodResult] = []
    with Bed(topology) as bed, BedCluster(bed, encrypts=True, members=MEMBERS) as cluster:
        cluster.form(LINKS_S)
        flood = Flood(bed, cluster, cluster.train(epochs=EPOCHS, wait_s=WAIT_S))
        for _ in range(repetitions):
            turns.append(flood.measure(per_second, seconds))
            print_progress(f"{turns[-1].calm:.1f} rounds/s, flooded {turns[-1].flooded:.1f}")
            print_progress(f"connections of the unauthenticated client: {turns[-1].ends}")
    return turns


def parse() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--per-second", type=float, default=1000.0)
    parser.add_argument("--seconds", type=float, default=30.0, help="duration of each measurement")
    parser.add_argument("--repetitions", type=int, default=3)
    parser.add_argument("--output", type=output_path, default=Path("strangers.json"))
    options = parser.parse_args()
    if min(options.per_second, options.seconds, options.repetitions) <= 0:
        parser.error("--per-second, --seconds and --repetitions must be above 0")
    return options


def main() -> int:
    """Run the benchmark, and print and write the results."""
    options = parse()
    prepare_process()
    try:
        turns = measure(options.per_second, options.seconds, options.repetitions)
    except (BedError, CommandError, DaemonError) as error:
        return failed(error)
    except KeyboardInterrupt:
        return 130
    slower = median(1 - turn.flooded / turn.calm for turn in turns)
    lost = spread((100 * (1 - turn.flooded / turn.calm) for turn in turns), "%", 1)
    verdict = "met" if slower < GOAL else "missed"
    sys.stdout.write(f"Throughput lost: {lost}. Goal: under {GOAL:.0%}, {verdict}.\n")
    text = msgspec.json.encode({"schema": 1, "machine": machine_info(), "turns": turns})
    options.output.write_bytes(msgspec.json.format(text, indent=1) + b"\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
