"""Describes a delivery to its user, by the files that it has left in the staging area."""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.system.terminal_text import single_line
from greedw_daemon.whole_runs.delivery_plan import DeliveryPlan
from greedw_daemon.whole_runs.directories import SENT, SentFiles, size_of
from greedw_daemon.whole_runs.fetched_results import FetchedResults
from greedw_daemon.whole_runs.path_lists import RECOVERED, PathKind, PathList, PathState
from greedw_daemon.whole_runs.remembered_paths import note_on_results
from greedw_daemon.whole_runs.result_kinds import is_logger_link
from greedw_daemon.whole_runs.staging import StagingArea
from greedw_p2p.errors import GreedwError
from greedw_p2p.program_errors import format_names
from greedw_p2p.shipping.file_layout import is_within
from greedw_p2p.sizes import format_size

_CONFLICT: Final = "changed here since the submission, maybe by another run, or had not been sent"
_WRITTEN: Final = "is open for writing in a process on this machine"
_PROTECTED: Final = "a run cannot change source or hidden files"
_OUTSIDE: Final = "a run cannot write outside the project"
_RECOVERED: Final = "another run wrote it to this project's copy, through a remembered path"
_LINK: Final = "links that point outside the run's files are not returned"

_SEARCHED_DELIVERIES_MAX: Final = 30
"""The search for the origin of a conflict holds the project's lock, and a list can be large."""


class Receipt:
    """One applied plan.

    Attributes:
        undelivered: the new path for each fetched file that the project's disk cannot hold.
    """

    def __init__(self, area: StagingArea, fetched: FetchedResults) -> None:
        self._area = area
        self._fetched = fetched
        self._plan = plan = area.applied_plan()
        self._failures = dict(plan.failures)
        self._files = [state for state in fetched.results.states if state.kind is PathKind.FILE]
        self.undelivered: Final[dict[str, str]] = {}
        self._places = {
            state.path: place
            for state in fetched.results.states
            if state.kind in {PathKind.FILE, PathKind.LINK}
            if (place := self._place_of(state))
        }
        """The path of each result that has not arrived."""

        self._conflicts = _conflict_causes(plan, fetched.files)
        self._reasons = self._find_reasons()

    def write_reasons(self) -> None:
        """List each file that has not arrived, because the closing lines name only a few."""
        lines = [
            single_line(f"{self._shown(place)}: {self._reasons[path]}") + "\n"
            for path, place in self._places.items()
        ]
        if lines:
            with suppress(OSError):  # the closing lines have all reasons too
                self._area.reasons.write_bytes(os.fsencode("".join(lines)))
                self._area.give_to_owner(self._area.reasons)

    def lines(self, *, names_log: bool) -> Iterator[str]:
        """Yield the closing lines."""
        area, fetched = self._area, self._fetched
        arrived = [state for state in self._files if state.path not in self._places]
        if arrived:
            nbytes = sum(state.content.nbytes for state in arrived if state.content)
            count = "1 file has" if len(arrived) == 1 else f"{len(arrived):,} files have"
            yield f"{count} arrived ({format_size(nbytes)}): {self._names(s.path for s in arrived)}"
        elif any(state.kind is not PathKind.DIRECTORY for state in fetched.results.states):
            yield "No results were copied into the project."
        else:
            yield "It has changed no file. Writes to paths that were not sent stay on that machine."
        if fetched.project != fetched.original:
            yield f"The project has been moved from {fetched.original} to {fetched.project}"
        replaced = (c.new for group in self._plan.groups for c in group if c.is_replacement)
        if names := self._names(one.path for one in replaced if os.path.lexists(area.backup(one))):
            yield f"The earlier content of {names} is in {self._shown(area.replaced)}"
        if names_log and size_of(area.log):
            yield f"Its output is in {self._shown(area.log)}"
        changes = (change for group in self._plan.groups for change in group)
        new = (c.new for c in changes if not (c.is_replacement or c.new.path in self._places))
        if note := note_on_results((state.name, self._shown(state.name)) for state in new):
            yield f"note: {note}"
        yield from (f"warning: {text}" for text in self._warnings())

    def _warnings(self) -> Iterator[str]:
        area, plan = self._area, self._plan
        place = self._shown(area.files)
        for cause in dict.fromkeys(self._conflicts.values()):
            names = self._names(path for path, one in self._conflicts.items() if one == cause)
            yield f"conflict: {names} {cause}. This run's version is in {place}"
        yield from self._failure_warnings()
        if names := self._names(plan.protected):
            yield f"{_PROTECTED}: {names}. Any new version is in {place}"
        if names := self._names(self._with_reason(_OUTSIDE)):
            yield f"results outside the project are in {self._shown(area.outside)}: {names}"
        if names := self._names(self._with_reason(self._companion_reason())):
            yield (
                f"also kept in {place}: {names}, because {self._companion_reason()}. Move them "
                "yourself, or give each run its own output directory"
            )
        if recovered := [self._shown(self._places[one]) for one in self._with_reason(_RECOVERED)]:
            yield (
                "a run on another device has written to this project's copy, through a path that "
                f"one of its inputs remembers. Its files are now here: {format_names(recovered)}"
            )
        if names := self._names(plan.links):
            yield f"{_LINK}: {names}"

    def _failure_warnings(self) -> Iterator[str]:
        by_error: dict[str, list[bytes]] = {}
        for path, error in self._failures.items():
            if path in self._places or not is_logger_link(os.fsdecode(path)):
                by_error.setdefault(error, []).append(path)
        for error, paths in by_error.items():
            places = [self._shown(self._places[path]) for path in paths if path in self._places]
            where = f". The run's version is {format_names(places)}" if places else ""
            yield f"{self._names(paths)} could not be moved into the project ({error}){where}"

    def _place_of(self, state: PathState) -> str:
        """Return the path of a result that has not arrived; empty for any other one."""
        staged, renamed = self._area.staged(state), ""
        if state.path in self._failures and os.path.lexists(renamed := self._area.renamed(state)):
            return renamed
        if os.path.lexists(staged):
            return staged
        if state.kind is not PathKind.FILE or not renamed:
            return ""
        kept = str(self._fetched.files.undelivered / os.path.basename(renamed))
        self.undelivered[self._fetched.path_of(state)] = kept
        return kept

    def _find_reasons(self) -> dict[bytes, str]:
        plan = self._plan
        reasons = dict.fromkeys(self._places, self._companion_reason())
        for path in self._places:
            if path.startswith(RECOVERED + b"/"):
                reasons[path] = _RECOVERED
            elif not is_within(os.fsdecode(path), self._area.project):
                reasons[path] = _OUTSIDE
        reasons |= dict.fromkeys(plan.protected, _PROTECTED)
        reasons |= {path: f"your file {cause}" for path, cause in self._conflicts.items()}
        for path, error in self._failures.items():
            reasons[path] = f"{self._names([path])} could not be moved into the project ({error})"
        return reasons

    def _companion_reason(self) -> str:
        obstacles = self._plan.obstacles or self._failures or self._plan.conflicts
        return f"the results belong together with {self._names(obstacles)}"

    def _with_reason(self, reason: str) -> list[bytes]:
        return [path for path in self._places if self._reasons[path] == reason]

    def _shown(self, path: str | Path) -> str:
        name, working = str(path), self._fetched.working
        if name.startswith(working + os.sep):  # relpath would take seconds for a large result
            return name[len(working) + 1 :]
        return os.path.relpath(name, working) if is_within(name, self._area.project) else name

    def _names(self, paths: Iterable[bytes]) -> str:
        names = [self._shown(os.fsdecode(path)) for path in paths]
        return format_names(names) if names else ""


def _conflict_causes(plan: DeliveryPlan, files: SentFiles) -> dict[bytes, str]:
    """Return the cause of each conflict, which names the other run if that is known."""
    causes = dict.fromkeys(sorted(plan.conflicts), _CONFLICT)
    for other in _recent_deliveries(files) if causes else ():
        with suppress(OSError, GreedwError):  # a cause is only a remark
            for state in PathList.decode(other.results.read_bytes()).states:
                if causes.get(state.path) == _CONFLICT and _is_in_project(state):
                    causes[state.path] = f"came from the run {other.run}"
    return causes | dict.fromkeys(plan.written, _WRITTEN)


def _recent_deliveries(files: SentFiles) -> list[SentFiles]:
    """Return the newest deliveries of other runs, oldest first."""
    found: list[tuple[int, str, int]] = []
    for receipt in (files.state_dir / SENT).glob(f"*/*/{files.receipt.name}"):
        run, number = receipt.parts[-3:-1]
        if run != files.run and number.isdecimal():
            with suppress(OSError):
                found.append((receipt.stat().st_mtime_ns, run, int(number)))
    newest = sorted(found)[-_SEARCHED_DELIVERIES_MAX:]
    return [SentFiles(files.state_dir, run, number) for _, run, number in newest]


def _is_in_project(result: PathState) -> bool:
    """A delivered file keeps its result's time and size, so this needs no hash."""
    with suppress(OSError):
        status = os.lstat(result.path)
        is_as_large = result.content is not None and result.content.nbytes == status.st_size
        return is_as_large and result.modified_ns == status.st_mtime_ns
    return False
