"""Compare the time to the same held-out loss: one machine, greedw and other data parallelism.

    python benchmarks/time_to_loss.py --output results.json --peer-python PYTHON
    python benchmarks/time_to_loss.py --workloads lm --networks home --contenders fastest,ddp

Needs root and iproute2, and for ``diloco`` a ``--peer-python`` with torchft. Four machines have the
speeds 2:2:1:1. On ``home``, each has 20 Mbit/s up and 100 down, and 20 ms of one-way delay separate
two pairs of them. Every contender gets the same learning rate search on the first seed. Times
exclude the start-up, and only greedw's include evaluations. ``ideal`` is three times the batch on a
free network.

Each measurement is written to ``--output`` immediately, and a later run with the same file takes
only the missing ones. After a change to greedw, add ``--repeat greedw,fastest``.
"""

import argparse
import math
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median
from typing import Final

from contest.contenders import Contest
from contest.machines import UNLIMITED, Machines
from contest.results import NotMeasuredError, Results
from greedw_p2p.errors import DaemonError
from loss_workloads import WORKLOADS
from network.bed import prepare_process
from network.cluster import CommandError
from network.commands import BedError, check_requirements
from network.parallel import run_tasks
from network.peers import PeerError
from network.programs import print_progress
from report import failed, output_path, spread, table

TITLES: Final = {
    "alone": "one machine alone",
    "ideal": "free network",
    "greedw": "greedw",
    "fastest": "greedw --fastest",
    "ddp": "DDP",
    "powersgd": "DDP with PowerSGD",
    "diloco": "torchft DiLoCo",
}
ROUND_TITLES: Final = ("greedw --fastest", "steps per round", "predicted round", "measured round")
GROUPS: Final = (
    ("greedw", "fastest"),
    ("alone", "ideal", "ddp", "powersgd", "diloco"),
)
"""Contenders that share their processes. The group with the longest runs starts first."""

NETWORKS: Final = ("home", "gigabit")
COUNTING_JOBS: Final = 2
"""Number of concurrent tasks while steps are counted at full speed."""


def measure(
    options: argparse.Namespace, workload: str, network: str, contenders: Sequence[str], slot: int
) -> None:
    """Take the missing measurements of some contenders; exit with 1 on a failure."""
    try:
        with Machines(workload, network, slot, options.peer_python) as machines:
            contest = Contest(machines, options.results, options.seeds)
            for contender in contenders:
                if network == UNLIMITED:
                    contest.count_steps(contender)
                else:
                    contest.seconds(contender)
    except (BedError, DaemonError, CommandError, PeerError, subprocess.TimeoutExpired) as error:
        sys.exit(failed(error))


def measure_all(options: argparse.Namespace) -> list[str]:
    """Count steps, then measure times. Return the names of the tasks that failed."""
    counting = {
        f"{name}: steps": partial(measure, options, name, UNLIMITED, options.contenders)
        for name in options.workloads
    }
    if failures := run_tasks(counting, min(options.jobs, COUNTING_JOBS)):
        return failures
    timing: dict[str, Callable[[int], None]] = {}
    for group, name, network in product(GROUPS, options.workloads, options.networks):
        if chosen := [each for each in group if each in options.contenders]:
            task = partial(measure, options, name, network, chosen)
            timing[f"{name}, {network}: {', '.join(chosen)}"] = task
    started_s, before_s = time.monotonic(), busy_s()
    failures = run_tasks(timing, options.jobs)
    seconds = time.monotonic() - started_s
    cores = (busy_s() - before_s) / seconds
    print_progress(f"timing took {seconds / 60:.0f} min, with {cores:.1f} cores busy on this host")
    return failures


def busy_s() -> float:
    """Return the CPU time that all processes of this host have used."""
    user, nice, system, _, _, *interrupts = Path("/proc/stat").read_bytes().split()[1:8]
    return sum(map(int, (user, nice, system, *interrupts))) / os.sysconf("SC_CLK_TCK")


def row(contest: Contest, contenders: Sequence[str]) -> list[str]:
    """Return the time of ``alone`` in seconds, and the other times relative to its median."""
    cells = [f"{contest.workload}, {contest.machines.network}"]
    for contender in contenders:
        try:
            seconds, alone_s = contest.seconds(contender), median(contest.seconds("alone"))
        except NotMeasuredError:
            cells.append("not measured")
            continue
        relative = [each / alone_s for each in seconds]
        cell = spread(seconds, "s", 0) if contender == "alone" else spread(relative)
        cells.append(cell.replace("inf", "missed").replace(" (missed to missed)", ""))
    return cells


def rounds_row(contest: Contest) -> list[str]:
    """Return the size of the rounds with ``--fastest``, and their predicted and measured time."""
    name = f"{contest.workload}, {contest.machines.network}"
    try:
        runs = contest.runs("fastest")
    except NotMeasuredError:
        return [name, *["not measured"] * (len(ROUND_TITLES) - 1)]
    batch = WORKLOADS[contest.workload].batch
    return [
        name,
        spread((run["round_samples"] / batch for run in runs), digits=0),
        spread((run["predicted_round_s"] or math.nan for run in runs), "s"),
        spread((run["round_s"] for run in runs), "s"),
    ]


def print_tables(options: argparse.Namespace) -> None:
    """Print the stored results."""
    stored = replace(options.results, is_read_only=True)
    contests = [
        Contest(Machines(name, network, 0, options.peer_python), stored, options.seeds)
        for name, network in product(options.workloads, options.networks)
    ]
    head = ["workload", *(TITLES[name] for name in options.contenders)]
    sys.stdout.write(table(head, (row(contest, options.contenders) for contest in contests)))
    if "fastest" in options.contenders:
        sys.stdout.write("\n" + table(ROUND_TITLES, map(rounds_row, contests)))


def names(known: Collection[str]) -> Callable[[str], list[str]]:
    """Return a parser for a comma-separated subset of ``known``."""

    def parse_names(text: str) -> list[str]:
        if unknown := [name for name in text.split(",") if name not in known]:
            raise argparse.ArgumentTypeError(f"unknown: {unknown[0]}; use {', '.join(known)}")
        return text.split(",")

    return parse_names


def integers(text: str) -> list[int]:
    """Parse comma-separated integers."""
    return [int(word) for word in text.split(",")]


def parse() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    workloads = "finetune,lm,lm-small-batch,cnn"
    parser.add_argument("--workloads", type=names(WORKLOADS), default=workloads)
    parser.add_argument("--networks", type=names(NETWORKS), default=NETWORKS)
    parser.add_argument("--contenders", type=names(TITLES), default=list(TITLES))
    parser.add_argument("--seeds", type=integers, default="1,2,3")
    parser.add_argument(
        "--jobs", type=int, default=1, help="networks at a time; allow two cores for each"
    )
    parser.add_argument("--peer-python", default=sys.executable, metavar="PYTHON")
    parser.add_argument("--output", type=output_path, help="JSON file for all measurements")
    parser.add_argument(
        "--repeat", metavar="WORD,...", help="discard measurements whose names contain a word"
    )
    options = parser.parse_args()
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    options.contenders = [name for name in TITLES if name in {"alone", *options.contenders}]
    return options


def main() -> int:
    """Run the benchmark and print the table."""
    options = parse()
    prepare_process()
    try:
        check_requirements()
    except BedError as error:
        return failed(error)
    if "finetune" in options.workloads:
        program = WORKLOADS["finetune"].load()
        program.data(), program.model()  # download the tokenizer and the weights
    os.environ["HF_HUB_OFFLINE"] = "1"  # the emulated machines have no route to the internet
    with tempfile.TemporaryDirectory() as scratch:
        options.results = Results(options.output or Path(scratch) / "results.json")
        options.results.discard(options.repeat.split(",") if options.repeat else ())
        failures = measure_all(options)
        print_tables(options)
    sys.stderr.writelines(f"failed: {name}\n" for name in failures)
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
