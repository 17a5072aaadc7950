"""Results of the all-reduce benchmark, their goals, and their Markdown rendering."""

from collections.abc import Sequence
from statistics import median, quantiles
from typing import Final

import msgspec

from report import spread as spread_cell

SCHEMA: Final = 1
GREEDW: Final = "greedw"
PREDICTION_WITHIN: Final = 0.15
MEMORY_MIB_MAX: Final = 64.0

RATIO_MAX: Final = ((2_000_000, 1.15), (20_000_000, 1.12), (1 << 62, 1.10))
"""Goals for time over bound, as pairs of maximum size in bytes and maximum ratio."""

FASTER_MIN: Final = {
    "homogeneous8": 1.0,
    "one_slow8": 1.6,
    "hetero8": 1.6,
    "two_sites8": 1.6,
    "spread16": 1.6,
}
"""Minimum speedup over the best peer, by topology."""

UNSHAPED_FASTER_MIN: Final = 1.2
UNSHAPED_BYTES_MIN: Final = 20_000_000


class Spread(msgspec.Struct, frozen=True):
    """Seconds of all repetitions of one program."""

    times_s: list[float]
    median_s: float
    p25_s: float
    p75_s: float

    @classmethod
    def of(cls, times_s: Sequence[float]) -> "Spread":
        """Compute the quartiles of the times."""
        low, middle, high = quartiles(times_s)
        return cls(list(times_s), middle, low, high)


class GreedwMetrics(msgspec.Struct, frozen=True):
    """Values that only greedw reports, from the newest block."""

    predicted_s: float
    view_bound_s: float
    """Lower bound from the agreed link costs."""

    depth: int
    stripes: int
    sent_bytes_per_node: float


class Memory(msgspec.Struct, frozen=True):
    """Peak memory of any node in MiB. Shared memory (the buffers) is counted separately."""

    daemon_idle_mib: float
    daemon_grown_mib: float
    """Peak growth of the daemon beyond its idle size."""

    worker_mib: float
    shared_mib: float


class Case(msgspec.Struct, frozen=True):
    """One topology and size, with every program that ran."""

    topology: str
    about: str
    nodes: int
    nbytes: int
    bound_s: float
    bound_reason: str
    programs: dict[str, Spread]
    own: GreedwMetrics | None = None
    memory: Memory | None = None

    def ratio(self, program: str) -> float | None:
        """Return a program's median time over the bound, or None without a bound."""
        spread = self.programs.get(program)
        if spread is None or not self.bound_s:
            return None
        return spread.median_s / self.bound_s

    def best_peer(self) -> str | None:
        """Return the fastest of the other programs."""
        peers = [name for name in sorted(self.programs) if name != GREEDW]
        return min(peers, key=lambda name: self.programs[name].median_s, default=None)

    def times_faster(self, peer: str | None = None) -> float | None:
        """Return how many times faster greedw is than a peer, by default the best one."""
        peer = peer or self.best_peer()
        if peer is None or peer not in self.programs or GREEDW not in self.programs:
            return None
        return self.programs[peer].median_s / self.programs[GREEDW].median_s

    def prediction(self) -> float | None:
        """Return predicted over measured time."""
        if self.own is None or GREEDW not in self.programs or not self.own.predicted_s:
            return None
        return self.own.predicted_s / self.programs[GREEDW].median_s


class Run(msgspec.Struct, frozen=True):
    """All results of a run, and the machine that it ran on."""

    machine: dict[str, str]
    repetitions: str
    cases: list[Case]
    not_run: dict[str, str]
    """Unavailable peers, with the reasons."""

    failures: dict[str, str] = {}
    """Reason for each failure of a program on a topology. Its remaining blocks were skipped."""

    schema: int = SCHEMA


def quartiles(values: Sequence[float]) -> tuple[float, float, float]:
    """Return the lower quartile, the median and the upper one."""
    if len(values) < 2:
        return values[0], values[0], values[0]
    low, _, high = quantiles(values, n=4, method="inclusive")
    return low, median(values), high


def split(repetitions: int, blocks: int) -> list[int]:
    """Divide repetitions among blocks, as evenly as possible, the larger ones first."""
    return [repetitions // blocks + (number < repetitions % blocks) for number in range(blocks)]


def parse_bytes(text: str) -> int:
    """Parse a size such as 0.8MB, 64KiB or 1000, rounded down to whole float32 values.

    Raises:
        ValueError: the text is not a valid size.
    """
    units = {"KB": 10**3, "MB": 10**6, "GB": 10**9, "KIB": 2**10, "MIB": 2**20, "GIB": 2**30}
    upper = text.strip().upper()
    for unit, factor in units.items():
        if upper.endswith(unit):
            nbytes = round(float(upper.removesuffix(unit)) * factor)
            break
    else:
        nbytes = int(upper.removesuffix("B"))
    if nbytes < 4:
        raise ValueError(f"{text}: the minimum is 4 bytes (one float32)")
    return nbytes // 4 * 4


def megabytes(nbytes: int) -> str:
    """Format a size in megabytes."""
    return f"{nbytes / 1e6:g} MB"


def missed_goals(case: Case) -> list[str]:
    """Return a description of each goal that the case misses."""
    missed: list[str] = []
    ratio = case.ratio(GREEDW)
    most = next(goal for nbytes, goal in RATIO_MAX if case.nbytes <= nbytes)
    if ratio is not None and ratio > most:
        missed.append(f"{ratio:.2f} times the bound, {most:.2f} is the goal")
    faster, least = _goal_against_peers(case)
    if faster is not None and faster < least:
        missed.append(f"{faster:.2f} times as fast as the peer, {least:.1f} is the goal")
    prediction = case.prediction()
    if prediction is not None and abs(prediction - 1) > PREDICTION_WITHIN:
        missed.append(f"predicted {prediction:.2f} of the measured time, within 15 % is the goal")
    if case.memory is not None and case.memory.daemon_grown_mib > MEMORY_MIB_MAX:
        missed.append(f"{case.memory.daemon_grown_mib:.0f} MiB beyond the buffers, 64 is the goal")
    return missed


def _goal_against_peers(case: Case) -> tuple[float | None, float]:
    if case.topology in FASTER_MIN:
        return case.times_faster(), FASTER_MIN[case.topology]
    if case.topology == "unshaped4" and case.nbytes >= UNSHAPED_BYTES_MIN:
        return case.times_faster("gloo"), UNSHAPED_FASTER_MIN
    return None, 0.0


def markdown(run: Run) -> str:
    """Render a run as Markdown: times, memory, missed goals and the machine."""
    programs = _programs(run.cases)
    head = [
        "topology",
        "size",
        "bound",
        *programs,
        "speedup over the best peer",
        "predicted / measured",
    ]
    rows = [_row(case, programs) for case in run.cases]
    parts = [_table(head, ["---", "---:", *["---:"] * (len(head) - 2)], rows), _EXPLANATION]
    parts += _memory_part(run.cases)
    missed = [
        f"- {case.topology}, {megabytes(case.nbytes)}: {'; '.join(words)}."
        for case in run.cases
        if (words := missed_goals(case))
    ]
    if missed:
        parts.append("Goals missed:\n\n" + "\n".join(missed))
    elif GREEDW in programs:
        parts.append("No goal was missed.")
    parts += [f"Not run: {name}: {reason}." for name, reason in run.not_run.items()]
    parts += [f"Failed: {name}: {reason}." for name, reason in run.failures.items()]
    machine = ", ".join(f"{name} {value}" for name, value in run.machine.items())
    parts.append(f"{run.repetitions}. Machine: {machine}.")
    return "\n\n".join(parts) + "\n"


_EXPLANATION: Final = (
    "Each cell has the median and the range of the time divided by the bound, which follows from"
    " the configured bandwidths. The limits count whole frames, so TCP cannot get below 1.046. The"
    " last column is the time that greedw predicted, divided by the measured time."
)


def _programs(cases: Sequence[Case]) -> list[str]:
    names = {name for case in cases for name in case.programs}
    return sorted(names, key=lambda name: (name != GREEDW, name))


def _row(case: Case, programs: Sequence[str]) -> list[str]:
    bound = f"{case.bound_s:.4g} s" if case.bound_s else "-"
    cells = [case.topology, megabytes(case.nbytes), bound]
    cells += [_cell(case, name) for name in programs]
    best, faster, predicted = case.best_peer(), case.times_faster(), case.prediction()
    cells.append("-" if faster is None else f"{faster:.2f} ({best})")
    cells.append("-" if predicted is None else f"{predicted:.2f}")
    return cells


def _cell(case: Case, program: str) -> str:
    spread = case.programs.get(program)
    if spread is None:
        return "-"
    if not case.bound_s:
        return spread_cell((1000 * time_s for time_s in spread.times_s), "ms", 1)
    return spread_cell(time_s / case.bound_s for time_s in spread.times_s)


def _memory_part(cases: Sequence[Case]) -> list[str]:
    measured = [case for case in cases if case.memory is not None]
    if not measured:
        return []
    head = ["topology", "size", "idle daemon", "daemon growth", "worker", "shared buffers"]
    rows = [
        [case.topology, megabytes(case.nbytes), *_memory_cells(case.memory)] for case in measured
    ]
    table = _table(head, ["---", *["---:"] * (len(head) - 1)], rows)
    return ["Peak memory of any node in MiB, with shared memory listed separately:\n\n" + table]


def _memory_cells(memory: Memory | None) -> list[str]:
    assert memory is not None
    values = (
        memory.daemon_idle_mib,
        memory.daemon_grown_mib,
        memory.worker_mib,
        memory.shared_mib,
    )
    return [f"{value:.0f}" for value in values]


def _table(head: Sequence[str], rule: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    return "\n".join("| " + " | ".join(row) + " |" for row in [head, rule, *rows])
