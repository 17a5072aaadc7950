"""Fixtures for a lab node with a slowdown of 10, on a fake clock."""

from dataclasses import dataclass
from pathlib import Path

import pytest

from greedw_daemon.emulation import cpu_slowdown
from greedw_daemon.emulation.conditions import Conditions, LabNodeContext, NodeConditions


@dataclass
class Clock:
    """A fake clock that advances only through simulated work and sleep."""

    worked_ns: int = 0
    slept_ns: int = 0
    late_ns: int = 0

    def thread_time_ns(self) -> int:
        return self.worked_ns

    def monotonic_ns(self) -> int:
        return self.worked_ns + self.slept_ns

    def sleep(self, seconds: float) -> None:
        self.slept_ns += round(seconds * 1e9) + self.late_ns

    @property
    def now_ms(self) -> float:
        return self.monotonic_ns() / 1e6


@pytest.fixture
def lab_node(tmp_path: Path) -> LabNodeContext:
    Conditions.create(tmp_path / "conditions", {"a": NodeConditions(slowdown=10)})
    return LabNodeContext("a", Conditions(tmp_path / "conditions"))


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(cpu_slowdown, "time", clock)
    return clock
