"""The times and the arrival of the ranks' files follow the order in which they were written."""

import os
import time
import zlib

import pytest

from greedw_cli.scripts.rank_files import records
from greedw_cli.scripts.rank_files.paths import is_marked
from greedw_cli.scripts.rank_files.transfers import Origin
from greedw_cli.scripts.supervisor.file_server.server import OriginServer
from greedw_p2p.compute.shipping.file_layout import FileLayout
from tests.support.ranks.shared_disk import run as run
from tests.support.ranks.shared_disk import user as user
from tests.support.ranks.shared_disk import write

WRITING_IN_TURN = """
    names = []
    for step in range(8):
        names += [f"{step}b", f"{step}a"]
        for name in names[-2:] * (rank == step % 2):
            time.sleep(0.1), write(name, "text")
        time.sleep(0.1)
        barrier()
        assert sorted(names, key=os.path.getmtime) == names
"""


@pytest.mark.slow
def test_modification_times_have_the_order_of_the_writes(run):
    source = f"""{WRITING_IN_TURN}
    for change in (Path("0b").touch, Path("1b").touch, lambda: write("1a", "text")):
        barrier(), rank and change(), time.sleep(0.1), barrier()
    assert sorted(names, key=os.path.getmtime)[-3:] == ["0b", "1b", "1a"]
    barrier()
    if rank:
        os.rename("2a", "renamed"), shutil.copy2("4a", "copied"), os.utime("3a", (5, 5))
    barrier()
    expected = ["3a", "2b", "renamed", "4b", "copied", "5b"]
    assert sorted(expected[::-1], key=os.path.getmtime) == expected
    """
    run(source)


@pytest.mark.slow
def test_modification_times_follow_the_clock_of_rank_0(run, monkeypatch):
    now_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: now_ns() + 3600 * 10**9)
    run('rank and write("file", "text")')
    assert os.path.getmtime("file") - time.time() == pytest.approx(3600, abs=60)


def test_mark_of_release_0_4_stays_valid():
    write("file", "text")
    time_ns = 5 * 10**9 + zlib.crc32(b"1 4 5") % (10**9 - 1) + 1
    os.utime("file", ns=(time_ns, time_ns))
    assert [is_marked(rank, os.stat("file")) for rank in (1, 2)] == [True, False]


ANNOUNCED = {
    "open file": (
        """with open("out/data", "w", buffering=1) as file:
            print("first", file=file), write("out/a", "")
            while not os.path.exists("seen"):
                print("more", file=file), time.sleep(0.05)""",
        'assert read("out/data").startswith("first")',
    ),
    "removal": (
        'os.remove("out/earlier"), write("out/a", "")',
        'assert not os.path.exists("out/earlier")',
    ),
    "renamed directory": (
        """os.mkdir(partial := tempfile.mkdtemp() + "/partial")
        for number in range(300):
            write(f"{partial}/{number}", "text")
        shutil.move(partial, "out/a")""",
        'assert len(os.listdir("out/a")) == 300',
    ),
    "files of a shell": (
        'os.system("cd out; head -c 9000000 /dev/zero > z; touch a; sleep 0.1; echo >> z")',
        'assert os.path.getsize("out/z") >= 9_000_000',
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ANNOUNCED)
def test_marker_arrives_with_the_changes_before_it(run, name):
    change, check = ANNOUNCED[name]
    source = f"""
    import tempfile

    def wait_for(path):
        while not os.path.exists(path):
            time.sleep(0.002)

    if rank == 0:
        os.mkdir("out"), write("out/earlier", "text")
    barrier()
    if rank == 1:
        {change}
        wait_for("seen")
    else:
        wait_for("out/a")
        try:
            {check}
        finally:
            write("checked", "") if rank else (wait_for("checked"), write("seen", ""))
    """
    assert run(source, ranks=3).messages == []


@pytest.mark.slow
def test_marker_in_a_new_listing_is_not_ahead_of_the_known_ones(run, tmp_path):
    source = f"""
        import posix

        def wait_for(name):  # this directory is not shared
            while not posix.access("{tmp_path}/" + name, 0):
                time.sleep(0.002)

        if rank == 0:
            os.mkdir("markers"), write("value", "old")
        barrier()
        if rank:
            assert read("value") == "old"
            posix.mkdir("{tmp_path}/read"), wait_for("written")
            assert os.path.exists("markers/done") and read("value") == "new"
        else:
            wait_for("read")
            write("value", "new"), write("markers/done", ""), posix.mkdir("{tmp_path}/written")
    """
    run(source)


def test_lock_file_stays_taken_until_the_batch_that_removes_it_has_ended(tmp_path):
    server = OriginServer(FileLayout(shared=(os.getcwdb(),), working=os.getcwdb()), tmp_path)
    holder, other = (
        Origin(lambda payloads, rank=rank: [server.handle(rank, one) for one in payloads])
        for rank in (1, 2)
    )
    take = records.Create(path := os.path.abspath(b"lock"), is_directory=False, collectives=0)
    assert holder.call(take).is_current
    with holder.batch([os.fsdecode(path)]):
        assert holder.call(records.Remove(path, 0)).is_current
        assert other.call(take).is_pending
        with other.batch([os.fsdecode(path)]):
            assert not (reply := other.call(take)).is_current
            assert not reply.is_pending
    assert other.call(take).is_current
    server.finish()
