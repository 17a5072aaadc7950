"""The state that a lab's processes share, and how a worker applies its configured slowdown."""

import fcntl
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from subprocess import PIPE

import pytest

from greedw_daemon.emulation import conditions as module
from greedw_daemon.emulation.conditions import Conditions, LabNodeContext, NodeConditions
from greedw_daemon.emulation.cpu_slowdown import CpuSlowdown
from greedw_daemon.harness.lab_profile import PROFILES
from greedw_p2p.errors import DaemonError

from .conftest import Clock

NODES = {"a": NodeConditions(100, 200, 2), "b": NodeConditions(0, 8, 1.5)}


@pytest.fixture
def path(tmp_path: Path) -> Path:
    Conditions.create(tmp_path / "conditions", NODES)
    return tmp_path / "conditions"


def test_change_is_visible_to_every_mapping_of_the_file(path: Path) -> None:
    one, other = Conditions(path), Conditions(path)
    assert {name: one.of(name) for name in one.names} == NODES
    other.set("a", NodeConditions(12.5, 0, 4))
    assert one.of("a") == NodeConditions(12.5, 0, 4)
    assert one.of("b") == NODES["b"]


def test_senders_in_different_processes_share_the_receivers_bandwidth(path: Path) -> None:
    conditions = [Conditions(path), Conditions(path)]
    conditions[0].set("a", NodeConditions())
    nbytes, now_ns = conditions[0].piece_bytes("a", "b"), 10**9
    due = [conditions[n % 2].take("a", "b", nbytes, now_ns) or 0 for n in range(100)]
    assert due[:2] == [now_ns, now_ns]
    expected_s = 98 * nbytes / 1e6  # 8 Mbit/s, after a burst of two pieces
    assert (due[-1] - now_ns) / 1e9 == pytest.approx(expected_s, rel=1e-3)


def test_take_does_not_block_while_another_process_holds_the_buckets(path: Path) -> None:
    conditions = Conditions(path)
    with path.open("rb") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        assert conditions.take("a", "b", 100, 1) is None
    assert conditions.take("a", "b", 100, 1) == 1


MEASURING = """
import sys
from pathlib import Path
from greedw_daemon.emulation.conditions import Conditions
with Conditions(Path(sys.argv[1])).measurement_lock():
    print("locked", flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def measuring(path: Path) -> Iterator[subprocess.Popen[str]]:
    """Yield another process that holds the measurement lock until its stdin closes."""
    command = [sys.executable, "-c", MEASURING, str(path)]
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "locked\n"
        yield process


def test_measurement_lock_serializes_processes(
    path: Path, measuring: subprocess.Popen[str]
) -> None:
    assert measuring.stdin is not None
    threading.Timer(0.2, measuring.stdin.close).start()
    with Conditions(path).measurement_lock():
        assert measuring.stdin.closed


def test_measurement_lock_times_out_if_it_is_never_released(
    path: Path, measuring: subprocess.Popen[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "MEASUREMENT_LOCK_TIMEOUT_S", 0.05)
    with Conditions(path).measurement_lock():
        assert measuring.poll() is None


def test_missing_file_is_named_in_the_error(tmp_path: Path) -> None:
    with pytest.raises(DaemonError, match="nowhere"):
        Conditions(tmp_path / "nowhere")


def work(slowdown: CpuSlowdown, clock: Clock, cpu_ns: int) -> float:
    """Use ``cpu_ns`` of CPU time in ten pieces, and return the observed slowdown."""
    begin_ns = clock.monotonic_ns()
    slowdown.begin()
    for _ in range(10):
        clock.worked_ns += cpu_ns // 10
        slowdown.delay()
    return (clock.monotonic_ns() - begin_ns) / cpu_ns


def test_work_is_slowed_down_by_the_configured_factor(path: Path, clock: Clock) -> None:
    conditions = Conditions(path)
    slowdown = CpuSlowdown(LabNodeContext("a", conditions))
    conditions.set("a", NodeConditions(slowdown=3))
    assert work(slowdown, clock, 20_000_000) == pytest.approx(3)
    conditions.set("a", NodeConditions())
    assert work(slowdown, clock, 5_000_000) == 1


def test_nodes_of_a_site_share_its_link_to_the_other_site(tmp_path: Path) -> None:
    nodes = PROFILES["two-sites"].conditions(["a1", "b1", "a2", "b2"])
    conditions = Conditions.create(tmp_path / "conditions", nodes)

    def seconds(*paths: tuple[str, str]) -> float:
        start_ns = next(starts_ns)
        sent_ns = [conditions.take(*path, 7_500, start_ns) for _ in range(1_000) for path in paths]
        return (max(sent_ns) - start_ns) / 1e9

    starts_ns = iter(range(10**12, 10**13, 10**12))
    assert seconds(("a1", "a2")) == pytest.approx(60 / 400, abs=0.01)
    assert seconds(("a1", "b1"), ("a2", "b2")) == pytest.approx(2, abs=0.01)
    assert seconds(("a1", "b1"), ("b2", "a2")) == pytest.approx(1, abs=0.01)
