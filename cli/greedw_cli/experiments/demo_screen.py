"""The demo's output: startup stages, the live table, and the summary as text or JSON."""

import contextlib
import threading
import time
from collections.abc import Generator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from rich.console import Console, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from greedw_cli import formatting
from greedw_cli.experiments.demo_machines import Outage, speeds_of
from greedw_cli.jobs.jobs import SCHEMA
from greedw_cli.jobs.progress import Reporter
from greedw_cli.jobs.throughput import ThroughputMeter
from greedw_cli.observation.topology import parents_of
from greedw_cli.status_details import JobDetails, NodeDetails
from greedw_cli.waiting import REPORT_AFTER_S
from greedw_p2p.cluster.log.audit_report import AuditReport
from greedw_p2p.cluster.node.status import JobStage

_STAGE_COLUMNS_MAX: Final = 80
"""Maximum width of a stage line, so that right-aligned times stay close to their text."""

_POOR_ACCURACY_BELOW: Final = 0.5
_POOR_ACCURACY_WARNING: Final = (
    "Accuracy is poor: training diverged or learned little. Try more --epochs, a --batch of 64 to "
    "1,000, or another --seed."
)

_OVERLOAD_WARNING: Final = (
    "This computer is too busy or has too few cores to emulate this many machines."
)


@dataclass(frozen=True, slots=True)
class DemoOutcome:
    """The demo's result.

    ``running`` is the last status taken while the job ran, and ``final`` the status after it ended.
    ``solo_s`` is the estimated training time of the fastest machine alone, from its measured
    throughput.
    """

    job: JobDetails
    seconds: float
    solo_s: float | None
    outage: Outage | None
    round_ms_median: float | None
    running: NodeDetails
    final: NodeDetails
    speeds: dict[str, int]
    digests: dict[str, str]
    """Replica digests of the machines that were participating at the end."""

    audit: AuditReport

    @property
    def replicas_identical(self) -> bool:
        """Whether every daemon reported the same non-empty digest."""
        return len(set(self.digests.values())) == 1 and all(self.digests.values())

    @property
    def rounds_per_second(self) -> float:
        """Rounds per second over the whole training, evaluations included."""
        return self.job.round / max(self.seconds, 1e-9)


class DemoScreen:
    """The demo's console: a live table on a terminal, plain lines otherwise."""

    def __init__(self, console: Console, names: Sequence[str]) -> None:
        self.console = console
        self._names = names
        self._node: NodeDetails | None = None
        self._reporter = Reporter(console, self._footer)

    def print_line(self, text: str) -> None:
        """Print one line."""
        self.console.print(Text(text), soft_wrap=True)

    @contextlib.contextmanager
    def stage(self, text: str, *, slow_hint: str = "") -> Generator[list[str]]:
        """Print a stage's name, then its result and duration when the block ends.

        The caller appends the result to the yielded list. If the stage takes longer than
        ``REPORT_AFTER_S``, ``slow_hint`` is printed on an extra line in the meantime.
        """
        start_s = time.monotonic()
        result: list[str] = []
        lines = [text]
        self.console.print(Text(text), end="", soft_wrap=True)

        def explain_slowness() -> None:
            lines.append(f"  {slow_hint} ...")
            self.console.print(Text(f"\n{lines[-1]}"), end="", soft_wrap=True)

        timer = threading.Timer(REPORT_AFTER_S, explain_slowness)
        timer.daemon = True
        if slow_hint:
            timer.start()
        try:
            yield result
        except BaseException:
            timer.cancel()
            self.console.print()
            raise
        timer.cancel()
        if slow_hint:
            timer.join()  # the timer thread may be printing
        rest = " ".join(["", *result])
        took = f"{time.monotonic() - start_s:.1f} s"
        columns = min(self.console.width, _STAGE_COLUMNS_MAX)
        padding = " " * max(1, columns - len(lines[-1]) - len(rest) - len(took))
        self.console.print(Text(rest + padding + took), soft_wrap=True)

    @contextlib.contextmanager
    def live(self) -> Generator[None]:
        """Display the live table during the block. The summary's table replaces it afterwards."""
        with self._reporter:
            yield

    def show(
        self, node: NodeDetails, job: JobDetails, meter: ThroughputMeter, now_s: float
    ) -> None:
        """Display the latest status."""
        if job.state is JobStage.RUNNING or self._node is None:
            self._node = node
        self._reporter.show(job, meter, now_s)

    def _footer(self) -> list[RenderableType]:
        return [] if self._node is None else [Text(), _shares_table(self._names, self._node)]


def print_summary(console: Console, outcome: DemoOutcome, *, kept: Path | None) -> None:
    """Print the human-readable summary."""
    job = outcome.job
    console.print()
    # Prose lines are word-wrapped on a narrow terminal.
    console.print(Text(_duration(outcome)))
    console.print()
    console.print(_work_table(outcome))
    console.print()
    console.print(Text(_correctness_summary(outcome)))
    score = f"Accuracy {formatting.percent(job.accuracy)} on {job.held_out:,} held-out digits"
    console.print(Text(f"{score} (not the official test set)."))
    if job.accuracy is not None and job.accuracy < _POOR_ACCURACY_BELOW:
        console.print(Text(_POOR_ACCURACY_WARNING, style="yellow"))
    cleanup = (
        "All temporary processes and files were removed."
        if kept is None
        else f"State and logs are kept in {kept}."
    )
    console.print(Text(cleanup), soft_wrap=True)
    console.print(Text("Next: greedw up HOST... sets up real machines, greedw run SCRIPT trains."))


def _duration(outcome: DemoOutcome) -> str:
    """Return the training time, compared with the estimate for the fastest machine alone."""
    took, solo_s = f"Done in {outcome.seconds:.1f} s.", outcome.solo_s
    if solo_s is None:
        return took
    text = f"{took} The fastest machine alone would have taken {solo_s:.1f} s."
    return text if outcome.seconds < solo_s else f"{text}\n{_OVERLOAD_WARNING}"


def _correctness_summary(outcome: DemoOutcome) -> str:
    """Report whether each sample was counted once per epoch and the replicas are identical."""
    audit, count = outcome.audit, len(outcome.digests)
    counted = "Each digit was counted once per epoch"
    if not audit.complete:
        counted = f"NOT EVERY DIGIT WAS COUNTED ONCE: {audit.samples:,} of {audit.expected:,}"
    if not outcome.replicas_identical:
        return f"{counted}. THE {count} REPLICAS DIFFER."
    if count == 1:
        return f"{counted}."
    which = "both" if count == 2 else f"all {count}"
    return f"{counted}, and {which} replicas are identical."


def as_json_object(outcome: DemoOutcome) -> dict[str, Any]:
    """Return the object that ``--json`` prints."""
    job, tree = outcome.job, outcome.running.topology
    return {
        "schema": SCHEMA,
        "nodes": len(outcome.speeds),
        "model": job.kind,
        "epochs": job.epochs,
        "batch": job.batch,
        "samples": job.samples,
        "held_out": job.held_out,
        "rounds": job.round,
        "loss": job.loss,
        "accuracy": job.accuracy,
        "replicas_identical": outcome.replicas_identical,
        "state_digests": outcome.digests,
        "seconds": round(outcome.seconds, 3),
        "rounds_per_second": round(outcome.rounds_per_second, 3),
        "round_ms_median": outcome.round_ms_median,
        "tree": parents_of(tree),
        "predicted_ms": tree.predicted_ms,
        "bound_ms": tree.bound_ms,
        "shares": {member.name: member.share for member in outcome.running.members},
        "sent_bytes": {member.name: member.sent_bytes for member in outcome.final.members},
        "speeds": outcome.speeds,
        "seconds_alone": None if outcome.solo_s is None else round(outcome.solo_s, 3),
        "counted_once": outcome.audit.complete,
        "samples_counted": {node.name: node.samples for node in outcome.audit.nodes},
        "outage": None if outcome.outage is None else asdict(outcome.outage),
    }


def _shares_table(names: Sequence[str], node: NodeDetails) -> Padding:
    """Return a table of each machine's share and state. A non-member is shown as failed."""
    members = {member.name: member for member in node.members}
    batch = node.jobs[-1].batch if node.jobs else 0
    table = _table("digits/s", "share")
    table.add_column("state")
    for name, speed in speeds_of(names).items():
        member = members.get(name)
        share = 0 if member is None else member.share
        state = "failed" if member is None else member.state
        table.add_row(name, f"{speed:,}", f"{share:,} of {batch:,}", state)
    return _indented(table)


def _work_table(outcome: DemoOutcome) -> Padding:
    """Return a table of the samples that each machine computed, and of the outage."""
    done = {node.name: node.samples for node in outcome.audit.nodes}
    outage = outcome.outage
    table = _table("digits/s", "computed")
    if outage is not None:
        table.add_column()
    for name, speed in outcome.speeds.items():
        row = [name, f"{speed:,}", f"{done.get(name, 0):,}"]
        if outage is not None and outage.name == name:
            row.append(_format_outage(outage))
        table.add_row(*row)
    return _indented(table)


def _format_outage(outage: Outage) -> str:
    killed = f"killed after {outage.died_s:.1f} s"
    if outage.back_s is None:
        return f"{killed}, did not rejoin before the end"
    return f"{killed}, rejoined after {outage.back_s:.1f} s"


def _table(*numeric_columns: str) -> Table:
    """Return an empty table with a machine column and the given numeric columns."""
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="bold")
    table.add_column("machine")
    for name in numeric_columns:
        table.add_column(name, justify="right")
    return table


def _indented(table: Table) -> Padding:
    return Padding(table, (0, 0, 0, 2), expand=False)
