"""Describes a delivery to its user, by the files that it has left in the staging area."""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.runs.run_output import shortened
from greedw_daemon.system.terminal_text import single_line
from greedw_daemon.whole_runs.directories import SENT, SentFiles, size_of
from greedw_daemon.whole_runs.hidden_entries import GENERAL_DIRECTORIES
from greedw_daemon.whole_runs.origin.delivery_plan import DeliveryPlan
from greedw_daemon.whole_runs.origin.delivery_records import MissingResults
from greedw_daemon.whole_runs.origin.fetched_results import FetchedResults
from greedw_daemon.whole_runs.origin.staging import StagingArea
from greedw_daemon.whole_runs.path_lists import (
    RECOVERED,
    LeftResults,
    PathKind,
    PathList,
    PathState,
)
from greedw_daemon.whole_runs.remembered_paths import note_on_results
from greedw_daemon.whole_runs.result_kinds import is_in_hidden_cache, is_log, is_logger_link
from greedw_p2p.cluster.whole_runs.records import as_reason
from greedw_p2p.compute.program_errors import format_names, shell_word
from greedw_p2p.compute.shipping.exclusions import with_options
from greedw_p2p.compute.shipping.file_layout import is_within
from greedw_p2p.compute.shipping.project_files import is_general_directory
from greedw_p2p.errors import GreedwError
from greedw_p2p.sizes import format_size

_CONFLICT: Final = "changed here since the submission, maybe by another run, or had not been sent"
_WRITTEN: Final = "is open for writing in a process on this machine"
_PROTECTED: Final = "a run cannot change your source or the settings of your tools"
_OUTSIDE: Final = "a run cannot write to a path that was neither sent nor named"
_RECOVERED: Final = "another run wrote it to this project's copy, through a remembered path"
_LINK: Final = "links that point outside the run's files are not returned"

_OWN_OUTPUT: Final = (
    "Give each run its own output, such as a directory with its seed in the name, or submit the "
    "runs to one named machine."
)
_COPY: Final = "cp -RP --backup=numbered --preserve=timestamps"

_LEFT_NAMES_MAX: Final = 3
_NAME_CHARS_MAX: Final = 120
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
        self._left = fetched.results.left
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

    def moved_files(self) -> list[PathState]:
        """Return the results that the plan has moved to their paths."""
        planned = {change.new.path for change in self._plan.changes}
        moved = planned - self._places.keys() - self._failures.keys()
        return [state for state in self._files if state.path in moved]

    def write_reasons(self) -> None:
        """List each file that has not arrived, because the closing lines name only a few."""
        lines = [
            single_line(f"{self._shown(place)}: {self._reasons[path]}") + "\n"
            for path, place in self._places.items()
        ]
        for left in self._left:
            names = (self._shown(os.fsdecode(path)) for path in left.paths)
            lines += (single_line(f"{n}: on the host, because {left.reason}") + "\n" for n in names)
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
        elif self._left or any(s.kind is not PathKind.DIRECTORY for s in fetched.results.states):
            yield "No results were copied into the project."
        else:
            yield "It has changed no file of the project."
        appended = (one.new.path for one in self._plan.appends if one.new.path not in self._places)
        if names := self._names(appended):
            yield f"Its rows are appended to {names}"
        if fetched.project != fetched.original:
            yield f"The project has been moved from {fetched.original} to {fetched.project}"
        replaced = [change.new for change in self._plan.changes if change.is_replacement]
        for top in (area.replaced, area.replaced_outside):
            backups = ((one, area.backup(one)) for one in replaced)
            kept = (one for one, at in backups if is_within(at, str(top)) and os.path.lexists(at))
            if names := self._names(one.path for one in kept):
                yield f"The earlier content of {names} is in {self._shown(top)}"
        if names_log and size_of(area.log):
            yield f"Its output is in {self._shown(area.log)}"
        changes = self._plan.changes
        new = (c.new for c in changes if not (c.is_replacement or c.new.path in self._places))
        if note := note_on_results((state.name, self._shown(state.name)) for state in new):
            yield f"note: {note}"
        yield from (f"warning: {text}" for text in self._warnings())

    def missing(self) -> MissingResults:
        """Return the changes that have not taken effect, with the run's error."""
        plan = self._plan
        paths = {*self._places, *plan.conflicts, *plan.protected, *plan.links, *self._failures}
        paths -= {path for path in paths if path.startswith(RECOVERED + b"/")}
        if plan.missed:
            error, hint = self._missed_reason(), self._missed_remedy()
            return MissingResults(
                tuple(sorted(paths)), as_reason(single_line(error)), as_reason(hint)
            )
        # At home, the second of two parallel runs would have left the first one's cache as it is.
        unsent = paths - self._fetched.submitted.by_path().keys()
        caches = {p for p in unsent if is_in_hidden_cache(os.fsdecode(p), self._area.project)}
        # A script may append a suffix to the name of a temporary file.
        temporary = tuple(map(os.fsencode, self._fetched.temporary))
        caches.update(path for path in plan.foreign if path.startswith(temporary))
        needed = [path for path in sorted(paths - caches) if not is_log(os.fsdecode(path))]
        if not (needed or self._left):
            return MissingResults(tuple(sorted(paths)))
        names = filter(None, (*map(self._left_names, self._left), self._names(needed)))
        error = single_line(f"its results have not arrived: {'; '.join(names)}")
        hint = "\n".join(filter(None, (self._left_remedy(), " ".join(self._remedies(set(needed))))))
        return MissingResults(
            tuple(sorted(paths)), as_reason(error), as_reason(hint), on_host=bool(self._left)
        )

    def _left_names(self, left: LeftResults) -> str:
        paths = left.paths[:_LEFT_NAMES_MAX]
        names = [shortened(self._shown(os.fsdecode(path)), _NAME_CHARS_MAX) for path in paths]
        others = left.count - len(names)
        return ", ".join(names) + (f" and {others:,} more" if others > 0 else "")

    def _left_remedy(self) -> str:
        run = self._fetched.files.run
        remedy = (
            f"Copy them from the host, or remove the cause and run: greedw resume {run}\n"
            f"To delete them, run there: greedw clean {run}"
        )
        return remedy if self._left else ""

    def _left_warnings(self) -> Iterator[str]:
        for one in self._left:
            yield f"left on the host: {self._left_names(one)}, because {one.reason}"
        if self._left and (directory := os.fsdecode(self._fetched.results.directory)):
            yield f"the host has the run's files in {directory}{self._fetched.original}"

    def _missed_reason(self) -> str:
        return f"it has looked for {self._names(self._plan.missed)}, which greedw has not sent"

    def _missed_remedy(self) -> str:
        missed = list(map(os.fsdecode, self._plan.missed))
        unsent = list(map(os.fsdecode, self._fetched.inputs.unsent))
        named = {max((one for one in unsent if is_within(name, one)), key=len) for name in missed}
        return f"Repeat the run, and add {with_options(map(self._shown, sorted(named)))}"

    def _remedies(self, needed: set[bytes]) -> Iterator[str]:
        area, plan = self._area, self._plan
        if conflicts := [path for path in plan.conflicts if path in needed or plan.obstacles]:
            yield _OWN_OUTPUT
            sent = self._fetched.submitted.by_path()
            unsent = (one for one in conflicts if one not in sent)
            if path := next((one for one in unsent if self._conflicts[one] == _CONFLICT), None):
                yield f"To let a run change {self._names([path])}, add {self._with(path)}."
        if protected := needed.intersection(plan.protected):
            yield (
                f"If {self._names(sorted(protected))} is an earlier output, delete it before the "
                "next run. Otherwise, let the script write into a new directory."
            )
        if foreign := sorted(needed.intersection(plan.foreign)):
            yield self._sending_remedy(os.path.dirname(foreign[0]))
        if needed.intersection(plan.links):
            yield "Let the script copy the file instead of linking it, or add --with TARGET."
        staged = [path for path in sorted(needed) if path in self._places]
        if any(is_within(self._places[path], str(area.files)) for path in staged):
            source, target = shell_word(f"{area.files}/."), shell_word(area.project)
            yield f"To take this run's files nevertheless: {_COPY} {source} {target}"
        elif staged:
            yield f"This run's files are listed in {area.reasons}"

    def _sending_remedy(self, directory: bytes) -> str:
        def is_general(path: Path) -> bool:
            is_above = Path(self._area.project).is_relative_to(path)
            return (
                is_above or is_general_directory(path) or any(map(path.match, GENERAL_DIRECTORIES))
            )

        if is_general(top := Path(os.fsdecode(directory))):
            return "Let the script write into the project, or give it the full path as an argument."
        while not (top.exists() or is_general(top.parent)):  # a new name may contain a time
            top = top.parent
        return f"For later runs: mkdir -p {shell_word(str(top))}, and add {self._with(bytes(top))}."

    def _with(self, path: bytes) -> str:
        return f"--with {shell_word(self._shown(os.fsdecode(path)))}"

    def _place_for(self, paths: Iterable[bytes]) -> str:
        """Return the directories in which some results are staged."""
        area = self._area
        inside = {is_within(os.fsdecode(path), area.project) for path in paths}
        return " and ".join(self._shown(area.files if one else area.outside) for one in inside)

    def _warnings(self) -> Iterator[str]:
        area, plan = self._area, self._plan
        for cause in dict.fromkeys(self._conflicts.values()):
            paths = [path for path, one in self._conflicts.items() if one == cause]
            place = self._place_for(paths)
            yield f"conflict: {self._names(paths)} {cause}. This run's version is in {place}"
        yield from self._left_warnings()
        yield from self._failure_warnings()
        if names := self._names(plan.protected):
            yield f"{_PROTECTED}: {names}. Any new version is in {self._place_for(plan.protected)}"
        if names := self._names(self._with_reason(_OUTSIDE)):
            yield f"{_OUTSIDE}: {names}. The run's version is in {self._shown(area.outside)}"
        if paths := self._with_reason(reason := self._companion_reason()):
            kept = "kept" if plan.missed else "also kept"
            yield f"{kept} in {self._place_for(paths)}: {self._names(paths)}, because {reason}"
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
            yield f"{self._names(paths)} could not be moved into place ({error}){where}"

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
        foreign = set(plan.foreign)
        for path in self._places:
            if path.startswith(RECOVERED + b"/"):
                reasons[path] = _RECOVERED
            elif path in foreign:
                reasons[path] = _OUTSIDE
        reasons |= dict.fromkeys(plan.protected, _PROTECTED)
        reasons |= {path: f"your file {cause}" for path, cause in self._conflicts.items()}
        for path, error in self._failures.items():
            reasons[path] = f"{self._names([path])} could not be moved into place ({error})"
        return reasons

    def _companion_reason(self) -> str:
        if self._plan.missed:
            return self._missed_reason()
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
                if causes.get(state.path) == _CONFLICT and is_in_project(state):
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


def is_in_project(result: PathState) -> bool:
    """Return whether a file has been delivered. It keeps its time and size, which saves a hash."""
    with suppress(OSError):
        status = os.lstat(result.path)
        is_as_large = result.content is not None and result.content.nbytes == status.st_size
        return is_as_large and result.modified_ns == status.st_mtime_ns
    return False
