"""Check that resource use stays flat in a long ``greedw run`` with membership churn.

    python benchmarks/soak.py --minutes 40

Four local daemons train ``models/long_training.py`` on emulated GPUs. Two members alternate in
leaving and rejoining: one restarts its process, and the other leaves by command and redeems a new
invitation in the same process. The founder and another member stay. Prints one line per sample, and
a table that compares the two halves of the run. The exit code is 1 unless every evaluation has the
loss that it has under ``python``.
"""

import argparse
import contextlib
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Final

import psutil

from contest.rows import EMULATION, MODELS
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from greedw_p2p.errors import DaemonError
from report import report, table
from support import Training

NAMES: Final = {
    "founder": "founder",
    "stayer": "permanent member",
    "restarter": "restarted member",
    "returner": "member that left and rejoined",
}
COLUMNS: Final = {
    "rss_mib": "memory, MiB",
    "worker_mib": "workers, MiB",
    "disk_mib": "state directory, MiB",
    "descriptors": "descriptors",
    "tasks": "tasks",
}
SCRIPT: Final = "long_training.py"
WAIT_S: Final = 120.0
MINUTE_S: Final = 60.0
STEP_S: Final = 0.5
"""The emulated time of a pass, which keeps the CPU load low."""

LOSS_TOLERANCE: Final = 1e-3
MIB: Final = 1024.0 * 1024.0
_URL: Final = re.compile(r"url=(http://\S+/metrics)")
_LOSS: Final = re.compile(r"step (\d+) held-out (\S+)")
_METRICS: Final = {
    "rss_mib": "greedw_process_resident_memory_bytes",
    "descriptors": "greedw_process_open_fds",
    "tasks": "greedw_tasks",
}


@dataclass(frozen=True)
class ResourceSample:
    """One sample of the resource use of a daemon or of the script, with the job's round."""

    at_s: float
    node: str
    round: int
    rss_mib: float
    descriptors: float
    worker_mib: float | None = None
    disk_mib: float | None = None
    tasks: float | None = None


class Soak:
    """A cluster that trains while members leave and rejoin."""

    def __init__(self, cluster: LocalCluster, job: Training, script_pid: int) -> None:
        self._script = psutil.Process(script_pid)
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
        """Sample the resource use of each daemon and of the script."""
        daemons = [self._sample_daemon(daemon) for daemon in self._cluster.daemons.values()]
        rss_mib, descriptors = self._script.memory_info().rss / MIB, self._script.num_fds()
        last = daemons[-1]
        return [*daemons, ResourceSample(last.at_s, "script", last.round, rss_mib, descriptors)]

    def _sample_daemon(self, daemon: DaemonProcess) -> ResourceSample:
        usage = _metrics(_URL.findall(daemon.log())[-1])
        return ResourceSample(
            at_s=time.monotonic() - self._begin_s,
            node=daemon.name,
            round=self._job.round_at(daemon),
            rss_mib=usage["rss_mib"] / MIB,
            worker_mib=sum(_own_mib(pid) for pid in daemon.children()),
            disk_mib=_disk_mib(daemon.state_dir),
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


def _disk_mib(directory: Path) -> float:
    sizes: dict[int, int] = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                found = Path(parent, name).lstat()
                sizes[found.st_ino] = 512 * found.st_blocks
    return sum(sizes.values()) / MIB


def run(minutes: float, every_s: float) -> list[ResourceSample]:
    """Train for at least ``minutes``, with a membership change every ``every_s`` seconds."""
    changes = max(1, round(minutes * MINUTE_S / every_s))
    duration_s = changes * every_s + MINUTE_S  # the job must outlast the last change
    script = [SCRIPT, str(round(duration_s / STEP_S))]
    variables = {
        "GREEDW_PROGRAMS": "members",
        "GREEDW_THREADS": "1",
        "BENCHMARK_VISIBLE_DEVICES": f"{STEP_S},0",
    }
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(list(NAMES), environment=variables))
        project, output = (cluster.make_directory() / name for name in ("project", "output.txt"))
        project.mkdir()
        for name in (SCRIPT, *EMULATION):
            shutil.copy(MODELS / name, project)
        in_project = {"cwd": project, "env": os.environ | {"OMP_NUM_THREADS": "1"}}
        expected = subprocess.check_output([sys.executable, *script], text=True, **in_project)  # noqa: S603
        for daemon in cluster.daemons.values():
            daemon.options = ["--metrics-listen", "127.0.0.1:0"]
        cluster.start()
        cluster.form("soak")
        greedw = [sys.executable, "-m", "greedw_cli", "--state-dir", cluster.first.state_dir]
        with output.open("wb") as sink:
            command = subprocess.Popen(  # noqa: S603 - our own command
                [*greedw, "run", "--together", *script], stdout=sink, stderr=sink, **in_project
            )
        stack.callback(command.kill)
        try:
            started = cluster.wait_for(
                lambda: re.search(r"script process (\d+)", output.read_text()), WAIT_S, "the script"
            )
            # A run outlives its command.
            stack.callback(_kill, psutil.Process(int(started[1])))
            samples = _churn(cluster, int(started[1]), changes, every_s)
            cluster.wait_for(lambda: command.poll() is not None, duration_s, "the run to end")
        except DaemonError:
            sys.stderr.write(cluster.log_tails(60) + "\n")
            raise
        finally:
            sys.stderr.write(output.read_text())
        if command.returncode:
            raise DaemonError(f"greedw run ended with {command.returncode}")
        check_losses(output.read_text(), expected)
        return samples


def _kill(process: psutil.Process) -> None:
    with contextlib.suppress(psutil.NoSuchProcess):
        process.kill()


def _churn(
    cluster: LocalCluster, script_pid: int, changes: int, every_s: float
) -> list[ResourceSample]:
    jobs = cluster.wait_for(lambda: cluster.first.call("jobs")["jobs"], WAIT_S, "the job")
    job = Training(cluster, jobs[0]["id"])
    job.wait_for_rounds(cluster.daemons.values(), 10, WAIT_S)
    soak, samples, begin_s = Soak(cluster, job, script_pid), [], time.monotonic()
    for number in range(changes + 1):
        if number:
            cluster.pause(max(0.0, begin_s + number * every_s - time.monotonic()))
            soak.change(number)
        for sample in soak.sample():
            sys.stderr.write(f"{sample}\n")
            samples.append(sample)
    return samples


def check_losses(output: str, expected: str) -> None:
    """Raise DaemonError unless both outputs have the same evaluations, with the same losses."""
    found, wanted = _LOSS.findall(output), _LOSS.findall(expected)
    if not wanted or [step for step, _ in found] != [step for step, _ in wanted]:
        raise DaemonError("the script has evaluated at other steps than under python")
    for (step, loss), (_, python) in zip(found, wanted, strict=True):
        if not math.isclose(float(loss), float(python), rel_tol=LOSS_TOLERANCE):
            raise DaemonError(f"the loss after step {step} is {loss}, but {python} under python")


def print_halves(samples: Sequence[ResourceSample]) -> None:
    """Print each process's medians for the first and the second half of the run."""
    half_s = max(sample.at_s for sample in samples) / 2

    def cell(node: str, column: str) -> str:
        halves = [
            [getattr(s, column) for s in samples if s.node == node and (s.at_s > half_s) == later]
            for later in (False, True)
        ]
        return "-" if None in halves[0] else " / ".join(f"{median(half):.0f}" for half in halves)

    labels = NAMES | {"script": "the user's script"}
    rows = ([label, *(cell(node, column) for column in COLUMNS)] for node, label in labels.items())
    sys.stdout.write(table(["process", *COLUMNS.values()], rows))


def main() -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=40.0)
    parser.add_argument("--every", type=float, default=120.0, help="seconds between two changes")
    parser.add_argument("--json", action="store_true", help="print only a JSON object")
    options = parser.parse_args()
    if min(options.minutes, options.every) <= 0:
        parser.error("--minutes and --every must be above 0")
    return report(options, "looks", lambda: run(options.minutes, options.every), print_halves)


if __name__ == "__main__":
    sys.exit(main())
