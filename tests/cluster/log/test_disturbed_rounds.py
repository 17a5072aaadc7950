"""The rounds during a script's evaluation do not count as measurements."""

import dataclasses

import pytest
from msgspec.structs import replace

from greedw_p2p.cluster.log.ledger import Ledger, genesis
from greedw_p2p.cluster.log.workload import is_disturbed
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.plan.view import RoundReport, ViewDelta
from greedw_p2p.testing.steady.conditions import draw_conditions
from tests.support.plan.mode_views import NODES, config_of, view_of


def job_after(rounds: int, keep_every: int) -> JobState:
    spec = dataclasses.replace(draw_conditions(0), keep_every=keep_every).job_spec()
    return JobState(spec, JobPhase.RUNNING, rounds, 0, None, None, b"", "")


@pytest.mark.parametrize(
    ("keep_every", "disturbed"),
    [(50, [51, 52, 53, 54, 55, 56]), (4, [41, 42, 45, 46, 49, 50, 53, 54, 57, 58]), (1, [])],
)
def test_a_few_rounds_after_a_kept_step_are_disturbed_but_at_most_half(keep_every, disturbed):
    assert [n for n in range(41, 61) if is_disturbed(job_after(n, keep_every))] == disturbed


@pytest.mark.parametrize(("trainer", "counts"), [(None, False), (NODES[0], True)])
def test_a_followers_first_speed_enters_the_view_right_after_a_kept_step(trainer, counts):
    config = config_of(3)
    ledger = Ledger(genesis("a" * 32, config), replace(view_of(20), solo_trainer=trainer))
    delta = ViewDelta((), (RoundReport(NODES[2], 16, 1_000, 0, 0, 0, 0),))
    assert bool(ledger.view_after(config, delta, job_after(53, 50)).speeds) == counts
