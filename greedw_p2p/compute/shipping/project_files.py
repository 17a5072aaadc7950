"""Finds a script's project, and the source and configuration files in it.

These files are sent even if the script has not used them before its first step. They exclude hidden
files, credentials, Python environments, other repositories, the outputs of training runs, and the
paths that ``.gitignore`` and ``.greedwignore`` files name.
"""

import os
import re
import stat
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice, pairwise
from pathlib import Path
from typing import Final

from greedw_p2p.compute.shipping.exclusions import (
    ROOT_MARKERS,
    PathExclusions,
    is_environment,
    is_hidden_or_generated,
)
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES, REPOSITORIES, FileAccesses
from greedw_p2p.compute.shipping.file_layout import CONFIGURATION_BYTES_MAX, CONFIGURATION_SUFFIXES
from greedw_p2p.compute.shipping.hosted_scripts import copy_root
from greedw_p2p.compute.shipping.ignore_patterns import PatternList
from greedw_p2p.compute.shipping.ignore_rules import Rules, is_matched, read_git_rules
from greedw_p2p.limits import MIB

PROJECT_FILES_MAX: Final = 2000
PROJECT_BYTES_MAX: Final = 16 * MIB
"""Limits of the source and configuration files of a job. Members keep them with its checkpoints."""

CONFIGURATIONS_MAX: Final = 200
"""More configuration files than this in one directory are data."""

_OTHER_SOURCE: Final = (
    ".c", ".cc", ".cpp", ".cu", ".cuh", ".h", ".hpp", ".j2", ".jinja", ".pxd", ".pyi", ".pyx",
)  # fmt: skip
_PERSONAL: Final = ("Desktop", "Documents", "Downloads")
_TOOL_DIRECTORY: Final = re.compile(
    r"(site|dist)-packages|node_modules|lightning_logs|mlruns|wandb|checkpoint-\d+"
)
_OUTPUT: Final = re.compile(
    r".*\.(ckpt|pt|pth)|checkpoint(s|-\d+)|events\.out\.tfevents.*|lightning_logs|\.hydra"
)
_DIRECTORY_ENTRIES_MAX: Final = 5_000
_ENTRIES_MAX: Final = 200_000
"""Bounds of the search, which must not read through a large data set."""


def is_general_directory(directory: Path) -> bool:
    """Return whether a directory holds unrelated files, like a home directory or ``/tmp``."""
    home, real = Path(os.path.realpath(os.path.expanduser("~"))), directory.resolve()
    if copy_root(str(real)) == str(real):
        return True
    if home.is_relative_to(real) or (real.parent == home and real.name in _PERSONAL):
        return True
    with suppress(OSError):
        return bool(real.stat().st_mode & stat.S_ISVTX)
    return False


def marked_project(directory: Path) -> Path | None:
    """Return the nearest directory at or above this one that has a marker such as ``.git``."""
    for parent in (directory, *directory.parents):
        if is_general_directory(parent):
            break
        if _has_any(parent, (*REPOSITORIES, *ROOT_MARKERS)):
            return parent
    return None


def rule_directories(*directories: str | Path) -> list[str]:
    """Return some directories with their projects, whose ``.greedwignore`` files apply."""
    projects = filter(None, (marked_project(Path(one)) for one in directories))
    return [str(one) for one in dict.fromkeys((*map(Path, directories), *projects))]


def outputs_in(directory: Path) -> list[str]:
    """Return the entries of a directory that look like the outputs of a training run."""
    return list(filter(_OUTPUT.fullmatch, _entries(str(directory))))


@dataclass(frozen=True, slots=True)
class _Directory:
    path: str
    rules: Rules
    holds_outputs: bool = False


def project_files(
    project: Path, accesses: FileAccesses, own: Collection[str], exclusions: PathExclusions
) -> Iterator[tuple[str, int]]:
    """Yield the path and size of a project's source and configuration files, outermost first.

    Args:
        project: the directory to search.
        accesses: the absolute paths that the script has used.
        own: directories that hold source, even if they also hold outputs.
        exclusions: the rules of the run.
    """

    def is_ignored(path: str, rules: Rules) -> bool:
        return is_matched(path, rules) or exclusions.is_ignored(path)

    outputs = {*accesses.written, *map(os.path.dirname, accesses.written)}
    pending, seen = deque([_Directory(str(project), _outer_rules(project))]), 0
    while pending and seen < _ENTRIES_MAX:
        directory = pending.popleft()
        entries = _entries(directory.path)
        seen += len(entries)
        rules = _with_ignore_files(directory.path, directory.rules)
        is_source = directory.path in own or "__init__.py" in entries
        holds_outputs = not is_source and (
            directory.holds_outputs
            or directory.path in outputs
            or any(_OUTPUT.fullmatch(name) or name.endswith(".safetensors") for name in entries)
        )
        others = {n for n in entries if n.endswith((*CONFIGURATION_SUFFIXES, *_OTHER_SOURCE))}
        if holds_outputs or len(others) > CONFIGURATIONS_MAX:
            others.clear()
        for name, entry in entries.items():
            if is_hidden_or_generated(name) and name not in ROOT_MARKERS:
                continue
            if entry.is_symlink() and _leads_to_host(entry.path):
                continue
            with suppress(OSError):
                if entry.is_dir(follow_symlinks=False):
                    if not is_foreign(entry) and not is_ignored(entry.path + os.sep, rules):
                        pending.append(_Directory(entry.path, rules, holds_outputs))
                elif name.endswith(".py") or name in others or name in ROOT_MARKERS:
                    status = entry.stat()
                    is_data = status.st_size > CONFIGURATION_BYTES_MAX and name in others
                    is_input = entry.is_file() and not accesses.is_changed_by_run(status)
                    if is_input and not is_data and not is_ignored(entry.path, rules):
                        yield entry.path, status.st_size


def _leads_to_host(link: str) -> bool:
    """Return whether a link in a hosted project's copy leads to one of the host's own files."""
    return bool(copy_root(link)) and not copy_root(os.path.realpath(link))


def _entries(directory: str) -> dict[str, os.DirEntry[str]]:
    with suppress(OSError), os.scandir(directory) as listing:
        entries = {entry.name: entry for entry in islice(listing, _DIRECTORY_ENTRIES_MAX)}
        return {name: entries[name] for name in sorted(entries)}
    return {}


def is_foreign(entry: os.DirEntry[str]) -> bool:
    """Return whether a directory belongs to a tool or to another project."""
    if entry.name in GREEDW_MODULES or is_environment(entry.path):
        return True
    # In a submodule, .git is a file.
    is_other = _TOOL_DIRECTORY.fullmatch(entry.name) or os.path.isdir(Path(entry, ".git"))
    return bool(is_other) and not _has_any(Path(entry), ["__init__.py"])


def _has_any(directory: Path, names: Iterable[str]) -> bool:
    return any(os.path.lexists(directory / name) for name in names)


def _outer_rules(project: Path) -> Rules:
    """Return the user's global rules, and those of the repository that contains a project."""
    chain = [one for one in (project, *project.parents) if not is_general_directory(one)]
    depth = next((n for n, one in enumerate(chain) if _has_any(one, REPOSITORIES)), 0)
    settings = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    rules = read_git_rules(str(project), os.path.join(settings, "git", "ignore"))
    for parent, child in pairwise(reversed(chain[: depth + 1])):
        rules = _with_ignore_files(str(parent), rules)
        if is_matched(os.path.join(child, ""), rules):
            return (PatternList(str(project), ["*"]),)
    return rules


def _with_ignore_files(directory: str, outer: Rules) -> Rules:
    own = read_git_rules(directory, ".gitignore") + read_git_rules(directory, ".git/info/exclude")
    return own + outer
