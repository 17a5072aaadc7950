"""All-reduce benchmark results: verification, summary, and text and JSON output."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import mean, median, quantiles
from typing import Any, Final

from greedw_cli import formatting
from greedw_p2p.cluster.node.stats.measurements import RoundMeasurement
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.sizes import format_size

SCHEMA: Final = 1

WARM_UP_ROUNDS: Final = 3
"""Unmeasured rounds per plan, in which connections open and TCP's congestion window grows."""

_HEADER: Final = ("plan", "median", "quartiles", "x bound", "predicted", "sent", "trees", "depth")
_LEFT_ALIGNED_COLUMNS: Final = 1


@dataclass(frozen=True, slots=True)
class PlanResult:
    """Summary of the measured rounds of one plan style (a ``--plan`` value, such as ring or star).

    ``predicted_s``, ``bound_s`` and ``sent_bytes`` are medians over the rounds. ``bound_s`` is the
    lower bound for any plan, given the link costs in the view. ``sent_bytes`` holds the bytes that
    each node sent per round. ``plan_changes`` counts how often the trees changed during the
    measurement.
    """

    times_s: tuple[float, ...]
    predicted_s: float
    bound_s: float
    sent_bytes: dict[str, int]
    depth: int
    stripes: int
    plan_changes: int

    @property
    def median_s(self) -> float:
        """The median round time."""
        return median(self.times_s)

    @property
    def quartiles_s(self) -> tuple[float, float]:
        """The first and third quartiles of the round time."""
        times = list(self.times_s)
        if len(times) == 1:
            return times[0], times[0]
        first, _, third = quantiles(times, n=4, method="inclusive")
        return first, third

    @property
    def sent_bytes_per_node(self) -> int:
        """Bytes sent per round, averaged over the nodes."""
        return round(mean(self.sent_bytes.values()))

    @classmethod
    def of(cls, rounds: Sequence[RoundMeasurement]) -> "PlanResult":
        """Summarize at least one round; every round must have measurements from all nodes.

        A round's time is the time on its slowest node. Depth and stripes come from the last round.
        """
        names = list(rounds[0].nodes)
        return cls(
            times_s=tuple(max(part.round_s for part in r.nodes.values()) for r in rounds),
            predicted_s=median(r.predicted_s for r in rounds),
            bound_s=median(r.bound_s for r in rounds),
            sent_bytes={
                name: round(median(r.nodes[name].sent_bytes for r in rounds)) for name in names
            },
            depth=rounds[-1].depth,
            stripes=rounds[-1].stripes,
            plan_changes=rounds[-1].plan - rounds[0].plan,
        )


@dataclass(frozen=True, slots=True)
class SizeResult:
    """Results for one payload size, by plan style."""

    nodes: int
    nbytes: int
    plans: dict[str, PlanResult]

    @property
    def bound_s(self) -> float:
        """The median of the plans' lower bounds.

        The bounds differ because the link estimates improve while the benchmark runs.
        """
        return median(result.bound_s for result in self.plans.values())

    def ratio(self, result: PlanResult) -> float | None:
        """Return a plan's median time divided by the lower bound, or None if the bound is 0."""
        return result.median_s / self.bound_s if self.bound_s else None


def check_rounds(
    job: str, names: Sequence[str], rounds: Sequence[RoundMeasurement], expected_rounds: int
) -> None:
    """Check that every node verified the result of every round as exact.

    Raises:
        DaemonError: a result is wrong or missing. The message names the first such round and node.
    """
    by_number = {measured.number: measured for measured in rounds}
    for number in range(expected_rounds):
        measured = by_number.get(number)
        where = f"round {number + 1} of job {job}"
        if measured is None:
            raise DaemonError(
                f"{where} was not measured: this node did not participate in it",
                hint="run greedw events to see what happened",
            )
        for name in names:
            node_result = measured.nodes.get(name)
            if node_result is None or not node_result.units:
                raise DaemonError(
                    f"{name} did not participate in {where} or did not verify its result",
                    hint=f"run greedw events here and on {name} to see what happened",
                )
            if node_result.correct != node_result.units:
                raise DaemonError(
                    f"the result of {where} is wrong on {name}: it is not the exact sum",
                    hint="this is a bug in greedw or faulty memory; please report it",
                )


def as_json_object(results: Sequence[SizeResult]) -> dict[str, Any]:
    """Return the object that ``--json`` prints. Several sizes are listed under ``runs``."""
    runs = [_as_run(result) for result in results]
    return runs[0] if len(runs) == 1 else {"schema": SCHEMA, "runs": runs}


def result_lines(result: SizeResult) -> list[str]:
    """Return the human-readable report for one payload size."""
    rounds = formatting.plural(len(next(iter(result.plans.values())).times_s), "round")
    rows = [_row(result, name, plan) for name, plan in result.plans.items()]
    title = (
        f"All-reduce of {format_size(result.nbytes)} on {formatting.plural(result.nodes, 'node')}"
    )
    bound = formatting.millis(result.bound_s * 1000)
    return [
        f"{title}: the lower bound for the measured links is {bound}.",
        f"Times are over {rounds}, from start to commit on the slowest node.",
        "Every result was exact on every node.",
        "",
        *table_lines(_HEADER, rows),
        *_plan_change_lines(result.plans),
    ]


def table_lines(header: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Format a table with the first column left-aligned and the others right-aligned."""
    widths = [max(map(len, column)) for column in zip(header, *rows, strict=True)]
    return [
        "  ".join(
            cell.ljust(width) if index < _LEFT_ALIGNED_COLUMNS else cell.rjust(width)
            for index, (cell, width) in enumerate(zip(row, widths, strict=True))
        ).rstrip()
        for row in (header, *rows)
    ]


def job_error(job: str, state: str, reason: str, completed_rounds: int) -> DaemonError:
    """Return the error for a job that ended without finishing."""
    suffix = f": {reason}" if reason else ""
    return DaemonError(
        f"job {job} {state} after round {completed_rounds:,}{suffix}", exit_code=Exit.FAILED
    )


def _as_run(result: SizeResult) -> dict[str, Any]:
    return {
        "schema": SCHEMA,
        "nodes": result.nodes,
        "bytes": result.nbytes,
        "bound_s": result.bound_s,
        "plans": {
            name: {
                "median_s": plan.median_s,
                "p25_s": plan.quartiles_s[0],
                "p75_s": plan.quartiles_s[1],
                "predicted_s": plan.predicted_s,
                "ratio_to_bound": result.ratio(plan),
                "sent_bytes_per_node": plan.sent_bytes_per_node,
                "sent_bytes": plan.sent_bytes,
                "depth": plan.depth,
                "stripes": plan.stripes,
                "plan_changes": plan.plan_changes,
                "times_s": list(plan.times_s),
            }
            for name, plan in result.plans.items()
        },
    }


def _row(result: SizeResult, name: str, plan: PlanResult) -> tuple[str, ...]:
    ratio = result.ratio(plan)
    first, third = (formatting.millis(seconds * 1000) for seconds in plan.quartiles_s)
    return (
        name,
        formatting.millis(plan.median_s * 1000),
        f"{first} to {third}",
        "-" if ratio is None else f"{ratio:.2f}",
        formatting.millis(plan.predicted_s * 1000),
        format_size(plan.sent_bytes_per_node),
        str(plan.stripes),
        str(plan.depth),
    )


def _plan_change_lines(plans: Mapping[str, PlanResult]) -> list[str]:
    """Return a note for each plan whose trees changed during the measurement."""
    return [
        (
            f"{name}: the trees changed {formatting.plural(plan.plan_changes, 'time')} during the "
            "measurement"
        )
        for name, plan in plans.items()
        if plan.plan_changes
    ]
