"""The times and the arrival of the ranks' files follow the order in which they were written."""

import os
import time
import zlib

import pytest

from greedw_daemon.ranks.files.paths import is_marked
from tests.ranks.test_files import run, user, write  # noqa: F401

# ruff: noqa: F811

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
