"""Time a fine-tuning script from its command to its first step, under python and on two machines.

    python benchmarks/first_step.py

The script is ``models/timed_finetune.py``, which needs transformers and accelerate and downloads
its model. The machines have one thread each, and a link of 1 Gbit/s with TLS. The model and the
kernels are cached before the measurement. The exit code is 1 if a goal is missed.
"""

import argparse
import contextlib
import math
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Final

from greedw_daemon.worker.number_formats import load_worker_kernels
from greedw_p2p.errors import DaemonError
from greedw_p2p.reduction.layout import ElementKind
from network.bed import Bed
from network.cluster import BedCluster, CommandError
from network.commands import BedError
from network.peers import clean_environment
from network.topology import QUEUE_MS, Node, Topology
from report import failed, spread, table

SCRIPT: Final = Path(__file__).parent / "models" / "timed_finetune.py"
ONE_THREAD: Final = {"GREEDW_THREADS": "1", "OMP_NUM_THREADS": "1", "RAYON_NUM_THREADS": "1"}
TOPOLOGY: Final = Topology("gigabit2", "", (Node(1_000, 1_000),) * 2, {}, QUEUE_MS, "reno")

STAGES_GOAL: Final = 2
RATIO_GOAL: Final = 2
ALLOWANCE_S: Final = 5.0
"""The goal for the first step is ``RATIO_GOAL`` times that of ``python``, plus this time."""

LINKS_S: Final = 20.0
TIMEOUT_S: Final = 600.0
POLL_S: Final = 0.05
JOB_LINE: Final = "Job timed"


@dataclass(slots=True)
class Start:
    """The events of one command, in seconds since its start."""

    loads: list[tuple[float, float]] = field(default_factory=list[tuple[float, float]])
    """The start and end of each execution of the script up to its training call, by their end."""

    passes: int = 0
    """Forward passes in all processes before the job has started."""

    job_s: float = 0.0
    step_s: float = 0.0

    @property
    def phases_s(self) -> list[float]:
        """The durations of the user's load, the members' loads, the preparation and the step."""
        loaded_s = self.loads[-1][1]
        ends_s = 0.0, self.loads[0][1], loaded_s, self.job_s or loaded_s, self.step_s
        return [end - start for start, end in pairwise(ends_s)]


def load_stages(loads: Iterable[tuple[float, float]]) -> int:
    """Return the length of the longest sequence of loads that do not overlap in time."""
    stages, last_end = 0, -math.inf
    for start, end in sorted(loads, key=lambda load: load[1]):
        if start >= last_end:
            stages, last_end = stages + 1, end
    return stages


def time_start(command: Sequence[str], model: str, stop: Callable[[], None] | None = None) -> Start:
    """Run the script with a command until its first step, and then call ``stop`` for its job.

    Raises:
        CommandError: the script has ended early or is too slow.
    """
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        project, log, address = directory / "project", directory / "log", str(directory / "events")
        project.mkdir()
        shutil.copy(SCRIPT, project)
        events = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        events.bind(address)
        events.settimeout(POLL_S)
        process = subprocess.Popen(  # noqa: S603 - our own script
            [*command, SCRIPT.name, address, model],
            cwd=project,
            env=clean_environment() | ONE_THREAD,
            stdin=subprocess.DEVNULL,
            stdout=stack.enter_context(log.open("wb")),
            stderr=subprocess.STDOUT,
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        if stop is not None:
            stack.callback(stop)
        with events:
            return _follow(process, events, log)


def _follow(process: subprocess.Popen[bytes], events: socket.socket, log: Path) -> Start:
    start, started_s, loading_s = Start(), time.monotonic(), dict[str, float]()
    while not start.step_s:
        elapsed_s, output = time.monotonic() - started_s, log.read_text(errors="replace")
        if process.poll() is not None or elapsed_s > TIMEOUT_S:
            raise CommandError(f"the script took no step in {elapsed_s:.0f} s:\n{output}")
        if not start.job_s and JOB_LINE in output:
            start.job_s = elapsed_s
        with contextlib.suppress(TimeoutError):
            event, pid, now_s = events.recv(256).decode().split()
            at_s = float(now_s) - started_s
            if event == "loading":
                loading_s[pid] = at_s
            elif event == "loaded":
                start.loads.append((loading_s[pid], at_s))
            elif event == "pass":
                start.passes += not start.job_s
            else:
                start.step_s = at_s
    return start


def measure(model: str, turns: int, slot: int) -> dict[str, list[Start]]:
    """Warm the caches, and then alternate between the commands."""
    for kind in ElementKind:
        load_worker_kernels(kind)
    time_start([sys.executable], model)
    offline = {"HF_HUB_OFFLINE": "1"}  # the machines reach only each other
    prefix = ["env", *map("=".join, offline.items())]
    with Bed(TOPOLOGY, slot=slot) as bed, BedCluster(bed, encrypts=True) as cluster:
        for daemon in cluster.daemons:
            daemon.environment |= ONE_THREAD | offline
        cluster.form(LINKS_S)

        def stop() -> None:
            for job in cluster.answer(0, "status")["jobs"][-1:]:
                cluster.command(0, "stop", job["id"], timeout_s=TIMEOUT_S)

        commands = {
            "python": ([sys.executable], None),
            "greedw run": (cluster.command_line(0, "run"), stop),
            "greedw run --fastest": (cluster.command_line(0, "run", "--fastest"), stop),
        }
        starts: dict[str, list[Start]] = {name: [] for name in commands}
        for _ in range(turns):
            for name, (command, end) in commands.items():
                starts[name].append(time_start([*prefix, *command], model, end))
    return starts


def main() -> int:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--turns", type=int, default=1)
    parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2")
    parser.add_argument("--slot", type=int, default=0, help="allows several networks on one host")
    options = parser.parse_args()
    try:
        starts = measure(options.model, options.turns, options.slot)
    except (BedError, CommandError, DaemonError) as error:
        return failed(error)
    goal_s = RATIO_GOAL * median(start.step_s for start in starts["python"]) + ALLOWANCE_S
    rows, is_missed = list[list[str]](), False
    for name, runs in starts.items():
        stages, steps_s = max(load_stages(run.loads) for run in runs), [run.step_s for run in runs]
        phases = (spread(each, "s", 1) for each in zip(*(r.phases_s for r in runs), strict=True))
        extra = f"{goal_s:.1f} s", spread((run.passes for run in runs), digits=0)
        goal, passes = ("-", "-") if name == "python" else extra
        rows.append([f"`{name}`", spread(steps_s, "s", 1), goal, str(stages), *phases, passes])
        is_missed |= stages > STAGES_GOAL or median(steps_s) > goal_s
    phase_names = "user's load", "members' loads", "preparation", "step"
    head = "command", "first step", "goal", "load stages", *phase_names, "extra passes"
    sys.stdout.write(table(head, rows))
    return int(is_missed)


if __name__ == "__main__":
    sys.exit(main())
