"""Check a long ``greedw run`` whose machines are killed, suspended and partitioned. Needs root.

    python benchmarks/soak.py --minutes 60

Three daemons in network namespaces train ``models/soak_trainer.py`` on emulated GPUs. The tables
give the cost of the faults, and the growth of memory, descriptors and disk use. The exit code is 1
unless all machines train together again after every fault, and the result is that of ``python``.
"""

import argparse
import contextlib
import json
import math
import os
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict
from pathlib import Path
from typing import Final

from contest.contention import parse_passes, pass_log
from contest.measurement import LINKS_S, VARIABLES, current_commit
from contest.rows import GPU_VARIABLE
from greedw_daemon.harness.process import DaemonExitedError
from greedw_p2p.errors import DaemonError
from long_run.faults import MACHINES, Fault, FaultyBed, seeded_faults
from long_run.progress import Period, Progress, fault_table, shared_step_s, shared_windows
from long_run.resources import Usage, growth_table, sample_machine
from long_run.result import LOSS, SCRIPT, Project, check_result
from network.bed import prepare_process
from network.cluster import BedCluster, CommandError
from network.peers import ROOT
from network.topology import Node, Topology
from report import failed

TOPOLOGY: Final = Topology("soak", "3 nodes at 1 Gbit/s", (Node(1000, 1000),) * MACHINES)
BATCH_S: Final = 0.48
"""The emulated GPU's time for a whole batch."""

STEADY_S: Final = 20.0
"""The least time after a recovery, which gives the baseline of the lost time."""

POLL_S: Final = 0.5
WAIT_S: Final = 600.0
"""The timeout of the hand-over, of each recovery, and of the run's end."""


class GrowingFile:
    """A text file to which other processes append."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0

    def new_lines(self) -> str:
        """Return the lines that were completed since the last call."""
        with contextlib.suppress(FileNotFoundError), self._path.open("rb") as file:
            file.seek(self._offset)
            lines, newline, _ = file.read().rpartition(b"\n")
            self._offset += len(lines + newline)
            return lines.decode(errors="replace")
        return ""


class Soak:
    """A run on a cluster, with the records of its faults."""

    def __init__(self, bed: FaultyBed, cluster: BedCluster, directory: Path) -> None:
        self._bed = bed
        self._cluster = cluster
        self._directory = directory
        self.project: Final = Project(directory / "greedw")
        self._output = GrowingFile(self.project.output)
        self._passes = [GrowingFile(self._pass_log(machine)) for machine in range(MACHINES)]
        self._command: subprocess.Popen[bytes] | None = None
        self._started_s = 0.0
        self._points = [Progress(0.0, 0, (0.0,) * MACHINES)]
        self._periods: list[Period] = []
        self._usage: list[Usage] = []

    @property
    def elapsed_s(self) -> float:
        """The time since the start of the command."""
        return time.monotonic() - self._started_s

    def start(self, arguments: list[str]) -> None:
        """Start the cluster and the run, and wait until all machines train together."""
        self._pass_log(0).parent.mkdir(parents=True)
        for machine, daemon in enumerate(self._cluster.daemons):
            daemon.prefix += self._gpu_prefix(machine)
            daemon.log_path = self._directory / daemon.log_path.name
        self._cluster.form(LINKS_S)
        self._started_s = time.monotonic()
        command = self._cluster.command_line(0, "run", SCRIPT, *arguments)
        self._command = self.project.start([*self._gpu_prefix(0), *command])
        self._wait_until_shared()
        self._sample_usage()

    def inject(self, fault: Fault, interval_s: float) -> None:
        """Inject a fault, and wait for both the end of the interval and the recovery."""
        first = len(self._points) - 1
        start_s = self.elapsed_s
        self._log(f"{fault.kind} of machine {fault.machine} for {fault.duration_s} s")
        with self._bed.failing(fault, self._cluster.daemons[fault.machine]):
            self.observe_until(start_s + fault.duration_s)
        self._wait_until_shared()
        self.observe_until(max(start_s + interval_s, self.elapsed_s + STEADY_S))
        self._periods.append(Period(fault, self._points[first:]))
        self._sample_usage()

    def observe_until(self, end_s: float) -> None:
        """Record the progress until a time."""
        while self.elapsed_s < end_s:
            self._observe()

    def finish(self) -> None:
        """Let the script end its training, while all machines take part."""
        assert self._command is not None, "the run has started"
        self._wait_until_shared()
        self._sample_usage()
        (self.project.path / "stop").touch()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._command.wait(WAIT_S)
        if self._command.returncode != 0:
            raise DaemonError(f"greedw run has not ended successfully; see {self.project.output}")

    def _save_records(self) -> None:
        """Write all samples, and each fault with its time, to ``records.json``."""
        records = {
            "faults": [asdict(one.fault) | {"at_s": one.points[0].at_s} for one in self._periods],
            "progress": [asdict(point) for point in self._points],
            "usage": [asdict(sample) for sample in self._usage],
        }
        (self._directory / "records.json").write_text(json.dumps(records), encoding="utf-8")

    def summary(self) -> str:
        """Return the tables and the totals."""
        step_s = shared_step_s(self._points)
        last = self._points[-1]
        lost_s = sum(period.lost_s for period in self._periods)
        shares = ", ".join(f"{100 * batches / last.step:.0f}" for batches in last.batches)
        return (
            f"{fault_table(self._periods)}\n{growth_table(self._usage)}\n"
            f"{last.step:,} steps took {last.at_s:,.0f} s, of which the faults cost {lost_s:,.0f}. "
            f"A step on all machines takes {step_s:.3f} s.\n"
            f"The machines computed {shares} % of the samples, including discarded work.\n"
        )

    def _pass_log(self, machine: int) -> Path:
        return pass_log(self._directory / "cache", machine)

    def _gpu_prefix(self, machine: int) -> list[str]:
        log = self._pass_log(machine)
        cache = f"TORCH_HOME={self._directory / 'cache'}"
        return ["env", *VARIABLES, f"{GPU_VARIABLE}=0,{BATCH_S},{log}", cache]

    def _wait_until_shared(self) -> None:
        first = len(self._points)
        deadline_s = self.elapsed_s + WAIT_S
        while not any(shared_windows(self._points[first:])):
            if self.elapsed_s > deadline_s:
                raise DaemonError(
                    f"the machines do not train together after {WAIT_S:.0f} s",
                    hint=self._cluster.command(0, "status"),
                )
            self._observe()
        self._log("all machines train together")

    def _observe(self) -> None:
        assert self._command is not None, "the run has started"
        time.sleep(POLL_S)
        last = self._points[-1]
        step = last.step
        for line in self._output.new_lines().splitlines():
            if loss := LOSS.match(line):
                step = int(loss[1])
            else:
                self._log(f"> {line}")
        batches = tuple(
            earlier + sum(one.batches for one in parse_passes(log.new_lines()))
            for earlier, log in zip(last.batches, self._passes, strict=True)
        )
        self._points.append(Progress(self.elapsed_s, step, batches))
        if (code := self._command.poll()) is not None:
            raise DaemonError(f"greedw run has ended early with {code}; see {self.project.output}")
        for daemon in self._cluster.daemons:
            if daemon.expected_to_run and not daemon.is_running():
                raise DaemonExitedError(daemon, "the next step")

    def _sample_usage(self) -> None:
        for machine, daemon in enumerate(self._cluster.daemons):
            pids = self._bed.pids_of(machine)
            name = f"machine {machine}"
            self._usage += sample_machine(self.elapsed_s, name, pids, daemon.state_dir)
        self._save_records()

    def _log(self, text: str) -> None:
        clock = time.strftime("%H:%M:%S", time.gmtime())  # as in the daemons' logs
        step = self._points[-1].step
        sys.stderr.write(f"{clock}  step {step}  load {os.getloadavg()[0]:.1f}  {text}\n")


def run(options: argparse.Namespace, directory: Path) -> None:
    """Train with faults, print the tables, and check the result."""
    duration_s = 60 * options.minutes
    # The schedule outlasts the run at any speed, also if the last recovery is slow.
    arguments = [f"--steps={math.ceil((duration_s + 2 * WAIT_S) * MACHINES / BATCH_S)}"]
    with FaultyBed(TOPOLOGY, slot=options.slot) as bed, BedCluster(bed, encrypts=True) as cluster:
        bed.prioritize()
        soak = Soak(bed, cluster, directory)
        soak.start(arguments)
        faults = seeded_faults(options.seed)
        while soak.elapsed_s + options.every <= duration_s:
            soak.inject(next(faults), options.every)
        soak.observe_until(duration_s)
        soak.finish()
    sys.stdout.write(soak.summary())
    sys.stdout.flush()
    sys.stdout.write(check_result(soak.project, arguments) + "\n")


def main() -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--every", type=float, default=180.0, help="least seconds between faults")
    parser.add_argument("--seed", type=int, default=1, help="selects the order of the faults")
    parser.add_argument("--slot", type=int, default=0, help="the network slot")
    options = parser.parse_args()
    if not 0 < options.every < 60 * options.minutes:
        parser.error("--every must be above 0, and shorter than the run")
    prepare_process()
    logs = ROOT / "build" / "soak"
    logs.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix=f"{current_commit()}-", dir=logs))
    sys.stderr.write(f"The logs are in {directory}.\n")
    try:
        run(options, directory)
    except (CommandError, DaemonError) as error:
        return failed(error)
    return 0


if __name__ == "__main__":
    sys.exit(main())
