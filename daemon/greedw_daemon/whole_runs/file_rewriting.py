"""Replaces text inside text files and SQLite databases, the formats in which its length is free.

The content decides the format, since a list may have any name. The new file is completed in a
scratch directory, so a crash leaves nothing beside the old one. All functions block.
"""

import codecs
import mmap
import os
import re
import shutil
import sqlite3
import stat
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, suppress
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import quote

from greedw_p2p.limits import KIB, MIB

DATABASE_HEADER: Final = b"SQLite format 3\0"

_BYTES_MAX: Final = 1024 * MIB
"""Each new file up to this size is read completely."""

_HEAD_BYTES: Final = 8 * KIB
_CHUNK_CHARS: Final = 4 * MIB
_CONTROL: Final = re.compile(rb"[\0-\x06\x0e-\x1a\x1c-\x1f]")
_WIDE_ENCODINGS: Final = {codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}
_TEXT_SUFFIXES: Final = (
    b".cfg", b".conf", b".csv", b".ini", b".json", b".jsonl", b".list", b".log", b".lst", b".md",
    b".py", b".sh", b".tsv", b".txt", b".xml", b".yaml", b".yml",
)  # fmt: skip
"""Such a file is text in any 8-bit encoding. Another one must be valid UTF-8."""

Translation = Callable[[str], str]


class Rewrite(Enum):
    """The outcomes for a file."""

    UNCHANGED = auto()
    CHANGED = auto()
    IMPOSSIBLE = auto()
    """The file has another format, or is too large."""


def rewrite(
    path: bytes, translate: Translation, marks: Collection[str], scratch: Path, *, is_durable: bool
) -> Rewrite:
    """Translate a file that has one of the ``marks``, and keep its attributes; raises OSError."""
    status = os.lstat(path)
    if not stat.S_ISREG(status.st_mode) or not 0 < status.st_size <= _BYTES_MAX:
        return Rewrite.IMPOSSIBLE
    with open(path, "rb", buffering=0) as file:
        head = file.read(_HEAD_BYTES)
        is_database = head.startswith(DATABASE_HEADER)
        encoding = _encoding_of(path, head)
        if not encoding or (is_database and _has_journal(path)):
            return Rewrite.IMPOSSIBLE
        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
            if not _has_any(content, marks, encoding):
                return Rewrite.UNCHANGED
    draft = scratch / "translated"
    try:
        if is_database:
            outcome = _rewrite_database(path, draft, translate)
        else:
            outcome = _rewrite_text(path, draft, translate, encoding)
        if outcome is Rewrite.CHANGED:
            _replace(path, draft, status, is_durable=is_durable)
    finally:
        draft.unlink(missing_ok=True)
    return outcome


def may_rewrite(path: bytes, content: bytes, marks: Collection[str]) -> bool:
    """Return whether ``rewrite`` may change a file with this content."""
    encoding = _encoding_of(path, content[:_HEAD_BYTES])
    return bool(encoding) and _has_any(content, marks, encoding)


def database_cells(path: bytes) -> Iterator[str | bytes]:
    """Yield the texts and blobs of a database that have a slash; raises sqlite3.Error."""
    with closing(sqlite3.connect(f"file:{quote(path)}?immutable=1", uri=True)) as database:
        for table, column in _columns(database):
            query = f"SELECT {column} FROM {table} WHERE instr(CAST({column} AS BLOB), x'2f')"  # noqa: S608 - the names are quoted
            yield from (cell for (cell,) in database.execute(query))


def _encoding_of(path: bytes, head: bytes) -> str:
    """Return the encoding of a text file or a database; empty for any other file."""
    if head.startswith(DATABASE_HEADER):
        return "utf-8"
    if wide := _WIDE_ENCODINGS.get(head[:2]):
        return wide
    if path.lower().endswith(_TEXT_SUFFIXES):
        return "" if b"\0" in head else "utf-8"
    try:
        codecs.utf_8_decode(head)  # it accepts an incomplete last character
    except UnicodeError:
        return ""
    return "" if _CONTROL.search(head) else "utf-8"


def _has_any(content: bytes | mmap.mmap, marks: Collection[str], encoding: str) -> bool:
    errors = _error_handler(encoding)
    return any(content.find(mark.encode(encoding, errors)) >= 0 for mark in marks)


def _error_handler(encoding: str) -> str:
    return "surrogateescape" if encoding == "utf-8" else "surrogatepass"


def _rewrite_text(path: bytes, draft: Path, translate: Translation, encoding: str) -> Rewrite:
    outcome, errors = Rewrite.UNCHANGED, _error_handler(encoding)
    with (
        suppress(UnicodeError),
        open(path, encoding=encoding, errors=errors, newline="") as source,
        open(draft, "w", encoding=encoding, errors=errors, newline="") as target,
    ):
        while text := source.read(_CHUNK_CHARS) + source.readline():
            if "\0" in text:
                return Rewrite.IMPOSSIBLE
            if (result := translate(text)) != text:
                outcome = Rewrite.CHANGED
            target.write(result)
        return outcome
    return Rewrite.IMPOSSIBLE


def _rewrite_database(path: bytes, draft: Path, translate: Translation) -> Rewrite:
    shutil.copyfile(os.fsdecode(path), draft)
    try:
        with closing(sqlite3.connect(draft, isolation_level=None)) as database:
            return _update_cells(database, translate)
    except sqlite3.Error:
        return Rewrite.IMPOSSIBLE


def _update_cells(database: sqlite3.Connection, translate: Translation) -> Rewrite:
    entries = partial(database.execute, "SELECT name, sql FROM sqlite_master WHERE type = ?")
    if any(sql.upper().startswith("CREATE VIRTUAL") for _, sql in entries(["table"])):
        return Rewrite.IMPOSSIBLE  # its index would no longer match its content
    database.create_function("translated", 1, translate, deterministic=True)
    database.executescript("PRAGMA synchronous = OFF; PRAGMA secure_delete = ON; BEGIN")
    # A trigger would take the translation for a change by the user.
    triggers = entries(["trigger"]).fetchall()
    for name, _ in triggers:
        database.execute(f"DROP TRIGGER {_quoted(name)}")
    for table, column in _columns(database):
        database.execute(
            f"UPDATE {table} SET {column} = translated({column}) WHERE typeof({column}) = 'text' "  # noqa: S608 - the names are quoted
            f"AND instr({column}, '/') AND translated({column}) != {column}"
        )
    for _, sql in triggers:
        database.execute(sql)
    database.execute("COMMIT")
    return Rewrite.CHANGED if database.total_changes else Rewrite.UNCHANGED


def _columns(database: sqlite3.Connection) -> list[tuple[str, str]]:
    query = (
        "SELECT tables.name, columns.name FROM sqlite_master AS tables, "
        "pragma_table_info(tables.name) AS columns "
        "WHERE tables.type = 'table' AND tables.name NOT GLOB 'sqlite_*'"
    )
    return [(_quoted(table), _quoted(column)) for table, column in database.execute(query)]


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _has_journal(path: bytes) -> bool:
    """Return whether a database has pages in a second file, as after a crash."""
    journals = (path + suffix for suffix in (b"-wal", b"-journal"))
    return any(os.path.isfile(one) and os.path.getsize(one) for one in journals)


def _replace(path: bytes, draft: Path, status: os.stat_result, *, is_durable: bool) -> None:
    if is_durable:
        with draft.open("rb") as file:
            os.fsync(file.fileno())
    os.chmod(draft, stat.S_IMODE(status.st_mode))
    os.utime(draft, ns=(status.st_atime_ns, status.st_mtime_ns))
    os.replace(draft, path)
