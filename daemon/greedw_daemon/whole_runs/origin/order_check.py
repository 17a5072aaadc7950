"""Checks on the origin that a run's results are those of the commands in their typed order.

A run's *earlier runs* are those of its project whose results had not arrived at its submission.

Rules:

1. A run is *outdated* if one of its inputs differs between the files with which it has started,
   and its snapshot with the results of all earlier runs. It fails, and its results stay staged.
2. Its delivery therefore waits until the earlier runs have ended, unless it has used only source.
   That also keeps the rows of a table in order. A failed run waits only if its last output names
   a path that it has not found.
3. A path that the run has looked for and then created is no input if it is a directory or a table,
   or if the earlier run has created the same content, such as a downloaded data set. A log, a
   logger's link or a new hidden cache that the run writes is none either.
4. A run is delivered after the runs whose results it has inherited.

All functions and methods block, and raise OSError and GreedwError.
"""

import fnmatch
import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from greedw_daemon.cluster.state_files import read_file
from greedw_daemon.whole_runs.directories import SentFiles, read_submission, size_of
from greedw_daemon.whole_runs.expected_files import ExpectedFiles
from greedw_daemon.whole_runs.origin.run_view import restart_command
from greedw_daemon.whole_runs.path_lists import PathKind, PathList, PathState
from greedw_daemon.whole_runs.result_kinds import (
    SOURCE_NAME,
    has_table_suffix,
    is_in_hidden_cache,
    is_log,
)
from greedw_daemon.whole_runs.run_inputs import RunInputs
from greedw_p2p.cluster.whole_runs.records import Ending
from greedw_p2p.cluster.whole_runs.sent_run import SentRun
from greedw_p2p.compute.program_errors import format_names
from greedw_p2p.record import Record, unpack

_LAST_OUTPUT_BYTES: Final = 2000


class OrderVerdict(Record, frozen=True):
    """The permission to deliver an attempt.

    Attributes:
        inherited: the paths in which its starting files differ from its snapshot.
        problem: the reason why it is outdated; empty if it is not.
        repetition: the shell command that submits an outdated run again.
        is_unchecked: whether the user has stopped it while it waited for an earlier run.
    """

    inherited: tuple[PathState, ...] = ()
    problem: str = ""
    repetition: str = ""
    is_unchecked: bool = False

    def closing_lines(self, place: str) -> list[str]:
        """Return the receipt of an outdated run whose staging area is ``place``."""
        return [
            f"It has not changed the project. Any results are in {place}",
            f"To repeat it with the new files: {self.repetition}",
        ]


class Dependence(NamedTuple):
    """The inherited attempts by run, and an input that any earlier run may change, or nothing."""

    inherited: dict[str, int]
    open_input: str


def read_verdict(files: SentFiles) -> OrderVerdict:
    """Return an attempt's verdict. A run without earlier runs stores none."""
    packed = read_file(files.verdict)
    return OrderVerdict() if packed is None else unpack(packed, OrderVerdict)


def may_be_delivered(run: SentRun, files: SentFiles) -> bool:
    """Return whether a fetched attempt waits for no other run."""
    return not run.earlier or files.verdict.exists()


class OrderCheck:
    """One attempt whose results are fetched."""

    def __init__(self, state_dir: Path, run: SentRun) -> None:
        assert run.outcome is not None, "the attempt has ended"
        self._run = run
        self._outcome = run.outcome
        self._files = SentFiles.of(state_dir, run)
        self._command, self._snapshot = read_submission(state_dir, run.order.submission)
        self._results = PathList.decode(self._files.results.read_bytes())
        self._own = self._results.by_path()
        self._inputs = RunInputs.decode(self._results.history.inputs)

    def dependence(self) -> Dependence:
        """Return what the attempt waits for."""
        history = self._results.history
        inherited = {run: number for run, number in history.inherited if run in self._run.earlier}
        paths = self._open_inputs() if self._outcome.ending is Ending.EXITED else iter(())
        if not self._outcome.is_success:
            output, submitted = self._last_output(), self._snapshot.by_path()
            missing = (path for path in paths if path not in submitted and path not in self._own)
            paths = (path for path in missing if os.path.basename(path) in output)
        return Dependence(inherited, next(map(self._shown, paths), ""))

    def verdict(self, earlier: Sequence[SentRun], secrets: Mapping[str, str]) -> OrderVerdict:
        """Judge the attempt by the results of its earlier runs so far."""
        seen = self._starting_files(self._results)
        inherited = tuple(seen.changes.values())
        if self._outcome.ending is not Ending.EXITED:  # the attempt that finishes is judged
            return OrderVerdict(inherited)
        expected = self._expected_files(earlier)
        outdated = set(self._outdated(seen, expected))
        for results in self._continued_attempts():
            outdated.update(self._outdated_contents(results, expected))
        if not outdated:
            return OrderVerdict(inherited)
        writers = seen.writers | expected.writers
        names = {writers[path] for path in outdated}
        first = next(run for run in earlier if run.id in names)
        paths = sorted(path for path in outdated if writers[path] == first.id)
        problem = self._problem(paths, first, seen)
        # On that device, the repetitions of several runs see each other's results.
        submission = self._run.order.submission
        host = self._run.host_name if self._run.choice.named else first.host_name
        repetition = restart_command(self._files.state_dir, submission, secrets, host=host)
        return OrderVerdict(inherited, problem, repetition)

    # -- the inputs that are still open -----------------------------------------------------------

    def _open_inputs(self) -> Iterator[bytes]:
        inputs = self._inputs
        states = self._snapshot.by_path() | self._own
        for path in (*inputs.read, *inputs.examined, *inputs.appended):
            is_directory = path in states and states[path].kind is PathKind.DIRECTORY
            if not (is_directory or SOURCE_NAME.fullmatch(os.fsdecode(os.path.basename(path)))):
                yield path
        yield from (*inputs.listed, *inputs.patterns)

    def _last_output(self) -> bytes:
        ends: list[bytes] = []
        for path in self._files.outputs:
            with suppress(FileNotFoundError), path.open("rb") as file:
                file.seek(max(size_of(path) - _LAST_OUTPUT_BYTES, 0))
                ends.append(file.read())
        return b"\n".join(ends)

    # -- the files that it has seen, and those that it should have seen ---------------------------

    def _starting_files(self, results: PathList) -> ExpectedFiles:
        seen = ExpectedFiles(self._snapshot, self._command)
        for run, number in results.history.inherited:
            files = SentFiles(self._files.state_dir, run, number)
            if run in self._run.earlier and files.receipt.exists():
                seen.apply(run, PathList.decode(files.results.read_bytes()))
        return seen

    def _expected_files(self, earlier: Sequence[SentRun]) -> ExpectedFiles:
        expected = ExpectedFiles(self._snapshot, self._command)
        for run in earlier:
            newest = SentFiles.of(self._files.state_dir, run)
            attempts = newest, *reversed(newest.earlier())
            if files := next((one for one in attempts if one.receipt.exists()), None):
                results = PathList.decode(files.results.read_bytes())
                expected.apply(run.id, results, is_valid=not read_verdict(files).problem)
        return expected

    def _continued_attempts(self) -> Iterator[PathList]:
        """Yield the results of the attempts that this one continues."""
        results = self._results
        for files in reversed(self._files.earlier()):
            if results.continues and files.receipt.exists():
                results = PathList.decode(files.results.read_bytes())
                yield results

    def _outdated_contents(self, results: PathList, expected: ExpectedFiles) -> Iterator[bytes]:
        """An attempt that has only missed a file may be resumed when that file exists."""
        seen = self._starting_files(results)
        read = set(RunInputs.decode(results.history.inputs).read)
        differing = read & _differences(seen, expected) & expected.writers.keys()
        return (path for path in differing if seen.state(path).kind is PathKind.FILE)

    def _outdated(self, seen: ExpectedFiles, expected: ExpectedFiles) -> Iterator[bytes]:
        inputs = self._inputs
        read, listed = set(inputs.read), set(inputs.listed)
        project = os.fsdecode(self._command.project)
        used = {*read, *inputs.examined, *listed}
        for path in _differences(seen, expected):
            old, new = seen.state(path), expected.state(path)
            is_new_cache = old.kind is PathKind.ABSENT and is_in_hidden_cache(new.name, project)
            if path in self._own and (is_new_cache or is_log(new.name)):
                continue
            if PathKind.LINK in {old.kind, new.kind}:
                is_outdated = path in used or any(one.startswith(path + b"/") for one in used)
            else:
                is_outdated = path in read and old.kind is PathKind.FILE
            has_other_kind = old.kind is not new.kind and not self._has_created_too(old, new)
            is_listed = os.path.dirname(path) in listed or _matches_any(path, inputs.patterns)
            is_outdated |= has_other_kind and (is_listed or path in used)
            # The repetition of an outdated run may choose another name, such as version_1.
            is_outdated |= is_listed and path in expected.invalid
            if is_outdated:
                yield path

    def _has_created_too(self, old: PathState, new: PathState) -> bool:
        own = self._own.get(new.path)
        if own is None or old.kind is not PathKind.ABSENT:
            return False
        # The delivery merges such a file, or else reports a conflict.
        is_table = new.path in self._inputs.appended or has_table_suffix(new.name)
        return own.has_content_of(new) or (own.kind is new.kind and is_table)

    def _problem(self, paths: Sequence[bytes], writer: SentRun, seen: ExpectedFiles) -> str:
        existing = [path for path in paths if seen.state(path).kind is not PathKind.ABSENT]
        names = format_names(list(map(self._shown, existing or paths)))
        other = f"the earlier run {writer.id}"
        if writer.outcome is not None and writer.outcome.ending is Ending.OUTDATED:
            return f"it depends on {names} of {other}, which must be repeated first"
        if existing:
            return f"it has read {names} without the changes of {other} on {writer.host_name}"
        return f"it has not found {names}, which {other} has created on {writer.host_name}"

    def _shown(self, path: bytes) -> str:
        is_inside = path.startswith(self._command.project + b"/") or path == self._command.project
        return os.fsdecode(os.path.relpath(path, self._command.working) if is_inside else path)


def _differences(seen: ExpectedFiles, expected: ExpectedFiles) -> set[bytes]:
    changed = {*seen.changes, *expected.changes}
    other = {path for path in changed if not seen.state(path).has_content_of(expected.state(path))}
    return other | expected.unknown | expected.invalid


def _matches_any(path: bytes, patterns: Collection[bytes]) -> bool:
    return any(_matches(path.split(b"/"), pattern.split(b"/")) for pattern in patterns)


def _matches(parts: Sequence[bytes], pattern: Sequence[bytes]) -> bool:
    if not pattern:
        return not parts
    if pattern[0] == b"**":
        return any(_matches(parts[start:], pattern[1:]) for start in range(len(parts) + 1))
    has_match = bool(parts) and fnmatch.fnmatchcase(parts[0], pattern[0])
    return has_match and _matches(parts[1:], pattern[1:])
