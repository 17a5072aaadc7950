"""A daemon collects reference cycles although its number of objects is steady."""

import gc

import pytest

from greedw_daemon.process.tick_loop import GarbageCollector


def test_full_collection_runs_at_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0
    collected_s: list[int] = []
    monkeypatch.setattr(gc, "collect", lambda: collected_s.append(now_s))
    collector = GarbageCollector(lambda: now_s)

    for elapsed_s in (59, 1, 59, 100_000):
        now_s += elapsed_s
        collector.collect_if_due()

    assert collected_s == [60, 100_119]
