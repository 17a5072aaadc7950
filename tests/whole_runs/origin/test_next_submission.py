"""A submission neither reads nor uploads a large result again, unless it has changed."""

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from greedw_cli.jobs.data_digests import DataDigests
from greedw_daemon.store.packs import extent_of, locate
from greedw_daemon.whole_runs.origin import next_submission
from greedw_p2p.compute.shipping.manifest import DataStream, FileContent, hash_file
from greedw_p2p.disk_limit import publish_limit
from tests.support import deliveries

TEXT = "weights " * 1000


class Run(deliveries.Run):
    def _fetch(self, path, new):
        """Give a result the earlier time of its host."""
        fetched = Path(f"{self.files.files}{path}")
        state = super()._fetch(path, new)
        os.utime(fetched, ns=(10**18, 10**18))
        return replace(state, modified_ns=10**18)


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setattr(next_submission, "PACK_BYTES_MAX", len(TEXT))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


@pytest.fixture
def submit(project, monkeypatch):
    """Return a function that gives a file's content, and the number of bytes hashed for it."""
    hashed, read = [], FileContent.read

    def counting(file, on_read):
        hashed.append(read(file, on_read))
        return hashed[-1]

    monkeypatch.setattr(FileContent, "read", counting)

    def content_of(name):
        hashed.clear()
        with closing(DataDigests(str(project), lambda _: None)) as digests:
            content = digests.content_of(str(project / name))
        return content, sum(one.nbytes for one in hashed)

    return content_of


def stored(run, content):
    at = locate(run.files.state_dir, [content])[content]
    return at and DataStream([extent_of(content, at)]).read(0, content.nbytes).decode()


def test_large_result_is_neither_hashed_nor_uploaded_again(project, submit):
    (run := Run(project, "run", {"model": TEXT, "small": "x"})).deliver()
    shutil.rmtree(run.files.files, ignore_errors=True)  # as the daemon does after the receipt
    content, hashed_bytes = submit("model")
    assert (content, hashed_bytes) == (hash_file(str(project / "model")), 0)
    assert stored(run, content) == TEXT
    assert stored(run, submit("small")[0]) is None


def test_edit_in_place_reaches_the_submission_but_not_the_stored_copy(project, submit):
    (run := Run(project, "run", {"model": TEXT})).deliver()
    before, _ = submit("model")
    (project / "model").write_text(TEXT.upper())
    assert submit("model") == (hash_file(str(project / "model")), len(TEXT))
    assert stored(run, before) == TEXT


def test_edit_during_the_copy_stores_nothing(project, monkeypatch):
    copy = shutil.copyfile

    def editing(source, target):
        Path(source).write_text(TEXT.upper())
        copy(source, target)

    monkeypatch.setattr(shutil, "copyfile", editing)
    (run := Run(project, "run", {"model": TEXT})).deliver()
    assert os.listdir(run.files.state_dir / "data") == []


def test_users_file_does_not_get_the_digest_of_a_conflicting_result(project, submit):
    run = Run(project, "run", {"model": TEXT})
    (project / "model").write_text(TEXT.upper())
    os.utime(project / "model", ns=(10**18, 10**18))
    assert "conflict" in run.deliver()
    assert submit("model") == (hash_file(str(project / "model")), len(TEXT))


@pytest.mark.parametrize("obstacle", ["ignored", "hidden", "little room"])
def test_result_is_not_stored_if_it_is_not_sent_or_needs_the_room(project, obstacle):
    name = "out/.cache/model" if obstacle == "hidden" else "out/model"
    run = Run(project, "run", {name: TEXT})
    if obstacle == "ignored":
        (project / ".greedwignore").write_text("out/")
    if obstacle == "little room":
        publish_limit(run.files.state_dir, 2**60)
    run.deliver()
    assert stored(run, hash_file(str(project / name))) is None


@pytest.mark.slow
def test_result_is_stored_after_a_single_run_but_not_during_a_sweep(own_office):
    office, nbytes = own_office(), 2**26

    def is_stored(name):
        content = hash_file(name)
        return locate(office.laptop.state_dir, [content])[content] is not None

    first = office.detach(f"gate('first'); write('first', 'a' * {nbytes})")
    second = office.detach(f"gate('second'); write('second', 'b' * {nbytes})")
    office.open("first")
    office.wait_for(first, "finished")
    office.open("second")
    office.wait_for(second, "finished")
    office.wait(lambda: is_stored("second"), "the copy of the last result")
    assert not is_stored("first")
    done = office.run(f"assert open('second').read() == 'b' * {nbytes}", on="laptop")
    assert done.code == 0, done.err
    assert not list(office.cluster.directory.glob("*/data/*/contents"))
