"""Decides which results of a whole run enter the user's project.

Rules:

1. A path *conflicts* if the local content is neither the submitted nor the new one, nor one that
   an earlier attempt in the same directory has returned. Absence counts as a content.
2. Each directory directly in the working directory is a group, and the files there are one more.
   Outside the working directory, the project's top level counts. A group with a conflict stays
   staged as a whole, because a mixture of two runs would be a wrong result. A conflict of a link,
   such as ``latest``, or of a hidden path keeps only that path staged.
3. A host never changes a path outside the project, behind a link, or with code that the user may
   run: hidden entries at the top, repositories, environments, and source in existing directories.
4. A link arrives only if it leads to a sent or returned path in the project. The next submission
   would otherwise send any file that the host has chosen.
"""

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from typing import Final

from greedw_daemon.whole_runs.path_lists import RESULTS_DIRECTORY, PathKind, PathList, PathState
from greedw_p2p.record import Record
from greedw_p2p.shipping.exclusions import is_environment
from greedw_p2p.shipping.file_access import REPOSITORIES
from greedw_p2p.shipping.file_layout import is_within
from greedw_p2p.shipping.file_selection import parents_of

_SOURCE: Final = re.compile(
    r".*\.(py[ciwx]?|pxd|so|ipynb|(ba|z)?sh|sbatch|slurm|c|cc|cpp|cuh?|h|hpp|r|jl|rs|go|lua)"
    r"|(GNU)?makefile|dockerfile|pyproject\.toml|setup\.cfg|requirements.*\.txt|\.envrc",
    re.IGNORECASE,
)


class PathChange(Record, frozen=True):
    """The local state of a path at the time of the decision, and its new state."""

    old: PathState
    new: PathState


class DeliveryPlan(Record, frozen=True):
    """The changes by group, and the paths that stay as they are.

    Attributes:
        equal: the results that the project has already.
        conflicts: the paths that keep their groups staged.
        protected: the paths of rule 3 in the project.
        links: the links that rule 4 omits.
    """

    groups: tuple[tuple[PathChange, ...], ...]
    equal: tuple[bytes, ...]
    conflicts: tuple[bytes, ...]
    protected: tuple[bytes, ...]
    links: tuple[bytes, ...]


def local_state(path: str) -> PathState:
    """Describe a path. It is ``OTHER`` if it is unreadable, or lies behind a link or a file."""
    with suppress(OSError):
        if os.path.realpath(os.path.dirname(path)) == os.path.dirname(path):
            return PathState.read(path)
    return PathState(os.fsencode(path), PathKind.OTHER)


class DeliveryPlanner:
    """Compares one attempt's results with the project."""

    def __init__(
        self, project: str, working: str, submitted: PathList, attempts: Sequence[PathList]
    ) -> None:
        """``attempts`` has the results of all attempts in one directory, the current one last."""
        self._project = project
        self._working = working
        self._submitted = submitted.by_name()
        *self._earlier, newest = (results.by_name() for results in attempts)
        self._results = {
            name: PathState(state.path)
            for earlier in self._earlier
            for name, state in earlier.items()
            if name not in self._submitted
        } | newest
        self._is_closed_directory = cache(self._closes_contents)

    def plan(self) -> DeliveryPlan:
        """Return the plan for the project's current files."""
        groups: dict[str, list[PathChange]] = {}
        conflicts: dict[bytes, str] = {}
        protected: list[bytes] = []
        links: list[bytes] = []
        for name, new in sorted(self._results.items()):
            if new.kind is PathKind.LINK and not self._is_safe_link(new):
                links.append(new.path)
            elif self._is_inside(name):
                change = PathChange(local_state(name), new)
                if self._is_protected(name) and not change.old.has_content_of(new):
                    protected.append(new.path)
                    continue
                group = self._group_of(change)
                if self._is_conflict(change):
                    group = conflicts[new.path] = name if self._is_incidental(change) else group
                groups.setdefault(group, []).append(change)
        held = set(conflicts.values())
        free = [changes for group, changes in groups.items() if group not in held]
        return DeliveryPlan(
            tuple(tuple(c for c in group if not c.old.has_content_of(c.new)) for group in free),
            tuple(c.new.path for group in free for c in group if c.old.has_content_of(c.new)),
            tuple(conflicts),
            tuple(protected),
            tuple(links),
        )

    def _is_inside(self, name: str) -> bool:
        return name != self._project and is_within(name, self._project)

    def _group_of(self, change: PathChange) -> str:
        name = change.new.name
        top = self._working if is_within(name, self._working) else self._project
        first, _, rest = os.path.relpath(name, top).partition(os.sep)
        is_directory = rest or PathKind.DIRECTORY in {change.old.kind, change.new.kind}
        return os.path.join(top, first) if is_directory else top

    def _is_incidental(self, change: PathChange) -> bool:
        name = change.new.name
        is_hidden = "/." in os.path.relpath(name, self._project) and name not in self._submitted
        return is_hidden or change.old.kind is change.new.kind is PathKind.LINK

    def _is_conflict(self, change: PathChange) -> bool:
        old, new = change.old, change.new
        kinds = {old.kind, new.kind} - {PathKind.ABSENT}
        if PathKind.OTHER in kinds or (PathKind.DIRECTORY in kinds and len(kinds) > 1):
            return True
        known = [new, self._submitted.get(new.name, PathState(new.path))]
        known += (earlier[new.name] for earlier in self._earlier if new.name in earlier)
        return not any(map(old.has_content_of, known))

    def _is_safe_link(self, link: PathState) -> bool:
        name = os.fsdecode(link.target)
        target = self._results.get(name) or self._submitted.get(name)
        if target is None or not (self._is_inside(name) and self._is_inside(link.name)):
            return False
        # A host can list a result for a file that the user has withheld.
        local = local_state(name)
        is_known = name in self._submitted or any(name in earlier for earlier in self._earlier)
        is_withheld = not is_known and local.kind is not PathKind.ABSENT
        is_plain = target.kind in {PathKind.FILE, PathKind.DIRECTORY}
        return is_plain and not (is_withheld or self._is_protected(name))

    def _is_protected(self, name: str) -> bool:
        relative = os.path.relpath(name, self._project)
        if any(map(self._is_closed_directory, (*parents_of(relative), relative))):
            return True
        parent, base = os.path.split(name)
        if base.endswith(".ipynb") and not os.path.lexists(name):  # nothing imports a notebook
            return False
        if base.startswith("__init__."):  # a new package would hide a module beside it
            parent = os.path.dirname(parent)
        return bool(_SOURCE.fullmatch(base) and os.path.isdir(parent)) or _is_script(name)

    def _closes_contents(self, relative: str) -> bool:
        path = os.path.join(self._project, relative)
        parent, base = os.path.split(path)
        is_hidden = base.startswith(".") and parent in {self._project, self._working}
        is_reserved = base.lower() in {RESULTS_DIRECTORY, "__pycache__", *REPOSITORIES}
        return not is_within(self._working, path) and (
            is_hidden or is_reserved or is_environment(path)
        )


def _is_script(path: str) -> bool:
    if os.path.isfile(path):
        with suppress(OSError), open(path, "rb") as file:
            return file.read(2) == b"#!"
    return False
