"""File locks exclude the processes of all ranks, and order their writes."""

import fcntl
import os
import tempfile
from importlib.util import find_spec
from itertools import product
from pathlib import Path

import pytest

from greedw_cli.scripts.supervisor.file_server.changed_bytes import ChangedBytes
from greedw_cli.scripts.supervisor.file_server.origin_locks import OriginLocks
from greedw_cli.scripts.supervisor.file_server.outputs import Outputs
from greedw_daemon.system.file_locks import FileLock, LockMode, held_mode, set_lock
from greedw_p2p.limits import MIB
from tests.support.ranks.shared_disk import HIDING, write
from tests.support.ranks.shared_disk import run as run
from tests.support.ranks.shared_disk import user as user

NONE, SHARED, EXCLUSIVE = LockMode

LOCKS = """
    import contextlib, fcntl, struct
    EXCLUSIVE = os.O_WRONLY | os.O_CREAT | os.O_EXCL

    @contextlib.contextmanager
    def by_flock(path):
        with open(path, "w") as file:  # closing releases it
            fcntl.flock(file, fcntl.LOCK_EX)
            print(os.getpid(), file=file, flush=True)
            yield

    @contextlib.contextmanager
    def by_lockf(path):
        with open(path, "a") as file:
            fcntl.lockf(file, fcntl.LOCK_EX)
            yield
            fcntl.lockf(file, fcntl.LOCK_UN)

    @contextlib.contextmanager
    def by_fcntl(path):
        with open(path, "a") as file:
            fcntl.fcntl(file, fcntl.F_SETLKW, struct.pack("hhqqi", fcntl.F_WRLCK, 0, 0, 0, 0))
            yield

    @contextlib.contextmanager
    def by_creation(path, create, remove):
        while "File exists" in (error_of(create, path) or ""):
            time.sleep(0.01)
        yield
        remove(path)

    def by_file(path):
        return by_creation(path, lambda _: os.close(os.open(path, EXCLUSIVE, 0o600)), os.unlink)

    def by_directory(path):
        return by_creation(path, os.mkdir, os.rmdir)

    def by_symbolic_link(path):
        return by_creation(path, lambda _: os.symlink(str(os.getpid()), path), os.unlink)

    def by_hard_link(path):
        write(f"own{rank}", str(rank))
        return by_creation(path, lambda _: os.link(f"own{rank}", path), os.unlink)

    def count(lock, name, rounds=5):
        for _ in range(rounds):
            with lock:
                value = int(read(name)) if os.path.exists(name) else 0
                time.sleep(0.01)
                write(name, str(value + 1))

    class Repeatable:
        def __init__(self, kind, path):
            self.kind, self.path = kind, path
        def __enter__(self):
            self.held = self.kind(self.path)
            self.held.__enter__()
        def __exit__(self, *error):
            return self.held.__exit__(*error)
"""
KINDS = (
    "by_flock",
    "by_lockf",
    "by_fcntl",
    "by_file",
    "by_directory",
    "by_symbolic_link",
    "by_hard_link",
)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"prefix": ()}], ids=["other machines", "one machine"])
def test_each_kind_of_lock_protects_a_counter(run, user, options):
    source = f"""{LOCKS}
    for kind in {KINDS}:
        for number, place in enumerate(("", ".", "{user}/unnamed/.")):
            if rank == 0:
                os.makedirs("{user}/unnamed", exist_ok=True)
            barrier()
            count(Repeatable(globals()[kind], f"{{place}}{{kind}}.lock"), f"{{kind}}{{number}}", 3)
            barrier()
            assert read(f"{{kind}}{{number}}") == "9", (kind, place, read(f"{{kind}}{{number}}"))
    """
    result = run(source, ranks=3, **options)
    assert {Path(f"{kind}{n}").read_text() for kind in KINDS for n in range(3)} == {"9"}
    assert result.messages == []


@pytest.mark.slow
def test_new_lock_file_does_not_replace_one_that_is_locked_during_its_delivery(run, monkeypatch):
    make_directory, held = Outputs.make_directory, []

    def lock_just_before_the_delivery(outputs, rank, path):
        if not held:
            held.append(os.open("a.lock", os.O_WRONLY | os.O_CREAT))
            fcntl.flock(held[0], fcntl.LOCK_EX)
        make_directory(outputs, rank, path)

    monkeypatch.setattr(Outputs, "make_directory", lock_just_before_the_delivery)
    source = """
    import fcntl
    if rank == 1:
        with open("a.lock", "w") as file:
            assert "unavailable" in str(error_of(fcntl.flock, file, fcntl.LOCK_EX | fcntl.LOCK_NB))
    """
    result = run(source)
    os.close(*held)
    assert result.notes == result.messages == []


# If rank 1 only read its own version, the others' truncations would end the run as a conflict.
@pytest.mark.slow
@pytest.mark.parametrize(("mode", "holder"), [*product("wa", range(3)), ("r", 0), ("r", 2)])
def test_lock_excludes_a_rank_that_truncates_the_file_of_an_earlier_run(run, holder, mode):
    write("a.lock", "1234")
    source = f"""
    import fcntl
    read("a.lock") if rank == 0 else None
    barrier()
    write("a.lock", "5") if rank == 1 else None
    barrier()
    if rank == {holder}:
        fcntl.flock(held := open("a.lock", "{mode}"), fcntl.LOCK_EX)
        print(os.getpid(), file=held, flush=True) if held.writable() else None
    for turn in range(3):
        barrier()
        if rank == turn != {holder}:
            with open("a.lock", "w") as file:
                error = error_of(fcntl.flock, file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                assert "unavailable" in str(error)
    barrier()
    """
    assert run(source, ranks=3).messages == []


@pytest.mark.slow
def test_rank_0_waits_for_a_lock_file_that_it_truncates_without_a_collective(run):
    source = """
    import fcntl
    if rank == 1:
        fcntl.flock(held := open("a.lock", "w"), fcntl.LOCK_EX)
        print(os.getpid(), file=held, flush=True)
    else:
        while not os.path.exists("a.lock") or not os.path.getsize("a.lock"):
            time.sleep(0.01)
        with open("a.lock", "w") as file:
            assert "unavailable" in str(error_of(fcntl.flock, file, fcntl.LOCK_EX | fcntl.LOCK_NB))
    barrier()
    """
    assert run(source).messages == []


@pytest.mark.slow
@pytest.mark.skipif(not find_spec("filelock"), reason="needs filelock, which PyTorch installs")
def test_filelock_hides_a_half_written_cache(run):
    source = f"""{LOCKS}
    import filelock
    for kind in (filelock.FileLock, filelock.SoftFileLock):
        for builder in range(2):
            name = f"{{kind.__name__}}{{builder}}"
            lock = kind(name + ".lock")
            if rank == builder:
                lock.acquire()
                write(name, "half")
            barrier()
            if rank == builder:
                time.sleep(0.3)
                write(name, "whole")
                lock.release()
            with lock:
                assert read(name) == "whole"
        count(kind(f"{{name}}.lock"), f"{{name}}.count")
        barrier()
        assert read(f"{{name}}.count") == "10"
    """
    result = run(source)
    assert result.notes == result.messages == []


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"prefix": ()}], ids=["other machines", "one machine"])
def test_lock_on_a_data_file_updates_its_open_descriptor(run, options):
    write("earlier.json", "[]")
    source = """
        import fcntl, json
        if rank == 0:
            write("new.json", "[]")
        barrier()
        for name, mode in ("earlier.json", "r+"), ("new.json", "a+"):
            reader = open(name)
            for _ in range(3):
                with open(name, mode) as file:
                    fcntl.flock(file, fcntl.LOCK_EX)
                    file.seek(0)
                    found = json.load(file)
                    file.truncate(0)
                    file.seek(0)
                    json.dump([*found, rank], file)
            barrier()
            fcntl.flock(reader, fcntl.LOCK_SH)
            assert sorted(json.load(reader)) == [0, 0, 0, 1, 1, 1, 2, 2, 2]
            barrier()
            reader.close()
        with open("table.csv", "a") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write("header\\n" * (os.fstat(file.fileno()).st_size == 0) + "row\\n")
    """
    run(source, ranks=3, **options)
    assert len(Path("earlier.json").read_text()) == len(Path("new.json").read_text()) == 27
    assert Path("table.csv").read_text() == "header\n" + 3 * "row\n"
    assert not list(Path().glob("*.rank*"))
    assert os.path.exists("earlier.json.old")


@pytest.mark.slow
def test_shared_and_partial_locks_conflict_only_as_on_one_disk(run):
    write("file", "0123456789")
    source = """
        import fcntl, struct
        from fcntl import LOCK_EX, LOCK_NB, LOCK_SH, LOCK_UN
        file = open("file", "r+")
        fcntl.flock(file, LOCK_SH)
        fcntl.lockf(file, LOCK_EX, 1, rank)
        fcntl.lockf(file, LOCK_SH, 1, 5)
        barrier()
        other = (rank + 1) % 3
        assert "unavailable" in error_of(fcntl.lockf, file, LOCK_SH | LOCK_NB, 1, other)
        assert "unavailable" in error_of(fcntl.lockf, file, LOCK_EX | LOCK_NB, 1, 5)
        asked = struct.pack("hhqqi", fcntl.F_RDLCK, 0, other, 1, 0)
        assert struct.unpack("hhqqi", fcntl.fcntl(file, fcntl.F_GETLK, asked))[0] == fcntl.F_WRLCK
        for last in range(3):  # the failed conversion has kept each rank's shared lock
            barrier()
            if rank != last:
                fcntl.lockf(file, LOCK_UN, 1, 5)
            barrier()
            assert rank == last or error_of(fcntl.lockf, file, LOCK_EX | LOCK_NB, 1, 5)
            barrier()
            fcntl.lockf(file, LOCK_SH, 1, 5)
        if rank == 1:
            assert "unavailable" in error_of(fcntl.flock, file, LOCK_EX | LOCK_NB)
        barrier()
        file.close()
        barrier()
        directory = os.open(".", os.O_RDONLY)
        if rank == 2:
            with open("file", "r+") as file:
                fcntl.flock(file, LOCK_EX | LOCK_NB)
                os.lockf(file.fileno(), os.F_TLOCK, 0)
            fcntl.flock(directory, LOCK_EX)
        barrier()
        assert rank == 2 or error_of(fcntl.flock, directory, LOCK_SH | LOCK_NB)
        barrier()
    """
    run(source, ranks=3)


@pytest.mark.slow
def test_exit_of_the_holder_releases_its_lock_and_publishes_its_writes(run):
    source = """
        import fcntl

        def hold(name):
            fcntl.flock(os.open(name + ".lock", os.O_RDWR | os.O_CREAT), fcntl.LOCK_EX)

        for name in ("child", "rank"):
            if rank == 1:
                ready, done = os.pipe(), os.pipe()
                if name == "rank" or not os.fork():
                    hold(name)
                    if name == "rank":
                        barrier()
                    else:
                        os.write(ready[1], b"1"), os.read(done[0], 1)
                    write(name, "written")
                    os.kill(os.getpid(), 9) if name == "child" else os._exit(0)
                os.read(ready[0], 1), barrier(), os.write(done[1], b"1")
            else:
                barrier()
                hold(name)
                assert read(name) == "written"
    """
    run(source)


@pytest.mark.slow
def test_only_one_rank_creates_an_entry_but_a_test_before_mkdir_never_fails(run):
    source = """
        for number in range(5):
            barrier()
            for create, name in (os.mkdir, "directory"), (lambda path: open(path, "x"), "file"):
                if not error_of(create, f"{name}{number}"):
                    write(f"{name}{number}-by-{rank}", "")
            barrier()
            assert len(glob.glob(f"*{number}-by-*")) == 2
            is_missing = not os.path.exists(f"tested{number}/a")
            time.sleep(0.1)
            if is_missing and rank:
                os.makedirs(f"tested{number}/a")
    """
    run(source, ranks=3)


@pytest.mark.slow
@pytest.mark.parametrize("is_hidden", [True, False], ids=["other machine", "same machine"])
def test_lock_in_the_temporary_directory_excludes_rank_0_before_its_first_use(
    run, user, monkeypatch, is_hidden
):
    (user / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(user / "temporary"))
    source = f"""
        import fcntl
        for holder in (1, 0):
            if rank == holder:
                fcntl.flock(file := open("{user}/temporary/lock", "w"), fcntl.LOCK_EX)
            barrier()
            if rank != holder:
                file = open("{user}/temporary/lock", "w")
                assert error_of(fcntl.flock, file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            barrier(), file.close(), barrier()
    """
    own = ("sh", "-c", 'mkdir -p "$TMPDIR" && exec "$@"', "-")
    prefix = (*HIDING, user, *own) if is_hidden else ()
    run(source, prefix=prefix, member_variables={"TMPDIR": str(user / "temporary")})


@pytest.mark.slow
def test_ranks_take_files_from_a_queue_unless_they_are_the_users(run):
    write("earlier/task", "text")
    source = f"""{LOCKS}
    if rank == 0:
        os.mkdir("queue")
        for number in range(12):
            write(f"queue/{{number}}", "text")
    barrier()
    while True:
        with by_lockf("lock"):
            if not (tasks := os.listdir("queue")):
                break
            os.remove(f"queue/{{tasks[0]}}")
        write(f"done-{{tasks[0]}}-{{rank}}", "")
        time.sleep(0.05)
    if rank == 1:
        with by_lockf("lock"):
            os.remove("earlier/task")
    barrier(), rank or read("earlier/task")
    """
    (failure,) = run(source, ranks=3, statuses=[1, 0, 0]).messages
    assert len(list(Path().glob("done-*"))) == 12
    assert "earlier/task cannot be read, because rank 1 has removed" in failure.text
    assert Path("earlier/task").read_text() == "text"


def test_origin_keeps_a_ranks_locks_if_another_one_is_busy(tmp_path):
    (path := tmp_path / "file").touch()
    locks, descriptor = OriginLocks(), os.open(path, os.O_RDWR)
    first, second = FileLock(SHARED, True, 0, 10), FileLock(EXCLUSIVE, True, 5, 20)
    locks.set((1, "file", 1), [str(path)], [first])
    locks.set((2, "file", 1), [str(path)], [FileLock(SHARED, True, 15, 16), FileLock(SHARED)])

    with pytest.raises(BlockingIOError):
        locks.set((1, "file", 1), [str(path)], [first, second])

    def modes():
        return [held_mode(descriptor, FileLock(NONE, True, n, n + 1)) for n in (0, 5, 12)]

    assert modes() == [SHARED, SHARED, NONE]
    assert held_mode(descriptor, FileLock(NONE)) is SHARED
    locks.release(2)  # as for a lost rank
    locks.set((1, "file", 1), [str(path)], [second])
    assert modes() == [NONE, EXCLUSIVE, EXCLUSIVE]
    with pytest.raises(BlockingIOError):
        fcntl.lockf(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    locks.set((1, "file", 1), [str(path)], [])
    set_lock(descriptor, FileLock(EXCLUSIVE, True))
    assert locks.paths_of() == []
    os.close(descriptor)


@pytest.mark.parametrize(
    ("moment", "expected"),
    [
        ((Outputs, "_complete"), {"parts": "0..", "parts.rank1": ".1.1"}),
        ((ChangedBytes, "apply"), {"parts": "01.1", "parts.old": "..."}),
    ],
    ids=["before the comparison", "after it"],
)
def test_part_that_rank_0_writes_during_a_delivery_is_kept(run, monkeypatch, moment, expected):
    write("parts", "...")
    proceed = getattr(*moment)

    def write_first_and_proceed(*arguments):
        with open("parts", "r+b") as file:
            file.write(b"0")
        return proceed(*arguments)

    monkeypatch.setattr(*moment, write_first_and_proceed)
    source = """
        import fcntl
        with open("parts", "r+b", buffering=0) as file:
            barrier()
            if rank:
                fcntl.lockf(file, fcntl.LOCK_EX, 3, 1)
                os.pwrite(file.fileno(), b"1.1", 1)
                fcntl.lockf(file, fcntl.LOCK_UN, 3, 1)
            barrier()
    """

    run(source, statuses=[1, 1] if "parts.rank1" in expected else None)

    assert {name: Path(name).read_text() for name in expected} == expected


@pytest.mark.parametrize("size", [0, 5, MIB, 2 * MIB + 3, 3 * MIB + 1])
def test_changed_bytes_give_the_delivered_file_at_any_size(tmp_path, size):
    delivered, target = tmp_path / "delivered", tmp_path / "target"
    target.write_bytes(b"ab" * MIB + b"cde")
    delivered.write_bytes((b"ab" * (MIB // 2) + b"a\0" * (MIB // 2) + bytes(2 * MIB))[:size])

    ChangedBytes(delivered, str(target)).apply()

    assert target.read_bytes() == delivered.read_bytes()
