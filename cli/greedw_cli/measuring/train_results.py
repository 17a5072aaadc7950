"""Training benchmark results: storage as JSON and CSV, and the human-readable table."""

import csv
import io
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import mean, median
from typing import Any, Final

import msgspec

from greedw_cli import formatting
from greedw_cli.measuring.bench_results import table_lines
from greedw_p2p.atomic_files import replacing
from greedw_p2p.cluster.node.stats.measurements import RoundMeasurement
from greedw_p2p.description.mode import Shares
from greedw_p2p.errors import DaemonError
from greedw_p2p.sizes import format_size

SCHEMA: Final = 1
JSON_FILE: Final = "results.json"
CSV_FILE: Final = "results.csv"

GREEDW: Final = "greedw"
SOLO: Final = "alone"

SETTLING_ROUNDS: Final = 2
"""Initial rounds excluded from the mean round and the idle time. They open the connections."""

_HEADER: Final = (
    "model", "profile", "plan", "shares", "stealing", "division",
    "round", "idle", "sent", "to target", "loss",
)  # fmt: skip


class Variant(msgspec.Struct, frozen=True, order=True):
    """One combination of lab profile, model, plan and settings in the benchmark grid.

    ``division`` is whether sending gradients overlaps with computing them. With ``standby``, the
    planner may leave machines out, as it does without ``--together``.
    """

    profile: str
    model: str
    plan: str
    shares: Shares
    stealing: bool
    division: bool
    standby: bool = False

    def __str__(self) -> str:
        """Return the label for the progress line."""
        return f"{self.model} on {self.profile}: {self.label}"

    @property
    def label(self) -> str:
        """A label for the plan and the settings."""
        stealing = ", stealing" if self.stealing else ""
        division = "" if self.division else ", undivided"
        standby = ", standby" if self.standby else ""
        return f"{self.plan}, {self.shares} shares{stealing}{division}{standby}"


class RunSettings(msgspec.Struct, frozen=True):
    """Settings that all runs in a results directory share, so that they are comparable.

    None stands for the value of each workload and fleet. ``paced`` is false in directories of
    releases before 0.9.0, whose machines had a fraction of the host's speed.
    """

    nodes: int
    rounds: int | None
    batch: int | None
    seed: int
    target: float | None
    slow_all: float | None
    paced: bool = False


class TrainRun(msgspec.Struct, frozen=True):
    """The measurements of one run.

    ``round_ms`` holds the time from each commit to the next. ``idle`` is the fraction of the time
    that each node was idle while others still worked: 1 - (its busy time) / (the longest busy time
    of any node), averaged over the rounds. ``accuracy`` holds (seconds since the start, accuracy)
    pairs. ``time_to_target_s`` is None if there was no target or it was not reached. ``ideal_ms``
    is the mean ideal round, if it is known. ``is_steady`` is whether the fleet had no events.
    """

    variant: Variant
    round_ms: tuple[float, ...]
    idle: dict[str, float]
    bytes_per_round: int
    losses: tuple[float, ...]
    accuracy: tuple[tuple[float, float], ...]
    time_to_target_s: float | None
    ideal_ms: float | None = None
    is_steady: bool = False

    @property
    def _settled_ms(self) -> tuple[float, ...]:
        return self.round_ms[SETTLING_ROUNDS:] or self.round_ms

    @property
    def round_ms_mean(self) -> float:
        """The mean round after the settling ones, with all pauses, stragglers and retries."""
        return mean(self._settled_ms)

    @property
    def compared_ms(self) -> float:
        """The round that the gains compare: the median on a steady fleet, else the mean.

        A server's shared link causes a few link checks, whose pauses do not recur for minutes. In
        the mean of a short run, they would overstate greedw's gain.
        """
        return median(self._settled_ms) if self.is_steady else self.round_ms_mean

    @property
    def round_ms_median(self) -> float:
        """The median round time."""
        return median(self.round_ms)

    @property
    def idle_mean(self) -> float:
        """The idle fraction, averaged over the nodes."""
        return mean(self.idle.values() or [0.0])

    def as_object(self) -> dict[str, Any]:
        """Return the run as ``--json`` prints it."""
        variant = self.variant
        return {
            "model": variant.model,
            "plan": variant.plan,
            "shares": variant.shares.value,
            "stealing": variant.stealing,
            "division": variant.division,
            "standby": variant.standby,
            "profile": variant.profile,
            "nodes": len(self.idle),
            "rounds": len(self.round_ms),
            "round_ms_median": self.round_ms_median,
            "round_ms_mean": self.round_ms_mean,
            "ideal_ms": self.ideal_ms,
            "time_to_target_s": self.time_to_target_s,
            "idle": self.idle,
            "bytes_per_round": self.bytes_per_round,
            "final_loss": self.losses[-1] if self.losses else None,
            "round_ms": self.round_ms,
            "losses": self.losses,
            "accuracy": self.accuracy,
        }


def idle_fractions(rounds: Sequence[RoundMeasurement]) -> dict[str, float]:
    """Return each node's mean idle time as a fraction of the busiest node's working time."""
    fractions_by_node: dict[str, list[float]] = {}
    for measured in rounds:
        longest_busy_s = max(node.busy_s for node in measured.nodes.values())
        for name, node in measured.nodes.items():
            fractions_by_node.setdefault(name, []).append(
                1 - node.busy_s / longest_busy_s if longest_busy_s else 0.0
            )
    return {name: mean(fractions) for name, fractions in sorted(fractions_by_node.items())}


class StoredResults(msgspec.Struct, frozen=True):
    """The content of ``JSON_FILE``."""

    schema: int
    settings: RunSettings
    machine: dict[str, str]
    runs: tuple[TrainRun, ...]


class TrainResultStore:
    """The runs in a results directory. Each run is written as soon as it is added."""

    def __init__(self, directory: Path, settings: RunSettings, machine: dict[str, str]) -> None:
        """Load the results of earlier invocations, if any.

        Raises:
            DaemonError: the directory is unusable or holds results with different settings.
        """
        self.directory = directory
        self._settings = settings
        self._machine = machine
        self.runs: dict[Variant, TrainRun] = {}
        try:
            directory.mkdir(parents=True, exist_ok=True)
            stored = msgspec.json.decode((directory / JSON_FILE).read_bytes(), type=StoredResults)
        except FileNotFoundError:
            return
        except (OSError, msgspec.MsgspecError) as error:
            raise DaemonError(f"{directory / JSON_FILE} cannot be used: {error}") from error
        if stored.settings != settings:
            raise DaemonError(
                f"{directory} contains runs with different settings, which are not comparable",
                hint="choose another directory with --output, or use the same settings: "
                + msgspec.json.encode(stored.settings).decode(),
            )
        self.runs = {run.variant: run for run in stored.runs}

    def add(self, run: TrainRun) -> None:
        """Add a run and rewrite the JSON and CSV files."""
        self.runs[run.variant] = run
        stored = StoredResults(SCHEMA, self._settings, self._machine, tuple(self.runs.values()))
        self.write(JSON_FILE, msgspec.json.format(msgspec.json.encode(stored)))
        self.write(CSV_FILE, as_csv(self.runs.values()).encode())

    def as_object(self, variants: Iterable[Variant]) -> dict[str, Any]:
        """Return the object that ``--json`` prints."""
        runs = [self.runs[variant].as_object() for variant in variants]
        return {"schema": SCHEMA, "machine": self._machine, "runs": runs}

    def write(self, name: str, data: bytes) -> None:
        """Replace a file of the directory atomically."""
        with replacing(self.directory / name) as draft:
            draft.write_bytes(data)


def as_csv(runs: Iterable[TrainRun]) -> str:
    """Return CSV with one row per run, omitting the time series."""
    text = io.StringIO()
    rows = [
        {name: value for name, value in run.as_object().items() if not isinstance(value, tuple)}
        | {"idle": run.idle_mean}
        for run in runs
    ]
    writer = csv.DictWriter(text, list(rows[0]))
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue()


def result_lines(runs: Sequence[TrainRun]) -> list[str]:
    """Return the human-readable table, with the runs in the given order."""
    return table_lines(_HEADER, [_row(run) for run in runs])


def _row(run: TrainRun) -> tuple[str, ...]:
    variant = run.variant
    target_s = run.time_to_target_s
    return (
        variant.model,
        variant.profile,
        variant.plan,
        variant.shares.value,
        "on" if variant.stealing else "off",
        "on" if variant.division else "off",
        formatting.millis(run.round_ms_mean),
        f"{100 * run.idle_mean:.0f} %",
        format_size(run.bytes_per_round),
        "-" if target_s is None else f"{target_s:.1f} s",
        f"{run.losses[-1]:.6g}" if run.losses else "-",
    )
