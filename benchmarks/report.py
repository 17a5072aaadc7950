"""Benchmark output: Markdown tables for the pages of results, JSON, and errors."""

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
    """Run ``measure``, print its results, and return the exit code.

    With ``options.json``, print the options and, under the key ``name``, all results as JSON.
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
    """Return a Markdown table with a left-aligned first column and right-aligned others."""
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
    """Print an error and its hint, if any, and return the exit code."""
    hint = error.hint if isinstance(error, DaemonError) else ""
    sys.stderr.write("\n".join(filter(None, [f"error: {error}", hint])) + "\n")
    return 1


def output_path(text: str) -> Path:
    """Parse an output path and create its directory, so that a bad path fails early.

    Raises:
        argparse.ArgumentTypeError: the directory cannot be created.
    """
    path = Path(text)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise argparse.ArgumentTypeError(
            f"cannot create {path.parent}: {error.strerror}"
        ) from error
    return path
