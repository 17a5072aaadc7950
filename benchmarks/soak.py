"""Check that resource use stays flat in a long job with membership churn.

    python benchmarks/soak.py --minutes 20

Local daemons train at full speed. Two members alternate in leaving and rejoining: one restarts its
process, and the other leaves by command and redeems a new invitation in the same process. The
founder and another member stay. Prints one line per sample, and a table that compares the two
halves of the run.
"""

import argparse
import re
import signal
import sys
import time
import urllib.request
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from greedw_p2p.errors import DaemonError
from report import report, spread, table
from support import Training

NAMES: Final = {
    "founder": "founder",
    "stayer": "permanent member",
    "restarter": "restarted member",
    "returner": "member that left and rejoined",
}
COLUMNS: Final = {
    "rss_mib": "daemon memory, MiB",
    "worker_mib": "worker memory, MiB",
    "descriptors": "descriptors",
    "tasks": "tasks",
}
WAIT_S: Final = 60.0
MINUTE_S: Final = 60.0
EPOCHS: Final = 1_000_000
"""Enough epochs that the job never finishes."""

MIB: Final = 1024.0 * 1024.0
_URL: Final = re.compile(r"url=(http://\S+/metrics)")
_METRICS: Final = {
    "rss_mib": "greedw_process_resident_memory_bytes",
    "descriptors": "greedw_process_open_fds",
    "tasks": "greedw_tasks",
}


@dataclass(frozen=True)
class ResourceSample:
    """One sample of the resource use of a daemon and its worker, with the job's round."""

    at_s: float
    node: str
    round: int
    rss_mib: float
    worker_mib: float
    descriptors: float
    tasks: float


class Soak:
    """A cluster that trains while members leave and rejoin."""

    def __init__(self, cluster: LocalCluster, job: Training) -> None:
        self._cluster = cluster
        self._job = job
        self._begin_s = time.monotonic()

    def change(self, number: int) -> str:
        """Make a member leave and rejoin; return its name."""
        first = self._cluster.first
        daemon = self._cluster.daemons["returner" if number % 2 else "restarter"]
        others = [name for name in NAMES if name != daemon.name]
        if number % 2:
            self._cluster.call(daemon, "leave", f"{daemon.name} to leave", timeout_s=WAIT_S)
            self._cluster.wait_for_members(others, WAIT_S)
            self._cluster.join(daemon.name, by=first.name)
        else:
            daemon.signal(signal.SIGTERM)
            if daemon.wait(WAIT_S) != 0:
                raise DaemonError(f"{daemon.name} did not leave cleanly", hint=daemon.log_tail())
            self._cluster.wait_for_members(others, WAIT_S)
            self._cluster.start(daemon.name)
        self._cluster.wait_for_members(NAMES, WAIT_S)
        self._job.wait_for_rounds(self._cluster.daemons.values(), 10, WAIT_S)
        return daemon.name

    def sample(self) -> list[ResourceSample]:
        """Sample the resource use of each daemon."""
        return [self._sample_daemon(daemon) for daemon in self._cluster.daemons.values()]

    def _sample_daemon(self, daemon: DaemonProcess) -> ResourceSample:
        usage = _metrics(_URL.findall(daemon.log())[-1])
        return ResourceSample(
            at_s=time.monotonic() - self._begin_s,
            node=daemon.name,
            round=self._job.round_at(daemon),
            rss_mib=usage["rss_mib"] / MIB,
            worker_mib=sum(_own_mib(pid) for pid in daemon.children()),
            descriptors=usage["descriptors"],
            tasks=usage["tasks"],
        )


def _metrics(url: str) -> dict[str, float]:
    with urllib.request.urlopen(url, timeout=WAIT_S) as answer:  # noqa: S310 - our own daemon's
        lines = answer.read().decode().splitlines()
    values = dict(line.rsplit(" ", 1) for line in lines if not line.startswith("#"))
    return {name: float(values[metric]) for name, metric in _METRICS.items()}


def _own_mib(pid: int) -> float:
    """Return a worker's private memory, excluding memory shared with its daemon."""
    status = Path(f"/proc/{pid}/status").read_text(encoding="ascii")
    found = re.search(r"RssAnon:\s+(\d+) kB", status)
    return int(found[1]) / 1024 if found else 0.0


def run(minutes: float, every_s: float) -> list[ResourceSample]:
    """Train for ``minutes``, with a membership change every ``every_s`` seconds."""
    with LocalCluster(list(NAMES)) as cluster:
        for daemon in cluster.daemons.values():
            daemon.options = ["--metrics-listen", "127.0.0.1:0"]
        cluster.start()
        cluster.form("soak")
        job = Training.start(cluster, cluster.first, epochs=EPOCHS)
        job.wait_for_rounds(cluster.daemons.values(), 10, WAIT_S)
        soak = Soak(cluster, job)
        samples = _print_samples(soak.sample())
        begin_s = time.monotonic()
        for number in range(1, max(1, round(minutes * MINUTE_S / every_s)) + 1):
            cluster.pause(max(0.0, begin_s + number * every_s - time.monotonic()))
            soak.change(number)
            samples += _print_samples(soak.sample())
        return samples


def _print_samples(samples: Sequence[ResourceSample]) -> list[ResourceSample]:
    for sample in samples:
        sys.stderr.write(
            f"{sample.at_s:6.0f} s  {sample.node:10} round {sample.round:6}"
            f"  {sample.rss_mib:6.1f} MiB  worker {sample.worker_mib:6.1f} MiB"
            f"  {sample.descriptors:3.0f} descriptors  {sample.tasks:3.0f} tasks\n"
        )
    return list(samples)


def print_halves(samples: Sequence[ResourceSample]) -> None:
    """Print each node's median and range for the first and the second half of the run."""
    half_s = max(sample.at_s for sample in samples) / 2
    rows: list[list[str]] = []
    for node, label in NAMES.items():
        halves = [
            [
                asdict(sample)
                for sample in samples
                if sample.node == node and (sample.at_s > half_s) == later
            ]
            for later in (False, True)
        ]
        for which, half in zip(("first", "second"), halves, strict=True):
            cells = (spread((each[name] for each in half), digits=0) for name in COLUMNS)
            rows.append([label, which, *cells])
    sys.stdout.write(table(["daemon", "half", *COLUMNS.values()], rows))


def main() -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=20.0)
    parser.add_argument("--every", type=float, default=60.0, help="seconds between two changes")
    parser.add_argument("--json", action="store_true", help="print only a JSON object")
    options = parser.parse_args()
    if min(options.minutes, options.every) <= 0:
        parser.error("--minutes and --every must be above 0")
    return report(options, "looks", lambda: run(options.minutes, options.every), print_halves)


if __name__ == "__main__":
    sys.exit(main())
