"""A rank above 0 removes or renames files: as on one disk, or the run ends before it matters."""

import os
from pathlib import Path

import pytest

from tests.support.ranks.shared_disk import run as run
from tests.support.ranks.shared_disk import user as user
from tests.support.ranks.shared_disk import write

pytestmark = pytest.mark.slow


def test_any_rank_removes_and_renames_the_files_of_the_run(run):
    source = """
        for step in range(3):
            os.makedirs("out/partial", exist_ok=True)
            write(f"out/partial/{rank}", str(step))
            barrier()
            if rank == (step + 1) % 2:
                os.rename("out/partial", f"out/{step}")
            barrier()
            if rank == 1 and step:
                shutil.rmtree(f"out/{step - 1}")
            barrier()
            assert os.listdir("out") == [str(step)]
            assert list(map(read, glob.glob("out/*/*"))) == [str(step)] * 2
            barrier()
        if rank == 0:
            write("out/for_rm", "text")
        barrier()
        rank and os.system("rm out/for_rm")
        barrier()
        assert os.listdir("out") == ["2"]
    """
    result = run(source)
    assert result.notes == result.messages == []


def test_rank_removes_the_marker_that_it_has_waited_for(run):
    source = """
        def wait_for(condition):
            deadline = time.monotonic() + 60
            while not condition():
                assert time.monotonic() < deadline
                time.sleep(0.02)

        barrier()
        for step in "01":
            if rank == 0:
                write("partial", step), os.rename("partial", "request")
                wait_for(lambda: not os.path.exists("request"))
            else:
                wait_for(lambda: os.path.exists("request"))
                assert read("request") == step
                os.remove("request")
    """
    assert run(source).messages == []


@pytest.mark.parametrize("first", [0, 1])
def test_cleanup_on_all_ranks_spares_the_new_files_of_rank_0(run, first):
    write("out/earlier", "old")
    source = f"""
        barrier()
        while rank != {first} and not os.path.exists("done"):
            time.sleep(0.02)
        shutil.rmtree("out")
        os.makedirs("out", exist_ok=True)
        write(f"out/{{rank}}", "new")
        write("done", "")
        barrier()
        assert sorted(os.listdir("out")) == ["0", "1"][: 2 - {first}]
    """
    result = run(source)
    assert result.notes == result.messages == []


@pytest.mark.parametrize(
    ("reader", "operation"),
    [
        (0, "glob.glob('out/*')"),
        (1, "glob.glob('out/*')"),
        (0, "os.path.exists('out/old')"),
        (1, "os.path.exists('out/old')"),
        (0, "os.listdir('out/old')"),
        (0, "open('out/old/result', 'a')"),
    ],
)
def test_rank_that_finds_a_removed_file_of_the_user_ends_the_run(run, reader, operation):
    write("out/old/result", "mine")
    source = f"""
        rank and shutil.rmtree("out/old")
        barrier()
        assert os.path.isdir("out")
        if rank == {reader}:
            {operation}
    """
    (failure,) = run(source, statuses=[int(rank == reader) for rank in range(2)]).messages
    assert "cannot be read, because rank 1 has removed or renamed it" in failure.text
    assert "let rank 0 remove it" in failure.hint
    assert Path("out/old/result").read_text() == "mine"


def test_rank_starts_its_part_afresh_by_removing_and_appending(run):
    for rank in range(2):
        write(f"out/part{rank}", "old")
    source = """
        os.remove(f"out/part{rank}")
        with open(f"out/part{rank}", "a") as file:
            file.write("new")
        barrier()
        assert list(map(read, glob.glob("out/*"))) == ["new"] * 2
    """
    assert run(source).messages == []
    assert Path("out/part1.old").read_text() == "old"


def test_files_survive_that_rank_0_has_only_moved_or_linked(run):
    write("input", "mine")
    os.utime("input", (0, 0))
    source = """
        if rank == 0:
            os.mkdir("out"), os.rename("input", "out/input"), write("out/model", "new")
            os.symlink("out", "latest")
        barrier()
        if rank:
            os.remove("out/input")
            (os.remove if os.path.islink("latest") else shutil.rmtree)("latest")
    """
    run(source)
    assert sorted(os.listdir("out")) == ["input", "model"]


def test_file_that_two_ranks_rename_ends_the_run(run, tmp_path):
    source = f"""
        import posix, signal

        def wait_for(name):  # this directory is not shared
            while not posix.access("{tmp_path}/" + name, 0):
                time.sleep(0.002)

        rank or write("task", "text")
        barrier()
        if rank:
            os.rename("task", "task-of-1")
            os.kill(os.getppid(), signal.SIGSTOP)  # delays the delivery
            posix.mkdir("{tmp_path}/done"), wait_for("taken")
            os.kill(os.getppid(), signal.SIGCONT)
        else:
            wait_for("done")
            os.rename("task", "task-of-0")
            posix.mkdir("{tmp_path}/taken")
    """
    (failure,) = run(source, statuses=[0, 1]).messages
    assert "task cannot be stored" in failure.text
    assert "under a file lock" in failure.text


@pytest.mark.parametrize("target", ["taken-by-0", "taken"])
def test_file_of_the_user_that_rank_0_renames_second_needs_the_same_name(run, target):
    write("task", "mine")
    source = f"""
        if rank:
            os.rename("task", "taken")
            os.mkdir("done")  # delivers the earlier changes
        else:
            while not os.path.exists("done"):
                time.sleep(0.02)
            os.rename("task", "{target}")
    """
    if target == "taken":
        assert run(source).messages == []
    else:
        (failure,) = run(source, statuses=[1, 0]).messages
        assert "task cannot be renamed" in failure.text
        assert "under a file lock" in failure.hint
    assert Path("taken").read_text() == "mine"


def test_directory_is_removed_if_changes_travel_before_the_next_collective(run):
    source = """
        if rank:
            os.makedirs("out/inner"), write("out/inner/file", "text")
        barrier()
        if rank:
            shutil.rmtree("out"), write("done", "")
        while not rank and not os.path.exists("done"):
            time.sleep(0.02)
        while rank and not os.path.exists("seen"):
            time.sleep(0.02)
        rank or write("seen", "")
        barrier()
        assert not os.path.exists("out")
    """
    assert run(source).messages == []
