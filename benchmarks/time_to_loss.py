"""Compare the time to the same held-out loss: one machine, greedw and PyTorch's data parallelism.

    python benchmarks/time_to_loss.py lm cnn finetune --network home
    python benchmarks/time_to_loss.py lm --network gigabit --cores 0.5 --quota

Needs root and iproute2. Four machines have the speeds 2:2:1:1. On ``home``, each has 20 Mbit/s up
and 100 down, and 20 ms of one-way delay separate two pairs of them. Every contender gets the same
learning rate search on the first seed. Times exclude the start-up; only greedw's include the
evaluations. ``ideal`` is three times the batch on a free network: its steps are counted on one
machine, and multiplied by the step time of ``alone``.
"""

import argparse
import json
import math
import shlex
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, Final

import loss_workloads
from greedw_cli.measuring.bench_train import machine_info
from greedw_p2p.errors import DaemonError
from loss_workloads import EVALUATIONS, WARMUP_STEPS, WORKLOADS
from network import peers
from network.bed import Bed, prepare_process
from network.cluster import BedCluster, CommandError
from network.commands import BedError, check_requirements
from network.programs import print_progress
from network.topology import QUEUE_MS, Node, Topology
from report import output_path, spread, table
from support import ENDED

SPEEDS: Final = (1.0, 1.0, 0.5, 0.5)
SITES: Final = ("east", "west", "east", "west")
NETWORKS: Final = {"home": (20.0, 100.0, 0.020), "gigabit": (1000.0, 1000.0, 0.0)}
"""Uplink and downlink in Mbit/s, and the one-way delay between the sites in seconds."""

CONTENDERS: Final = ("alone", "ideal", "greedw", "greedw-local", "greedw-run", "ddp", "powersgd")
LOCAL_OPTIONS: Final = "--local-steps auto --reduction int8 --warmup-rounds 2 --evaluate-rounds 2"
STEPS_MAX: Final = 3
"""A run is abandoned after this multiple of the workload's steps."""

LINKS_S: Final = 40.0
START_S: Final = 300.0
RUN_S: Final = 1500.0
POLL_S: Final = 0.25

Curve = Sequence[tuple[float, float]]
"""The time and the held-out loss of each evaluation."""


def time_to(curve: Curve, target: float) -> float:
    """Return the interpolated time at which the loss first reaches ``target``, or infinity."""
    if curve and curve[0][1] <= target:
        return curve[0][0]
    for (before_s, before), (after_s, after) in pairwise(curve):
        if after <= target:
            return after_s - (after_s - before_s) * (target - after) / (before - after)
    return math.inf


@dataclass(slots=True)
class Contest:
    """One workload on one network. Each method returns the seconds to the target loss."""

    name: str
    bed: Bed
    slowdowns: Sequence[float]
    options: argparse.Namespace
    step_s: float = math.nan
    """The step time of the newest run of ``alone``."""

    def pytorch(self, method: str, rate: float, seed: int) -> float:
        """Train without greedw."""
        workload = WORKLOADS[self.name]
        batches = [round(workload.batch * speed) for speed in SPEEDS]
        order = {"workload": self.name, "method": method, "rate": rate, "seed": seed}
        order |= {"steps": STEPS_MAX * workload.steps, "slowdowns": self.slowdowns}
        order |= {"batches": batches[:1] if method == "alone" else batches}
        if method == "ideal":
            order |= {"method": "alone", "batches": [sum(batches)], "slowdowns": [1]}
        python, words = self.options.peer_python, [json.dumps(order)]
        found = peers.run_torch(self.bed, python, "to_loss", words, RUN_S)["evaluations"]
        if method == "alone":
            self.step_s = found[-1][1] / (found[-1][0] - 1)
        if method == "ideal":
            found = [(step, (step - 1) * self.step_s, loss) for step, _, loss in found]
        return time_to([(seconds, loss) for _, seconds, loss in found], workload.target)

    def greedw(self, cluster: BedCluster, more: Sequence[str], rate: float, seed: int) -> float:
        """Train the workload's program with ``greedw train`` and the options ``more``."""
        workload, daemon = WORKLOADS[self.name], cluster.daemons[0]
        flags = {
            "--batch": workload.batch,
            "--optimizer": "adamw",
            "--lr": rate,
            "--steps": STEPS_MAX * workload.steps,
            "--warmup-rounds": WARMUP_STEPS,
            "--evaluate-rounds": workload.steps // EVALUATIONS,
            "--seed": seed,
        }
        words = [word for name, value in flags.items() for word in (name, str(value))]
        command = ["train", str(workload.path), *words, *more, "--detach"]
        job = cluster.command(0, *command, timeout_s=START_S).split()[-1]
        deadline_s = time.monotonic() + RUN_S
        while True:
            newest = daemon.newest_job() or {}
            has_ended = newest.get("id") == job and newest["state"] in ENDED
            seconds = time_to(
                _curve(daemon.state_dir / "metrics" / f"{job}.jsonl"), workload.target
            )
            if has_ended:
                return seconds
            if math.isfinite(seconds) or time.monotonic() > deadline_s:
                daemon.call("stop", timeout_s=START_S, job=job)
                return seconds
            time.sleep(POLL_S)

    def script(self, cluster: BedCluster, rate: float, seed: int) -> float:
        """Train the workload as a script, with ``greedw run``."""
        command = ["run", *shlex.split(self.options.run_options), loss_workloads.__file__]
        command += [self.name, "--lr", str(rate), "--seed", str(seed)]
        output = cluster.command(0, *command, timeout_s=RUN_S)
        first, *lines = (json.loads(line) for line in output.splitlines() if line.startswith("{"))
        curve = [(line["time"] - first["time"], line["loss"]) for line in lines]
        return time_to(curve, WORKLOADS[self.name].target)


def _curve(metrics_log: Path) -> Curve:
    """Return a job's evaluations, timed from the estimated start of its first round."""
    text = metrics_log.read_text(encoding="utf-8") if metrics_log.exists() else ""
    lines = [json.loads(line) for line in text.split("\n")[:-1]]
    ends_s = [line["time"] for line in lines if line["event"] == "round"]
    if len(ends_s) < 2:
        return []
    start_s = ends_s[0] - median(after - before for before, after in pairwise(ends_s))
    evaluations = (line for line in lines if line["event"] == "evaluation")
    return [(line["time"] - start_s, line["loss"] or math.inf) for line in evaluations]


def search(run: Callable[[float, int], float], rate: float, seeds: Sequence[int]) -> dict[str, Any]:
    """Double or halve the rate until both neighbors are slower, then run the other seeds."""
    seconds: dict[float, float] = {}
    while untried := [each for each in (rate, rate / 2, rate * 2) if each not in seconds]:
        seconds[untried[0]] = run(untried[0], seeds[0])
        print_progress(f"rate {untried[0]:g}: {seconds[untried[0]]:.1f} s")
        rate = min(seconds, key=seconds.__getitem__)
    return {"rate": rate, "seconds": [seconds[rate], *(run(rate, seed) for seed in seeds[1:])]}


def measure(name: str, options: argparse.Namespace) -> dict[str, dict[str, Any]]:
    """Return each contender's best learning rate and its times on one workload."""
    up_mbit, down_mbit, delay_s = NETWORKS[options.network]
    cores = [options.cores * speed for speed in SPEEDS]
    nodes = tuple(
        Node(up_mbit, down_mbit, each if options.quota else 0, site if delay_s else "")
        for each, site in zip(cores, SITES, strict=True)
    )
    slowdowns = [1.0 if options.quota else 1 / each for each in cores]
    seeds, rate = [int(seed) for seed in options.seeds.split(",")], WORKLOADS[name].learning_rate
    chosen, found = {"alone", *options.contenders.split(",")}, {}

    def enter(runs: dict[str, Callable[[float, int], float]]) -> None:
        for contender in filter(chosen.__contains__, runs):
            print_progress(f"{name}: {contender}")
            found[contender] = search(runs[contender], rate, seeds)

    with Bed(Topology(options.network, "", nodes, {}, QUEUE_MS, "reno"), delay_s=delay_s) as bed:
        contest = Contest(name, bed, slowdowns, options)
        enter({m: partial(contest.pytorch, m) for m in ("alone", "ideal", "ddp", "powersgd")})
        with BedCluster(
            bed, encrypts=True, slowdowns=() if options.quota else slowdowns
        ) as cluster:
            cluster.form(LINKS_S)
            local = shlex.split(options.local_options)
            enter(
                {
                    "greedw": partial(contest.greedw, cluster, []),
                    "greedw-local": partial(contest.greedw, cluster, local),
                    "greedw-run": partial(contest.script, cluster),
                }
            )
    return found


def parse() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("workloads", nargs="+", choices=WORKLOADS)
    parser.add_argument("--network", choices=NETWORKS, default="home")
    parser.add_argument("--contenders", default=",".join(CONTENDERS))
    parser.add_argument("--seeds", default="1,2,3")
    parser.add_argument("--cores", type=float, default=0.0625, help="speed of the fastest machine")
    parser.add_argument("--quota", action="store_true", help="limit speeds by CPU quota, not sleep")
    parser.add_argument("--local-options", default=LOCAL_OPTIONS, help="options of greedw-local")
    parser.add_argument("--run-options", default="", help="options of greedw run")
    parser.add_argument("--peer-python", default=sys.executable, metavar="PYTHON")
    parser.add_argument("--output", type=output_path, help="JSON file for all results")
    options = parser.parse_args()
    if unknown := sorted(set(options.contenders.split(",")) - set(CONTENDERS)):
        parser.error(f"unknown contenders: {', '.join(unknown)}; use {', '.join(CONTENDERS)}")
    return options


def main() -> int:
    """Run the benchmark and print the table."""
    options = parse()
    prepare_process()
    try:
        check_requirements()
        found = {name: measure(name, options) for name in options.workloads}
    except (BedError, DaemonError, CommandError, peers.PeerError) as error:
        sys.stderr.write(f"time_to_loss: {error}\n")
        return 1
    rows = [
        [
            f"{name}, {contender}",
            f"{result['rate']:g}",
            spread(result["seconds"], "s", 0),
            f"{median(result['seconds']) / median(results['alone']['seconds']):.2f}",
        ]
        for name, results in found.items()
        for contender, result in results.items()
    ]
    sys.stdout.write(table(["workload", "learning rate", "time", "relative to alone"], rows))
    if options.output:
        whole = {"machine": machine_info(), "network": options.network, "workloads": found}
        options.output.write_text(json.dumps(whole, indent=1), encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
