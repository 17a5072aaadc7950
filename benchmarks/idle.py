"""Measure the CPU time and the traffic of idle daemons, and count their new plans.

    python benchmarks/idle.py

Needs root and iproute2. Sixteen daemons with TLS and gigabit links form a cluster, and run no job.
They get no control call during a period. Traffic is what a machine sends, with Ethernet, IP and TCP
headers. The exit code is 1 if a settled daemon exceeds 1 % of a core or 20 kB/s, or if the plan of
the settled cluster changes.
"""

import argparse
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from greedw_daemon.harness.namespace_network import DEVICE
from greedw_p2p.errors import DaemonError
from network.bed import Bed, prepare_process
from network.cluster import BedCluster, CommandError
from network.programs import print_progress
from network.topology import NODES_MAX, Node, Topology
from report import failed, spread, table

CPU_PERCENT_MAX: Final = 1.0
SENT_KB_PER_S_MAX: Final = 20.0
LINKS_S: Final = 60.0
SETTLED: Final = "settled"


class Period(NamedTuple):
    """The costs of each daemon during a period, and the cluster's new entries and plans."""

    seconds: float
    cpu_percent: list[float]
    sent_kb_per_s: list[float]
    entries: int
    plans: int

    @property
    def meets_goals(self) -> bool:
        """Whether every daemon is within the limits, and the plan is unchanged."""
        return (
            max(self.cpu_percent) <= CPU_PERCENT_MAX
            and max(self.sent_kb_per_s) <= SENT_KB_PER_S_MAX
            and not self.plans
        )


def cpu_s(pid: int) -> float:
    """Return the CPU time of all threads of a process, including those that have ended."""
    return time.clock_gettime(~pid << 3 | 2)  # Linux's result of clock_getcpuclockid(3)


def sent_bytes(pid: int) -> int:
    """Return the bytes that a process's machine has sent."""
    lines = Path(f"/proc/{pid}/net/dev").read_text(encoding="ascii").splitlines()
    (counters,) = (line.partition(":")[2] for line in lines if f"{DEVICE}:" in line)
    return int(counters.split()[8])


def observe(cluster: BedCluster, seconds: float) -> Period:
    """Measure the daemons for some time."""
    first = cluster.daemons[0]
    pids = [daemon.pid for daemon in cluster.daemons]
    entries = first.status()["committed"]
    log_length = len(first.log())
    cpu_before = {pid: cpu_s(pid) for pid in pids}
    sent_before = {pid: sent_bytes(pid) for pid in pids}
    time.sleep(seconds)
    return Period(
        seconds,
        cpu_percent=[100 * (cpu_s(pid) - cpu_before[pid]) / seconds for pid in pids],
        sent_kb_per_s=[(sent_bytes(pid) - sent_before[pid]) / 1e3 / seconds for pid in pids],
        entries=first.status()["committed"] - entries,
        plans=first.log().count("tree changed", log_length),
    )


def measure(options: argparse.Namespace) -> dict[str, Period]:
    """Return the period after the cluster has formed, and the following one."""
    topology = Topology("idle", "", (Node(1000, 1000),) * options.nodes)
    with Bed(topology, slot=options.slot) as bed, BedCluster(bed, encrypts=True) as cluster:
        cluster.form(LINKS_S)
        print_progress("the cluster has formed")
        settling = observe(cluster, options.settling)
        print_progress("measuring the settled daemons")
        return {"after the start": settling, SETTLED: observe(cluster, options.seconds)}


def summary(periods: Mapping[str, Period]) -> str:
    """Return the table."""
    rows = [
        [
            f"{name}, {period.seconds:.0f} s",
            spread(period.cpu_percent, "%"),
            spread(period.sent_kb_per_s, "kB/s", 1),
            str(period.entries),
            str(period.plans),
        ]
        for name, period in periods.items()
    ]
    return table(("period", "CPU per daemon", "sent per daemon", "log entries", "new plans"), rows)


def main() -> int:
    """Run the benchmark and print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--nodes", type=int, default=16)
    parser.add_argument("--settling", type=float, default=120, help="seconds of the first period")
    parser.add_argument("--seconds", type=float, default=300, help="length of the second period")
    parser.add_argument("--slot", type=int, default=0, help="for a run beside another benchmark")
    options = parser.parse_args()
    if not 2 <= options.nodes <= NODES_MAX:
        parser.error(f"--nodes must be from 2 to {NODES_MAX}")
    if min(options.settling, options.seconds) <= 0:
        parser.error("--settling and --seconds must be positive")
    prepare_process()
    try:
        periods = measure(options)
    except (CommandError, DaemonError, OSError) as error:
        return failed(error)
    sys.stdout.write(summary(periods))
    return int(not periods[SETTLED].meets_goals)


if __name__ == "__main__":
    sys.exit(main())
