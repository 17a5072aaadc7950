"""Measure how long a crashed daemon delays the cluster, and how long it takes to rejoin.

    python benchmarks/recovery.py --nodes 5 --repetitions 10
    python benchmarks/recovery.py --mbit 100 --json

Local daemons train. Each repetition kills (SIGKILL) and restarts the leader, the founder and
another member, one at a time. The columns are:

- first commit: from the signal to the next commit on the last survivor. That entry may have been
  decided before the crash.
- second commit: from the signal to the following commit, of a round without the killed member.
- time to rejoin: from the restart to the new process's first commit of a round. This includes the
  process start (mostly imports), which ends when the daemon responds.
"""

import argparse
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import Final

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from report import report, spread, table
from support import LoggedCommit, RelayNetwork, Training, commits_of, round_s, since

ROLES: Final = {"leader": "the leader", "founder": "the founder", "other": "another member"}
COLUMNS: Final = {
    "pace_s": "round before the crash",
    "next_s": "first commit",
    "round_s": "second commit",
    "start_s": "process start",
    "rejoin_s": "time to rejoin",
}
WAIT_S: Final = 60.0
SETTLE_ROUNDS: Final = 25
"""Rounds between two crashes, to measure the normal round time again."""

EPOCHS: Final = 10_000


@dataclass(frozen=True)
class Crash:
    """Times around one SIGKILL, in seconds."""

    role: str
    pace_s: float
    next_s: float
    round_s: float
    start_s: float
    rejoin_s: float


class Bench:
    """A cluster with an endless job, whose members are killed one at a time."""

    def __init__(self, cluster: LocalCluster, job: Training) -> None:
        self._cluster = cluster
        self._job = job

    def crash(self, role: str) -> Crash:
        """Kill the daemon with the given role, time the survivors, and restart it."""
        self._settle()
        victim = self._victim(role)
        survivors = [d for d in self._cluster.daemons.values() if d is not victim]
        pace_s = round_s(commits_of(survivors[0]))
        killed_s = victim.kill()
        after = [self._commits_of(daemon, killed_s, 2) for daemon in survivors]
        started_s = time.time()
        self._cluster.start(victim.name)
        answered_s = time.time()
        (back,) = self._commits_of(victim, started_s, 1)
        return Crash(
            role=role,
            pace_s=pace_s,
            next_s=max(first.at_s for first, _ in after) - killed_s,
            round_s=max(second.at_s for _, second in after) - killed_s,
            start_s=answered_s - started_s,
            rejoin_s=back.at_s - started_s,
        )

    def _settle(self) -> None:
        self._cluster.wait_for_members(self._cluster.daemons, WAIT_S)
        self._job.wait_for_rounds(self._cluster.daemons.values(), SETTLE_ROUNDS, WAIT_S)

    def _victim(self, role: str) -> DaemonProcess:
        founder = self._cluster.first
        leader = str(founder.status()["leader"])
        if role == "leader":
            return self._cluster.daemons[leader]
        if role == "founder":
            return founder
        return next(
            daemon
            for daemon in reversed(self._cluster.daemons.values())
            if daemon.name != leader and daemon is not founder
        )

    def _commits_of(self, daemon: DaemonProcess, after_s: float, count: int) -> list[LoggedCommit]:
        return self._cluster.wait_for(
            partial(_rounds_since, daemon, after_s, count),
            WAIT_S,
            f"{daemon.name} to commit",
            log_source=daemon,
        )


def _rounds_since(daemon: DaemonProcess, after_s: float, count: int) -> list[LoggedCommit] | None:
    rounds = [commit for commit in since(commits_of(daemon), after_s) if commit.kind == "round"]
    return rounds[:count] if len(rounds) >= count else None


def measure(*, nodes: int, repetitions: int, batch: int, mbit: float) -> list[Crash]:
    """Form a cluster, start a job, and kill each role ``repetitions`` times."""
    names = [f"lab-{number}" for number in range(nodes)]
    environment = {"GREEDW_LOG_LEVEL": "debug"}
    network = RelayNetwork(names) if mbit > 0 else None
    with LocalCluster(names, environment=environment, network=network) as cluster:
        cluster.start()
        cluster.form("recovery")
        if network is not None:
            for name in names:
                network.limit(name, mbit)
        job = Training.start(cluster, cluster.first, epochs=EPOCHS, batch=batch)
        bench = Bench(cluster, job)
        crashes: list[Crash] = []
        for number in range(repetitions):
            for role in ROLES:
                crashes.append(bench.crash(role))
                sys.stderr.write(f"{number + 1} of {repetitions}: {crashes[-1]}\n")
        return crashes


def print_table(crashes: Sequence[Crash]) -> None:
    """Print one row per role, with medians and ranges in milliseconds."""
    rows: list[list[str]] = []
    for role, label in ROLES.items():
        rows.append([label])
        for name in COLUMNS:
            values = [1000 * float(asdict(crash)[name]) for crash in crashes if crash.role == role]
            rows[-1].append(spread(values, "ms", 0))
    sys.stdout.write(table(["killed", *COLUMNS.values()], rows))


def main() -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--nodes", type=int, default=5, help="at least 3, so that a quorum survives"
    )
    parser.add_argument("--repetitions", type=int, default=5)
    parser.add_argument("--batch", type=int, default=250)
    parser.add_argument(
        "--mbit", type=float, default=0.0, help="bandwidth of each node; 0 is unlimited"
    )
    parser.add_argument("--json", action="store_true", help="print only a JSON object")
    options = parser.parse_args()
    if options.nodes < 3:
        parser.error("--nodes must be at least 3")
    measured = partial(
        measure,
        nodes=options.nodes,
        repetitions=options.repetitions,
        batch=options.batch,
        mbit=options.mbit,
    )
    return report(options, "losses", measured, print_table)


if __name__ == "__main__":
    sys.exit(main())
