"""How benchmarks end: with a table for docs/benchmarks.md, with JSON, or with an error."""

import argparse
import json
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Final, TypeVar

from greedw_p2p.errors import DaemonError

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

SCHEMA: Final = 1

RowT = TypeVar("RowT", bound="DataclassInstance")


def report(
    options: argparse.Namespace,
    name: str,
    measure: Callable[[], Sequence[RowT]],
    print_table: Callable[[Sequence[RowT]], None],
) -> int:
    """Measure and print: with ``options.json`` the options and, as ``name``, all that was found.

    Returns the exit code.
    """
    try:
        found = measure()
    except DaemonError as error:
        return failed(error)
    if options.json:
        answer = {"schema": SCHEMA, **vars(options), name: [asdict(row) for row in found]}
        sys.stdout.write(json.dumps(answer, indent=2) + "\n")
    else:
        print_table(found)
    return 0


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table in Markdown, with names in the first column and figures in all others."""
    rule = ["---", *["---:"] * (len(head) - 1)]
    return "".join(f"| {' | '.join(row)} |\n" for row in (head, rule, *rows))


def spread(values: Iterable[float], unit: str = "", digits: int = 2) -> str:
    """Return a table cell with the median and the range, such as ``1.2 s (1.1 to 1.4)``.

    A single value has no range, so a reader can distinguish it from repeated measurements.
    """
    ordered = sorted(values)
    middle, low, high = (f"{v:,.{digits}f}" for v in (median(ordered), ordered[0], ordered[-1]))
    cell = f"{middle} {unit}".rstrip()
    return cell if len(ordered) == 1 else f"{cell} ({low} to {high})"


def failed(error: Exception) -> int:
    """Say why nothing was measured, and what to do if that is known; return the exit code."""
    hint = error.hint if isinstance(error, DaemonError) else ""
    sys.stderr.write("\n".join(filter(None, [f"error: {error}", hint])) + "\n")
    return 1


def output_path(text: str) -> Path:
    """Read an option that names a file to write; its folder is made now, not after an hour.

    Raises:
        argparse.ArgumentTypeError: nothing can be written there.
    """
    path = Path(text)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise argparse.ArgumentTypeError(f"cannot make {path.parent}: {error.strerror}") from error
    return path
