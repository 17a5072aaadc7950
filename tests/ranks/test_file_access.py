"""The ranks share only what the run uses or creates, and a withheld file has a remedy."""

import os
import re
import shutil
from pathlib import Path

import pytest

from greedw_cli.scripts.supervisor.file_server.access import Access
from greedw_p2p.compute.interception.policy import Use
from greedw_p2p.compute.shipping.file_layout import FileLayout
from tests.support.ranks.shared_disk import failure_text, packed, write
from tests.support.ranks.shared_disk import run as run
from tests.support.ranks.shared_disk import user as user


class Recorder:
    """Performs the operations of rank 0."""

    def __init__(self):
        self.access = Access(FileLayout(shared=(os.getcwdb(),), working=os.getcwdb()))

    def use(self, path, use):
        path = os.path.abspath(path)
        self.access.record(path, use, is_new=not os.path.exists(path))
        if use is Use.MAKE_DIRECTORY:
            os.makedirs(path, exist_ok=True)
        elif use >= Use.UPDATE:
            with open(path, "w" if use is Use.REPLACE else "a") as file:
                file.write("new")

    def readable(self, *paths):
        return [path for path in paths if self.access.may_read(os.path.abspath(path))]


@pytest.mark.parametrize("directory", [".notes", ".cache", "../documents"])
def test_existing_directory_shares_only_its_new_files(directory):
    old = f"{directory}/old.txt", f"{directory}/letters/old.txt"
    for path in old:
        write(path, "private")
    rank_0 = Recorder()

    rank_0.use(directory, Use.TEST)
    rank_0.use(directory, Use.MAKE_DIRECTORY)
    rank_0.use(new := f"{directory}/new.txt", Use.REPLACE)

    assert rank_0.readable(*old, new) == [new]
    assert rank_0.access.is_withheld(os.path.abspath(directory))
    remedy = old[0] if directory[1] != "." else os.path.abspath(directory)
    assert f"--with {remedy}" in rank_0.access.refusal(os.path.abspath(old[0])).strerror


@pytest.mark.parametrize("use", [Use.READ, Use.UPDATE, Use.APPEND, Use.CREATE])
def test_use_of_a_hidden_file_shares_no_old_content(use):
    for path in (".settings", "other/.settings", "other/.log"):
        write(path, "private")
    rank_0 = Recorder()

    rank_0.use(".settings", use)
    rank_0.use(".log", Use.APPEND)

    assert rank_0.readable(".settings", "other/.settings", "other/.log", ".log") == [".log"]


def test_new_directory_shares_its_hidden_files_unless_they_are_old():
    write(".old", "private")
    os.utime(".old", (0, 0))
    rank_0 = Recorder()

    rank_0.use("out", Use.MAKE_DIRECTORY)
    os.rename(".old", "out/.old")
    for path in ("out/.zarray", "out/.git/config", "out/.env"):
        write(path, "text")

    assert rank_0.readable("out/.old", "out/.zarray", "out/.git/config", "out/.env") == [
        "out/.zarray"
    ]


def test_hidden_cache_is_shared_as_far_as_rank_0_reads_it():
    paths = ".cache/index.pt", ".cache/unused", ".cache/token", ".vector_cache/a", ".notes/a"
    for path in paths:
        write(path, "text")
    rank_0 = Recorder()

    for path in (".cache/index.pt", ".cache/token", ".notes/a"):
        rank_0.use(path, Use.READ)
    rank_0.use(".vector_cache", Use.LIST)

    assert rank_0.readable(*paths) == [".cache/index.pt", ".vector_cache/a"]


def test_small_text_files_with_a_token_are_not_packed():
    write("train.py")
    for name in ("notes.ipynb", "run.log", "plain.log"):
        write(name, "hf_" + "a" * 34 * (name != "plain.log"))
    assert set(packed("train.py").files) == {"train.py", "plain.log"}
    assert Recorder().readable("notes.ipynb", "run.log", "plain.log") == ["plain.log"]


def test_data_file_with_a_key_in_the_form_of_a_variable_is_private():
    write("train.py")
    write("wandb.txt", "WANDB_API_KEY=" + "0123456789abcdef0123" * 2)
    write("samples.txt", "Why does API_KEY=0123456789abcdef fail?")
    assert set(packed("train.py").files) == {"train.py", "samples.txt"}
    assert Recorder().readable("wandb.txt", "samples.txt") == ["samples.txt"]


@pytest.mark.slow
def test_second_run_reads_its_hidden_cache_or_gets_the_remedy(run, user):
    source = f"""
        for name in (".cache", ".index", "{user}/results"):
            if rank == 0 and not os.path.exists(name + "/built"):
                os.makedirs(name, exist_ok=True)
                write(name + "/built", "text")
        os.makedirs("{user}/results", exist_ok=True)
        assert sys.argv[1] != "again" or read(f"{user}/results/part{{rank}}") == "first"
        write(f"{user}/results/part{{rank}}", sys.argv[1])
        own = Path("{user}/results/ranks", str(rank))
        assert own.exists() == (sys.argv[1] != "first")
        (own / sys.argv[1]).mkdir(parents=True)
        write(own / sys.argv[1] / "file", "text")
        assert read(own / "first/file") == "text"
        barrier()
        assert read(".cache/built") == read("{user}/results/built") == "text"
        assert read(f"{user}/results/part{{1 - rank}}") == sys.argv[1]
        if rank and sys.argv[1] == "again":
            assert "--with .index/built" in error_of(read, ".index/built")
            assert "--with .git/HEAD" in error_of(read, ".git/HEAD")
            assert "--with .index" in error_of(os.listdir, ".index")
            assert "--with {user}/results" in error_of(os.listdir, "{user}/results")
            assert "--with {user}/results" in error_of(open, "{user}/results/old", "r+")
        else:
            assert read(".index/built") == "text"
        barrier()
    """
    assert run(source, "train.py", "first").messages == []
    write(user / "results/old", "private")
    write(".git/HEAD", "private")
    hidden, outside = run(source, "train.py", "again").messages
    assert failure_text(hidden).startswith(f"rank 1 cannot read {Path.cwd()}/.index/built")
    assert failure_text(outside).startswith(f"rank 1 cannot read {user}/results")
    assert run(source, "train.py", "given", extra=(b".index",)).messages == []


@pytest.mark.slow
def test_remedy_for_a_file_outside_the_project_helps(run, user, monkeypatch):
    monkeypatch.setenv("HOME", str(user))
    names = [str(user / name) for name in ("labels.txt", "api_key.txt", ".settings")]
    for name in names:
        write(name, "text")
    source = f"""
        for name in {names} * rank:
            assert read(name) == "text" if sys.argv[1:] else error_of(read, name)
        barrier()
    """
    (failure,) = run(source).messages
    assert failure.text.endswith(f"--with {names[0]}")
    run(source, "train.py", "given", extra=tuple(map(os.fsencode, names)))


@pytest.fixture
def homes(user, monkeypatch):
    """The options of a run in which rank 1 has another home, ``member``."""
    monkeypatch.setenv("HOME", str(user))
    (home := user.parent / "member").mkdir()
    return {"member_variables": {"HOME": str(home)}}


CACHING = """
    cache = Path.home() / "{cache}"
    if rank == 0 and not cache.exists():
        os.system(f"mkdir -p {{cache}}/words; printf text > {{cache}}/words/list")
    barrier()
    assert {check}
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cache", "check"),
    [
        (".cache/tool", "os.path.exists(cache / 'words/list')"),
        (".tool", "list(map(read, cache.glob('*/*'))) == ['text']"),
        (".cache/tool", "cache.mkdir(parents=True, exist_ok=True) or os.listdir(cache)"),
    ],
)
def test_cache_that_only_rank_0_has_ends_the_run_with_a_remedy_that_helps(
    run, user, homes, cache, check
):
    source = CACHING.format(cache=cache, check=check)
    (failure,) = run(source, statuses=[0, 1], **homes).messages
    assert failure.text.startswith(f"{user.parent}/member/{cache}")
    assert failure.hint == f"share it with --with ~/{cache}"
    assert run(source, extra=(bytes(user / cache),), **homes).messages == []
    shutil.rmtree(user / cache)
    assert run(source, extra=(bytes(user / cache),), **homes).messages == []


@pytest.mark.slow
def test_cache_of_an_earlier_run_that_only_rank_0_has_ends_the_run(run, user, homes):
    write(user / ".cache/tool/words/list", "text")
    source = CACHING.format(cache=".cache/tool", check="cache.exists()")
    (failure,) = run(source, statuses=[0, 1], **homes).messages
    assert "tool exists only for rank 0" in failure.text


@pytest.mark.slow
@pytest.mark.parametrize("own", ["text", "TEXT"])
def test_machines_own_copy_of_a_cache_must_equal_the_new_one_of_rank_0(run, user, homes, own):
    write(user.parent / "member/.cache/tool/words/list", own)
    check = "__import__('numpy').fromfile(cache / 'words/list', 'u1').size"
    source = CACHING.format(cache=".cache/tool", check=check)
    messages = run(source, statuses=[0, int(own != "text")], **homes).messages
    assert ["list differs from that of rank 0" in one.text for one in messages] == [True] * (
        own != "text"
    )


@pytest.mark.slow
def test_libraries_and_credentials_stay_on_their_own_machine(run, user, homes):
    for name in (".netrc", ".aws/config", ".cache/huggingface/hub/model"):
        write(user / name, "text")
    source = """
        import numpy
        cache = Path.home() / ".cache/library/values"
        if rank == 0:
            cache.parent.mkdir(), write(cache, "1")
        barrier()
        assert not rank or "--with ~/.cache/library)" in error_of(numpy.load, cache)
        for name in (".netrc", ".aws", ".cache/huggingface"):
            assert (Path.home() / name).exists() == (rank == 0)
        os.makedirs(cache.parent.resolve() / "inner", exist_ok=True)
    """
    assert run(source, **homes).messages == []


@pytest.mark.slow
def test_ignored_file_is_listed_but_ends_the_run_unless_with_covers_it(run):
    write(".greedwignore", "interviews/")
    write("interviews/first/a.csv", "private")
    source = """
        barrier(os.listdir("interviews/first"))
        assert bool(error_of(read, "interviews/first/a.csv")) == rank * int(sys.argv[1])
        barrier()
    """
    (failure,) = run(source, "train.py", "1", "interviews").messages
    assert failure_text(failure).startswith("rank 1 cannot read")
    assert re.search(r"--with interviews(?!/)", failure.text)
    assert run(source, "train.py", "0", extra=(b"interviews",)).messages == []


@pytest.mark.slow
def test_ranks_read_the_runs_own_output_in_an_ignored_directory(run):
    write(".greedwignore", "checkpoints/")
    write("checkpoints/old.txt", "private")
    source = """
        if not rank:
            with open("checkpoints/new.txt", "w") as file:
                file.write("weights")
        barrier()
        assert read("checkpoints/new.txt") == "weights"
    """
    assert run(source).messages == []


@pytest.mark.slow
def test_rank_that_skips_a_withheld_sample_ends_the_run_with_advice_that_works(run):
    for number in range(5):
        write(f"data/{number}.json", f'{{"key": "clip_0000{number}"}}')
    write("data/3.json", "hf_" + "a" * 34)
    source = """
        errors = [error_of(read, f"data/{number}.json") for number in range(5)]
        assert sum(map(bool, errors)) == rank * int(sys.argv[1])
        barrier()
    """
    (failure,) = run(source, "train.py", "1").messages
    assert failure_text(failure).startswith("rank 1 cannot read")
    assert "--with data/3.json." in failure.text
    assert run(source, "train.py", "0", extra=(b"data/3.json",)).messages == []
