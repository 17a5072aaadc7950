"""Measure how quickly plans adapt when the bandwidth changes during a job.

    python benchmarks/changes.py
    python benchmarks/changes.py node --bytes 6.65MB --output changes

Needs root and iproute2. Each scenario has its own cluster, and starts with 60 rounds on a stable
network:

- node: on homogeneous8, the node with the most neighbors in the plan drops from 200 to 20 Mbit/s
  and returns.
- cut: on two_sites8, the bandwidth between the sites is halved and restored.

Prints each round's time and plan, the reason for each plan change, and a final table. Writes
OUTPUT.json.
"""

import argparse
import sys
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec

from greedw_cli.measuring.bench_train import machine_info
from greedw_p2p.errors import DaemonError
from network import results
from network.adaptation import (
    FLAPS_MAX,
    QUIET_ROUNDS,
    RECOVERY_ROUNDS_MAX,
    Adaptation,
    evaluate_change,
    plan_changes,
)
from network.bed import Bed, check_requirements, prepare_process
from network.cluster import BedCluster, CommandError
from network.rounds import BackgroundJob, PlanChangeFeed, Round
from network.topology import TopologyError, bound, load
from report import failed, output_path, spread, table

LINKS_S: Final = 60.0
SETTLE_ROUNDS: Final = 15
"""Warm-up rounds in which a new job measures its network."""

WATCHED_ROUNDS: Final = 15
"""Rounds after each change."""

START_S: Final = 120.0
ROUND_S: Final = 5.0
BOUNDS: Final = 8.0
HEAD: Final = ("change", "detected after", "recovered after", "plan changes", "round")
GOALS: Final = (
    f"Goals: recovery within {RECOVERY_ROUNDS_MAX} rounds, and at most {FLAPS_MAX} plan changes "
    "on a"
    " stable network."
)


@dataclass(frozen=True)
class Change:
    """One change of the network."""

    what: str
    make: Callable[[Bed, int], None]
    """Applies the change, given the number of the busiest node in the stable plan."""


def _set_node(mbit: float) -> Callable[[Bed, int], None]:
    return lambda bed, number: bed.set_node(number, up_mbit=mbit, down_mbit=mbit)


def _set_cut(mbit: float) -> Callable[[Bed, int], None]:
    return lambda bed, _: bed.set_cut("a", "b", mbit)


def busiest(topology: Mapping[str, Any]) -> str:
    """Return the name of the node with the most neighbors, whose slowdown needs a new plan."""
    edges = [*topology["edges"], *topology["down_edges"]]
    ends = Counter(str(edge[end]) for edge in edges for end in ("node", "parent"))
    return min(ends, key=lambda name: (-ends[name], name))


SCENARIOS: Final = {
    "node": (
        "homogeneous8",
        (
            Change("the busiest node drops from 200 to 20 Mbit/s", _set_node(20)),
            Change("the node returns to 200 Mbit/s", _set_node(200)),
        ),
    ),
    "cut": (
        "two_sites8",
        (
            Change("the link between the sites drops from 60 to 30 Mbit/s", _set_cut(30)),
            Change("the link returns to 60 Mbit/s", _set_cut(60)),
        ),
    ),
}


class ScenarioResult(msgspec.Struct, frozen=True):
    """Results of one scenario: the stable rounds and the outcome of each change."""

    scene: str
    topology: str
    nbytes: int
    quiet_rounds: int
    flaps: int
    changes: list[Adaptation]
    rounds: list[Round]


class RoundWatcher:
    """Prints and records rounds as they finish."""

    def __init__(self, bed: Bed, job: BackgroundJob, news: PlanChangeFeed, nbytes: int) -> None:
        self._bed = bed
        self._job = job
        self._news = news
        self._nbytes = nbytes
        self.rounds: list[Round] = []

    @property
    def plan(self) -> int:
        """Plan number of the newest round."""
        return self.rounds[-1].plan if self.rounds else 0

    def bound_s(self) -> float:
        """Return the lower bound for the current network."""
        return bound(self._bed.topology, self._nbytes).seconds

    def watch(self, count: int) -> list[Round]:
        """Wait for ``count`` rounds and return them."""
        lower_bound_s = self.bound_s()
        limit_s = START_S + count * (ROUND_S + BOUNDS * lower_bound_s)
        watched: list[Round] = []
        for result in self._job.rounds(count, limit_s):
            watched.append(result)
            self._print(result, lower_bound_s)
        self.rounds += watched
        return watched

    def _print(self, result: Round, lower_bound_s: float) -> None:
        for reason in self._news.take():
            sys.stdout.write(f"        plan changed: {reason}\n")
        sys.stdout.write(
            f"  {result.number:4}  {result.seconds:7.3f} s  {result.seconds / lower_bound_s:5.2f}x"
            f"  predicted {result.predicted_s:7.3f} s  bound by the view "
            f"{result.view_bound_s:7.3f} s"
            f"  plan {result.plan}, depth {result.depth}, stripes {result.stripes}\n"
        )
        sys.stdout.flush()


def run_scenario(scene: str, nbytes: int, plan: str) -> ScenarioResult:
    """Set up a scenario's network, run the stable rounds, and apply the changes."""
    name, changes = SCENARIOS[scene]
    with Bed(load(name)) as bed, BedCluster(bed) as cluster:
        sys.stdout.write(f"{scene}: {name}, {results.megabytes(nbytes)}\n")
        cluster.form(LINKS_S)
        with PlanChangeFeed(cluster) as news, BackgroundJob(cluster, nbytes, plan) as job:
            watch = RoundWatcher(bed, job, news, nbytes)
            watch.watch(SETTLE_ROUNDS)
            sys.stdout.write(f"  -- {QUIET_ROUNDS} rounds on a stable network --\n")
            before = watch.plan
            flaps = plan_changes(before, watch.watch(QUIET_ROUNDS))
            name_of_busiest = busiest(cluster.topology())
            number = [daemon.name for daemon in cluster.daemons].index(name_of_busiest)
            sys.stdout.write(f"  -- {name_of_busiest} is the busiest node --\n")
            outcomes: list[Adaptation] = []
            for change in changes:
                change.make(bed, number)
                lower_bound_s = watch.bound_s()
                sys.stdout.write(f"  -- {change.what}; the bound is {lower_bound_s:.3f} s now --\n")
                before = watch.plan
                seen = watch.watch(WATCHED_ROUNDS)
                outcomes.append(evaluate_change(change.what, lower_bound_s, before, seen))
            return ScenarioResult(scene, name, nbytes, QUIET_ROUNDS, flaps, outcomes, watch.rounds)


def summary(result: ScenarioResult) -> list[list[str]]:
    """Return a scenario's table rows: one for the stable rounds and one for each change."""
    quiet = f"none, {result.quiet_rounds} rounds on {result.topology}"
    start = SETTLE_ROUNDS + result.quiet_rounds
    rows = [[quiet, "-", "-", f"{result.flaps}", _round_times(result.rounds[SETTLE_ROUNDS:start])]]
    for change in result.changes:
        delays = _rounds(change.known_after), _rounds(change.fast_after)
        times = _round_times(result.rounds[start : start + change.rounds])
        rows.append([change.what, *delays, f"{change.plan_changes}", times])
        start += change.rounds
    return rows


def _round_times(rounds: list[Round]) -> str:
    return spread((each.seconds for each in rounds), "s")


def _rounds(count: int | None) -> str:
    return "never" if count is None else f"{count} round{'s' * (count != 1)}"


def parse() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("scenes", nargs="*", default=list(SCENARIOS), metavar="SCENE")
    parser.add_argument("--bytes", default="6.65MB", metavar="SIZE")
    parser.add_argument("--plan", default="auto")
    parser.add_argument("--output", type=output_path, default=Path("changes"))
    options = parser.parse_args()
    if unknown := [scene for scene in options.scenes if scene not in SCENARIOS]:
        parser.error(f"unknown scenario {unknown[0]}; choose from {', '.join(SCENARIOS)}")
    try:
        options.bytes = results.parse_bytes(options.bytes)
    except ValueError as error:
        parser.error(f"--bytes: {error}")
    return options


def main() -> int:
    """Run the scenarios, and print and write the results."""
    options = parse()
    prepare_process()
    result: list[ScenarioResult] = []
    try:
        check_requirements()
        result.extend(run_scenario(scene, options.bytes, options.plan) for scene in options.scenes)
    except (TopologyError, CommandError, DaemonError) as error:
        return failed(error)
    except KeyboardInterrupt:
        return 130
    sys.stdout.write("\n" + table(HEAD, [row for scene in result for row in summary(scene)]))
    sys.stdout.write(f"\n{GOALS}\n")
    text = msgspec.json.encode({"schema": 1, "machine": machine_info(), "scenes": result})
    options.output.with_suffix(".json").write_bytes(msgspec.json.format(text, indent=1) + b"\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
