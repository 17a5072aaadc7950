"""Drawn series of edits, runs, crashes and clean-ups on one project, without daemons.

The series calls the host's and the origin's code in the order in which the daemons do, and checks:

1. A command sees exactly its snapshot, or on a resume the files that its last attempt has left.
2. No content is lost: neither the user's, nor a result, nor a stray.
3. A content that the host has is neither sent nor copied again. A crash, a stray or a clean-up ends
   this claim for the files that it may have removed.

A failure prints its seed and its steps. To repeat its crashes exactly, fix ``PYTHONHASHSEED`` and
the depth of ``--basetemp``, which change the order and the number of the calls.
"""

import asyncio
import contextlib
import itertools
import os
import random
import shutil
import signal
from collections import Counter, deque
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from greedw_daemon.cleaning.inventory import CACHES, StorageInventory
from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.store.local import LocalStore
from greedw_daemon.whole_runs import supervisor
from greedw_daemon.whole_runs.context import entries_of
from greedw_daemon.whole_runs.directories import HostedFiles, SentFiles, program_files
from greedw_daemon.whole_runs.host import hosting, project_download, spare_files, workspace
from greedw_daemon.whole_runs.host.own_files import OwnFiles
from greedw_daemon.whole_runs.host.project_download import ProjectDownload
from greedw_daemon.whole_runs.origin.delivery import deliver_to
from greedw_daemon.whole_runs.path_lists import (
    COMMAND_FILE,
    PATHS_FILE,
    RECOVERED,
    RESULTS_DIRECTORY,
    PathList,
    PathState,
    WholeCommand,
)
from greedw_p2p.cluster.whole_runs.records import (
    AttemptId,
    AttemptOutcome,
    Ending,
    RunOrder,
    StoredBytes,
    Submission,
)
from greedw_p2p.compute.shipping import bundle
from greedw_p2p.compute.shipping.manifest import DataManifest, ManifestFile, hash_file
from greedw_p2p.record import pack
from tests.support.project_trees import LIST, NAMES, SOURCE, Editor, Node, files_of, read_tree

ORIGIN, HOST = "a" * 32, "b" * 32
STEPS = 24
EVENTS = (
    "resumes",
    "strays",
    "clean-ups",
    "own files used",
    "unchanged files",
    "complete deliveries",
)
CHANGING_CALLS = "chmod fsync mkdir open rename replace rmdir symlink unlink utime"


class Crash(BaseException):
    pass


class Crashes:
    """Ends the supervisor at a file-system call. Its later calls fail too, so it cannot tidy up."""

    def __init__(self, monkeypatch):
        self._calls_left = None
        for name in CHANGING_CALLS.split():
            monkeypatch.setattr(os, name, self._counted(getattr(os, name)))

    def survives(self, work, calls):
        """Return whether some work ends within a number of calls; None is no limit."""
        self._calls_left = calls
        try:
            work()
        except Crash:
            return False
        finally:
            self._calls_left = None
        return True

    def count(self):
        if self._calls_left == 0:
            raise Crash
        if self._calls_left is not None:
            self._calls_left -= 1

    def _counted(self, function):
        def counted(*args, **kwargs):
            self.count()
            return function(*args, **kwargs)

        return counted


@dataclass
class Run:
    """A submission, and the expected state of its newest attempt. Trees have the origin's paths."""

    id: str
    snapshot: dict
    listed: PathList
    number: int = 0
    submission: Submission = None
    start: dict = None
    end: dict = None
    """The tree that a resume continues with."""

    is_success: bool = False
    has_stray: bool = False
    results: set = field(default_factory=set)

    @property
    def order(self):
        return RunOrder(AttemptId(ORIGIN, self.id, self.number), self.submission)


class Series:
    """One project at home and on its host."""

    def __init__(self, seed, top, crashes, copied, runner):
        self.steps, self.counts = [], Counter()
        self._rng = rng = random.Random(seed)  # noqa: S311 - reproducible
        self._crash_rate, self._disturbance = rng.choice(((0, 0), (0.4, 0), (0, 1), (0.3, 1)))
        self._editor = Editor(rng, self.steps.append)
        self._crashes, self._copied, self._await = crashes, copied, runner.run
        self._top, self._home, self._state = top, top / "project", top / "host"
        self._home.mkdir(parents=True)
        StateDir.open(self._state, name="host").close()
        limits = DataLimits(accepted_bytes=10**6, free_bytes=0, retention_s=-1)
        self._store = LocalStore(self._state, limits=lambda: limits)
        self._context = SimpleNamespace(
            state_dir=self._state,
            store=self._store,
            me=SimpleNamespace(node=HOST),
            is_on_this_machine=lambda _node: False,
            data_limits=lambda: limits,
        )
        home = bytes(self._home)
        self._command = WholeCommand(
            home, home, True, {home: home}, (), (), {}, (False,), (24, 80), 0o22, 0, False
        )
        self._copy = self._files(Run("any", {}, PathList())).project_copy(home)
        self._work = Path(f"{self._copy.files}{self._home}")
        self._queued, self._ended, self._failed = deque(), [], []
        self._bytes_of = {}
        self._strays = set()
        self._has_crashed = False
        # The contents that the host must have: in its store, as spare files, and by name.
        self._stored, self._spare, self._in_copy = set(), set(), {}

    def play(self):
        for _ in range(5):
            self._editor.edit_as_user(self._home)
        weights = {
            self._edit: 3,
            self._run_now: 5,
            self._enqueue: 1,
            self._run_queued: 2,
            self._resume: 5,
            self._deliver_any: 2,
            self._write_stray: 2 * self._disturbance,
            self._write_stray_to_kept: 2 * self._disturbance,
            self._clean: self._disturbance,
        }
        for step in self._rng.choices(list(weights), list(weights.values()), k=STEPS):
            self.steps.append(step.__name__)
            step()
            if self._strays:
                self._strays -= self._contents_below(self._home)
                assert self._strays <= self._contents_below(self._state / "hosted")
        self._finish()

    def _finish(self):
        self._crash_rate = 0
        self._run_now()
        while self._ended:
            self._deliver_any()
        assert self._copy.strays() == []

    # -- the origin -------------------------------------------------------------------------------

    def _edit(self):
        for _ in range(self._rng.randint(1, 3)):
            self._editor.edit_as_user(self._home)

    def _project(self):
        tree = read_tree(self._home)
        return {name: one for name, one in tree.items() if not name.startswith(RESULTS_DIRECTORY)}

    def _submit(self):
        snapshot = self._project()
        states = {name: PathState.read(str(self._home / name)) for name in ("", *snapshot)}
        self._bytes_of |= {one.content: snapshot[n].content for n, one in states.items() if n}
        self.counts["submissions"] += 1
        return Run(f"run-{self.counts['submissions']}", snapshot, PathList.of(states.values()))

    def _deliver_any(self):
        if self._ended:
            self._deliver(self._rng.choice(self._ended))

    def _deliver(self, run):
        self.steps.append(f"  deliver {run.id}")
        self._ended.remove(run)
        files, sent = self._files(run), SentFiles(self._top / "origin", run.id, run.number)
        sent.path.mkdir(parents=True)
        shutil.copy(files.run_results.list, sent.results)
        for name, content in PathList.decode(sent.results.read_bytes()).files():
            (fetched := Path(f"{sent.files}{name}")).parent.mkdir(parents=True, exist_ok=True)
            fetched.write_bytes(Path(f"{files.run_results.files}{name}").read_bytes())
            assert hash_file(str(fetched)) == content
            if os.fsencode(name).startswith(RECOVERED):
                assert fetched.read_bytes().startswith(b"stray")
        before, needed = self._project(), self._contents_below(self._home)
        deliver_to(sent, self._command, run.listed, str(self._home))
        shutil.rmtree(sent.files, ignore_errors=True)
        after = self._contents_below(self._home)
        assert needed | run.results <= after
        assert not {b"compiled", b"installed"} & after
        if _shape(before) == _shape(run.start) and "warning" not in sent.read_receipt():
            self.counts["complete deliveries"] += 1
            assert _shape(self._project()) == _shape(run.end)
        hosting._release(files, is_success=run.is_success)
        if run.is_success:
            spare_files.give_up(files.run_results, keeps_spare=True)
        self._store.release(run.id)
        if not run.is_success:
            self._failed.append(run)
        elif not run.has_stray:
            self._spare |= run.results

    # -- the queue --------------------------------------------------------------------------------

    def _run_now(self):
        while self._queued:
            self._run_queued()
        self._start_now(self._submit())

    def _start_now(self, run):
        self._prepare(run, self._held() | run.results, is_next=True)
        self._attempt(run)

    def _enqueue(self):
        self._queued.append(run := self._submit())
        self._prepare(run, self._held(), is_next=False)

    def _run_queued(self):
        if self._queued:
            self._attempt(self._queued.popleft())

    def _resume(self):
        if not self._failed:
            return
        run = self._failed.pop(self._rng.randrange(len(self._failed)))
        self.counts["resumes"] += 1
        if self._queued:
            self._queued.append(run)
            self._prepare(run, self._held() | run.results, is_next=False)
        else:
            self._start_now(run)

    def _held(self):
        kept = (content for run in self._failed for content in run.results)
        return {*self._stored, *self._spare, *self._in_copy.values(), *kept}

    def _prepare(self, run, held, *, is_next):
        """Give the host a snapshot. The origin must send none of the ``held`` contents."""
        run.number += 1
        self.steps.append(f"  prepare {run.id}.{run.number} is_next={is_next}")
        run.submission = Submission(
            self._put_program(COMMAND_FILE, self._command),
            self._put_program(PATHS_FILE, run.listed),
            "",
            "origin",
            0,
        )
        self._store.pin(run.id, entries_of(run.submission))
        contents = [content for _, content in run.listed.files()]
        manifest = DataManifest(tuple(ManifestFile(b"%d" % n, c) for n, c in enumerate(contents)))
        parts = [self._bytes_of[content] for content in dict.fromkeys(contents)]
        owners = [part for part in parts for _ in part]
        sent = set()

        async def fetch_whole(_attempt, program):
            directory = program_files(self._state, program)
            return SimpleNamespace(manifest=pack(manifest), directory=directory)

        async def fetch(_holder, _key, target, *, was_available, part):
            target[:] = b"".join(parts)[part.start : part.start + len(target)]
            sent.update(owners[part.start : part.start + len(target)])

        self._context.programs = SimpleNamespace(fetch_whole=fetch_whole)
        self._context.fetch = fetch
        download = ProjectDownload(run.order, self._context)
        own = OwnFiles(self._state, run.order)
        if is_next:
            is_stored = self._await(download.complete_for_next(own))
        else:
            self._await(download.store_all(own))
            is_stored = True
        assert not sent & held
        self.counts["own files used"] += bool(set(parts) - {b""} - sent - self._stored)
        self._stored |= set(parts) if is_stored else sent

    def _put_program(self, name, record):
        packed = bundle.pack(bundle.Bundle(name, {name: pack(record)}))
        program = StoredBytes(bundle.digest_of(packed), len(packed))
        (directory := program_files(self._state, program)).mkdir(parents=True, exist_ok=True)
        directory.with_name("packed").write_bytes(packed)
        return program

    # -- an attempt -------------------------------------------------------------------------------

    def _files(self, run):
        return HostedFiles.of(self._state, run.order.attempt)

    def _attempt(self, run):
        self.steps.append(f"  start {run.id}.{run.number}")
        files = self._files(run)
        files.path.mkdir(parents=True)
        files.run_results.released.unlink(missing_ok=True)
        run.start = run.end = run.snapshot if run.end is None else run.end
        self._copied.clear()
        is_filled = self._survives(workspace.Workspace(files, self._command, run.listed).fill, 70)
        if is_filled:
            self._check_inputs(run)
            self._check_copies(run)
            self._run_command(run)
        run.is_success = is_filled and self._draws(0.5)

        def record():
            outcome = AttemptOutcome(Ending.EXITED, "", int(not run.is_success))
            supervisor._AttemptSupervisor(files, run.submission).record(outcome)

        while not self._survives(record, 50) and not files.outcome.exists():
            run.is_success = False
        assert files.collecting.exists()
        assert not self._copy.is_in_use
        self._ended.append(run)
        if not self._draws(0.25):
            self._deliver(run)

    def _draws(self, probability):
        return self._rng.random() < probability

    def _calls_before_crash(self, _work, calls_max):
        return self._rng.randrange(calls_max) if self._draws(self._crash_rate) else None

    def _survives(self, work, calls_max):
        calls = self._calls_before_crash(work, calls_max)
        if self._crashes.survives(work, calls):
            return True
        self.steps.append(f"  crash in {work.__name__} after {calls} calls")
        self.counts["crashes"] += 1
        self._has_crashed = True
        self._spare, self._in_copy = set(), {}
        return False

    def _check_inputs(self, run):
        root, home = self._copy.root, bytes(self._home)
        found, expected = read_tree(self._work), dict(run.start)
        for name in {SOURCE, LIST} & found.keys() & expected.keys():
            content = expected[name].content.replace(home, root + home)
            expected[name] = expected[name]._replace(content=content)
        if run.start is run.snapshot:
            assert _without_empty_venv(found) == _without_empty_venv(expected)
        else:
            assert _without_directory_attributes(found) == _without_directory_attributes(expected)
        for name, node in found.items():
            if node.kind == "file" and node == run.snapshot.get(name) and run.number == 1:
                assert (self._work / name).stat().st_nlink == 1
        for directory in self._home.parents:
            entries = set(os.listdir(root + bytes(directory))) - {RECOVERED[1:]}
            assert entries == {os.fsencode(self._home.relative_to(directory).parts[0])}

    def _check_copies(self, run):
        """Check that unchanged files have stayed, and that spare ones were moved."""
        wanted = _untranslated(files_of(run.start))
        copied = {os.path.relpath(path, self._work) for path in self._copied}
        unchanged = {name for name, content in wanted.items() if self._in_copy.get(name) == content}
        assert not copied & unchanged
        self.counts["unchanged files"] += len(unchanged)
        for content in {*self._spare, *self._in_copy.values()} & set(wanted.values()):
            assert any(name not in copied for name, one in wanted.items() if one == content)
        self._spare |= {one for name, one in self._in_copy.items() if name not in run.snapshot}
        self._spare -= {*wanted.values(), *files_of(run.snapshot).values()}

    def _edit_copy(self, _run):
        for _ in range(self._rng.choice((0, 1, 2, 4))):
            self._editor.edit_as_command(self._work)
            if self._rng.random() < 0.05:
                self._queued.append(other := self._submit())
                self._prepare(other, self._stored, is_next=False)

    def _run_command(self, run):
        self._await_new_change_time()
        self._edit_copy(run)
        run.end = {
            name: node._replace(content=node.content.replace(self._copy.root, b""))
            for name, node in read_tree(self._work).items()
            if not name.startswith(("__pycache__", "venv/"))
        }
        files = files_of(run.end)
        same = {name for name in files if run.end[name] == run.snapshot.get(name)}
        run.results = {content for name, content in files.items() if name not in same}
        self._in_copy = {
            name: content
            for name, content in _untranslated(files).items()
            if name in same and run.start is run.snapshot
            if (self._work / name).stat().st_nlink == 1
        }

    def _await_new_change_time(self):
        """Let a coarse clock advance, as the start of a process does."""
        (probe := self._top / "clock").touch()
        first_ns = probe.stat().st_ctime_ns
        while probe.stat().st_ctime_ns == first_ns:
            probe.touch()

    # -- disturbances -----------------------------------------------------------------------------

    def _write_stray(self):
        if self._put_stray(self._work, may_overwrite=True):
            self._in_copy = {}

    def _write_stray_to_kept(self):
        if self._failed:
            run = self._rng.choice(self._failed)
            top = Path(f"{self._files(run).run_results.files}{self._home}")
            run.has_stray |= self._put_stray(top, may_overwrite=False)

    def _put_stray(self, top, *, may_overwrite):
        name, tree = self._rng.choice(NAMES), read_tree(top)
        parents = (tree.get(str(parent), Node("directory")) for parent in Path(name).parents)
        is_free = name not in tree or (may_overwrite and tree[name].kind == "file")
        if not is_free or any(parent.kind != "directory" for parent in parents):
            return False
        self._await_new_change_time()
        content = self._editor.new_content().replace(b"content", b"stray..")
        self.steps.append(f"  {content} in {name}")
        self.counts["strays"] += 1
        self._strays = self._strays - {files_of(tree).get(name)} | {content}
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileNotFoundError):
            if (top / name).stat().st_nlink > 1:  # a crash has left a second name of a result
                (top / name).unlink()
        (top / name).write_bytes(content)
        return True

    def _clean(self):
        kind = self._rng.choice(("caches", "store", "runs"))
        self.steps.append(f"  {kind}")
        self.counts["clean-ups"] += 1
        if kind == "runs":
            self._await(hosting.RunHost(self._context, lambda: None)._expire())
            for run in (*self._failed, *self._queued):
                run.end, run.results = None, set()
            return
        if kind == "caches":
            StorageInventory(self._store, {}).remove([CACHES], print)
        else:
            self._store.expire()
        self._stored, self._spare, self._in_copy = set(), set(), {}
        assert all(one.startswith(b"stray") or self._has_crashed for one in self._left_in_copy())

    def _left_in_copy(self):
        return self._contents_below(self._copy.files)

    def _contents_below(self, top):
        tree = files_of(read_tree(top))
        return {content for name, content in tree.items() if not name.endswith("reasons.txt")}


class InterruptedResume(Series):
    """A run with three attempts. The second one crashes once, and the third undoes a rename."""

    def __init__(self, phase, calls, *arguments):
        super().__init__(*arguments)
        self._crash = {phase: calls}

    def play(self):
        for name in ("a", "b", "d/x"):
            self._editor.write(self._home, name, None)
        self._editor.write_source(self._home, None, None)
        self._run_now()
        self._resume()
        self._resume()
        assert files_of(self._project()).keys() == {"a", "b", "e/x", LIST, SOURCE}
        self._finish()

    def _draws(self, _probability):
        return False

    def _calls_before_crash(self, work, _calls_max):
        is_second = self.counts["resumes"] == 1
        return self._crash.pop(work.__name__, None) if is_second else None

    def _edit_copy(self, run):
        editor, top = self._editor, self._work
        if run.number == 1:
            editor.rename(top, "model", "a")
            editor.write(top, "e/x", None)
            editor.delete(top, "d/x", "d/x")
        if run.number == 2:
            editor.make_venv(top, None, None)
            editor.append(top, None, "b")
        if run.number == 3:
            editor.rename_back(top, None, None)
        editor.write_list(top, None, None)


def _untranslated(files):
    return {name: content for name, content in files.items() if name not in {SOURCE, LIST}}


def _without_empty_venv(tree):
    """A crash may leave the directory of an environment, but none of its entries."""
    return {name: node for name, node in tree.items() if name != "venv"}


def _without_directory_attributes(tree):
    nodes = _without_empty_venv(tree).items()
    return {name: Node(one.kind) if one.kind == "directory" else one for name, one in nodes}


def _shape(tree):
    return {name: node[:2] for name, node in _without_empty_venv(tree).items()}


@pytest.fixture
def play(tmp_path, monkeypatch):
    """Return a function that plays the series of a seed, and returns the counts of its events."""
    for module in (project_download, workspace):
        monkeypatch.setattr(module, "SPARE_BYTES_MIN", 1)
    monkeypatch.setattr(spare_files, "_DIRECTORY_BYTES_MIN", 1)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    signals = SimpleNamespace(**vars(signal) | {"signal": lambda _number, _handler: None})
    monkeypatch.setattr(supervisor, "signal", signals)
    crashes, copied = Crashes(monkeypatch), []

    @contextlib.contextmanager
    def open_copy(path, mode):
        copied.append(os.fsdecode(path))
        with open(path, mode) as file:
            crashes.count()
            yield file

    monkeypatch.setattr(workspace, "open", open_copy, raising=False)

    def play(seed, create=Series):
        top = tmp_path.resolve() / str(seed)
        series = create(seed, top, crashes, copied, runner)
        try:
            series.play()
        except Exception as error:
            error.add_note("\n".join([f"seed {seed}:", *series.steps]))
            raise
        shutil.rmtree(top)
        return series.counts

    with asyncio.Runner() as runner:
        yield play


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("seeds", "events"),
    [
        pytest.param([13], EVENTS, id="one"),
        # Each part has its own time limit, because a busy disk delays every deletion.
        *(
            pytest.param(range(first, first + 75), (*EVENTS, "crashes"), id=f"from {first}")
            for first in range(0, 300, 75)
        ),
    ],
)
def test_series_gives_each_run_its_snapshot_and_neither_loses_nor_repeats_content(
    play, seeds, events
):
    counts = sum(map(play, seeds), Counter())
    assert min(counts[event] for event in events) >= len(seeds) / 4, counts


@pytest.mark.slow
@pytest.mark.parametrize("phase", ["fill", "record"])
@pytest.mark.parametrize("part", range(3))
def test_resume_keeps_its_results_after_a_crash_at_any_call(play, phase, part):
    for calls in itertools.count(part, 3):
        if not play(0, partial(InterruptedResume, phase, calls))["crashes"]:
            break
    assert calls > 20
