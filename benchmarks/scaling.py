"""Measure how the costs grow with ten times the input, and the planner's time for large clusters.

    python benchmarks/scaling.py

Needs iproute2. All times are CPU times, but those of the daemons include their periodic work, so a
busy host raises them. The exit code is 1 if ten times the input costs over twelve times as much.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
import tracemalloc
from collections.abc import Callable, Iterator, Sequence
from contextlib import chdir
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

import numpy as np
import psutil
from msgspec.structs import replace

from greedw_cli.scripts.command.whole.command_code import find_uv_code
from greedw_cli.scripts.command.whole.commands import interpret
from greedw_cli.scripts.command.whole.packing import PackedRun, WholeRunOptions
from greedw_cli.scripts.user_command import UserCommand
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.whole_run_calls import ChooseHosts, StopWholeRuns, SubmitWholeRun
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.whole_runs.directories import read_host_queue, read_sent_run
from greedw_p2p.cluster.whole_runs.records import HostPhase
from greedw_p2p.compute.shipping.ignore_rules import IGNORE_FILE, IgnoredPaths
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.data.graphs.graph import summarize_graph
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import Incarnation, JobId
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.plan.fold import next_view
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.plan.view import RoundReport, View, ViewDelta, Workload
from greedw_p2p.sizes import format_size
from report import failed, table
from support import node_cell, view_of

FACTOR: Final = 10
GROWTH_MAX: Final = 12
RUNS: Final = 99
"""Ten times as many still fit into a host's queue, behind the run that has its device."""

MEMBERS: Final = 8, 80, MEMBERS_MAX
GRADIENT_BYTES: Final = 100 * 10**6
SAMPLES_PER_MEMBER: Final = 32
ROUNDS: Final = 5
REPEATS: Final = 3
TIMEOUT_S: Final = 600

DAEMON_VARIABLES: Final = {"GREEDW_PROGRAMS": "members"}
NO_REPEATED_PROBES: Final = """
from greedw_p2p.links import probe
probe.REPROBE_AFTER_US = probe.BAD_REPROBE_AFTER_US = 10**12
probe.STALE_AFTER_US = probe.CHECK_AFTER_US = 10**12
"""
"""One probe of a link sends more bytes than a hundred submissions."""


class Cost(NamedTuple):
    """The resources for one input. Work that sends nothing has no ``sent_bytes``."""

    cpu_s: float
    memory_bytes: int
    sent_bytes: int = 0

    def since(self, earlier: "Cost") -> "Cost":
        """Return the increase of counters."""
        return Cost(
            self.cpu_s - earlier.cpu_s,
            self.memory_bytes - earlier.memory_bytes,
            self.sent_bytes - earlier.sent_bytes,
        )


# -- whole runs ------------------------------------------------------------------------------------


def detached(words: Sequence[str], earlier: tuple[JobId, ...] = ()) -> WholeRunOptions:
    """Return the options of ``greedw run --on desk --detach``."""
    return WholeRunOptions(
        "desk", (), (), (), 0, is_detached=True, typed=words, earlier=earlier, inherits=True
    )


class Queue:
    """Three daemons, of which the desk runs a command of the laptop that does not end."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._desk, self._laptop = cluster.daemons["desk"], cluster.daemons["laptop"]
        self._project = cluster.directory / "project"
        self._project.mkdir()
        (self._project / "train.py").write_text("import time\ntime.sleep(7200)\n")
        self._run_command()
        self._wait(lambda: bool(self._runs(HostPhase.RUNNING)))

    def add(self, count: int) -> Cost:
        """Submit a sweep with the calls of ``greedw run``, but without a process for each run."""
        client = ControlClient(self._laptop.state_dir, TIMEOUT_S)
        runs = self._runs(HostPhase.RUNNING)
        first = read_sent_run(self._laptop.state_dir, runs[0])
        assert first is not None, "the run is stored"
        with chdir(self._project):
            command, code = interpret(["train.py"], sys.executable, self._project, ())
            before = self._quiet_counters()
            for seed in range(count):
                choice = client.send(ChooseHosts("desk", ())).choice
                options = detached(["train.py", f"--seed={seed}"], earlier=runs)
                stored = PackedRun(command, code, os.getcwd(), options).upload_command(client)
                submission = replace(first.order.submission, command=stored)
                run = client.send(SubmitWholeRun("train", submission, choice)).run
                assert run is not None, "the daemon has stored the run"
                runs += (run,)
        self._wait(lambda: len(self._runs(HostPhase.QUEUED)) == count)
        return self._counters().since(before)

    def add_command(self) -> Cost:
        """Return the least CPU time of one further ``greedw run --detach``, with its daemons."""
        times: list[float] = []
        for _ in range(REPEATS):
            before, own_s = self._counters(), sum(os.times()[2:4])
            self._run_command()
            own_s = sum(os.times()[2:4]) - own_s
            times.append(own_s + self._counters().since(before).cpu_s)
        return Cost(min(times), 0)

    def end(self) -> Cost:
        """Stop the waiting runs, and list all runs."""
        before = self._quiet_counters()
        self._laptop.send(StopWholeRuns(self._runs(HostPhase.QUEUED)), TIMEOUT_S)
        self._wait(lambda: len(self._runs(*HostPhase)) == 1)
        self._laptop.status()
        return self._counters().since(before)

    def close(self) -> None:
        """End the running command, which would outlive its daemon."""
        self._laptop.send(StopWholeRuns(self._runs(*HostPhase)), TIMEOUT_S)
        self._wait(lambda: not self._runs(*HostPhase))

    def _run_command(self) -> None:
        greedw = sys.executable, "-m", "greedw_cli", "--state-dir", str(self._laptop.state_dir)
        command = *greedw, "run", "--on", "desk", "--detach", "train.py"
        done = subprocess.run(  # noqa: S603 - our own command
            command, cwd=self._project, capture_output=True, text=True, check=False
        )
        if done.returncode:
            raise DaemonError(f"the submission has failed: {done.stderr}")

    def _runs(self, *phases: HostPhase) -> tuple[JobId, ...]:
        """Read the host's record, because a status request would add to the daemons' costs."""
        attempts = read_host_queue(self._desk.state_dir).attempts
        return tuple(one.id.run for one in attempts if one.phase in phases)

    def _wait(self, condition: Callable[[], bool]) -> None:
        self._cluster.wait_for(condition, TIMEOUT_S, "the host's queue")

    def _quiet_counters(self) -> Cost:
        """Wait until the daemons have measured their links."""
        for _ in range(TIMEOUT_S):
            before = self._counters()
            time.sleep(2)
            if (after := self._counters()).since(before).sent_bytes < 50_000:
                return after
        raise DaemonError("the daemons do not become idle")

    def _counters(self) -> Cost:
        daemons = [psutil.Process(one.pid) for one in self._cluster.daemons.values()]
        sockets = subprocess.check_output(["ss", "-tnipHO"], text=True).splitlines()  # noqa: S607
        own = [line for line in sockets if any(f"pid={one.pid}," in line for one in daemons)]
        return Cost(
            sum(sum(one.cpu_times()[:2]) for one in daemons),
            sum(one.memory_info().rss for one in daemons),
            sum(map(int, re.findall(r"bytes_sent:(\d+)", "".join(own)))),
        )


def run_costs(count: int) -> tuple[Cost, Cost, Cost]:
    """Return the costs of queueing and of ending runs, and that of a command behind them."""
    names = ["desk", "laptop", "shed"]
    with (
        tempfile.TemporaryDirectory() as hooks,
        LocalCluster(names, environment={**DAEMON_VARIABLES, "PYTHONPATH": hooks}) as cluster,
    ):
        Path(hooks, "sitecustomize.py").write_text(NO_REPEATED_PROBES, encoding="utf-8")
        cluster.start()
        cluster.form()
        queue = Queue(cluster)
        try:
            queued, command, ended = queue.add(count), queue.add_command(), queue.end()
        finally:
            queue.close()
    # Ended runs reuse the memory that they had in the queue.
    return queued, ended._replace(memory_bytes=queued.memory_bytes + ended.memory_bytes), command


# -- files and arguments ---------------------------------------------------------------------------


def file_arguments(count: int) -> Callable[[], object]:
    """Create files, and return the packing of a command that names them all."""
    names = [f"sample-{number}.bin" for number in range(count)]
    for name in names:
        Path(name).touch()
    return packing(names)


def long_argument(chars: int) -> Callable[[], object]:
    """Return the packing of a command with one long argument."""
    return packing(["x" * chars])


def packing(arguments: Sequence[str]) -> Callable[[], object]:
    """Return the search of a command for its code, paths and credentials."""
    Path("train.py").touch()
    words = "train.py", *arguments
    command, options = UserCommand(words, words), detached(words)
    return lambda: PackedRun(command, find_uv_code(["uv", *words], {}), os.getcwd(), options).line


def ignore_lines(count: int) -> Callable[[], object]:
    """Create an ignore file, and return its use on ten paths for each line."""
    forms = "data/{}.png", "run{}/", "*.x{}", "cache-{}-*"
    Path(IGNORE_FILE).write_text("\n".join(forms[n % 4].format(n) for n in range(count)))
    paths = [os.path.abspath(f"data/{number}.png") for number in range(10 * count)]
    return lambda: sum(map(IgnoredPaths([os.getcwd()]).__contains__, paths))


def edges(count: int) -> Callable[[], object]:
    """Create a random graph with 16 edges per node, and return its loading."""
    ids = np.random.default_rng(0).integers(10**6, 10**6 + count // 16, 2 * count)
    Path("edges").write_text("%d %d\n" * count % tuple(ids.tolist()))
    return lambda: summarize_graph("edges")


def cost_of(prepare: Callable[[int], Callable[[], object]], count: int) -> Cost:
    """Return the least CPU time of some work in a new directory, and its peak allocation."""
    with tempfile.TemporaryDirectory() as directory, chdir(directory):
        work = prepare(count)
        cpu_s = min(timed(work) for _ in range(REPEATS))
        tracemalloc.start()
        work()
        _, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    return Cost(cpu_s, peak_bytes)


def timed(work: Callable[[], object]) -> float:
    """Return the CPU time of some work."""
    started_s = time.process_time()
    work()
    return time.process_time() - started_s


INPUTS: Final = (
    ("arguments that name files", file_arguments, 500),
    ("characters of one argument", long_argument, 13_000),
    ("ignore lines, each with 10 files", ignore_lines, 300),
    ("edges", edges, 200_000),
)


# -- the planner -----------------------------------------------------------------------------------


class Planning:
    """The work of each member for a job on unequal machines, whose links are all measured."""

    def __init__(self, members: int) -> None:
        self._rng = Random(members)  # noqa: S311 - reproducible machines
        rates = [self._rng.choice((50, 100, 200, 1000)) for _ in range(members)]
        self._view: View = view_of([(rate, rate) for rate in rates], traffic=Workload())
        nodes, address = self._view.members, Address("127.0.0.1", 1)
        self._config = Config(tuple(Member(n, Incarnation(1), n[-4:], address) for n in nodes))
        self._units = SAMPLES_PER_MEMBER * members
        self._workload = Workload(GRADIENT_BYTES, solo_units=self._units, standby_units=self._units)
        self._sample_us = {node: self._rng.choice((10**5, 2 * 10**5, 10**6)) for node in nodes}
        self._changes = 0

    def round(self, *, changes_link: bool = False) -> None:
        """Apply a round's reports, and plan the next round."""
        times = ((n, int(us * self._rng.uniform(0.97, 1.03))) for n, us in self._sample_us.items())
        reports = tuple(
            RoundReport(node, SAMPLES_PER_MEMBER, SAMPLES_PER_MEMBER * us, 0, 0, 0, 0)
            for node, us in times
        )
        self._changes += changes_link
        cell = replace(node_cell(self._changes, 20, 20), version=2)
        delta = ViewDelta((cell,) * changes_link, reports)
        self._view = next_view(self._view, self._config, delta, self._workload)
        make_plan(self._view, self._view.active_nodes, self._units, GRADIENT_BYTES)


def planner_row(members: int) -> list[str]:
    """Return the times of a job's first plan, and the longest of its later ones."""
    planning = Planning(members)
    first_s = timed(planning.round)
    round_s = max(timed(planning.round) for _ in range(ROUNDS))
    change_s = max(timed(lambda: planning.round(changes_link=True)) for _ in range(REPEATS))
    return [str(members), *(f"{1000 * one:,.0f} ms" for one in (first_s, round_s, change_s))]


# -- the tables ------------------------------------------------------------------------------------


def cells(small: Cost, large: Cost) -> Iterator[str]:
    """Yield both values of each resource, and their ratio."""
    yield f"{small.cpu_s:.3g} s, {large.cpu_s:.3g} s: {large.cpu_s / small.cpu_s:.1f}"
    for one, other in (
        (small.memory_bytes, large.memory_bytes),
        (small.sent_bytes, large.sent_bytes),
    ):
        yield f"{format_size(one)}, {format_size(other)}: {other / one:.1f}" if one else ""


def main() -> int:
    """Print both tables."""
    argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    ).parse_args()
    try:
        few, many = run_costs(RUNS), run_costs(FACTOR * RUNS)
    except DaemonError as error:
        return failed(error)
    rows = [("queued runs", RUNS, few[0], many[0]), ("ended runs", RUNS, few[1], many[1])]
    rows.append(("queued runs before one command", RUNS, few[2], many[2]))
    for name, prepare, count in INPUTS:
        rows.append((name, count, cost_of(prepare, count), cost_of(prepare, FACTOR * count)))
    head = "input", "CPU time", "memory", "bytes sent"
    texts = ([f"{n:,} and {FACTOR * n:,} {name}", *cells(*pair)] for name, n, *pair in rows)
    sys.stdout.write(table(head, texts) + "\n")
    planner_row(MEMBERS[1] // 2)  # loads the compiled loops
    head = "members", "first plan", "later round", "round with a changed link"
    sys.stdout.write(table(head, map(planner_row, MEMBERS)))
    pairs = (pair for _, _, small, large in rows for pair in zip(small, large, strict=True))
    return int(any(other > GROWTH_MAX * one for one, other in pairs))


if __name__ == "__main__":
    sys.exit(main())
