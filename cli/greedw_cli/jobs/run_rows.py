"""One row per run, for ``greedw jobs``, ``greedw status``, ``greedw top`` and the dashboard.

A *sweep* is a series of runs that one machine has submitted with pauses of at most ``SWEEP_S``.
"""

import os
import re
import shlex
import shutil
import textwrap
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from rich.cells import cell_len, set_cell_size

from greedw_cli import formatting
from greedw_cli.console import print_line
from greedw_cli.jobs.job_table import job_notes, replica
from greedw_cli.jobs.job_text import loss_text
from greedw_cli.jobs.rank_text import rank_lines
from greedw_cli.jobs.run_entries import trains_without_job
from greedw_cli.jobs.run_text import exit_text, state_note
from greedw_cli.status_details import JobDetails, NodeDetails
from greedw_daemon.runs.status import RunStatus, idle_gpu_text
from greedw_daemon.system.durations import format_duration
from greedw_daemon.system.terminal_text import single_line
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.limits import SWEEP_S

TITLES: Final = "run", "state", "on", "time", "arguments", "last output"

_OPEN_ORDER: Final = (
    RunState.RUNNING, RunState.FINISHING, RunState.INTERRUPTED, RunState.STARTING, RunState.QUEUED,
)  # fmt: skip
_COUNT_ORDER: Final = *_OPEN_ORDER, RunState.FINISHED, RunState.FAILED, RunState.STOPPED
_GAP: Final = "  "
_TEXT_COLUMNS_MIN: Final = 26
"""The least room for the last two columns. In a narrower terminal, the rows wrap."""

_PIPE_COLUMNS: Final = 200
_DOTS: Final = ".."
_OPTION: Final = re.compile(r"--?[A-Za-z][\w.-]*")
_NAME_OR_DIRECTORY: Final = re.compile(r".*[ =/]")
_BAR: Final = re.compile(
    r"""(?<=%) \| [\ \u2588-\u258f]* \|               # tqdm
    | (?<=%) \| \#*\d?\ * \| (?=\ \S+/)                # tqdm without Unicode
    | (?<=\d) \ \[ (?=[=>.]{8}) =*>?\.* \]             # Keras 2
    | (?<=\d) \ [\u2501\u2578\u257a]{8,} (?=\ +\d)     # Keras 3, and rich after a number
    | \ ?[\u2501\u2578\u257a]{8,} (?=\ +[\d.]+(?:/|\ ?%))  # rich and pip
    """,
    re.VERBOSE,
)
"""The graphic part of a progress bar, which only repeats its numbers."""


class Arguments(NamedTuple):
    """A command in ever shorter forms. All but the first have only what differs in its group.

    ``group`` is equal for the runs of one script in one sweep.
    """

    group: str
    forms: tuple[str, ...]


class RunRow(NamedTuple):
    """A run's cells, and the warnings and waits that no earlier row has."""

    run: RunStatus
    place: str
    time: str
    arguments: Arguments
    output: str
    notes: tuple[str, ...]


def run_rows(node: NodeDetails, runs: Sequence[RunStatus]) -> list[RunRow]:
    """Describe some of a node's runs: first the open ones, and then the others, oldest first."""
    ordered = sorted(runs, key=_rank)
    arguments = _all_arguments(node.runs)
    notes = _without_repetitions([(run, _notes(node, run)) for run in ordered])
    return [
        RunRow(
            run,
            single_line(_place(run)),
            _time(run),
            arguments[run.id],
            _BAR.sub("", run.last_output).strip() or _progress(node, run),
            own,
        )
        for run, own in zip(ordered, notes, strict=True)
    ]


def print_table(rows: Sequence[RunRow]) -> None:
    """Print a table. Each note is one line, because the user may copy a command from it."""
    width = shutil.get_terminal_size((_PIPE_COLUMNS, 0)).columns
    for line in table_lines(rows, width, wraps_notes=False):
        print_line(line)


def table_lines(rows: Sequence[RunRow], width: int, *, wraps_notes: bool = True) -> list[str]:
    """Return a table that fits a width. Ids are never truncated, so that they can be copied."""
    fixed = [TITLES[:4], *((row.run.id, row.run.state, row.place, row.time) for row in rows)]
    widths = [max(map(cell_len, column)) for column in zip(*fixed, strict=True)]
    room = max(width - sum(widths) - 5 * len(_GAP), _TEXT_COLUMNS_MIN)
    spare = room - max(map(cell_len, (TITLES[5], *(row.output for row in rows))))
    commands = [TITLES[4], *_fitting_arguments(rows, spare, max(spare, room // 2))]
    widths.append(max(map(cell_len, commands)))
    lines = [_joined((*fixed[0], TITLES[4]), widths, TITLES[5])]
    for row, cells, command in zip(rows, fixed[1:], commands[1:], strict=True):
        # A result is usually at the end of its line, and an error or a count at the start.
        shorten = _end_of if row.run.exit_code == 0 else _start_of
        lines.append(_joined((*cells, command), widths, shorten(row.output, room - widths[4])))
        lines += _wrapped_notes(row, width) if wraps_notes else [_GAP + one for one in row.notes]
    return lines


def current_sweeps(runs: Sequence[RunStatus]) -> list[RunStatus]:
    """Return the runs of the sweeps that have an open run, or else those of the newest sweep."""
    sweeps = _sweeps(runs)
    current = [one for one in sweeps if not all(run.has_ended for run in one)]
    current = current or [one for one in sweeps if one[-1] is runs[-1]]
    return [run for one in current for run in one]


def count_text(runs: Sequence[RunStatus]) -> str:
    """Count the runs of the current sweeps by state, and the other ones together."""
    current = current_sweeps(runs)
    counts = Counter(run.state for run in current)
    states = ", ".join(f"{counts[state]:,} {state}" for state in _COUNT_ORDER if counts[state])
    others = len(runs) - len(current)
    return states + (f"; {formatting.plural(others, 'other run')}" if others else "")


def _rank(run: RunStatus) -> int:
    return len(_OPEN_ORDER) if run.has_ended else _OPEN_ORDER.index(run.state)


def _place(run: RunStatus) -> str:
    return run.machine if run.whole is None else run.whole.host


def _time(run: RunStatus) -> str:
    if run.seconds is not None:
        return format_duration(run.seconds)
    return "unknown" if run.whole is not None and run.whole.is_lost else ""


def _job_of(node: NodeDetails, run: RunStatus) -> JobDetails | None:
    return None if trains_without_job(node, run) else node.job_of(run)


def _progress(node: NodeDetails, run: RunStatus) -> str:
    if run.whole is not None and run.whole.ahead:
        return single_line(f"behind {run.whole.ahead}")
    if (job := _job_of(node, run)) is None or not job.newest_round:
        return ""
    return f"round {job.newest_round:,}/{job.rounds:,}, {loss_text(job)}"


def _notes(node: NodeDetails, run: RunStatus) -> Iterator[str]:
    if run.whole is not None:
        yield from (f"warning: {one}" for one in run.whole.warnings)
        yield from (one for one in run.whole.outcome if one.startswith("warning: "))
        yield from run.whole.problems
        if run.whole.ahead:
            yield idle_gpu_text(run.whole.idle_gpu)
            return
    if (job := _job_of(node, run)) is not None:
        if not run.has_ended:
            yield " at ".join(filter(None, (f"job {job.id} {job.state}", _progress(node, run))))
        if replica(job) == "differ!":
            yield f"warning: the replicas of {job.id} differ"
        yield from job_notes(job)
    if run.waits_for:
        yield f"waits for {run.waits_for}"
        return
    if run.ranks is not None:
        yield from (exit_text(run), *rank_lines(run.ranks))
        return
    is_routine = run.state is RunState.FINISHED and not run.alone_reason
    yield "; ".join(filter(None, (exit_text(run), "" if is_routine else state_note(run))))


def _without_repetitions(notes: Sequence[tuple[RunStatus, Iterator[str]]]) -> list[tuple[str, ...]]:
    """Keep only the first of the notes that differ in nothing but their run's id."""
    keyed = [
        {_without_id(run, line): line for note in own for line in note.splitlines()}
        for run, own in notes
    ]
    counts = Counter(key for own in keyed for key in own)
    shown: list[tuple[str, ...]] = []
    for own in keyed:
        first = [(line, counts.pop(key) - 1) for key, line in own.items() if key in counts]
        shown.append(tuple(_with_count(line, others) for line, others in first))
    return shown


def _without_id(run: RunStatus, line: str) -> str:
    """The id of a plain run stays, because it is also that of its first job."""
    return line if run.whole is None else line.replace(run.id, "")


def _with_count(line: str, others: int) -> str:
    return f"{line} (also for {formatting.plural(others, 'run')} below)" if others else line


def _sweeps(runs: Sequence[RunStatus]) -> list[list[RunStatus]]:
    sweeps: list[list[RunStatus]] = []
    newest: dict[str, list[RunStatus]] = {}
    for run in runs:
        if run.machine not in newest or run.started - newest[run.machine][-1].started > SWEEP_S:
            newest[run.machine] = []
            sweeps.append(newest[run.machine])
        newest[run.machine].append(run)
    return sweeps


def _all_arguments(runs: Sequence[RunStatus]) -> dict[str, Arguments]:
    arguments: dict[str, Arguments] = {}
    for sweep in _sweeps(runs):
        by_script = defaultdict[str, list[RunStatus]](list)
        for run in sweep:
            by_script[run.id.rpartition("-")[0]].append(run)
        for group in by_script.values():
            arguments.update(_compared(group))
    return arguments


def _compared(runs: Sequence[RunStatus]) -> Iterator[tuple[str, Arguments]]:
    """Yield the arguments of each run of one script."""
    parts = [_parts_of(run.command) for run in runs]
    common = set(parts[0]).intersection(*parts)
    different = _without_derived([[part for part in own if part not in common] for own in parts])
    if not any(different):
        different = [own[1:] or own for own in parts]  # the id has the script's name
    for run, own in zip(runs, different, strict=True):
        forms = [run.command, " ".join(own), " ".join(map(_pair_of, own))]
        if len(runs) > 1:
            forms.append(" ".join(map(_value_of, own)))
        yield run.id, Arguments(runs[0].id, tuple(map(single_line, forms)))


def _without_derived(rows: list[list[str]]) -> list[list[str]]:
    """Omit the arguments that only repeat another one, as ``--out lr0.1`` does ``--lr 0.1``."""
    for name in reversed(dict.fromkeys(_name_of(part) for row in rows for part in row)):
        rest = [[part for part in row if _name_of(part) != name] for row in rows]
        repeats = all(
            any(_is_derived(part, one) for one in kept)
            for row, kept in zip(rows, rest, strict=True)
            for part in row
            if part not in kept
        )
        if repeats and len(set(map(tuple, rest))) == len(set(map(tuple, rows))):
            rows = rest
    return rows


def _is_derived(part: str, origin: str) -> bool:
    """A path may be named after a value, but a value is not chosen after a path."""
    return _value_of(origin) in part and (os.sep in part or os.sep not in origin)


def _pair_of(part: str) -> str:
    """Shorten ``--lr 0.1`` to ``lr=0.1``. A value of several words stays behind its option."""
    is_simple_option = part.startswith("-") and part.count(" ") <= 1
    return part.lstrip("-").replace(" ", "=") if is_simple_option else part


def _name_of(part: str) -> str:
    return re.split(r"[ =/]", part, maxsplit=1)[0] if _NAME_OR_DIRECTORY.match(part) else ""


def _value_of(part: str) -> str:
    return _NAME_OR_DIRECTORY.sub("", part.rstrip(os.sep), 1)


def _parts_of(command: str) -> list[str]:
    """Split a command into words, but keep an option together with its value."""
    try:
        words = shlex.split(command) if "'" in command else command.split()
    except ValueError:  # a long command is stored without its middle
        words = command.split()
    parts: list[str] = []
    for word in words:
        if parts and _OPTION.fullmatch(parts[-1]) and not _OPTION.match(word):
            parts[-1] += f" {word}"
        else:
            parts.append(word)
    return parts


def _fitting_arguments(rows: Sequence[RunRow], spare: int, limit: int) -> list[str]:
    """Choose one form for each group. Only ``spare`` columns shorten no output."""
    chosen = defaultdict[str, int](int)
    for group, forms in (row.arguments for row in rows):
        fitting = (n for n, form in enumerate(forms) if cell_len(form) <= (limit if n else spare))
        chosen[group] = max(chosen[group], next(fitting, len(forms) - 1))
    return [_start_of(row.arguments.forms[chosen[row.arguments.group]], limit) for row in rows]


def _start_of(text: str, width: int) -> str:
    """Shorten a text at its end, after a whole word unless that loses much."""
    if cell_len(text) <= width:
        return text
    start = set_cell_size(text, width - len(_DOTS))
    words = start.rpartition(" ")[0]
    return f"{words} {_DOTS}" if 3 * len(words) > 2 * len(start) else f"{start}{_DOTS}"


def _end_of(text: str, width: int) -> str:
    return _start_of(text[::-1], width)[::-1]


def _joined(cells: Sequence[str], widths: Sequence[int], last: str) -> str:
    padded = [set_cell_size(cell, width) for cell, width in zip(cells, widths, strict=True)]
    padded[3] = cells[3].rjust(widths[3])
    return _GAP.join((*padded, last)).rstrip()


def _wrapped_notes(row: RunRow, width: int) -> list[str]:
    """Omit the advice for a lost run, whose command would submit another run if it were split."""
    notes = row.notes
    if row.run.whole is not None and row.run.whole.is_lost:
        notes = (f"its host is lost; greedw jobs {row.run.id} says how to continue",)
    return [line for note in notes for line in _wrapped(note, width)]


def _wrapped(note: str, width: int) -> list[str]:
    """Wrap at spaces only, so that paths and ids stay intact."""
    return textwrap.wrap(
        note,
        width,
        initial_indent=_GAP,
        subsequent_indent=2 * _GAP,
        break_long_words=False,
        break_on_hyphens=False,
    )
