"""The parts that choose, list and fetch results, without daemons."""

import asyncio
import os
import random
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from greedw_daemon.store.server import file_key
from greedw_daemon.whole_runs import result_choice, sparse_files
from greedw_daemon.whole_runs.activity import ActivityFile
from greedw_daemon.whole_runs.context import CONTENTS_NAME, LIST_NAME, served_as
from greedw_daemon.whole_runs.directories import HostedFiles, SentFiles
from greedw_daemon.whole_runs.expected_files import ExpectedFiles
from greedw_daemon.whole_runs.host import collection, hosting, workspace
from greedw_daemon.whole_runs.host.end_space import EndSpace
from greedw_daemon.whole_runs.host.write_log import read_write_log
from greedw_daemon.whole_runs.origin.result_download import ResultDownload
from greedw_daemon.whole_runs.origin.unfetched import read_fetched
from greedw_daemon.whole_runs.path_lists import PathKind, PathList, PathState, WholeCommand
from greedw_p2p.cluster.whole_runs.records import AttemptId, RunOrder, StoredBytes, Submission
from greedw_p2p.cluster.whole_runs.sent_run import HostChoice, SentRun
from greedw_p2p.compute.shipping.bundle import digest_of
from greedw_p2p.compute.shipping.manifest import hash_file
from greedw_p2p.limits import MIB, PATH_DEPTH_MAX
from greedw_p2p.record import pack
from tests.support.deliveries import write

HOME = b"/project"
COMMAND = WholeCommand(HOME, HOME, True, {HOME: HOME}, (), (), {}, (False,), (0, 0), 0o22, 0, False)
ORDER = RunOrder(
    AttemptId("a" * 32, "run", 1), Submission(StoredBytes(), StoredBytes(), "", "a", 0)
)
PROJECT = PathList.of([PathState(HOME, PathKind.DIRECTORY, mode=0o700)])


class Attempt:
    """A started attempt. The test writes the command's files to ``work``."""

    def __init__(self, top):
        self.files = HostedFiles.of(top / "host", ORDER.attempt)
        self.files.path.mkdir(parents=True)
        workspace.Workspace(self.files, COMMAND, PROJECT).fill()
        self.work = Path(os.fsdecode(self.files.project_copy(HOME).root + HOME))
        self.kept = Path(os.fsdecode(bytes(self.files.run_results.files) + HOME))
        self.sent = []
        self._origin = top / "origin"

    def collector(self, submitted=PROJECT):
        return collection.ResultCollector(self.files, COMMAND, submitted)

    def end(self, collector=None):
        collector = collector or self.collector()
        collector.put_away(results := collector.list_results())
        self.files.run_results.list.write_bytes(pack(results))
        return results

    def fetch(self):
        """Return the origin's list, and record the ranges of the contents that were sent."""
        keys = [file_key(*served_as(ORDER, name)) for name in (LIST_NAME, CONTENTS_NAME)]
        streams = dict(zip(keys, hosting._result_streams(self.files), strict=True))

        async def fetch(_holder, key, target, *, part, **_options):
            target[:] = streams[key].read(part.start, len(target))
            self.sent += [(part.start, len(target))] * (key == keys[1])

        store = SimpleNamespace(evict_for=lambda _: 0, make_room=lambda *_, **__: None)
        me = SimpleNamespace(node="")
        context = SimpleNamespace(state_dir=self._origin, store=store, fetch=fetch, me=me)
        run = SentRun(ORDER, 1, HostChoice(), host="b" * 32)
        packed = self.files.run_results.list.read_bytes()
        listed = StoredBytes(digest_of(packed), len(packed))
        asyncio.run(ResultDownload(run, context).copy_results(listed))
        return read_fetched(SentFiles.of(self._origin, run))


@pytest.fixture
def attempt(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    return Attempt(tmp_path)


def names(results):
    return [os.path.basename(name) for name, _ in results.files()]


def left(results):
    return {os.path.basename(os.fsdecode(p)): one.reason for one in results.left for p in one.paths}


def test_stop_during_the_listing_leaves_only_the_large_file(attempt, monkeypatch):
    monkeypatch.setattr(collection, "LATE_STOP_S", 0)
    monkeypatch.setattr(collection, "_POLL_S", 0)
    write(attempt.work / "a-large", "x" * 3 * MIB)
    write(attempt.work / "model", "weights")
    hash_sparse = collection.hash_sparse

    def stopping(path, *arguments):
        if path.endswith("large"):
            attempt.files.stop_request.touch()
        return hash_sparse(path, *arguments)

    monkeypatch.setattr(collection, "hash_sparse", stopping)
    results = attempt.end()
    assert (names(results), left(results)) == (["model"], {"a-large": result_choice.STOP_REASON})
    assert sorted(os.listdir(attempt.kept)) == ["a-large", "model"]
    assert attempt.files.project_copy(HOME).strays() == []


def test_stop_during_the_command_leaves_no_result(attempt, monkeypatch):
    monkeypatch.setattr(collection, "LATE_STOP_S", 0)
    write(attempt.work / "checkpoint", "saved")
    attempt.files.stop_request.touch()
    assert names(attempt.end()) == ["checkpoint"]


def test_stop_ends_the_copy_of_the_project(attempt, monkeypatch):
    monkeypatch.setattr(ActivityFile, "is_due", lambda _: True)
    attempt.files.stop_request.touch()
    link = PathState(HOME + b"/link", PathKind.LINK, target=HOME)
    with pytest.raises(workspace.StoppedError):
        workspace.Workspace(attempt.files, COMMAND, PathList.of([*PROJECT.states, link])).fill()


def test_submitted_file_in_an_unreadable_directory_does_not_count_as_removed(attempt, monkeypatch):
    write(attempt.work / "data/input", "x")
    sent = replace(PathState.read(str(attempt.work / "data/input")), path=HOME + b"/data/input")
    os_open = os.open

    def refusing(path, *arguments, **options):
        if os.fsencode(path).endswith(b"/data"):
            raise PermissionError(13, "Permission denied")
        return os_open(path, *arguments, **options)

    monkeypatch.setattr(os, "open", refusing)
    results = attempt.end(attempt.collector(PathList.of([*PROJECT.states, sent])))
    assert sent.path not in results.by_path()
    assert left(results) == {"data": "it cannot be read there (Permission denied)"}


def test_deepest_listed_path_is_one_that_a_project_may_have(attempt):
    write(attempt.work.joinpath(*"d" * PATH_DEPTH_MAX), "")
    results = attempt.end()
    assert max(state.path.count(b"/") for state in results.states) == PATH_DEPTH_MAX
    assert [one.count for one in results.left] == [1]


def test_write_log_has_one_path_for_all_levels_beyond_the_limit(attempt):
    paths = [top + b"/d" * depth for top in (b"/a", b"/b") for depth in range(1000)]
    (attempt.files.path / "writes").write_bytes(b"".join(b"S-1 %b\0" % path for path in paths))
    assert len(read_write_log(attempt.files).sizes) == 2 * (PATH_DEPTH_MAX + 1)


def test_holes_have_one_limit_for_the_run_and_are_not_sent(attempt, monkeypatch):
    monkeypatch.setattr(collection, "RESULT_HOLE_BYTES_MAX", 5 * MIB)
    for name, nbytes in ("first", 3 * MIB), ("second", 4 * MIB):
        write(attempt.work / name, "header")
        os.truncate(attempt.work / name, nbytes)
    assert list(left(attempt.end())) == ["second"]
    assert names(attempt.fetch()) == ["first"]
    assert sum(nbytes for _, nbytes in attempt.sent) < MIB / 10


def test_small_files_are_sent_first(attempt):
    write(attempt.work / "a-large", "x" * 3 * MIB)
    write(attempt.work / "model", "weights")
    attempt.end()
    assert names(attempt.fetch()) == ["a-large", "model"]
    assert attempt.sent[0] == (3 * MIB, len("weights"))


@pytest.mark.parametrize("change", [Path.unlink, lambda path: path.write_text("other")])
def test_file_that_changes_after_its_listing_costs_no_other(attempt, change):
    for name in ("log", "model"):
        write(attempt.work / name, "first")
    attempt.end()
    change(attempt.kept / "log")
    fetched = attempt.fetch()
    assert (names(fetched), list(left(fetched))) == (["model"], ["log"])


def test_later_run_cannot_rely_on_a_file_that_was_left(attempt, monkeypatch):
    monkeypatch.setattr(collection, "RESULT_HOLE_BYTES_MAX", 0)
    write(attempt.work / "cache", "")
    os.truncate(attempt.work / "cache", MIB)
    expected = ExpectedFiles(PROJECT, COMMAND)
    expected.apply("run", attempt.end())
    assert expected.unknown == {HOME + b"/cache"}


def test_request_needs_no_free_inode(tmp_path, monkeypatch):
    def refuse(_path):
        raise OSError(28, "No space left on device")

    (space := EndSpace(tmp_path)).reserve()
    monkeypatch.setattr(Path, "touch", refuse)
    space.create_empty(tmp_path / "stop")
    space.release()
    assert os.listdir(tmp_path) == ["stop"]


@pytest.mark.parametrize("frame", [b"/p/frames/%d.jpg", b"/p/%d/image", b"/p/a%d.pt", b"/p/%x.png"])
def test_many_small_files_do_not_displace_a_model(frame, tmp_path):
    sizes = {frame % number: 4000 for number in range(2000)} | {b"/p/model.pt": 500_000}
    assert b"/p/model.pt" in result_choice.rare_first(sizes)[:10]
    dropped = result_choice.without_room(sizes, 10**6, tmp_path)
    assert b"/p/model.pt" not in dropped
    assert 10**6 - 4000 < sum(sizes[name] for name in sizes.keys() - set(dropped)) <= 10**6


def test_halved_list_counts_all_that_it_leaves():
    paths = [b"/p/model.pt", *(b"/p/%d.jpg" % number for number in range(99))]
    removed = [b"/p/%d.png" % number for number in range(99)]
    states = *(PathState(path, PathKind.FILE) for path in paths), *map(PathState, removed)
    results = result_choice.halved(result_choice.halved(PathList.of(states)))
    assert (len(results.states), [one.count for one in results.left]) == (25 + 99, [75])
    assert {b"/p/model.pt", *removed} <= results.by_path().keys()


@pytest.mark.parametrize("seed", range(8))
def test_sparse_file_has_the_digest_and_the_copy_of_its_bytes(tmp_path, seed):
    rng, source = random.Random(seed), str(tmp_path / "source")  # noqa: S311 - reproducible
    with Path(source).open("wb") as file:
        for _ in range(seed % 4):
            file.seek(rng.randrange(4 * MIB))
            file.write(rng.randbytes(rng.choice([1, 5000, 200_000])))
        if seed % 2 == 0:
            file.truncate(5 * MIB)
    holes = sparse_files.holes_in(source)
    with (tmp_path / "copy").open("wb") as copy:
        sparse_files.copy_sparse(source, copy, lambda: None)
    assert holes
    assert sparse_files.hash_sparse(source, holes, lambda _: None) == hash_file(source)
    assert hash_file(copy.name) == hash_file(source)
    assert os.stat(copy.name).st_blocks * 512 < MIB
