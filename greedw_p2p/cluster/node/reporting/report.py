"""Assembly of the node's status from its components. Diagnostic only."""

from collections.abc import Iterator

import msgspec

from greedw_p2p.cluster.membership.peers import Condition, Peer
from greedw_p2p.cluster.node.consensus.participants import STAR_FROM_ATTEMPT
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.lineage_state import (
    is_awaiting_recovery,
    newest_known_config,
    quorum_needed,
)
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.cluster.node.peers.departure import phase_of
from greedw_p2p.cluster.node.peers.reachability import reaches_quorum_or_leader
from greedw_p2p.cluster.node.peers.versions import describe_mismatch, upgrade_advice
from greedw_p2p.cluster.node.reporting.member_list import (
    has_restarted,
    member_statuses,
    newcomer_statuses,
)
from greedw_p2p.cluster.node.reporting.topology import topology_status
from greedw_p2p.cluster.node.scheduling.submission import JobSubmission
from greedw_p2p.cluster.node.stats.stall_reason import stall_advice
from greedw_p2p.cluster.node.status import (
    AdviceStatus,
    JobStage,
    JobStatus,
    LiveStatus,
    ModeStatus,
    NodeState,
    NodeStatus,
    SkipStatus,
)
from greedw_p2p.config import Member
from greedw_p2p.description.kinds import SCRIPT_TURN
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import NO_DIAGNOSIS
from greedw_p2p.ids import NO_STATE, JobId, StateDigest
from greedw_p2p.plan.mode import estimate_modes, trains_solo
from greedw_p2p.plan.plan import Plan
from greedw_p2p.plan.quorum_cost import worth_excluding


def report_status(
    context: Context, entry: OpenEntry | None, submission: JobSubmission, plan: Plan | None
) -> NodeStatus:
    """Return the complete status of a node with its current plan."""
    ledger = context.ledger
    pause = pause_reason(context, entry)
    config = (
        None
        if ledger is None and not is_awaiting_recovery(context)
        else newest_known_config(context)
    )
    return NodeStatus(
        node=context.me.node,
        name=context.my_name,
        incarnation=context.me.incarnation,
        address=str(context.me.address),
        cluster=context.boot.cluster_name,
        lineage=context.lineage,
        state=_state_of(context),
        committed=0 if ledger is None else ledger.index,
        leader=None if ledger is None else context.name_of(ledger.leader),
        quorum=0 if config is None else quorum_needed(context, config),
        hears_quorum=reaches_quorum_or_leader(context),
        pause=pause,
        members=() if config is None else member_statuses(context, config, plan),
        newcomers=() if ledger is None else newcomer_statuses(context, ledger),
        # The periodic copies of a standby member are no lag.
        catching_up="" if context.is_on_standby else context.catch_up_status,
        jobs=_jobs(context, submission, pause),
        topology=topology_status(context, plan),
        advice=_advice(context),
        apart=tuple(sorted(context.name_of(node) for node in context.diverged_nodes)),
        why_apart="; ".join(sorted(set(context.diverged_nodes.values()))),
        tie_breaker="" if config is None else context.name_of(config.machines[0].node),
        is_tie_breaker_chosen=config is not None and config.chosen_tie_breaker is not None,
    )


def report_jobs(
    context: Context, entry: OpenEntry | None, submission: JobSubmission
) -> tuple[JobStatus, ...]:
    """Return only the job statuses, newest last, at about a tenth of the full cost."""
    return _jobs(context, submission, pause_reason(context, entry))


def pause_reason(context: Context, entry: OpenEntry | None) -> str:
    """Return why the node is stalled, naming peer, link and phase; "" if it is not."""
    ledger = context.ledger
    if ledger is None or not context.is_member:
        return _non_member_reason(context)
    lost = [m for m in ledger.config.members if not context.peers.is_reachable(m.id)]
    details = "; ".join(_describe_unreachable(context, member) for member in lost)
    if not reaches_quorum_or_leader(context):
        reachable = sum(voter not in lost for voter in ledger.config.voters)
        total = len(ledger.config.voters)
        needed = quorum_needed(context, ledger.config)
        noun = "voters" if ledger.config.suspended else "machines"
        details = f"no quorum: {reachable} of {total} {noun} reachable, {needed} needed; {details}"
    elif context.no_round_reason:
        details = f"{context.no_round_reason}; {details}" if details else context.no_round_reason
    else:
        return _failed_attempts_reason(entry)
    return f"{details}; phase {phase_of(entry, ledger)}"


def submission_blocker(context: Context, entry: OpenEntry | None) -> str:
    """Return why this node cannot start a job, or "" if it can."""
    if context.is_member:
        return (
            "" if reaches_quorum_or_leader(context) else f"frozen: {pause_reason(context, entry)}"
        )
    if context.leader_has_quorum:
        return ""
    return f"this node is not currently a member of the cluster: {pause_reason(context, entry)}"


def _non_member_reason(context: Context) -> str:
    connected = [peer for peer in context.peers.all() if peer.connected]
    if context.leaving:
        return ""
    if not connected:
        known = ", ".join(f"{m.name} at {m.address}" for m in context.boot.contacts)
        no_response = f"no node has responded yet (known: {known or 'no address'})"
        return f"waiting to be admitted; {describe_mismatch(context) or no_response}"
    ledger = context.ledger
    job = None if ledger is None else ledger.running_job
    if job is not None and job.spec.id == context.lost_job:
        ends = f"waiting to be admitted: that happens when job {job.spec.id} has ended"
        return f"{ends}; {context.lost_job_reason}"
    if job is not None and context.catch_up_status:
        return f"waiting to be admitted: {context.catch_up_status}"
    if context.stall_reason is not None:
        return "no machine that has the cluster's state is reachable"
    return "waiting to be admitted"


def _advice(context: Context) -> str:
    """Return advice on restoring a quorum, or "" if the log is not stalled."""
    stall = context.stall_reason
    if stall is None:
        return ""
    if context.other_versions:
        return upgrade_advice(context)
    config = context.config
    members = () if config is None else config.members
    reached = [m for m in members if context.peers.condition(m.id) is Condition.INDIRECT]
    if reached:
        named = ", ".join(f"{context.name_of(m.node)} at {m.address}" for m in reached)
        return f"other machines can reach {named}, so repair the network path from this machine"
    missing = (f"{member.name} at {member.address}" for member in stall.missing)
    return stall_advice(stall, tuple(missing))


def _failed_attempts_reason(entry: OpenEntry | None) -> str:
    """Return why attempts keep failing; "" for the first failures, which are just retried."""
    if entry is None or entry.leader_state.attempts < STAR_FROM_ATTEMPT:
        return ""
    reported = entry.leader_state.failure_reports
    return "; ".join(reported[member] for member in sorted(reported))


def _describe_unreachable(context: Context, member: Member) -> str:
    peer = context.peers.get(member.id)
    name = context.name_of(member.node)
    link = f"link {context.my_name} - {name}"
    through = ", ".join(context.name_of(m.node) for m in context.peers.reachable_via(member.id))
    if through:
        return f"{name} is alive (reachable from {through}), but the {link} is down"
    if peer is None:
        lost = f"{name} has restarted ({link})"
        return (
            lost if has_restarted(context, member) else f"{name} has never been reachable ({link})"
        )
    last_message = (
        ""
        if peer.last_activity_us is None
        else f", last message {_format_elapsed(context, peer.last_activity_us)} ago"
    )
    if not peer.connected:
        return f"{name} is disconnected: {peer.disconnect_reason} ({link}{last_message})"
    if peer.is_suspected:
        return f"{name} is not responding ({link}{last_message})"
    return f"{name} {_unreachable_reason(context, peer)} ({link})"


def _unreachable_reason(context: Context, peer: Peer) -> str:
    """Return why a connected peer that sends messages does not count as reachable."""
    if peer.is_in_other_lineage:
        return "follows a different history"
    if context.peers.condition(peer.member.id) is Condition.UNKNOWN:
        return f"has not responded since {context.my_name} woke up"
    return f"receives no messages from {context.my_name}"


def _format_elapsed(context: Context, then_us: int) -> str:
    return f"{max(0, context.now_us - then_us) / 1e6:.1f} s"


def _state_of(context: Context) -> NodeState:
    if context.leaving:
        return NodeState.LEAVING
    if not context.is_member:
        return NodeState.FROZEN if is_awaiting_recovery(context) else NodeState.JOINING
    return NodeState.MEMBER if reaches_quorum_or_leader(context) else NodeState.FROZEN


def _jobs(context: Context, submission: JobSubmission, pause: str) -> tuple[JobStatus, ...]:
    """Return the job statuses. The last one is the job that is starting, running or newest."""
    ledger, waiting = context.ledger, _waiting_jobs(context, submission)
    if ledger is None:
        return tuple(waiting.values())
    # A node that has skipped entries has not seen the end of the job that ran before them.
    states = [s for s in ledger.jobs() if s is ledger.job or s.phase is not JobPhase.RUNNING]
    jobs: list[JobStatus] = []
    for state in states:
        job = _job(context, state, pause, submission, newest=state is ledger.job)
        shortages = context.failed_shares.warnings_of(job.id)
        warnings = *submission.warnings_of(job.id), *shortages, *job.warnings
        jobs.append(msgspec.structs.replace(job, warnings=warnings))
    starting: list[JobStatus] = []
    for spec, missing in submission.preparing():
        wait_reason = f"waiting for {', '.join(missing)}" if missing else ""
        reason = submission.describe_loading(spec.id) or wait_reason
        if refusers := submission.refusers(spec.id):
            reason = "; ".join(filter(None, (f"{', '.join(refusers)} cannot run it", reason)))
        queued = waiting.pop(spec.id, None)
        status = _with_activities(
            job_status(spec, JobStage.PREPARING, None, {}, reason), submission
        )
        starting.append(msgspec.structs.replace(status, position=queued and queued.position))
    return (*jobs[:-1], *waiting.values(), *jobs[-1:], *starting)


def _waiting_jobs(context: Context, submission: JobSubmission) -> dict[JobId, JobStatus]:
    """Describe the waiting jobs in order, followed by local submissions that are not queued yet."""
    jobs: dict[JobId, JobStatus] = {}
    waiting = context.queue if context.ledger is None else context.ledger.waiting_jobs
    # A script's reservation belongs to a run that is training, or to the job before it.
    counted = (job for job in waiting if job.spec.kind != SCRIPT_TURN)
    for position, job in enumerate(counted, start=1):
        state, reason = JobStage.QUEUED, f"position {position} in the queue"
        if job.is_immediate or job.is_reservation:
            continue  # it is listed as a starting job, or as a run
        if not job.is_replicated:
            progress = submission.describe_progress(job.spec.id)
            state, reason = (
                JobStage.PREPARING,
                progress or "the machines are storing it for the queue",
            )
        status = job_status(job.spec, state, None, {}, reason)
        if not job.is_replicated:
            status = _with_activities(status, submission)
        jobs[job.spec.id] = msgspec.structs.replace(status, position=position)
    for spec in submission.queue_requests.specs:
        jobs.setdefault(
            spec.id, job_status(spec, JobStage.PREPARING, None, {}, "it is being queued")
        )
    return jobs


def _job(
    context: Context, state: JobState, pause: str, submission: JobSubmission, *, newest: bool
) -> JobStatus:
    """Describe a job in the log."""
    running = state.phase is JobPhase.RUNNING
    # A stalled non-member does not stall the job.
    is_waiting = running and bool(pause) and context.is_member
    digests = state_digests(context) if newest else context.final_digests.get(state.spec.id, {})
    stage = JobStage.WAITING if is_waiting else JobStage(state.phase)
    reason = pause if is_waiting else state.reason
    status = job_status(state.spec, stage, state, digests, reason)
    if running and (progress := submission.describe_progress(status.id)):
        reason = "; ".join(filter(None, (reason, progress)))
        status = _with_activities(msgspec.structs.replace(status, reason=reason), submission)
    if not newest or not running:
        return status
    mode, live = _mode_status(context, state.spec), _live_status(context, state)
    return msgspec.structs.replace(status, mode=mode, live=live, waits_for=context.job_waits_for)


def _with_activities(job: JobStatus, submission: JobSubmission) -> JobStatus:
    return msgspec.structs.replace(job, activities=submission.activities_of(job.id))


def _live_status(context: Context, state: JobState) -> LiveStatus | None:
    """Return the leader's progress beyond the log, if it trains in single-node mode."""
    assert context.ledger is not None, "a running job implies a ledger"
    leader, live = context.ledger.leader, context.live
    if leader != context.me.node:
        peer = context.peers.find(leader)
        if peer is None or peer.heartbeat is None or not context.peers.is_reachable(peer.member.id):
            return None
        live = peer.heartbeat.live
    if live is None or live.job != state.spec.id:
        return None
    is_ahead = state.next_round < live.rounds_done <= state.spec.rounds
    return LiveStatus(live.rounds_done, live.loss) if is_ahead else None


def _mode_status(context: Context, spec: JobSpec) -> ModeStatus | None:
    """Return the running job's execution mode, or None if there are no estimates yet."""
    assert context.ledger is not None, "a running job implies a ledger"
    view, leader = context.ledger.view, context.ledger.leader
    estimates = estimate_modes(view, spec.local_units) if len(view.members) > 1 else None
    if estimates is None:
        return None
    solo_ns = estimates.solo_ns
    config = context.ledger.config
    trainer = min(solo_ns, key=lambda node: (solo_ns[node], node), default=None)
    is_solo = trains_solo(view, leader)
    trainer = leader if is_solo else trainer
    return ModeStatus(
        solo_trainer=context.name_of(leader) if is_solo else "",
        fastest="" if trainer is None else context.name_of(trainer),
        solo_ms=0.0 if trainer is None else solo_ns.get(trainer, 0) / 1e6,
        active_ms=estimates.active_ns / 1e6,
        standby=tuple(context.name_of(node) for node in view.standby),
        all_ms=estimates.all_ns / 1e6,
        worth_excluding=tuple(sorted(map(context.name_of, worth_excluding(view, config)))),
    )


def job_status(
    spec: JobSpec, stage: JobStage, state: JobState | None, digests: dict[str, str], reason: str
) -> JobStatus:
    """Describe a job; ``state`` is None until the job is in the log."""
    skips = () if state is None else tuple(_skips(state, stage))
    advice = None if state is None else state.advice
    diagnosis = NO_DIAGNOSIS if state is None else state.diagnosis
    return JobStatus(
        id=spec.id,
        kind=spec.kind,
        state=stage,
        round=0 if state is None else state.next_round,
        rounds=spec.rounds,
        epochs=spec.epochs,
        batch=spec.round_size,
        samples=spec.samples,
        held_out=spec.held_out,
        loss=None if state is None else state.loss,
        accuracy=None if state is None else state.accuracy,
        accuracy_round=0 if state is None else state.evaluated,
        digests=digests,
        reason=reason,
        cause=diagnosis.cause.value,
        subject=diagnosis.subject,
        first_round=spec.first_round,
        resumed_from=spec.resumed_from,
        run=spec.run,
        reduction=spec.mode.reduction,
        rank=spec.mode.rank,
        compression=round(max(spec.sizes.plain_bytes, 1) / max(spec.gradient_bytes, 1), 2),
        local_steps=0
        if (local := spec.mode.local) is None
        else -(-local.round_steps // (1 if local.splits_batches else local.members)),
        held_out_loss=None if state is None else state.held_out_loss,
        warnings=tuple(skip.text for skip in skips),
        skipped_rounds=0 if state is None else state.skipped_rounds,
        skipped_samples=0 if state is None else state.skipped_samples,
        held_out_skipped=0 if state is None else state.held_out_skipped,
        skips=skips,
        advice=None
        if advice is None
        else AdviceStatus(advice.problem, advice.purpose, advice.command),
        steps=spec.steps and spec.optimizer_steps,
        steps_done=0 if state is None else spec.steps_before(state.next_round),
        metrics=dict.fromkeys(spec.metric_names) if state is None else state.metrics,
    )


def _skips(state: JobState, stage: JobStage) -> Iterator[SkipStatus]:
    shows_reason = bool(state.reason) and stage is not JobStage.WAITING
    for skip in state.skips:
        yield SkipStatus(skip.fault.cause, str(skip), skip.is_in_reason and shows_reason)
    if state.held_out_skipped:
        counts = f"{state.held_out_skipped:,} of {state.spec.held_out:,}"
        cause = f"the held-out loss omits {counts} samples"
        yield SkipStatus(cause, f"{cause}: {state.held_out_fault or 'their loss is not finite'}")


def state_digests(context: Context) -> dict[str, str]:
    """Return the state digests of the members that are at the same round as this node.

    While a job runs, these are the members at the same entry. Afterwards, they are all members that
    have committed the job's end.
    """
    ledger = context.ledger
    if ledger is None:
        return {}
    digests: dict[str, StateDigest] = {}
    if context.state is not None:  # while a result is being applied, the digest is outdated
        digests[context.my_name] = context.reported_state
    for peer in context.peers.all():
        heartbeat = peer.heartbeat
        if heartbeat is None or peer.member.id not in ledger.config:
            continue
        ended = ledger.running_job is None and heartbeat.committed >= ledger.job_changed_at
        if ended or heartbeat.entry_id == ledger.entry_id:
            digests[context.name_of(peer.member.node)] = heartbeat.state
    return {name: digests[name].hex() for name in sorted(digests) if digests[name] != NO_STATE}
