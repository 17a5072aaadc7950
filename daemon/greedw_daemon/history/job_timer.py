"""Measures the running job's time, and estimates the time that each member would need alone.

The estimate is the mean of the member's solo round time (``Speed.idle_solo_ns``) over the committed
steps. Run-queue wait is left out, because greedw's own processes cause much of it.

A script's machine counts as the best one unless another is clearly faster over all rounds. The
lowest of several estimates is too low, and only that machine has the script's own steps.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from greedw_daemon.history.time_budget import BudgetCounter
from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.history import JobTimes
from greedw_p2p.cluster.node.status import JobTiming, TimeBudget
from greedw_p2p.description.kinds import is_benchmark, is_pagerank
from greedw_p2p.description.program_settings import Regrouping
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.plan.mode import is_faster, trains_solo
from greedw_p2p.plan.shares.speeds import fold_speeds
from greedw_p2p.plan.view import Speed, View

FORWARD_FRACTION: Final = 1 / 3
"""Assumed time of an evaluated sample relative to a trained one, until an entry has measured it."""


@dataclass(frozen=True, slots=True)
class JobStart:
    """The time at which this node began to load a job, and the job's own loading time."""

    at_us: int
    load_us: int


class JobTimer:
    """Follows the log. A job whose first entry this node has missed has no times."""

    def __init__(
        self, name_of: Callable[[NodeId], str], start_of: Callable[[JobId], JobStart | None]
    ) -> None:
        self._name_of, self._start_of = name_of, start_of
        self._queued_us: dict[JobId, int] = {}
        self._blocked: tuple[JobId, ...] = ()
        self._last_commit_us = 0
        self._job: _TimedJob | None = None

    def on_commit(self, entry: Entry, view: View, now_us: int) -> None:
        """Record an entry. ``view`` is the view after it."""
        for blocked in self._blocked:
            self._queued_us[blocked] += now_us - self._last_commit_us
        job = entry.job
        is_running = job is not None and job.phase is JobPhase.RUNNING
        if job is not None:
            spec = job.spec
            if self._job is None or self._job.spec.id != spec.id:
                is_training = not is_benchmark(spec.kind) and not is_pagerank(spec.kind)
                is_first = is_training and is_running and job.next_round == spec.first_round
                start = self._start_of(spec.id) or JobStart(now_us, 0)
                queued_us = self._queued_us.get(spec.id, 0)
                self._job = _TimedJob(job, view, start, queued_us, now_us) if is_first else None
            if self._job is not None:
                self._job.add(entry, job, view)
                self._job.budget.add(entry, job, now_us)
        waiting = tuple(queued.spec.id for queued in entry.queue)
        self._queued_us = {one: self._queued_us.get(one, 0) for one in waiting}
        self._blocked, self._last_commit_us = waiting if is_running else waiting[1:], now_us

    def on_hold(self, elapsed_us: int) -> None:
        """Record time in which the leader has started no round, because a node was catching up."""
        if self._job is not None:
            self._job.budget.add_hold(elapsed_us)

    def newest(
        self, job: JobId, now_us: int, rounds_done: int = 0
    ) -> tuple[JobSpec, JobTimes] | None:
        """Return a job's spec and its times so far; None unless it is the newest job.

        ``rounds_done`` includes a solo trainer's rounds that are not yet committed.
        """
        if (timed := self._job) is None or timed.spec.id != job:
            return None
        return timed.spec, timed.times(self._name_of, now_us, rounds_done)


def timing_of(spec: JobSpec, times: JobTimes, rounds_done: int) -> JobTiming:
    """Compare a job's time with that of its best machine for the rounds before ``rounds_done``."""
    rounds_done = max(rounds_done, spec.first_round)
    steps = spec.samples_between(spec.first_round, rounds_done) / spec.batch  # some are short
    evaluations = -(-(rounds_done - spec.first_round) // spec.rounds_between_evaluations)
    own_us = times.load_us + evaluations * times.evaluation_us if spec.run is None else 0
    return JobTiming(
        seconds=times.total_us / 1e6,
        alone_seconds=round(own_us / 1e6 + steps * times.step_ns / 1e9, 6),
        queued_seconds=times.queued_us / 1e6,
        best=times.best,
        training_only=spec.run is not None,
        start_up_seconds=times.start_up_us / 1e6,
        alone_step_ms=times.step_ns / 1e6,
        machines=times.machines,
        single_node=times.is_solo,
        parallel_rounds=times.parallel_rounds,
        regrouped=spec.regrouping is not Regrouping.NONE,
        budget=TimeBudget.of(times.parts),
    )


class _TimedJob:
    """The sums over one job's entries."""

    def __init__(
        self, job: JobState, view: View, start: JobStart, queued_us: int, now_us: int
    ) -> None:
        self.spec: Final = job.spec
        self.budget: Final = BudgetCounter(job, now_us)
        self._rounds_done, self._view = job.next_round, view
        self._began_us = min(start.at_us + queued_us, now_us)
        self._load_us, self._queued_us, self._started_us = start.load_us, queued_us, now_us
        self._machines: tuple[NodeId, ...] = ()
        self._is_solo, self._parallel_rounds = False, 0
        self._total_ns, self._rounds = Counter[NodeId](), Counter[NodeId]()
        self._compute_ns, self._units = Counter[NodeId](), Counter[NodeId]()
        self._evaluation_us: dict[NodeId, int] = {}

    def add(self, entry: Entry, job: JobState, view: View) -> None:
        rounds, self._rounds_done = job.next_round - self._rounds_done, job.next_round
        if job.phase is JobPhase.RUNNING:
            self._view = view
            self._update_machines(entry, view)
        if entry.kind.trains and rounds > 0:
            self._parallel_rounds += entry.kind is EntryKind.ROUND
            speeds = self._view.speeds
            if job.phase is not JobPhase.RUNNING:  # the view has dropped the job's speeds
                speeds = fold_speeds(speeds, entry.delta.reports, self._view.members)
            measured = {report.node for report in entry.delta.reports if report.units}
            for speed in (speed for speed in speeds if speed.node in measured):
                self._total_ns[speed.node] += rounds * self._step_ns(speed)
                self._rounds[speed.node] += rounds
            for report in (report for report in entry.delta.reports if report.units):
                compute_us = report.compute_us - report.run_queue_us
                self._compute_ns[report.node] += rounds * 1_000 * compute_us
                self._units[report.node] += rounds * report.units
        elif entry.kind is EntryKind.EVALUATION:
            for report in entry.delta.reports:
                parts = (part for part in entry.contributions if part.member.node == report.node)
                if units := sum(part.units for part in parts):
                    whole_us = report.compute_us * self.spec.held_out // units
                    before_us = self._evaluation_us.get(report.node, whole_us)
                    self._evaluation_us[report.node] = min(before_us, whole_us)

    def times(self, name_of: Callable[[NodeId], str], now_us: int, rounds_done: int) -> JobTimes:
        spec = self.spec
        # A member that has not computed was only timed briefly, which is optimistic.
        percent = max(self._view.sustained_percent, 100)
        step_ns = {s.node: self._step_ns(s) * percent // 100 for s in self._view.speeds}
        step_ns |= {node: self._total_ns[node] // rounds for node, rounds in self._rounds.items()}
        best = min(step_ns, key=step_ns.__getitem__, default=NodeId(""))
        if self._is_solo and (own_ns := step_ns.get(self._machines[0])):
            best = best if is_faster(step_ns[best], own_ns) else self._machines[0]
        best = self._equal_origin(best) or best
        best_ns = step_ns.get(best, 0)
        assumed_us = int(FORWARD_FRACTION * best_ns * spec.held_out / spec.batch / 1_000)
        evaluation_us = self._evaluation_us.get(best, assumed_us)
        start_up_us = self._started_us - self._began_us
        solo_rounds_done = rounds_done if self._is_solo else None
        return JobTimes(
            job=spec.id,
            machines=tuple(sorted(map(name_of, self._machines))),
            is_solo=self._is_solo,
            parallel_rounds=self._parallel_rounds,
            total_us=now_us - self._began_us,
            start_up_us=start_up_us,
            queued_us=self._queued_us,
            best=best and name_of(best),
            load_us=self._load_us,
            step_ns=best_ns,
            evaluation_us=evaluation_us,
            parts=self.budget.parts(
                start_up_us, now_us, solo_rounds_done=solo_rounds_done, evaluation_us=evaluation_us
            ),
        )

    def _equal_origin(self, best: NodeId) -> NodeId | None:
        """Return a script's machine, unless the best one has computed samples clearly faster."""
        origin = next((speed.node for speed in self._view.speeds if speed.is_origin), None)
        if origin is None or self.spec.script is None or not {origin, best} <= self._units.keys():
            return None
        best_ns, own_ns = (self._compute_ns[node] // self._units[node] for node in (best, origin))
        return None if is_faster(best_ns, own_ns) else origin

    def _step_ns(self, speed: Speed) -> int:
        samples = self.spec.round_samples
        return speed.idle_solo_ns(samples) * self.spec.batch // samples

    def _update_machines(self, entry: Entry, view: View) -> None:
        was_solo, self._is_solo = self._is_solo, trains_solo(view, entry.leader)
        if self._is_solo:
            self._machines = (entry.leader,)
        elif entry.kind is EntryKind.ROUND:
            self._machines = tuple({part.member.node for part in entry.contributions})
        elif was_solo or not self._machines:
            absent = {*view.standby, *view.workload.excluded_nodes}
            self._machines = tuple(node for node in view.members if node not in absent)
