"""The state machine of the whole runs that a node has submitted.

::

    unplaced --> offered --> queued --> running --> fetching --> delivering --> ended
       ^------------+-----------+-------------------------------------+-----------+
                 refused     withdrawn                            restarted    resumed

Rules:

1. A run's host and attempt are stored before the offer is sent.
2. A new attempt needs the host's report that the previous one has ended, or a user's eviction of
   that host. Silence is no reason, and neither is the log's removal of a silent member: the origin
   itself may have left the network.
3. A waiting run is withdrawn for an idle or a better host (``placement.py``). A refused one goes
   to the next host, and fails if none is left.
4. An attempt is released only when the origin has stored its results, or has given up some of
   them. The host then keeps them until a resume, or until a user deletes them.
5. Only a lost attempt is restarted, within the user's limit. It returns to its directory.
6. A host keeps a run's results until the run has finished, and while a run that inherits them may
   still start there.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from greedw_p2p.cluster.whole_runs.placement import HostLoads, KnownHosts, allowed_hosts
from greedw_p2p.cluster.whole_runs.records import (
    ATTEMPTS_MAX,
    REASON_CHARS_MAX,
    AttemptId,
    AttemptOutcome,
    Ending,
    Goal,
    HostedAttempt,
    HostPhase,
    HostReport,
    RunOrder,
)
from greedw_p2p.cluster.whole_runs.sent_run import HostTrial, SentPhase, SentRun
from greedw_p2p.ids import JobId, NodeId

_PHASES: Final = {HostPhase.QUEUED: SentPhase.QUEUED, HostPhase.RUNNING: SentPhase.RUNNING}
_TRIALS_KEPT: Final = 4


@dataclass(frozen=True, slots=True)
class OriginFacts:
    """The hosts' newest reports, and the attempts whose results are stored or in their project.

    ``ended_runs`` are those that the caller does not advance, and ``now_s`` is Unix time.
    """

    hosts: KnownHosts
    evicted: Collection[NodeId]
    fetched: Collection[AttemptId]
    delivered: Collection[AttemptId]
    ended_runs: Collection[SentRun] = ()
    now_s: int = 0


def advance_runs(runs: Sequence[SentRun], facts: OriginFacts) -> list[SentRun]:
    """Return the next state of each run. The caller may store any of them without the others."""
    reported: dict[tuple[NodeId | None, AttemptId], HostedAttempt] = {
        (node, attempt.id): attempt
        for node, host in facts.hosts.items()
        for attempt in host.report.attempts
    }
    runs = [_advance(run, reported.get((run.host, run.order.attempt)), facts) for run in runs]
    loads = HostLoads(runs, facts.hosts, facts.ended_runs, facts.now_s)
    runs = [_place(run, loads, facts) if run.phase is SentPhase.UNPLACED else run for run in runs]
    moving = set(loads.moves())
    return [run.with_goal(Goal.WITHDRAW) if run.id in moving else run for run in runs]


def orders_for(host: NodeId, report: HostReport, runs: Collection[SentRun]) -> tuple[RunOrder, ...]:
    """Return the orders for a host. An attempt of an unknown run is never released."""
    known = {(run.order.attempt.origin, run.id): run for run in runs}
    releases = (
        replace(attempt.order, goal=Goal.RELEASE)
        for attempt in report.attempts
        if (run := known.get((attempt.id.origin, attempt.id.run))) and _is_past(attempt.id, run)
    )
    return *releases, *(run.order for run in runs if run.host == host and run.is_on_host)


def needed_on(host: NodeId, runs: Collection[SentRun]) -> tuple[JobId, ...]:
    """Return the runs of rule 6."""
    kept = [run for run in runs if run.home == host]
    unneeded = {run.id for run in kept if run.is_finished or run.is_outdated}
    for run in runs if unneeded else ():
        if run.choice.named == host and not (run.is_finished or run.is_outdated):
            unneeded.difference_update(run.earlier)
    return tuple(run.id for run in kept if run.id not in unneeded)[-2 * ATTEMPTS_MAX :]


def incomplete_on(host: NodeId, runs: Collection[SentRun]) -> tuple[JobId, ...]:
    """Return the ended runs of which only a host has some results."""
    found = tuple(run.id for run in runs if run.home == host and run.has_left_results)
    return found[-2 * ATTEMPTS_MAX :]


def _is_past(attempt: AttemptId, run: SentRun) -> bool:
    return (attempt.number, SentPhase.FETCHING) < (run.order.attempt.number, run.phase)


def _advance(run: SentRun, reported: HostedAttempt | None, facts: OriginFacts) -> SentRun:
    if run.phase is SentPhase.FETCHING and run.order.attempt in facts.fetched:
        return replace(run, phase=SentPhase.DELIVERING)
    if run.phase is SentPhase.DELIVERING and run.order.attempt in facts.delivered:
        assert run.outcome is not None, "results follow the end"
        return _conclude(run, run.outcome)
    if not run.is_on_host:
        return run
    if _is_host_gone(run, facts):
        if run.choice.named is not None:  # no other host may run it
            run = replace(run, restarts_left=0)
        return _conclude(run, AttemptOutcome(Ending.LOST, "that machine has been evicted"))
    return run if reported is None else _follow(run, reported, facts)


def _is_host_gone(run: SentRun, facts: OriginFacts) -> bool:
    return run.host in facts.evicted


def _follow(run: SentRun, reported: HostedAttempt, facts: OriginFacts) -> SentRun:
    if reported.order.goal is Goal.STOP:
        run = run.with_goal(Goal.STOP)
    if run.phase is not SentPhase.FETCHING:
        run = _with_trial(run, reported.outcome, facts)
    run = replace(run, host_warnings=tuple(f"{run.host_name} {one}" for one in reported.warnings))
    run = replace(run, started_s=reported.started_s, ended_s=reported.ended_s)
    if (outcome := reported.outcome) is None:
        phase = _PHASES.get(reported.phase, SentPhase.OFFERED)
        return run if phase <= run.phase else replace(run, phase=phase)
    if outcome.results is None:
        return _conclude(run, outcome)
    return replace(run, phase=SentPhase.FETCHING, outcome=outcome, home=run.host)


def _with_trial(run: SentRun, outcome: AttemptOutcome | None, facts: OriginFacts) -> SentRun:
    assert run.host is not None, "the attempt has been offered"
    if outcome is None or run.is_canceled:
        return run
    if outcome.duration_s is None and not outcome.is_success:
        return run
    is_occupied = facts.hosts[run.host].report.device.other_bytes > 0
    trial = HostTrial(run.host, facts.now_s, outcome.is_quick_failure, is_occupied)
    return replace(run, trials=(*run.trials, trial)[-_TRIALS_KEPT:])


def _conclude(run: SentRun, outcome: AttemptOutcome) -> SentRun:
    """End an attempt whose results are delivered, if it has any."""
    assert run.host is not None, "the attempt has been offered"
    if run.is_canceled:
        has_started = outcome.ending not in {Ending.WITHDRAWN, Ending.REFUSED, Ending.NO_GPU}
        return _ended(run, outcome if has_started else AttemptOutcome(Ending.STOPPED))
    if outcome.ending is Ending.WITHDRAWN:
        return replace(run.with_new_attempt(), left_host=run.host)
    if outcome.ending is Ending.NO_GPU:
        cpu_hosts = *run.cpu_hosts, (run.host, outcome.reason)
        return replace(run.with_new_attempt(), cpu_hosts=cpu_hosts)
    if outcome.ending is Ending.REFUSED:
        refusal = run.host, f"{run.host_name} cannot run it: {outcome.reason}"
        return replace(run.with_new_attempt(), refusals=(*run.refusals, refusal))
    if outcome.ending is Ending.LOST and run.restarts_left:
        return replace(run.with_new_attempt(), restarts_left=run.restarts_left - 1)
    return _ended(run, outcome)


def _ended(run: SentRun, outcome: AttemptOutcome) -> SentRun:
    return replace(run, phase=SentPhase.ENDED, outcome=outcome)


def _place(run: SentRun, loads: HostLoads, facts: OriginFacts) -> SentRun:
    if run.is_canceled:
        return _ended(run, AttemptOutcome(Ending.STOPPED))
    if run.choice.named in facts.evicted:
        return _ended(run, AttemptOutcome(Ending.LOST, "that machine has been evicted"))
    if run.home in facts.evicted:
        run = replace(run, home=None)
    if (host := loads.assign(run)) is not None:
        order = replace(run.order, needs_gpu=loads.choice_of(run).needs_gpu)
        run = replace(run, order=order, host=host, host_name=facts.hosts[host].name)
        return replace(run, phase=SentPhase.OFFERED, placement=loads.describe(run, host))
    is_absent = run.left_host not in {None, *facts.hosts, *facts.evicted, *dict(run.refusals)}
    if is_absent and run.home is None:
        return run
    asked = allowed_hosts(loads.choice_of(run), facts.hosts) if run.home is None else [run.home]
    if reasons := [reason for node, reason in run.refusals if node in asked]:
        return _ended(run, AttemptOutcome(Ending.REFUSED, "\n".join(reasons)[:REASON_CHARS_MAX]))
    return run
