"""Recognizes kinds of results: source, logs, tables, own directories and the links of loggers.

Names and sizes are the only evidence.
"""

import os
import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final

from greedw_daemon.whole_runs.path_lists import PathState
from greedw_p2p.compute.shipping.file_layout import is_within
from greedw_p2p.compute.shipping.manifest import DataStream, FileContent, new_hash
from greedw_p2p.record import DIGEST_BYTES

TEMPORARY_DIRECTORIES: Final = ("/tmp", "/var/tmp", "/dev/shm")  # noqa: S108 - they are only compared
SOURCE_NAME: Final = re.compile(
    r".*\.(py[ciwx]?|pxd|so|ipynb|(ba|z)?sh|sbatch|slurm|c|cc|cpp|cuh?|h|hpp|r|jl|rs|go|lua)"
    r"|(GNU)?makefile|dockerfile|pyproject\.toml|setup\.cfg|requirements.*\.txt|\.envrc",
    re.IGNORECASE,
)
_LOG: Final = re.compile(
    r".*\.(log(\.\d+)?|out|err|wandb)|([^/]*[._-])?(logs?|stdout|stderr)(\.txt)?|.*tfevents.*",
    re.IGNORECASE,
)
_TABLE: Final = re.compile(r".*\.(csv|tsv|jsonl|log|out)", re.IGNORECASE)
_TABLE_SUFFIX: Final = re.compile(r".*\.(csv|tsv|jsonl|ndjson|txt|md|dat|log|out|err)", re.I)
_RECORD: Final = re.compile(
    r"(.*[._-])?(results?|scores?|metrics|logs?|summary|leaderboard|history|experiments|runs)"
    r"\.(csv|tsv|jsonl?|txt|md|xlsx|ya?ml)|.*\.(log|db|sqlite3?)",
    re.IGNORECASE,
)
_MODEL_PART: Final = re.compile(r"vocab|label|class|token|merges|index|dict", re.IGNORECASE)
_CHECKPOINT: Final = re.compile(r"(checkpoint|ckpt|epoch|(global.?)?step|iter)\w?[\W_]*\d", re.I)
_LOGGER_LINK: Final = re.compile(r".*(\.log|/latest-run|/(logs?|wandb)/latest)")
_HIDDEN_CACHE: Final = re.compile(r"/\.[^/]*cache[^/]*/")
_NUMBER: Final = re.compile(r"\d")
_READ_BYTES: Final = 2**23


def is_source(path: str) -> bool:
    """Return whether a path has the name of source, or is a local script."""
    return bool(SOURCE_NAME.fullmatch(os.path.basename(path))) or is_script(path)


def is_script(path: str) -> bool:
    """Return whether a file names its interpreter."""
    if os.path.isfile(path):
        with suppress(OSError), open(path, "rb") as file:
            return file.read(2) == b"#!"
    return False


def is_log(name: str) -> bool:
    """Return whether a run is complete without this result. ``git status`` rewrites the index."""
    is_index = name.endswith("/.git/index")
    return is_index or is_logger_link(name) or bool(_LOG.fullmatch(os.path.basename(name)))


def is_in_hidden_cache(name: str, top: str) -> bool:
    """Return whether a file is in a directory such as ``.cache`` below ``top``."""
    return is_within(name, top) and bool(_HIDDEN_CACHE.search(name, len(top)))


def is_model_part(name: str) -> bool:
    """Return whether a file name is like that of a vocabulary or of a list of classes."""
    return bool(_MODEL_PART.search(name))


def is_shared_table(result: PathState, submitted: PathState | None, fetched: str) -> bool:
    """Return whether a file collects rows of many runs. ``fetched`` is the run's version."""
    directory, name = os.path.split(result.name)
    if result.content is None or is_model_part(name):
        return False
    if submitted is None or submitted.content is None:
        # A logger that numbers its directories gives each of the queued runs the same one.
        is_numbered = os.path.basename(directory).startswith("version_")
        return not is_numbered and bool(_TABLE.fullmatch(name) or _RECORD.fullmatch(name))
    is_longer = result.content.nbytes > submitted.content.nbytes > 0
    return bool(_RECORD.fullmatch(name)) or (is_longer and starts_with(fetched, submitted.content))


def has_table_suffix(name: str) -> bool:
    """Return whether a file's suffix is that of a text with rows."""
    return bool(_TABLE_SUFFIX.fullmatch(name))


def is_text_table(name: str) -> bool:
    """Return whether a file's name is that of a log, or of a table to which runs append."""
    base = os.path.basename(name)
    is_record = _RECORD.fullmatch(base) and base.lower().endswith((".txt", ".md"))
    return bool(_TABLE.fullmatch(base) or is_record) and not _MODEL_PART.search(base)


def is_logger_link(name: str) -> bool:
    """Return whether a link only leads to a log, or to the newest of a logger's directories."""
    return bool(_LOGGER_LINK.fullmatch(name))


def is_numbered(directory: str) -> bool:
    """Return whether a directory's name has a time, a seed or an id, and is no checkpoint's."""
    name = os.path.basename(directory)
    return bool(_NUMBER.search(name)) and not _CHECKPOINT.match(name)


class CommandNames:
    """The paths and the values in a command's arguments."""

    def __init__(self, words: Sequence[str], working: str) -> None:
        parts = {part for word in words for part in (word, *re.split("[=,]", word)) if part}
        values = [part for part in parts if not part.startswith("-")]
        self._paths: Collection[str] = {os.path.normpath(os.path.join(working, v)) for v in values}
        self._parents = set(map(os.path.dirname, self._paths))
        choices = "|".join(map(re.escape, values)) or "(?!)"
        self._value = re.compile(rf"(?<![\d.])({choices})(?![\d.a-z])")

    def has(self, directory: str) -> bool:
        """Return whether the command names a directory or a file in it, or gives it its name."""
        name = os.path.basename(directory)
        has_value = self._value.search(name) and not _CHECKPOINT.match(name)
        return directory in self._paths or directory in self._parents or bool(has_value)


def starts_with(path: str, start: FileContent) -> bool:
    """Return whether a file begins with a content; raises OSError."""
    if os.path.getsize(path) < start.nbytes:
        return False
    stream = DataStream([(os.fsencode(path), 0, start.nbytes)])
    found = new_hash()
    for offset in range(0, start.nbytes, _READ_BYTES):
        found.update(stream.read(offset, _READ_BYTES))
    return found.digest()[:DIGEST_BYTES] == start.digest
