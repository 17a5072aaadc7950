"""What the processes of a lab share, and how a worker keeps the pace that it is told there."""

import fcntl
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from subprocess import PIPE

import pytest

from greedw_daemon.emulation import conditions as module
from greedw_daemon.emulation.conditions import Conditions, LabNodeContext, NodeConditions
from greedw_daemon.emulation.cpu_slowdown import CpuSlowdown
from greedw_p2p.errors import DaemonError

NODES = {"a": NodeConditions(100, 200, 2), "b": NodeConditions(0, 8, 1.5)}


@pytest.fixture
def path(tmp_path: Path) -> Path:
    Conditions.create(tmp_path / "conditions", NODES)
    return tmp_path / "conditions"


def test_a_change_holds_for_whoever_has_mapped_the_file(path: Path) -> None:
    one, other = Conditions(path), Conditions(path)
    assert {name: one.of(name) for name in one.names} == NODES
    other.set("a", NodeConditions(12.5, 0, 4))
    assert one.of("a") == NodeConditions(12.5, 0, 4)
    assert one.of("b") == NODES["b"]


def test_senders_in_different_processes_share_what_a_node_receives(path: Path) -> None:
    conditions = [Conditions(path), Conditions(path)]
    conditions[0].set("a", NodeConditions())
    nbytes, now_ns = conditions[0].piece_bytes("a", "b"), 10**9
    due = [conditions[n % 2].take("a", "b", nbytes, now_ns) or 0 for n in range(100)]
    assert due[:2] == [now_ns, now_ns]
    expected_s = 98 * nbytes / 1e6  # 8 Mbit/s, but for a burst of two pieces
    assert (due[-1] - now_ns) / 1e9 == pytest.approx(expected_s, rel=1e-3)


def test_buckets_that_another_process_holds_are_not_waited_for(path: Path) -> None:
    conditions = Conditions(path)
    with path.open("rb") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        assert conditions.take("a", "b", 100, 1) is None
    assert conditions.take("a", "b", 100, 1) == 1


MEASURING = """
import sys
from pathlib import Path
from greedw_daemon.emulation.conditions import Conditions
with Conditions(Path(sys.argv[1])).alone():
    print("alone", flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def measuring(path: Path) -> Iterator[subprocess.Popen[str]]:
    """Another process of the lab that measures until its standard input ends."""
    command = [sys.executable, "-c", MEASURING, str(path)]
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "alone\n"
        yield process


def test_one_process_measures_after_the_other(path: Path, measuring: subprocess.Popen[str]) -> None:
    assert measuring.stdin is not None
    threading.Timer(0.2, measuring.stdin.close).start()
    with Conditions(path).measurement_lock():
        assert measuring.stdin.closed


def test_who_measures_for_ever_holds_nobody_up(
    path: Path, measuring: subprocess.Popen[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "MEASUREMENT_LOCK_TIMEOUT_S", 0.05)
    with Conditions(path).measurement_lock():
        assert measuring.poll() is None


def test_a_file_that_is_gone_is_an_error_that_names_it(tmp_path: Path) -> None:
    with pytest.raises(DaemonError, match="nowhere"):
        Conditions(tmp_path / "nowhere")


def work(pace: CpuSlowdown, cpu_ns: int) -> float:
    """Use so much processor time in ten pieces; return how many times longer it took."""
    waited_ns = 0
    pace.begin()
    for _ in range(10):
        begin_ns = time.thread_time_ns()
        while time.thread_time_ns() - begin_ns < cpu_ns // 10:
            pass
        before_ns = time.monotonic_ns()
        pace.delay()
        waited_ns += time.monotonic_ns() - before_ns
    return 1 + waited_ns / cpu_ns


def test_work_takes_as_much_longer_as_the_node_is_told_to_be_slow(path: Path) -> None:
    conditions = Conditions(path)
    pace = CpuSlowdown(LabNodeContext("a", conditions))
    conditions.set("a", NodeConditions(slowdown=3))
    # Never less; more only by what a busy machine adds to the last wait.
    assert 2.9 < work(pace, 20_000_000) < 5
    conditions.set("a", NodeConditions())
    assert work(pace, 5_000_000) < 1.5
