"""Measure how quickly training recovers after a member was frozen.

    python benchmarks/freezes.py --freezes 50 --longest 20

Three local daemons train over TLS. A random daemon, sometimes with its worker, is suspended like a
sleeping laptop or a paused virtual machine: usually for a few seconds, occasionally for up to
``--longest``. Each output line describes one freeze: the rounds per second before it, the time
until throughput is back at ``--enough`` of the usual, and the time until the member computes again.
The exit code is 1 if any recovery takes longer than ``--within`` seconds.
"""

import argparse
import random
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from greedw_daemon.system.failures import SUBJECT
from greedw_p2p.errors import DaemonError
from report import report
from support import Training

NAMES: Final = ("a", "b", "c")
WAIT_S: Final = 60.0
EPOCHS: Final = 1_000_000
"""Enough epochs that the job never finishes."""

WINDOW_S: Final = 1.0
"""Time over which rounds are counted after a freeze."""

BEFORE_S: Final = 3.0
"""Time over which rounds are counted before a freeze."""

POLL_S: Final = 0.1
GIVE_UP_S: Final = 90.0
LONG_FRACTION: Final = 0.1
"""Fraction of the freezes that may last up to ``--longest``."""

SHORT_S: Final = 5.0


@dataclass(frozen=True)
class Freeze:
    """One freeze and its recovery times; ``GIVE_UP_S`` stands for a timeout."""

    node: str
    with_worker: bool
    frozen_s: float
    rounds_per_s: float
    fast_after_s: float
    computes_after_s: float


class FreezeBench:
    """A training cluster, observed through a member that is not frozen."""

    def __init__(self, cluster: LocalCluster, job: Training, enough: float) -> None:
        self._cluster = cluster
        self._job = job
        self._enough = enough
        self._speeds: list[float] = []

    def freeze(self, daemon: DaemonProcess, seconds: float, *, worker: bool) -> Freeze:
        """Freeze a member for ``seconds``, and wait until training has recovered."""
        witness = next(other for other in self._cluster.daemons.values() if other is not daemon)
        before = self._rounds_per_s(witness, BEFORE_S)
        self._speeds.append(before)
        # Use the median: after a long freeze, rounds may be shorter until the member is back.
        usual = median(self._speeds)
        daemon.freeze(worker=worker)
        time.sleep(seconds)
        daemon.thaw()
        thawed_s = time.monotonic()
        fast_s = self._until(
            lambda: self._rounds_per_s(witness, WINDOW_S) >= self._enough * usual, thawed_s
        )
        computes_s = self._until(lambda: _computes(witness, daemon.name), thawed_s)
        return Freeze(daemon.name, worker, seconds, before, fast_s, computes_s)

    def _rounds_per_s(self, witness: DaemonProcess, seconds: float) -> float:
        first, begin_s = self._job.round_at(witness), time.monotonic()
        time.sleep(seconds)
        return (self._job.round_at(witness) - first) / (time.monotonic() - begin_s)

    def _until(self, condition: Callable[[], bool], since_s: float) -> float:
        """Return the time from ``since_s`` until the condition first holds."""
        while time.monotonic() - since_s < GIVE_UP_S:
            self._cluster.check_running("the end of a freeze")
            if condition():
                return time.monotonic() - since_s
            time.sleep(POLL_S)
        return GIVE_UP_S


def _computes(witness: DaemonProcess, name: str) -> bool:
    """Return whether the witness sees the named member with a share."""
    return bool(witness.status()["topology"]["shares"].get(name, 0))


def run(freezes: int, longest_s: float, enough: float, seed: int) -> list[Freeze]:
    """Start a job and run the given number of freezes."""
    rng = random.Random(seed)  # noqa: S311 - not used for security
    seen = []
    with LocalCluster(NAMES) as cluster:
        cluster.start()
        cluster.form("freezes")
        job = Training.start(cluster, cluster.first, epochs=EPOCHS)
        job.wait_for_rounds(cluster.daemons.values(), 50, WAIT_S)
        watched = FreezeBench(cluster, job, enough)
        for _ in range(freezes):
            most_s = longest_s if rng.random() < LONG_FRACTION else min(SHORT_S, longest_s)
            daemon = cluster.daemons[rng.choice(NAMES)]
            worker = rng.random() < 1 / 3
            seen.append(
                watched.freeze(daemon, rng.uniform(min(1.0, most_s), most_s), worker=worker)
            )
            sys.stderr.write(_line(seen[-1]))
            _check_no_internal_errors(cluster)
    return seen


def _check_no_internal_errors(cluster: LocalCluster) -> None:
    """Raise a DaemonError if any daemon reports an internal error."""
    for daemon in cluster.daemons.values():
        failed = [c["text"] for c in daemon.status()["concerns"] if c["subject"] == SUBJECT]
        if failed:
            raise DaemonError(f"{daemon.name}: {failed[0]}", hint=daemon.log_tail())


def _line(seen: Freeze) -> str:
    what = "with its worker" if seen.with_worker else "alone"
    return (
        f"{seen.node} {what:15} for {seen.frozen_s:5.1f} s  {seen.rounds_per_s:5.1f} rounds/s"
        f"  fast again after {seen.fast_after_s:4.1f} s"
        f"  computes after {seen.computes_after_s:4.1f} s\n"
    )


def print_summary(seen: Sequence[Freeze]) -> None:
    """Print the median and the maximum of the recovery times."""
    for name in ("fast_after_s", "computes_after_s"):
        found = sorted(getattr(freeze, name) for freeze in seen)
        median, most = found[len(found) // 2], found[-1]
        sys.stdout.write(f"{name:17} median {median:5.1f}  most {most:5.1f}\n")


def main() -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--freezes", type=int, default=50)
    parser.add_argument("--longest", type=float, default=20.0, help="seconds")
    parser.add_argument("--enough", type=float, default=0.7, help="fraction of the usual speed")
    parser.add_argument("--within", type=float, default=5.0, help="allowed recovery time, seconds")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true", help="print only a JSON object")
    options = parser.parse_args()
    if options.freezes < 1 or min(options.longest, options.enough, options.within) <= 0:
        parser.error("--freezes, --longest, --enough and --within must be above 0")
    seen: list[Freeze] = []

    def measure() -> list[Freeze]:
        seen.extend(run(options.freezes, options.longest, options.enough, options.seed))
        return seen

    code = report(options, "freezes", measure, print_summary)
    return code or int(any(freeze.fast_after_s > options.within for freeze in seen))


if __name__ == "__main__":
    sys.exit(main())
