"""Timings outside the rounds, and the speed that a pending job concludes from them."""

import asyncio
import math

import pytest

from greedw_daemon.jobs.share_timings import recovered_time
from greedw_daemon.worker.process import share_timer
from greedw_p2p.cluster.executor.reports import ShareTimed
from greedw_p2p.cluster.executor.requests import TimeShare
from greedw_p2p.plan.mode_records import StepTime

from .conftest import only

SAMPLES = 8
KNOWN = StepTime(step_us=SAMPLES * 600_000, solo_us=SAMPLES * 600_000)


class HalfWaitingWorker:
    """Computes a sample in 0.3 s, and waits as long for a core."""

    def __init__(self, cores):
        self.cores = cores

    async def time_share(self, duration_us):
        units = max(duration_us // 600_000, 1)
        cpu_us = units * 300_000
        return ShareTimed(units, 2 * cpu_us, cpu_us, quota_us=int(cpu_us / self.cores))


@pytest.mark.parametrize("cores", [1, math.inf])
def test_wait_for_other_load_does_not_hide_a_faster_machine(cores):
    found = asyncio.run(recovered_time(HalfWaitingWorker(cores), KNOWN, SAMPLES))
    assert found.step_us == KNOWN.step_us // 2


def test_machine_with_an_unchanged_cpu_quota_has_not_become_faster():
    assert asyncio.run(recovered_time(HalfWaitingWorker(0.5), KNOWN, SAMPLES)) is None


@pytest.mark.parametrize(("cores", "quota_us"), [(0.25, 12_000), (math.inf, 0)])
def test_timing_has_the_shortest_time_that_the_quota_allows(opened, monkeypatch, cores, quota_us):
    monkeypatch.setattr(share_timer, "cpu_quota", lambda: cores)
    monkeypatch.setattr(share_timer, "cpu_ns", iter((5_000_000, 8_000_000)).__next__)
    opened.reset()
    (timed,) = only(opened.send(TimeShare(0)), ShareTimed)
    assert timed.units > 0
    assert timed.quota_us == quota_us
