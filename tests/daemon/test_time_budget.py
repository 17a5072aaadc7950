"""The division of a job's time into computing and the overheads."""

from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import asdict, astuple

from greedw_daemon.history.time_budget import BudgetCounter, fitted
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.log.history import RunTimes, TimeParts
from greedw_p2p.cluster.node.status import TimeComparison
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.record import unpack

ROUND, SEGMENT = EntryKind.ROUND, EntryKind.SEGMENT


class Log:
    """Made-up entries of a job."""

    def __init__(self, kept=()):
        self.now_us, spec = 0, SimpleNamespace(keeps_state_after=kept.__contains__)
        self.job = SimpleNamespace(spec=spec, next_round=0, phase=JobPhase.RUNNING)
        self.counter = BudgetCounter(self.job, 0)

    def commit(self, kind, elapsed_us, busy_us=(), rounds=1, held_us=0, evaluations=0):
        self.now_us += elapsed_us
        self.job.next_round += rounds * kind.trains
        solo_rounds = rounds * (kind is SEGMENT)
        reports = [RoundReport("n", 1, us, 0, 0, 0, 0, solo_rounds=solo_rounds) for us in busy_us]
        delta = SimpleNamespace(reports=[RoundReport("standby", 0, 0, 0, 0, 0, 0), *reports])
        self.counter.add_hold(held_us)
        entry = SimpleNamespace(kind=kind, delta=delta, evaluations=[None] * evaluations)
        self.counter.add(entry, self.job, self.now_us)

    def parts(self, later_us=0, solo_rounds_done=None):
        now_us = self.now_us + later_us
        parts = self.counter.parts(0, now_us, solo_rounds_done=solo_rounds_done, evaluation_us=30)
        assert sum(astuple(parts)) == now_us
        assert min(astuple(parts)) >= 0
        return {name.removesuffix("_us"): us for name, us in asdict(parts).items() if us}


def test_round_is_divided_into_mean_work_stragglers_and_communication():
    log = Log()
    log.commit(EntryKind.CONFIG, 30)
    log.commit(ROUND, 70, [40, 80])
    assert log.parts() == {"computing": 60, "stragglers": 20, "communicating": 20}


def test_holds_evaluations_and_the_end_are_not_communication():
    log = Log()
    log.commit(ROUND, 600, [100], held_us=550)
    log.job.phase = JobPhase.FINISHED
    log.commit(EntryKind.EVALUATION, 70, [60])
    assert log.parts(5) == {"computing": 100, "state_transfers": 500, "evaluations": 70, "end": 5}


def test_solo_segments_are_compared_with_their_total_time():
    log = Log()
    log.commit(SEGMENT, 1_500, [100], rounds=10)
    log.commit(SEGMENT, 700, [100], rounds=10, evaluations=2)
    assert log.parts() == {"computing": 2_000, "state_transfers": 140, "evaluations": 60}


def test_uncommitted_solo_rounds_count_as_computing():
    log = Log()
    assert log.parts(900, solo_rounds_done=9) == {"computing": 900}
    log.commit(SEGMENT, 1_500, [100], rounds=10)
    assert log.parts(600, solo_rounds_done=20) == {"computing": 2_000, "state_transfers": 100}


def test_slow_rounds_count_as_evaluation_only_after_a_kept_step():
    log = Log(kept=[10])
    for slow_us in [0] * 10 + [0, 200, 200, 0, 200] + [0] * 5 + [50]:
        log.commit(ROUND, 100 + slow_us, [90, 90 + slow_us])
    assert log.parts() == {
        "computing": 21 * 90 + 25, "stragglers": 25, "communicating": 210, "evaluations": 600,
    }  # fmt: skip


def test_loss_of_a_machine_after_a_kept_step_is_no_evaluation():
    log = Log(kept=[10, 13])
    for _ in range(10):
        log.commit(ROUND, 100, [100, 100])
    for timeout_us in [5_000] + [0] * 5:
        log.commit(ROUND, 200 + timeout_us, [200])
    assert log.parts() == {"computing": 2_200, "communicating": 5_000}


TIME = st.integers(0, 1_000)
ENTRY = st.tuples(
    st.sampled_from(EntryKind), TIME, st.lists(TIME, max_size=3), st.integers(0, 3), TIME, TIME
)


@settings(max_examples=50)
@given(st.lists(ENTRY, max_size=8), TIME, st.none() | TIME)
def test_parts_add_up_for_any_entries(entries, later_us, solo_rounds_done):
    log = Log(kept=[2, 3])
    for entry in entries:
        log.commit(*entry)
    log.parts(later_us, solo_rounds_done)


@pytest.mark.parametrize(
    ("total_us", "expected"), [(20, (5, 5, 5, 0, 0, 0, 5)), (8, (5, 3, 0, 0, 0, 0, 0))]
)
def test_fitted_parts_add_up_to_another_total(total_us, expected):
    assert astuple(fitted(TimeParts(5, 5, 5, 0, 0, 0, 1), total_us)) == expected


def test_times_of_an_earlier_release_have_no_budget():
    stored = b"\x95\x01\x02\x03\xa4desk\xc2"
    assert TimeComparison.of_run(unpack(stored, RunTimes)).budget is None
