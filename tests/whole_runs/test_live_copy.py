"""The copy of a running command's files, with both sides in one process and one pass at a time."""

import asyncio
import math
import os
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from greedw_daemon.store.local import NoRoomError
from greedw_daemon.store.server import file_key
from greedw_daemon.whole_runs.context import CONTENTS_NAME, LIST_NAME, served_as
from greedw_daemon.whole_runs.directories import HostedFiles, SentFiles, program_files
from greedw_daemon.whole_runs.host import live_offers, live_scan
from greedw_daemon.whole_runs.live_rules import NEWEST_LIST, NEWEST_LIST_NAME, live_state, log_name
from greedw_daemon.whole_runs.origin import live_copy, live_files
from greedw_daemon.whole_runs.origin.lost_hosts import silent_host_wait
from greedw_daemon.whole_runs.origin.result_download import ResultDownload
from greedw_daemon.whole_runs.origin.run_view import complete_view, extend_output_log
from greedw_daemon.whole_runs.origin.staging import StagingArea
from greedw_daemon.whole_runs.path_lists import (
    COMMAND_FILE,
    PATHS_FILE,
    PathKind,
    PathList,
    PathState,
    WholeCommand,
)
from greedw_p2p.cluster.whole_runs.records import AttemptId, RunOrder, StoredBytes, Submission
from greedw_p2p.cluster.whole_runs.sent_run import HostChoice, SentPhase, SentRun
from greedw_p2p.compute.programs.marked_lines import LineKind, marked
from greedw_p2p.compute.shipping import bundle
from greedw_p2p.compute.shipping.manifest import DataStream
from greedw_p2p.errors import MalformedMessageError, PeerError
from greedw_p2p.record import pack

FOREVER_NS = 10**15
PROJECT = b"/home/ada/paper"
COMMAND = WholeCommand(
    PROJECT,
    PROJECT,
    True,
    {PROJECT: PROJECT},
    (b"/data/out",),
    (),
    {},
    (False,),
    (0, 0),
    0o022,
    0,
    True,
)


def stored(state_dir, name, record):
    packed = bundle.pack(bundle.Bundle(name, {name: pack(record)}))
    program = StoredBytes(bundle.digest_of(packed), len(packed))
    program_files(state_dir, program).mkdir(parents=True)
    program_files(state_dir, program).with_name("packed").write_bytes(packed)
    return program


class Link:
    """Both nodes' store, and the network between them."""

    def __init__(self):
        self.server = self
        self.offers = {}
        self.sent_bytes = 0
        self.free_bytes = math.inf
        self.before_read = lambda _nbytes: None

    def offer(self, entry, name, source):
        self.offers[file_key(entry, name)] = source

    def withdraw(self, entry, name):
        self.offers.pop(file_key(entry, name), None)

    def room(self):
        return math.inf

    def evict_for(self, nbytes):
        return max(nbytes - self.free_bytes, 0)

    def make_room(self, nbytes, *, is_record=False):
        if self.evict_for(nbytes) and not is_record:
            raise NoRoomError("full")

    async def fetch(self, _holder, key, target, *, part, **_options):
        self.before_read(len(target))
        try:
            source = self.offers[key]
            is_bytes = isinstance(source, bytes)
            target[:] = (
                source[part.start :][: len(target)]
                if is_bytes
                else source.read(part.start, len(target))
            )
        except (KeyError, OSError) as error:
            raise PeerError("the peer no longer has it") from error
        self.sent_bytes += len(target)


class Pair:
    """A running attempt. The test writes the command's files."""

    def __init__(self, state_dir, loop):
        script = replace(live_state(PROJECT + b"/launch", 1, 0), mode=0o755)
        programs = (
            stored(state_dir, COMMAND_FILE, COMMAND),
            stored(state_dir, PATHS_FILE, PathList((script,))),
        )
        order = RunOrder(AttemptId("a" * 32, "run", 1), Submission(*programs, "", "laptop", 0))
        self.run = SentRun(
            order, 1, HostChoice(), phase=SentPhase.RUNNING, host="b" * 32, host_name="desk"
        )
        self.link = Link()
        self.context = SimpleNamespace(
            state_dir=state_dir, store=self.link, fetch=self.link.fetch, me=SimpleNamespace(node="")
        )
        self.files = SentFiles.of(state_dir, self.run)
        self.files.view.mkdir(parents=True)
        self.hosted = hosted = HostedFiles.of(state_dir, order.attempt)
        hosted.path.mkdir(parents=True)
        self.project = Path(os.fsdecode(hosted.project_copy(PROJECT).root + PROJECT))
        self.write({"data/input": "submitted"})
        hosted.baseline.touch()
        self._wait_for_tick(hosted.baseline)
        self.scan = live_scan.LiveScan(hosted, COMMAND)
        self.offers = live_offers.LiveOffers(order, self.context, self.scan)
        self.copy = live_copy.LiveCopy(self.run, self.context)
        self.call = loop.run

    def write(self, files):
        for name, text in files.items():
            (self.project / name).parent.mkdir(parents=True, exist_ok=True)
            (self.project / name).write_text(text)
            # Each version needs its own time, also within one tick of the file system's clock.
            os.utime(self.project / name, ns=(time.time_ns(),) * 2)

    def sync(self):
        """Make one pass on both sides, and return the copy."""
        self.call(self.offers.renew())
        return self.fetch()

    def fetch(self):
        self.call(self.copy.copy_logs())
        self.call(self.copy.copy_groups())
        top = self.files.copy
        return {str(p.relative_to(top)): p.read_text() for p in top.rglob("*") if p.is_file()}

    def serve(self, name, source):
        self.link.offer(*served_as(self.run.order, name), source)

    def finish(self):
        """Fetch the results, and return the bytes of their contents that were sent."""
        paths = sorted(p for p in self.project.rglob("*") if p.is_file() and p.name != "input")
        names = (PROJECT + b"/" + bytes(path.relative_to(self.project)) for path in paths)
        states = [
            replace(PathState.read(str(p)), path=n) for p, n in zip(paths, names, strict=True)
        ]
        packed = pack(PathList.of(states))
        self.serve(LIST_NAME, packed)
        self.serve(CONTENTS_NAME, DataStream((bytes(p), 0, p.stat().st_size) for p in paths))
        before = self.link.sent_bytes
        listed = StoredBytes(bundle.digest_of(packed), len(packed))
        self.call(ResultDownload(self.run, self.context).copy_results(listed))
        for path, state in zip(paths, states, strict=True):
            assert Path(f"{self.files.files}{state.name}").read_bytes() == path.read_bytes()
        return self.link.sent_bytes - before - len(packed)

    @staticmethod
    def _wait_for_tick(path):
        probe = path.with_name("probe")
        probe.touch()
        while probe.stat().st_ctime_ns <= path.stat().st_mtime_ns:
            probe.touch()


@pytest.fixture
def pair(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(live_scan.psutil, "pids", lambda: [os.getpid()])
    monkeypatch.setattr(live_scan, "_QUIET_NS", 1)
    monkeypatch.setattr(live_scan, "_UNKNOWN_SAVE_NS", 1)
    monkeypatch.setattr(live_offers, "_FULL_PAUSE_FACTOR", 0)
    monkeypatch.setattr(live_copy, "_UNPAUSED_S_MAX", math.inf)
    with asyncio.Runner() as loop:
        found = Pair(tmp_path, loop)
        yield found
        found.offers.close()


class Clock:
    """The scan's time, which also dates the changes of files. Only the test advances it."""

    def __init__(self, written_files):
        self.now_ns = 0
        self._written_files = written_files
        self._changed_ns = {}

    def time_ns(self):
        return self.now_ns

    monotonic_ns = time_ns

    def advance(self, seconds):
        self.written_files()
        self.now_ns += seconds * 10**9

    def written_files(self, _now_ns=0):
        return {
            name: SimpleNamespace(
                st_mode=one.st_mode,
                st_size=one.st_size,
                st_mtime_ns=one.st_mtime_ns,
                st_ctime_ns=self._changed_ns.setdefault((name, one.st_mtime_ns), self.now_ns),
            )
            for name, one in self._written_files(time.time_ns()).items()
        }


@pytest.fixture
def clock(pair, monkeypatch):
    found = Clock(pair.scan._written_files)
    monkeypatch.setattr(pair.scan, "_written_files", found.written_files)
    monkeypatch.setattr(live_scan, "time", found)
    monkeypatch.setattr(live_scan, "_QUIET_NS", 10**9)
    monkeypatch.setattr(live_scan, "_UNKNOWN_SAVE_NS", 5 * 10**9)
    return found


def checkpoint(step, *names, size=1):
    names = names or ("model.safetensors", "optimizer.pt", "vocab.txt")
    return {f"out/checkpoint-{step}/{name}": str(step)[0] * size for name in names}


def test_log_grows_in_place_while_it_is_open(pair):
    with (pair.project / "loss.csv").open("w", buffering=1) as log:
        print("first", file=log)
        assert pair.sync() == {"loss.csv": "first\n"}
        with (pair.files.copy / "loss.csv").open() as reader:
            print("second", file=log)
            pair.sync()
            assert reader.read() == "first\nsecond\n"


@pytest.mark.parametrize("text", ["a,b\n1,2\n", "b\n"])
def test_rewritten_log_replaces_its_copy(pair, monkeypatch, text):
    monkeypatch.setattr(live_scan, "_UNKNOWN_SAVE_NS", FOREVER_NS)
    pair.write({"metrics.csv": "a\n1\n"})
    pair.sync()
    pair.write({"metrics.csv": ""})
    assert pair.sync() == {"metrics.csv": "a\n1\n"}
    pair.write({"metrics.csv": text})
    assert pair.sync() == {"metrics.csv": text}


def test_checkpoint_keeps_its_copy_while_one_of_its_files_is_written(pair):
    pair.write(first := {"model.pt": "1", "optimizer.pt": "1"})
    pair.sync()
    pair.write({"model.pt": "2"})
    with (pair.project / "optimizer.pt").open("w", buffering=1) as file:
        print("2", file=file)
        assert pair.sync() == first
    assert pair.sync() == {"model.pt": "2", "optimizer.pt": "2\n"}


def test_save_of_unknown_files_needs_a_longer_pause(pair, clock):
    pair.write({"two/model.pt": "1", "two/optimizer.pt": "1", "one/last.ckpt": "1"})
    clock.advance(6)
    first = pair.sync()
    pair.write({"two/model.pt": "2", "two/optimizer.pt": "2", "one/last.ckpt": "2"})
    clock.advance(2)
    assert pair.sync() == first | {"one/last.ckpt": "2"}
    clock.advance(4)
    assert set(pair.sync().values()) == {"2"}


def test_save_with_long_pauses_never_mixes_two_checkpoints(pair, clock):
    names = "model.pt", "optimizer.pt", "scheduler.pt"
    for version in "123":
        for name in names:
            pair.write({name: version})
            clock.advance(20)
            assert len(set(pair.sync().values())) == 1
        assert pair.sync() == dict.fromkeys(names, version)


def test_checkpoint_waits_neither_for_the_best_one_nor_for_an_earlier_epoch(pair, clock):
    pair.write({"best.pt": "0"})
    for version in "123":
        pair.write({"last.pt": version, f"epoch_{version}.pt": version})
        clock.advance(20)
        assert pair.sync()["last.pt"] == version


def test_file_that_keeps_changing_does_not_hold_back_its_neighbors(pair, clock):
    pair.write({"A/model.pt": "1", "A/config.json": "1"})
    for version in "123":
        pair.write({"A/history.pkl": version})
        clock.advance(3)
        copy = pair.sync()
    assert copy == {"A/model.pt": "1", "A/config.json": "1", "A/history.pkl": "3"}
    pair.write({"A/model.pt": "2"})
    with (pair.project / "A/optimizer.pt").open("w"):
        for version in "4567":
            pair.write({"A/history.pkl": version})
            clock.advance(3)
            assert pair.sync()["A/model.pt"] == "1"


def test_open_log_in_a_checkpoint_directory_is_a_log(pair, clock):
    pair.write({"runs/epoch_50/model.pt": "1"})
    with (pair.project / "runs/epoch_50/loss.csv").open("w", buffering=1) as log:
        print("a", file=log)
        assert pair.sync() == {}
        clock.advance(6)
        assert pair.sync() == {"runs/epoch_50/model.pt": "1", "runs/epoch_50/loss.csv": "a\n"}
        print("b", file=log)
    assert pair.sync()["runs/epoch_50/loss.csv"] == "a\nb\n"


def test_first_file_of_a_new_group_waits_for_a_second_one(pair, clock):
    pair.write({"B/model.pt": "1"})
    clock.advance(4)
    assert pair.sync() == {}
    clock.advance(2)
    assert pair.sync() == {"B/model.pt": "1"}


@pytest.mark.parametrize("stem", ["B/", "epoch", "model_"])
def test_numbered_directory_waits_for_the_names_of_its_sibling(pair, stem):
    pair.write(first := {f"{stem}1/model.pt": "1", f"{stem}1/optimizer.pt": "1"})
    pair.sync()
    pair.write({f"{stem}2/model.pt": "2"})
    assert pair.sync() == first
    pair.write({f"{stem}2/optimizer.pt": "2"})
    assert len(pair.sync()) == 4


def test_directory_of_another_experiment_waits_for_a_limited_time(pair, clock):
    pair.write(files := {"results/1/model.pt": "1", "results/1/final.pt": "1"})
    for version in "123":
        pair.write(second := {"results/2/model.pt": version})
        clock.advance(30)
        copy = pair.sync()
    assert copy == files | second


@pytest.mark.parametrize("pointer", ["D/latest.txt", "D/latest"])
def test_pointer_always_names_a_checkpoint_that_has_arrived(pair, pointer):
    pair.write({"D/step_1/model.pt": "1", "D/step_1/optimizer.pt": "1", pointer: "step_1"})
    pair.sync()
    first = pair.sync()
    shutil.rmtree(pair.project / "D/step_1")
    pair.write({"D/step_2/model.pt": "2", pointer: "step_2"})
    assert pair.sync() == first
    pair.write({"D/step_2/optimizer.pt": "2" * 100})
    for _ in range(2):
        copy = pair.sync()
        assert f"D/{copy[pointer]}/optimizer.pt" in copy
    assert sorted(copy) == [pointer, "D/step_2/model.pt", "D/step_2/optimizer.pt"]


def test_link_arrives_after_its_target(pair):
    link = pair.project / "last.ckpt"
    pair.write({"epoch=1.ckpt": "1"})
    link.symlink_to("epoch=1.ckpt")
    assert pair.sync() == (first := {"epoch=1.ckpt": "1", "last.ckpt": "1"})
    link.unlink()
    link.symlink_to("epoch=2.ckpt")
    (pair.project / "epoch=1.ckpt").unlink()
    with (pair.project / "epoch=2.ckpt").open("w") as file:
        file.write("22")
        assert pair.sync() == first
    assert pair.sync() == {"epoch=2.ckpt": "22", "last.ckpt": "22"}
    assert not (pair.files.copy / "last.ckpt").is_symlink()
    assert live_files.LiveFiles(pair.files, COMMAND).unshared_bytes() == 2
    link.unlink()
    assert pair.finish() == 0
    result = Path(f"{pair.files.files}{PROJECT.decode()}/epoch=2.ckpt")
    assert result.samefile(pair.files.copy / "last.ckpt")


def test_origin_checks_links_itself(pair, tmp_path):
    pair.write({"model.pt": "1"})
    pair.sync()
    (tmp_path / "private").write_text("x")
    model = PROJECT + b"/model.pt"
    links = {b"/a.pt": bytes(tmp_path / "private"), b"/train.py": model, b"/a.log": model}
    states = [PathState(PROJECT + n, PathKind.LINK, target=one) for n, one in links.items()]
    offer_states(pair, states)
    assert pair.fetch() == {"model.pt": "1"}


@pytest.mark.parametrize(
    "text",
    ["b\n" + "1\n" * 9001, "a\n" + "1\n" * 4000 + "2\n" + "1\n" * 4999, ""],
    ids=["start", "middle", "emptied"],
)
def test_long_log_is_fetched_again_after_a_change(pair, text):
    pair.write({"loss.csv": "a\n" + "1\n" * 9000})
    pair.sync()
    pair.write({"loss.csv": text})
    assert pair.sync() == {"loss.csv": text}


def test_deleted_file_is_removed_unless_it_may_be_a_checkpoint_or_the_users(pair):
    kept = {"last/model.pt": "1", "last/config.json": "1", "net.h5": "1" * 100_000}
    pair.write(files := kept | {"RUNNING.lock": "", "status.txt": "running"})
    pair.sync()
    (pair.files.copy / "notes").write_text("mine")
    pair.copy = live_copy.LiveCopy(pair.run, pair.context)  # as after a restart
    pair.sync()
    for name in files:
        (pair.project / name).unlink()
    assert pair.sync() == kept | {"notes": "mine"}


def test_checkpoint_that_the_user_has_moved_is_fetched_again(pair):
    pair.write({"model.pt": "1"})
    pair.sync()
    (pair.files.copy / "model.pt").rename(pair.files.copy / "kept.pt")
    assert pair.sync() == {"model.pt": "1", "kept.pt": "1"}


def test_open_database_does_not_hold_back_a_checkpoint(pair):
    pair.write({"model.pt": "1"})
    with (pair.project / "mlflow.db").open("w"):
        assert pair.sync() == {"model.pt": "1"}


@pytest.mark.parametrize("deletes_first", [False, True])
def test_checkpoint_directory_replaces_its_predecessor_only_when_complete(pair, deletes_first):
    pair.write(checkpoint(900))
    assert pair.sync() == checkpoint(900)
    if deletes_first:
        shutil.rmtree(pair.project / "out/checkpoint-900")
    for name, text in checkpoint(1000).items():
        assert pair.sync() == checkpoint(900)
        pair.write({name: text})
    shutil.rmtree(pair.project / "out/checkpoint-900", ignore_errors=True)
    assert pair.sync() == checkpoint(1000)
    assert os.listdir(pair.files.copy / "out") == ["checkpoint-1000"]


def test_first_checkpoint_of_a_trainer_waits_for_its_state(pair):
    pair.write(checkpoint(1, "model.safetensors", "training_args.bin"))
    assert pair.sync() == {}
    pair.write(checkpoint(1, "trainer_state.json"))
    assert len(pair.sync()) == 3


def test_rotated_files_stay_until_each_has_a_successor(pair):
    pair.write(first := {"model_1.pt": "1", "optimizer_1.pt": "1"})
    pair.sync()
    for name in first:
        (pair.project / name).unlink()
    pair.write({"model_2.pt": "2"})
    assert pair.sync().items() >= first.items()
    pair.write({"optimizer_2.pt": "2"})
    assert pair.sync() == {"model_2.pt": "2", "optimizer_2.pt": "2"}


def during_transfer(pair, action):
    """Do something once, before the second part of a large transfer."""
    parts = []

    def before_read(nbytes):
        parts.extend([nbytes] if nbytes > 10_000 else [])
        if len(parts) == 2:
            pair.link.before_read = lambda _: None
            action()

    pair.link.before_read = before_read


def test_transfer_survives_the_rotation_of_its_checkpoint(pair):
    pair.write(files := checkpoint(1, size=300_000))
    during_transfer(pair, lambda: shutil.rmtree(pair.project / "out"))
    assert pair.sync() == files
    assert not (pair.project / "out").exists()


def test_file_that_changes_during_its_transfer_keeps_the_earlier_group(pair):
    pair.write(first := {"a.pt": "1", "b.pt": "1"})
    pair.sync()
    pair.write({"a.pt": "2", "b.pt": "2" * 600_000})
    third = {"a.pt": "3", "b.pt": "3" * 600_000}
    during_transfer(pair, lambda: pair.write(third))
    assert pair.sync() == first
    assert pair.sync() == third
    assert not os.listdir(pair.files.incoming)


def test_full_disk_keeps_the_earlier_checkpoint(pair):
    pair.write(checkpoint(1))
    pair.sync()
    pair.link.free_bytes = 100
    shutil.rmtree(pair.project / "out")
    pair.write(second := checkpoint(2, size=1000))
    assert pair.sync() == checkpoint(1)
    pair.link.free_bytes = math.inf
    assert pair.sync() == second


def test_copy_has_no_source_or_unchanged_file_and_no_link_to_one(pair):
    closed = "train.py", "launch", ".bashrc", "lib/.git/config", "env/bin/activate", "../other"
    pair.write(dict.fromkeys((*closed, "new/pyvenv.cfg", "new/lib/x", "result"), "x"))
    pair.write({"../../../data/out/model": "named"})
    (pair.project / "link").symlink_to("train.py")
    (pair.project / "absolute").symlink_to(os.fsdecode(PROJECT + b"/result"))
    (pair.project / "directory").symlink_to("data")
    assert pair.sync() == {"result": "x"}
    (outside,) = filter(Path.is_file, pair.files.outside_copy.rglob("*"))
    assert outside == pair.files.outside_copy / "data/out/model"


def offer_states(pair, states):
    packed = pack(PathList.of(states))
    pair.serve(NEWEST_LIST_NAME, NEWEST_LIST.pack(bundle.digest_of(packed), len(packed)))
    pair.serve(bundle.digest_of(packed).hex(), packed)


def offer_list(pair, *names):
    offer_states(pair, [live_state(name, 1, 0) for name in names])
    for name in names:
        pair.serve(log_name(name), b"x")


def test_origin_checks_the_list_itself(pair):
    offer_list(pair, PROJECT + b"/../../escaped.log")
    with pytest.raises(MalformedMessageError):
        pair.fetch()
    offer_list(pair, PROJECT + b"/requirements.txt", PROJECT + b"/ok.log", b"/etc/x.log")
    assert pair.fetch() == {"ok.log": "x"}
    assert not pair.files.outside_copy.exists()


def test_directory_with_too_many_files_is_omitted(pair, monkeypatch):
    monkeypatch.setattr(live_scan, "LIVE_FILES_MAX", 3)
    pair.write({"log.txt": "x", "tiles/1": "", "tiles/2": "", "tiles/3": ""})
    assert pair.sync() == {"log.txt": "x"}


def test_quick_pass_examines_no_submitted_file(pair, monkeypatch):
    monkeypatch.setattr(live_scan, "_TICK_NS", 0)
    pair.write({"loss.csv": "1"})
    pair.scan.list_files()
    examined, lstat = [], os.lstat
    monkeypatch.setattr(os, "lstat", lambda path: examined.append(path) or lstat(path))
    pair.write({"loss.csv": "12", "logs/new.csv": "1"})
    assert [state.content.nbytes for state in pair.scan.list_files().states] == [1, 2]
    assert not any(path.endswith(b"/input") for path in examined)


def test_quick_pass_notices_a_submitted_file_beside_a_written_one(pair, monkeypatch):
    monkeypatch.setattr(live_scan, "_TICK_NS", 0)
    pair.write({"data/model.pt": "1"})
    assert len(pair.scan.list_files().states) == 1
    pair.write({"data/input": "changed"})
    assert len(pair.scan.list_files().states) == 2


def test_final_transfer_sends_only_the_bytes_that_are_not_at_home(pair):
    pair.write({"last.ckpt": "m" * 50_000, "image.png": "i" * 9000, "loss.csv": "1\n" * 9000})
    pair.sync()
    (pair.project / "image.png").rename(pair.project / "renamed.png")
    pair.write({"best.ckpt": "m" * 50_000, "loss.csv": "1\n" * 9000 + "2\n", "new": "abc"})
    assert pair.finish() == len("2\n") + len("abc")
    results = filter(Path.is_file, pair.files.files.rglob("*"))
    assert len({path.stat().st_ino for path in results}) == 5


def test_final_transfer_continues_an_interrupted_one(pair):
    def fail():
        raise PeerError("the command has ended")

    pair.write({"last.ckpt": "m" * 600_000})
    during_transfer(pair, fail)
    assert pair.sync() == {}
    (part,) = pair.files.incoming.iterdir()
    missing = 600_000 - part.stat().st_size
    assert pair.finish() == missing < 600_000


def test_final_transfer_replaces_outdated_copies(pair):
    pair.write({"last.ckpt": "old", "loss.csv": "a\n"})
    pair.sync()
    pair.write({"last.ckpt": "new", "loss.csv": "b\nc\n"})
    assert pair.finish() >= len("new") + len("b\nc\n")


def test_outdated_copy_yields_its_space_to_the_results(pair):
    pair.write({"last.ckpt": "1" * 5000})
    pair.sync()
    pair.write({"last.ckpt": "2" * 5000})
    pair.link.evict_for = lambda nbytes: nbytes if (pair.files.copy / "last.ckpt").exists() else 0
    (notes := pair.files.copy / "notes.txt").write_text("the user's")
    assert pair.finish() == 5000
    assert notes.read_text() == "the user's"


@pytest.mark.parametrize("has_quorum", [True, False])
def test_wait_for_a_silent_host_names_the_copy_and_an_eviction(pair, has_quorum):
    pair.write(checkpoint(7) | {"out/later.png": "x"})
    pair.sync()
    pair.files.restart.write_text("greedw run --on any train.py")
    pair.context.has_quorum = lambda: has_quorum
    wait = silent_host_wait(pair.run, pair.context)
    assert "is files/out/checkpoint-7, written " in wait
    assert f"`greedw jobs {pair.run.id}` says how to continue" in wait
    assert wait.endswith(f"greedw evict {pair.run.host}")
    assert ("greedw recover --force --yes && " in wait) == (not has_quorum)


def test_output_log_has_no_marks_wherever_the_stream_is_cut(pair):
    stream = b"\x1b[1mbar 5%\r" + marked("waiting", LineKind.STATUS) + marked("warning") + b"end"
    for size in range(len(stream) + 1):
        pair.files.outputs[0].write_bytes(stream[:size])
        extend_output_log(pair.files)
    assert pair.files.log.read_bytes() == b"\x1b[1mbar 5%\rwarning\nend"


@pytest.mark.parametrize(
    ("words", "shown"),
    [
        ("t.py --api-key k3Yq81LmZp0a --lr 0.1", "t.py --api-key '********' --lr 0.1"),
        ("t.py db.password=hunter2", "t.py 'db.password=********'"),
        ("-m t --tokenizer bert-base-cased", "python -m t --tokenizer bert-base-cased"),
        ("t.py " + "x" * 300, "t.py " + "x" * 300),
    ],
)
def test_command_is_complete_and_has_no_credential(pair, words, shown):
    complete_view(pair.files, replace(COMMAND, words=tuple(words.encode().split())))
    assert pair.files.command.read_text() == shown + "\n"


def test_disk_without_links_gets_a_file_that_names_the_view(tmp_path, monkeypatch):
    def refuse(*_arguments):
        raise PermissionError

    monkeypatch.setattr(Path, "symlink_to", refuse)
    with pytest.raises(PermissionError):
        StagingArea(str(tmp_path), "run", None).link(Path("/state/view"))
    assert (tmp_path / "greedw-runs/run.txt").read_text().endswith(" /state/view\n")


def test_the_files_of_a_command_that_ends_at_once_are_not_scanned(pair, monkeypatch):
    monkeypatch.setattr(live_offers, "PASS_INTERVAL_S", 0)
    pair.write({"train.log": "done\n"})
    pair.hosted.collecting.touch()
    monkeypatch.setattr(pair.link, "offer", lambda *_: pytest.fail("a file has been offered"))
    pair.call(asyncio.wait_for(live_offers._offer_files(pair.run.order, pair.context), 10))


def test_a_longer_commands_files_are_offered_until_its_results_are_listed(pair, monkeypatch):
    monkeypatch.setattr(live_offers, "PASS_INTERVAL_S", 0)
    monkeypatch.setattr(live_offers, "_PAUSE_FACTOR", 0)
    has_offer, offer = asyncio.Event(), pair.link.offer
    monkeypatch.setattr(pair.link, "offer", lambda *parts: (offer(*parts), has_offer.set()))

    async def wait_for_offer(name):
        pair.write({name: "step 1\n"})
        key = file_key(*served_as(pair.run.order, log_name(PROJECT + b"/" + name.encode())))
        while key not in pair.link.offers:
            has_offer.clear()
            await has_offer.wait()

    async def run():
        async with asyncio.timeout(10), live_offers.offering_files(pair.run.order, pair.context):
            await wait_for_offer("first.log")
            pair.hosted.collecting.touch()
            await wait_for_offer("last.log")

    pair.call(run())
    assert not pair.link.offers
