"""Several ranks write one file: appended bytes all arrive, and other conflicts stop a reader."""

import os
from pathlib import Path

import pytest

from greedw_cli.scripts.member_supervisor.open_files import update_in_place
from greedw_daemon.ranks import protocol
from tests.support.ranks.shared_disk import run as run
from tests.support.ranks.shared_disk import user as user
from tests.support.ranks.shared_disk import write

APPENDING = """
    import csv, logging
    logging.basicConfig(filename="held.log", format="%(message)s")
    if rank == 0:
        write("table.csv", "header\\n")
    barrier()
    for step in range(4):
        logging.error(f"{step} {rank}")
        with open("table.csv", "a", newline="") as file:
            assert file.tell() > 0
            csv.writer(file).writerows([step, rank, n] for n in range(10))
        with open("long", "a") as file:
            file.write(f"{step} {rank}".ljust(100_000) + "\\n")
        os.system(f"echo {step} {rank} >> earlier")
        with open(".hidden", "a") as file:
            print(step, rank, file=file)
        barrier()
        expected = [f"{s} {r}" for s in range(step + 1) for r in range(3)]
        if step % 2 or rank == 1:
            for name in ("held.log", "long", "earlier", ".hidden"):
                lines = [line.strip() for line in open(name) if line != "old\\n"]
                assert sorted(lines) == expected, (name, lines)
            assert len(read("table.csv").splitlines()) == 1 + 10 * len(expected)
        barrier(os.path.getsize("held.log"))
    logging.error("end")
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"prefix": ()}], ids=["other machines", "one machine"])
def test_appended_lines_of_all_ranks_arrive(run, options):
    write("earlier", "old\n")
    result = run(APPENDING, ranks=3, **options)
    assert Path("held.log").read_text().count("end") == 3
    assert Path("earlier").read_text().startswith("old\n")
    assert result.notes == result.messages == []


@pytest.mark.slow
def test_thread_loses_no_line_while_its_rank_reads_the_merged_file(run):
    source = """
        import threading

        def append():
            with open("log", "a", buffering=1) as file:
                for number in range(2000):
                    file.write(f"{rank} {number}\\n")
                    time.sleep(0.0005)

        (thread := threading.Thread(target=append)).start()
        for _ in range(30):
            barrier()
            error_of(read, "log")
        thread.join()
        barrier()
        barrier(read("log"))
    """
    run(source)
    lines = Path("log").read_text().splitlines()
    for rank in "01":
        assert [line for line in lines if line[0] == rank] == [f"{rank} {n}" for n in range(2000)]


IN_ORDER = """
    def in_order(first, change):
        # A rank that is still in the preceding collective would learn of the change there.
        rank == first or write("ready", "")
        while not os.path.exists("ready" if rank == first else "done"):
            time.sleep(0.02)
        change()
        write("done", "")
"""
CONFLICTS = {
    "rank 0 first": ("in_order(0, lambda: write('result', str(rank)))", "read('result')"),
    "rank 1 first": ("in_order(1, lambda: write('result', str(rank)))", "read('result')"),
    "renamed": (
        "write(f'{rank}', str(rank)); os.replace(f'{rank}', 'result')",
        "subprocess.run(['cat', 'result'])",
    ),
    "moved with its directory": (
        """os.makedirs("a", exist_ok=True), barrier(), write("a/result", str(rank)), barrier()
    rank or os.rename("a", "b")""",
        "read('b/result')",
    ),
    "offsets": (
        """rank or write("result", ".."), barrier()
    with open("result", "r+b", buffering=0) as file:
        barrier(), file.seek(rank), in_order(1, lambda: file.write(b"x"))""",
        "read('result')",
    ),
    "memmap": (
        """import numpy
    rank or numpy.save("result.npy", [0, 0]), barrier()
    mapped = numpy.load("result.npy", "r+")
    barrier()
    in_order(1, lambda: mapped.put(rank, 1))
    del mapped""",
        "numpy.load('result.npy')",
    ),
    "SQLite": (
        """import sqlite3
    base = sqlite3.connect("result")
    barrier(), rank or base.execute("create table a (b)"), barrier()
    base.execute(f"insert into a values ({rank})"), base.commit(), base.close()""",
        "sqlite3.connect('result')",
    ),
}


def failures(result):
    return [one for one in result.messages if isinstance(one, protocol.LocalFailure)]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "reader"), [(name, n % 2) for n, name in enumerate(CONFLICTS)])
def test_reader_of_a_conflicting_file_ends_the_run(run, name, reader):
    change, reading = CONFLICTS[name]
    source = f"""{IN_ORDER}
    {change}
    barrier()
    if rank == {reader}:
        try:
            {reading}
        except Exception:
            os._exit(3)
    """
    (failure,) = failures(run(source, statuses=[3 * (reader == rank) for rank in range(2)]))
    assert f"{os.getcwd()}/" in failure.text
    assert "cannot be read, because ranks 0 and 1 have changed it" in failure.text
    assert "result" in failure.text
    assert "own file" in failure.hint


@pytest.mark.slow
@pytest.mark.parametrize("name", CONFLICTS)
def test_run_fails_if_a_file_lacks_a_ranks_part_although_nobody_reads_it(run, name):
    problem = run(f"{IN_ORDER}\n    {CONFLICTS[name][0]}\n    barrier()").problem
    if name in {"offsets", "memmap", "SQLite"}:
        assert "lacks the changes of another rank, which are in result" in problem
    else:  # one disk would also keep only one of the versions
        assert problem == ""


@pytest.mark.slow
def test_file_ends_with_its_last_version(run):
    write("earlier", "old")
    source = """
        for writer in range(2):
            if rank == writer:
                for name in ("scores", "partial"):
                    write(name, (read(name) if rank else "") + str(rank))
            barrier()
        rank and write("earlier", "new")
        rank or os.rename("partial", "final")
        barrier()
    """
    assert run(source).problem == ""
    found = [Path(name).read_text() for name in ("scores", "final", "earlier", "earlier.old")]
    assert found == ["01", "01", "new", "old"]


@pytest.mark.slow
def test_logs_that_several_ranks_open_do_not_fail_the_run(run):
    source = """
        for opener in range(2):
            if rank == opener:
                logs = [open("a.log", "w", buffering=1), open("b.log", "wa"[rank], buffering=1)]
            barrier()
        for step in range(3):
            for log in logs:
                print(rank, step, file=log)
            barrier()
    """
    assert run(source).problem == ""


@pytest.mark.slow
def test_open_mapping_gets_changes_in_turn_and_ends_the_run_after_a_conflict(run):
    source = """
        import numpy
        if rank == 0:
            numpy.memmap("values", "u1", "w+", shape=3)
        barrier()
        mapped = numpy.memmap("values", mode="r+" if rank < 2 else "r")
        for step in range(1, 3):
            barrier()
            if rank == 0:
                mapped[0] = step
            barrier()
            assert mapped[0] == step
        barrier()
        if rank < 2:
            mapped[rank] = 9
        try:
            barrier()
        except Exception:
            os._exit(0)
        os._exit(3)
    """
    result = run(source, ranks=3)
    assert ["values cannot be read" in one.text for one in failures(result)] == [True] * 3


@pytest.mark.slow
def test_conflict_without_a_reader_keeps_all_versions_and_a_later_write_ends_it(run):
    source = """
        log = open("log.txt", "w+", buffering=1)
        for step in range(3):
            print(rank, file=log)
            write("own", str(rank))
            write("equal", str(step))
            barrier()
            assert read("equal") == str(step)
            barrier()
        for writer in range(2):
            if rank == writer:
                write("own", f"by {writer}")
            barrier()
            assert read("own") == f"by {writer}"
            barrier()
    """
    result = run(source)
    assert result.messages == []
    assert Path("log.txt").read_text() == "0\n" * 3
    assert Path("log.txt.rank1").read_text() == "1\n" * 3
    assert "log.txt.rank1" in result.notes[0]


@pytest.mark.slow
def test_ranks_update_a_database_in_turn(run):
    source = """
        import contextlib, fcntl, sqlite3

        def execute(name, statement):
            with contextlib.closing(sqlite3.connect(name)) as base, base:
                return base.execute(statement).fetchall()

        if rank == 0:
            execute("barriers.db", "create table a (b)"), execute("locked.db", "create table a (b)")
        for turn in (1, 2, 0, 1):
            barrier()
            if rank == turn:
                execute("barriers.db", "insert into a values (1)")
        base = sqlite3.connect("locked.db")
        for _ in range(3):
            with open("lock", "a") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                base.execute("insert into a values (1)"), base.commit()
        barrier()
        assert execute("barriers.db", "select count(*) from a") == [(4,)]
        assert base.execute("select count(*) from a").fetchall() == [(9,)]
        barrier()
    """
    assert run(source, ranks=3).messages == []


@pytest.mark.parametrize("new", [b"", b"12", b"1234", b"12345678"])
def test_update_in_place_keeps_the_bytes_that_a_process_has_appended(tmp_path, new):
    local, content = tmp_path / "local", tmp_path / "content"
    local.write_bytes(b"> old!" + b"added")
    content.write_bytes(new)
    with local.open("ab", buffering=0) as held:
        assert update_in_place(str(local), content, 2, 6) == 2 + len(new)
        held.write(b"later")
    assert local.read_bytes() == b"> " + new + b"addedlater"


@pytest.mark.slow
def test_listings_omit_copies_and_backups_and_their_directory_can_be_removed(run):
    for name in ("features/a", "features/b", "features/part1"):
        write(name, "old")
    source = """
        for name in ("b", "part1") if rank else ("a",):
            write(f"features/{name}", "new")
        os.makedirs("out", exist_ok=True)
        write("out/log", str(rank))
        write(f"out/own.rank{rank}", "")
        barrier()
        assert [path.read_text() for path in Path("features").iterdir()] == ["new"] * 3
        assert sorted(glob.glob("out/*")) == ["out/log", "out/own.rank0", "out/own.rank1"]
        barrier()
        rank or shutil.rmtree("out")
    """
    assert run(source).messages == []
    assert sorted(os.listdir("features")) == ["a", "b", "b.old", "part1", "part1.old"]
    assert not os.path.exists("out")


@pytest.mark.slow
def test_rank_reads_its_own_rewrite_of_a_conflicting_file(run):
    source = """
        write("scratch", str(rank))
        barrier()
        if rank:
            write("scratch", "new")
            assert read("scratch") == "new"
    """
    assert run(source).messages == []


@pytest.mark.slow
def test_last_version_follows_its_renamed_directory_and_is_removed_with_it(run):
    source = """
        os.makedirs("partial", exist_ok=True)
        for writer in range(2):
            if rank == writer:
                write("partial/state", str(rank))
            barrier()
        rank or os.rename("partial", "final")
        barrier()
        assert list(map(read, glob.glob("final/*"))) == ["1"]
        barrier()
        rank or os.remove("final/state")
        barrier()
        rank and os.rmdir("final")
        barrier()
        assert not os.path.exists("final")
    """
    result = run(source)
    assert result.notes == result.messages == []


@pytest.mark.slow
def test_later_runs_omit_the_copies_and_backups_but_not_other_files_with_such_names(run):
    for name in ("data/shared", "data/part1", "data/mine.old", "data/mine.rank1"):
        write(name, "old")
    source = """
        if rank and sys.argv[1] != "read":
            for name in ("shared", "part1", "own.rank1"):
                write(f"data/{name}", sys.argv[1])
        barrier()
        expected = ["mine.old", "mine.rank1", "own.rank1", "part1", "shared"]
        assert sorted(os.listdir("data")) == expected
        assert sorted(path.name for path in Path("data").glob("*")) == expected
        barrier()
        if sys.argv[1] == "read" and rank == 0:
            shutil.rmtree("data")
    """
    for word in ("first", "second"):
        run(source, "train.py", word)
        assert len(os.listdir("data")) == 7
        assert Path("data/shared").read_text() == word
        assert Path("data/shared.old").read_text() == "old"
        assert Path("data/part1.old").read_text() == "old"
    run(source, "train.py", "read")
    assert not os.path.exists("data")
