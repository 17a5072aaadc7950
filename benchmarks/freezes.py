"""Trains while members are frozen one after another, and tells how soon rounds are as fast again.

    python benchmarks/freezes.py --freezes 50 --longest 20

Three real daemons train on this machine over TLS. A random one is stopped for a while, as in a
laptop that sleeps or a virtual machine that is paused, sometimes with its worker; mostly for a few
seconds, now and then for up to ``--longest``. Each line is one freeze: the rounds per second before
it, how long after it they came to ``--enough`` of what is usual, and until the member computed
again.
The exit code is 1 if rounds were not fast again ``--within`` seconds after each.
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
"""More than anybody waits for."""

WINDOW_S: Final = 1.0
"""Time over which rounds are counted after a freeze."""

BEFORE_S: Final = 3.0
"""The same, before it."""

LOOK_S: Final = 0.1
GIVE_UP_S: Final = 90.0
LONG_ONES: Final = 0.1
"""Part of the freezes that may take as long as is allowed."""

SHORT_S: Final = 5.0


@dataclass(frozen=True)
class Freeze:
    """One freeze, and what came after it; ``GIVE_UP_S`` stands for what did not come."""

    node: str
    with_worker: bool
    frozen_s: float
    rounds_per_s: float
    fast_after_s: float
    computes_after_s: float


class Watched:
    """A cluster that trains, seen by a member that is not frozen."""

    def __init__(self, cluster: LocalCluster, job: Training, enough: float) -> None:
        self._cluster = cluster
        self._job = job
        self._enough = enough
        self._speeds: list[float] = []

    def freeze(self, daemon: DaemonProcess, seconds: float, *, worker: bool) -> Freeze:
        """Freeze a member for so long, and wait until all is as it was."""
        witness = next(other for other in self._cluster.daemons.values() if other is not daemon)
        before = self._rounds_per_s(witness, BEFORE_S)
        self._speeds.append(before)
        # Just after a long freeze rounds may be short ones, without the member that comes back.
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
        """Return how long after ``since_s`` something held first."""
        while time.monotonic() - since_s < GIVE_UP_S:
            self._cluster.check_running("the end of a freeze")
            if condition():
                return time.monotonic() - since_s
            time.sleep(LOOK_S)
        return GIVE_UP_S


def _computes(witness: DaemonProcess, name: str) -> bool:
    """Tell whether a member has a share in the rounds, as another one sees it."""
    return bool(witness.status()["topology"]["shares"].get(name, 0))


def run(freezes: int, longest_s: float, enough: float, seed: int) -> list[Freeze]:
    """Train, and freeze so many times."""
    rng = random.Random(seed)  # noqa: S311 - it guards nothing
    seen = []
    with LocalCluster(NAMES) as cluster:
        cluster.start()
        cluster.form("freezes")
        job = Training.start(cluster, cluster.first, epochs=EPOCHS)
        job.wait_for_rounds(cluster.daemons.values(), 50, WAIT_S)
        watched = Watched(cluster, job, enough)
        for _ in range(freezes):
            most_s = longest_s if rng.random() < LONG_ONES else min(SHORT_S, longest_s)
            daemon = cluster.daemons[rng.choice(NAMES)]
            worker = rng.random() < 1 / 3
            seen.append(
                watched.freeze(daemon, rng.uniform(min(1.0, most_s), most_s), worker=worker)
            )
            sys.stderr.write(_line(seen[-1]))
            _check_sound(cluster)
    return seen


def _check_sound(cluster: LocalCluster) -> None:
    """Raise a DaemonError if anything has failed inside a daemon."""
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


def print_worst(seen: Sequence[Freeze]) -> None:
    """Print how long it took, sorted."""
    for name in ("fast_after_s", "computes_after_s"):
        found = sorted(getattr(freeze, name) for freeze in seen)
        median, most = found[len(found) // 2], found[-1]
        sys.stdout.write(f"{name:17} median {median:5.1f}  most {most:5.1f}\n")


def main() -> int:
    """Train, freeze and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--freezes", type=int, default=50)
    parser.add_argument("--longest", type=float, default=20.0, help="seconds")
    parser.add_argument("--enough", type=float, default=0.7, help="part of the speed before")
    parser.add_argument("--within", type=float, default=5.0, help="seconds until rounds are fast")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true", help="print one object and nothing else")
    options = parser.parse_args()
    if options.freezes < 1 or min(options.longest, options.enough, options.within) <= 0:
        parser.error("--freezes, --longest, --enough and --within must be above 0")
    seen: list[Freeze] = []

    def measure() -> list[Freeze]:
        seen.extend(run(options.freezes, options.longest, options.enough, options.seed))
        return seen

    code = report(options, "freezes", measure, print_worst)
    return code or int(any(freeze.fast_after_s > options.within for freeze in seen))


if __name__ == "__main__":
    sys.exit(main())
