"""The plan and the forecast that follow from the members' answers and the script's steps."""

from dataclasses import dataclass
from functools import cached_property

from greedw_p2p.cluster.log import hand_over
from greedw_p2p.cluster.log.job_mode import first_job_round
from greedw_p2p.cluster.pending.answers import Answers
from greedw_p2p.cluster.pending.events import ScriptCalled
from greedw_p2p.cluster.pending.facts import Facts
from greedw_p2p.config import Config, config_for_job
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NodeId
from greedw_p2p.plan.mode_choice import FirstRound
from greedw_p2p.plan.mode_records import ChosenMode, ModeName, StepTime
from greedw_p2p.plan.view import View


@dataclass(frozen=True)
class JobPlan:
    """A job before and after the choice of its mode, with the inputs of that choice."""

    offered: JobSpec
    final: JobSpec
    chosen: ChosenMode
    notes: tuple[str, ...]
    names: dict[NodeId, str]
    view: View
    config: Config
    times: dict[NodeId, StepTime]
    origin: NodeId

    @property
    def own_time(self) -> StepTime:
        """The origin's timing."""
        return self.times[self.origin]

    @cached_property
    def first_round(self) -> FirstRound:
        """The shares and the transfers that a user is told."""
        return first_job_round(self.offered, self.view, self.config, self.times, self.origin)


@dataclass(frozen=True, slots=True)
class JobForecast:
    """The job's time per step, the script's, and the script's loss while its machine loads.

    ``core_us`` is the time that the daemon and the script add to a shared step on a single core.
    """

    plan: JobPlan
    step_us: int
    alone_us: int
    loading_loss_us: int
    core_us: int

    @property
    def shared_us(self) -> int:
        """The time of a shared step, also if the job would leave the steps to one machine."""
        if self.step_us < self.alone_us:
            return self.step_us
        return max(self.plan.first_round.shared_ns // 1_000 + self.core_us, self.step_us)


def plan_job(answers: Answers, step: int | None, alone_us: int, facts: Facts) -> JobPlan | None:
    """Plan a start after a step, or else at the job's own start; None without a timing."""
    best = answers.best()
    own_time = _own_time(answers, alone_us)
    if best is None or own_time is None or facts.config is None or facts.view is None:
        return None
    loaded, analysis = best
    me = facts.me.node
    if me not in facts.config.nodes:
        return None
    spec = loaded.spec if step is None else loaded.spec.after_steps(step)
    ready = answers.loaded if has_quorum(answers, facts) else {}
    times = {node: one.step_time for node, one in ready.items() if node in facts.config.nodes}
    times[me] = own_time
    signatures = {node: one.rounding_signature for node, one in ready.items()}
    if answers.own.loaded is not None:
        signatures[me] = answers.own.loaded.rounding_signature
    config = config_for_job(facts.config, answers.excluded)
    final, chosen = hand_over.planned_job(spec, facts.view, config, times, signatures, me)
    names = {member.node: member.name for member in (*facts.members, facts.me)}
    return JobPlan(spec, final, chosen, analysis.notes, names, facts.view, config, times, me)


def has_quorum(answers: Answers, facts: Facts) -> bool:
    """Return whether the origin and the ready members are enough to start the job."""
    if facts.config is None:
        return False
    config = config_for_job(facts.config, answers.excluded)
    ready = {facts.me.node, *answers.loaded}
    return config.is_quorum(member for member in config.ids if member.node in ready)


def forecast_job(answers: Answers, call: ScriptCalled, facts: Facts) -> JobForecast | None:
    """Return the forecast for a start at the script's current step; None without a timing."""
    if (best := answers.best()) is None or (script := best[0].spec.script) is None:
        return None
    step = min(max(call.steps_done, script.first_step), script.steps - 1)
    if (plan := plan_job(answers, step, call.step_us, facts)) is None:
        return None
    is_fixed = plan.offered.mode.choice is None
    step_ns = plan.chosen.default_ns if is_fixed else plan.chosen.mode.progress_ns
    step_us = (step_ns - _regrouping_gain_ns(answers, plan, step_ns, facts)) // 1_000
    alone_us = plan.own_time.solo_us or plan.own_time.step_us
    if call.takes_turns:
        step_us += hand_over.kept_steps_us(script, step, alone_us, call.device_bytes)
    core_us = 0 if facts.has_spare_core else hand_over.shared_core_us(plan.final, alone_us)
    if not _is_solo_step(plan.chosen, step_ns):
        step_us += core_us
    loss_us = _loading_loss_us(answers, call, alone_us, facts)
    return JobForecast(plan, step_us, alone_us, loss_us, core_us)


def may_gain(answers: Answers, call: ScriptCalled, facts: Facts) -> bool:
    """Return whether members as fast as the script would be worth the loading of its worker."""
    if facts.view is None or not call.step_us:
        return False
    view = facts.view

    def sending_us(*nodes: NodeId) -> int:
        return hand_over.transfer_us(view, facts.me.node, nodes, call.state_bytes)

    nearest = sorted((node for node in answers.stages if node in view.members), key=sending_us)
    return any(
        hand_over.is_worth_loading(
            call.step_us,
            hand_over.equal_members_us(call.step_us, count + 1, sending_us(farthest)),
            call.steps_left,
            sending_us(*nearest[:count]),
            call.state_bytes,
            _loading_loss_us(answers, call, call.step_us, facts),
        )
        for count, farthest in enumerate(nearest, start=1)
    )


def _regrouping_gain_ns(answers: Answers, plan: JobPlan, step_ns: int, facts: Facts) -> int:
    """Return the least time per step that the timed members save by regrouping.

    It never favors a job on the script's machine alone, where the script stays bit-identical.
    """
    chosen = plan.chosen
    is_solo = _is_solo_step(chosen, step_ns)
    if plan.final.mode.local is not None or (is_solo and chosen.fastest == facts.me.node):
        return 0
    timed = (one.step_time for one in answers.loaded.values() if one.step_time.step_us)
    percent = min((one.saved_percent for one in timed), default=0)
    computing_ns = step_ns if is_solo else min(chosen.step_ns // chosen.members, step_ns)
    return computing_ns * percent // 100


def _is_solo_step(chosen: ChosenMode, step_ns: int) -> bool:
    candidates = chosen.mode, *chosen.alternatives
    return any(one.name is ModeName.SOLO and one.progress_ns == step_ns for one in candidates)


def _loading_loss_us(answers: Answers, call: ScriptCalled, alone_us: int, facts: Facts) -> int:
    if call.has_thread:
        return hand_over.THREAD_CHECK_STEPS * alone_us
    times = [one.step_time for one in answers.loaded.values()]
    loss_us = hand_over.loading_loss_us(times, alone_us, has_spare_core=facts.has_spare_core)
    if call.takes_turns:
        loss_us += hand_over.loading_turn_us(times, call.device_bytes)
    return loss_us


def _own_time(answers: Answers, alone_us: int) -> StepTime | None:
    """Return the origin's timing, which is scaled to the script's steps if they are measured."""
    own = None if answers.own.loaded is None else answers.own.loaded.step_time
    if not alone_us:
        return own
    if own is not None and own.step_us:
        return hand_over.scaled_time(own, alone_us)
    # The member with the closest speed probably has the most similar device.
    timed = (one.step_time for one in answers.loaded.values() if one.step_time.step_us)
    closest = min(timed, key=lambda one: abs(one.step_us - alone_us), default=StepTime(alone_us))
    return hand_over.scaled_time(closest, alone_us)
