"""Only a job's true slowness may discourage the script's next job."""

from types import SimpleNamespace

import pytest

from greedw_cli.scripts import script_clock
from greedw_cli.scripts.script_clock import ForecastCorrection, JobPace
from greedw_p2p.cluster.node.status import ModeStatus

BOTH = {"desk", "attic"}


def mode(fastest, solo_ms, active_ms):
    return ModeStatus(solo_trainer=fastest, fastest=fastest, solo_ms=solo_ms, active_ms=active_ms)


@pytest.mark.parametrize(
    ("status", "step_ms"),
    [
        (mode("attic", 20, 500), 20),
        (mode("attic", 800, 500), 500),
        (mode("desk", 20, 500), 500),
        (mode("", 0, 500), 500),
    ],
)
def test_pace_is_the_best_one_that_uses_another_machine(status, step_ms):
    pace = JobPace()
    pace.observe("desk", BOTH, status)
    pace.observe("desk", BOTH, None)

    assert pace.step_us == 1000 * step_ms


@pytest.mark.parametrize("status", [None, mode("desk", 500, 900)])
def test_pace_is_unknown_while_a_machine_of_the_job_is_missing(status):
    pace = JobPace()
    pace.observe("desk", BOTH, mode("desk", 500, 900))
    pace.observe("desk", {"desk"}, status)
    assert pace.step_us == 0

    pace.observe("desk", BOTH, mode("desk", 500, 300))
    assert pace.step_us == 300_000


@pytest.mark.parametrize(("slow_jobs", "minutes"), [(1, 5), (2, 10), (5, 80)])
def test_correction_expires_later_after_each_slow_job(monkeypatch, slow_jobs, minutes):
    times_s = iter([0, 60 * minutes - 1, 60 * minutes + 1])
    monkeypatch.setattr(script_clock, "time", SimpleNamespace(monotonic=lambda: next(times_s)))
    correction = ForecastCorrection(400_000, slow_jobs)

    assert correction.step_us == 400_000
    assert correction.step_us == 0
