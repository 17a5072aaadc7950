"""The decisions of a pending job's origin, for given answers and times."""

import random

import pytest
from msgspec.structs import replace

from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.pending import effects as fx
from greedw_p2p.cluster.pending import events as ev
from greedw_p2p.cluster.pending import origin
from greedw_p2p.cluster.pending.facts import Facts, LogPlace
from greedw_p2p.cluster.pending.node import PendingNode
from greedw_p2p.cluster.pending.worker import PendingWorker
from greedw_p2p.errors import Cause
from greedw_p2p.ids import NO_CONTENT, NodeId
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.testing.pending.world import SECOND_US, World, findings_of, spec_of
from greedw_p2p.wire.pending_messages import (
    Analysis,
    JobOffer,
    LoadedJob,
    PendingJobLoaded,
    WorkerStage,
)

OFFER = JobOffer("run", NO_CONTENT, b"")
ANALYSIS = Analysis(findings_of(is_partial=False))
SPEC = spec_of("job", ANALYSIS.findings)


class Desk:
    """The script's machine, with the members node1, node2 and so on."""

    def __init__(self, machines=3, **fields):
        self.world = World(random.Random(0), machines, has_faults=False)  # noqa: S311
        self.members = self.world.config.members
        self.node = PendingNode()
        self.seconds = 0
        self.place = LogPlace.HAS_TURN
        self.is_resubmitted = False
        self.effects = []
        self.script = ev.ScriptCalled("run", offer=OFFER, steps_left=999, step_us=SECOND_US)
        self.call(**fields)

    def facts(self, *_):
        cluster = self.members[0], self.members[1:], self.world.config, self.world.view
        job = self.place, RunState.RUNNING
        return Facts(self.seconds * SECOND_US, *cluster, *job, is_resubmitted=self.is_resubmitted)

    def post(self, event):
        self.effects += (effect for _, effect in self.node.handle("job", event, self.facts))

    def call(self, seconds=0, **fields):
        self.seconds = seconds or self.seconds
        self.script = replace(self.script, **fields)
        self.post(self.script)
        return self.node.origin("job").status

    def answer(self, number, stage, **fields):
        self.post(ev.Received(self.members[number].id, PendingJobLoaded("job", stage, **fields)))

    def answer_ready(self, number, step_s=2):
        loaded = LoadedJob(SPEC, StepTime(step_s * SECOND_US, 200))
        self.answer(number, WorkerStage.READY, analysis=ANALYSIS, loaded=loaded)

    def load_here(self):
        self.call(wants_worker=True)
        for event in (ev.SetUpFinished(), ev.Probed(ANALYSIS), ev.WorkerOpened(LoadedJob(SPEC))):
            self.post(event)

    def last(self, kind):
        return next((one for one in reversed(self.effects) if isinstance(one, kind)), None)


def test_first_member_with_its_set_up_analyzes_however_long_the_reference_takes():
    desk = Desk(offer=replace(OFFER, is_observing=True))
    desk.answer(1, WorkerStage.SETTING_UP)
    assert desk.last(fx.SendPending).message.analyst is None
    desk.answer(2, WorkerStage.WAITING)
    desk.answer(1, WorkerStage.WAITING)
    desk.answer(2, WorkerStage.ADMITTING)
    desk.call(600)
    desk.call(offer=OFFER)
    desk.answer(1, WorkerStage.ADMITTED)
    analysts = {one.message.analyst for one in desk.effects if isinstance(one, fx.SendPending)}
    assert analysts == {None, desk.members[2].node}
    desk.answer(2, WorkerStage.OPENING, analysis=ANALYSIS)
    assert desk.last(fx.SendPending).message.analysis == ANALYSIS


@pytest.mark.parametrize("is_analyst", [False, True])
def test_only_the_analyst_works_before_the_reference_and_only_once(is_analyst):
    worker = PendingWorker()
    observing = fx.Assignment(replace(OFFER, is_observing=True), NodeId("00"))
    requests = []
    for _ in range(4):
        if effects := worker.advance(observing, None, is_analyst=is_analyst):
            requests += effects
            worker.record(ev.SetUpFinished())
    early = [fx.RunSetUp(replace(observing, is_analyst=True))] * is_analyst
    assert requests == [fx.RunSetUp(observing), *early]
    assert worker.stage is WorkerStage.WAITING


def test_origin_analyzes_at_once_when_its_script_has_stopped_for_the_hand_over():
    desk = Desk(takes_turns=True)
    desk.answer(1, WorkerStage.PROBING)
    desk.call(wants_worker=True)
    assert desk.last(fx.RunSetUp) is not None
    desk.post(ev.SetUpFinished())
    assert desk.last(fx.ProbeJob).findings is None


def test_origin_of_a_stopped_script_adopts_findings_that_arrive_during_its_set_up():
    desk = Desk(wants_worker=True, takes_turns=True)
    desk.answer(1, WorkerStage.OPENING, analysis=ANALYSIS)
    desk.post(ev.SetUpFinished())
    assert desk.last(fx.ProbeJob).findings == ANALYSIS.findings


@pytest.mark.parametrize(("machines", "may_join"), [(3, True), (4, True), (5, False)])
def test_temporary_refusal_excludes_a_member_only_for_the_quorum(machines, may_join):
    desk = Desk(machines)
    desk.answer_ready(1)
    for number in range(2, machines):
        desk.answer(number, WorkerStage.REFUSED, refusal="its disk is full")
    desk.load_here()
    desk.post(ev.HandOverRequested(ev.SavedState(7, b"")))
    start = desk.last(fx.StartJob)
    refusers = tuple(sorted(member.node for member in desk.members[2:]))
    assert start.late_nodes == (refusers if may_join else ())
    assert start.left_out == (() if may_join else refusers)


def test_job_starts_without_an_unsuitable_member_and_with_a_scaled_timing():
    desk = Desk()
    desk.answer(
        1, WorkerStage.REFUSED, refusal="its loss differs", refusal_cause=Cause.UNSUITABLE_DEVICE
    )
    desk.answer_ready(2)
    desk.load_here()
    status = desk.call()
    assert status.warnings == ("node1 is left out: its loss differs",)
    assert status.forecast.alone_us == SECOND_US
    assert not status.awaits_members
    assert not desk.last(fx.ProbeJob).assignment.is_timed
    desk.post(ev.HandOverRequested(ev.SavedState(7, b"")))
    start = desk.last(fx.StartJob)
    assert start.left_out == (desk.members[1].node,)
    assert start.script_time == StepTime(SECOND_US, 100, SECOND_US)


def test_job_is_refused_when_no_member_remains():
    desk = Desk()
    for number in (1, 2):
        desk.answer(number, WorkerStage.REFUSED, refusal="its loss differs")
    assert desk.call().refusal == "node1 and node2 cannot run it: its loss differs"


def test_early_local_worker_gives_no_forecast_before_a_member_is_timed():
    desk = Desk()
    desk.answer(1, WorkerStage.OPENING, analysis=ANALYSIS)
    desk.load_here()
    assert desk.call(100).forecast is None


@pytest.mark.parametrize("obstacle", [{"step_us": 0}, {"steps_left": 25}, {"state_bytes": 10**10}])
def test_early_estimate_needs_measured_steps_enough_of_them_and_a_small_gradient(obstacle):
    assert Desk().call().may_gain
    assert not Desk(**obstacle).call().may_gain


@pytest.mark.parametrize("is_resubmitted", [False, True])
def test_withdrawn_job_is_stopped_unless_an_ordinary_job_has_its_id(is_resubmitted):
    desk = Desk()
    desk.post(ev.Withdrawn())
    desk.place = LogPlace.ACTIVE
    desk.is_resubmitted = is_resubmitted
    assert desk.node.tick(desk.facts) == (
        [] if is_resubmitted else [("job", fx.StopWithdrawnJob())]
    )


@pytest.fixture
def slow_link(monkeypatch):
    """Return an origin whose state takes 14 s to send, and whose peer is ready after 40 s."""
    monkeypatch.setattr(origin, "transfer_us", lambda *_: 14 * SECOND_US)
    desk = Desk()
    assert not desk.call(40).wants_state
    desk.answer_ready(1)
    return desk


def test_state_is_due_only_after_the_script_could_ask_for_a_worker(slow_link):
    assert not slow_link.call(64).wants_state
    assert slow_link.call(66).wants_state


def test_expected_hand_over_postpones_the_state_for_ten_minutes_at_most(slow_link):
    assert not slow_link.call(599, wants_worker=True).wants_state
    assert slow_link.call(601).wants_state


@pytest.mark.parametrize(("step_s", "waits"), [(1, False), (100, True)])
def test_hand_over_waits_for_a_loading_member_only_if_the_ready_ones_gain_nothing(step_s, waits):
    desk = Desk()
    desk.answer_ready(1, step_s)
    desk.load_here()
    status = desk.call()
    assert (status.loading, status.awaits_members) == (("node2",), waits)


def test_job_starts_without_waiting_for_the_state_on_a_member_without_a_share():
    desk = Desk()
    desk.answer_ready(1, step_s=1)
    desk.answer_ready(2, step_s=100)
    desk.load_here()
    desk.post(ev.HandOverRequested(ev.SavedState(7, b"")))
    assert desk.last(fx.StartJob).late_nodes == (desk.members[2].node,)
