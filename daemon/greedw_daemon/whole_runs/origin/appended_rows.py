"""Finds the rows that a run has appended to a text table, and appends them to the user's table.

All functions block, and raise OSError.
"""

import mmap
import os
import re
from collections.abc import Callable
from itertools import islice
from pathlib import Path
from typing import Final

from greedw_daemon.system.file_systems import sync_paths
from greedw_daemon.whole_runs.origin.command_source import TableUse
from greedw_daemon.whole_runs.path_lists import PathState
from greedw_daemon.whole_runs.result_kinds import has_table_suffix, is_model_part, starts_with
from greedw_p2p.limits import KIB
from greedw_p2p.record import Record

_WITH_COLUMNS: Final = ".csv", ".tsv"
_WITHOUT_HEADER: Final = ".jsonl", ".ndjson", ".json", ".log", ".out", ".err"
_SEPARATOR: Final = re.compile(rb"\s*[,;|\t]\s*| +")
_NUMBER: Final = re.compile(rb"""["']?[-+]?(\d+\.?\d*|\.\d+)(e[-+]?\d+)?["'%]?""", re.IGNORECASE)
_START_BYTES: Final = 256 * KIB
_HEADER_LINES_MAX: Final = 20


class AppendedRows(Record, frozen=True):
    """A result whose bytes from ``start`` on belong at the end of the user's file."""

    new: PathState
    start: int


def appended_from(
    new: PathState, base: PathState | None, fetched: str, use_of: Callable[[str], TableUse]
) -> int | None:
    """Return the size of a text table before the run; None unless the run has only appended."""
    if new.content is None or (base is not None and base.content is None):
        return None
    before = None if base is None else base.content
    start = 0 if before is None else before.nbytes
    if start > new.content.nbytes or b"\0" in _start_of(fetched):
        return None
    if before is not None and not starts_with(fetched, before):
        return None
    name, use = os.path.basename(new.name), use_of(new.name)
    is_evident = start and has_table_suffix(name) and not is_model_part(name)
    return start if use is TableUse.KEEPS or (is_evident and use is TableUse.UNKNOWN) else None


def header_bytes(fetched: str, table: str) -> int | None:
    """Return the size of a new table's header, if the user's has it too; None if they differ."""
    lines, local = (_start_of(one).splitlines(keepends=True) for one in (fetched, table))
    if not lines or not local or table.lower().endswith(_WITHOUT_HEADER):
        return 0
    has_columns = table.lower().endswith(_WITH_COLUMNS)
    if lines[0] != local[0]:
        is_other = has_columns and len(lines) > 1 and _names_numbers(lines[0], lines[1])
        return None if is_other else 0
    nbytes = 0
    candidates = lines if has_columns else lines[:-1]
    for line, other in islice(zip(candidates, local, strict=False), _HEADER_LINES_MAX):
        is_header = not any(_numeric_fields(line)) or _names_numbers(line, lines[-1])
        if line != other or not is_header:
            break
        nbytes += len(line)
        if has_columns and not line.startswith(b"#"):
            break
    return nbytes


def ends_with_line(table: str) -> bool:
    """Return whether a file is empty or ends with a complete line."""
    with open(table, "rb") as file:
        file.seek(max(os.fstat(file.fileno()).st_size - 1, 0))
        return file.read(1) in {b"", b"\n"}


def append_once(rows: AppendedRows, staged: str, journal: Path) -> None:
    """Append the rows of a staged file in place, so that a local writer keeps its file.

    The journal has the table's size before the first write. A later call finds the rows after that
    position, and writes only those that are missing.
    """
    with open(staged, "rb") as source:
        source.seek(rows.start)
        missing = source.read()
    flags = os.O_RDWR | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC
    with open(os.open(rows.new.path, flags), "ab") as table:
        size = os.fstat(table.fileno()).st_size
        if not journal.is_file() or not (recorded := journal.read_bytes()):
            journal.write_bytes(b"%d" % size)
            sync_paths([str(journal)], journal.parent)
        elif size > (before := int(recorded)):
            with mmap.mmap(table.fileno(), size, access=mmap.ACCESS_READ) as content:
                if content.find(missing, before) >= 0:
                    missing = b""
                elif size - before < len(missing):
                    missing = missing.removeprefix(content[before:])
        table.write(missing)
        table.flush()
        os.fsync(table.fileno())


def _start_of(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read(_START_BYTES)


def _numeric_fields(line: bytes) -> list[bool]:
    return [bool(_NUMBER.fullmatch(field)) for field in _SEPARATOR.split(line.strip())]


def _names_numbers(line: bytes, row: bytes) -> bool:
    """Return whether a line has a word above a number of a row."""
    columns = zip(_numeric_fields(line), _numeric_fields(row), strict=False)
    return any(below and not above for above, below in columns)
