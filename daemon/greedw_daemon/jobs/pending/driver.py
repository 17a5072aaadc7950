"""Connects the state machines of pending jobs to the scripts' calls, the peers and the clock."""

import json
from contextlib import suppress
from functools import partial

import psutil
from msgspec.structs import replace

from greedw_daemon.jobs.job_request import JobRequest, given_fields
from greedw_daemon.jobs.pending.actions import JobActions
from greedw_daemon.jobs.pending.records import (
    FleetForecast,
    FleetForecasts,
    Forecast,
    GpuClaim,
    MachineForecast,
    PendingStatus,
    PendingUpdate,
    SavedState,
)
from greedw_daemon.jobs.pending.services import PendingServices
from greedw_daemon.jobs.replies import SubmissionReply
from greedw_daemon.jobs.submissions import reply_for
from greedw_daemon.store.entries import PACKED, program_entry
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.cluster.device_access.cluster_use import cluster_user, run_of, turn_before
from greedw_p2p.cluster.log.job_queue import has_turn, turn_id
from greedw_p2p.cluster.pending import effects as fx
from greedw_p2p.cluster.pending import events as ev
from greedw_p2p.cluster.pending.check_forecast import CheckForecast, bandwidth_mbit
from greedw_p2p.cluster.pending.facts import LogPlace
from greedw_p2p.cluster.pending.forecast import JobPlan
from greedw_p2p.cluster.pending.node import JobEffects, PendingNode
from greedw_p2p.cluster.pending.origin import OriginJob, OriginPhase, OriginStatus
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import ContentDigest, JobId, MemberId, NodeId
from greedw_p2p.limits import QUEUE_LENGTH_MAX
from greedw_p2p.wire.pending_messages import JobOffer, JobPending, PendingJobLoaded


class PendingJobs:
    """The pending jobs of this machine's scripts, and those of other machines."""

    def __init__(self, services: PendingServices) -> None:
        self._services = services
        self._node = PendingNode()
        self._actions: dict[JobId, JobActions] = {}
        self._gpu_claims: dict[JobId, GpuClaim] = {}
        self._tasks = TaskSet()

    @property
    def jobs(self) -> tuple[JobId, ...]:
        """The jobs that need a reservation."""
        return *self._node.reservations, *self._services.context.device.reservations

    def programs(self) -> list[ContentDigest]:
        """Return the programs that are in use."""
        return self._node.programs()

    def on_message(self, sender: MemberId, message: JobPending | PendingJobLoaded) -> None:
        """Handle a peer's message."""
        self._post(message.job, ev.Received(sender, message))

    def tick(self) -> None:
        """Advance all jobs."""
        self._perform(self._node.tick(self._services.facts))
        self._services.context.device.end_unused_reservations(monotonic_us())
        self._forget_ended_scripts()

    def device_users(self) -> list[JobId]:
        """Return the jobs whose idle workers the log is about to claim."""
        loaded = (job for job in self._actions if self._services.jobs.pending(job))
        return [job for job in loaded if self._services.place_of(job) is LogPlace.ACTIVE]

    async def close(self) -> None:
        """Forget all jobs. Their scripts offer them again to the next incarnation."""
        self._perform(self._node.close())
        await self._tasks.close()

    # -- the scripts' calls -----------------------------------------------------------------------

    def claim_gpu(self, claim: GpuClaim) -> str:
        """Return the run for which a script's first model must wait; empty if there is none."""
        owner = self._services.context.device
        self._gpu_claims[claim.run] = claim
        self._forget_ended_scripts()
        ask = owner.claim_undistributed if claim.is_undistributed else owner.claim_gpu
        return ask(claim.run, claim.device, self._cluster_user(claim.run, claim.run))

    def update(self, update: PendingUpdate) -> PendingStatus:
        """Take a script's news, and return the job's status; raises DaemonError."""
        services = self._services
        if services.place_of(update.job).is_in_log:
            return PendingStatus(services.me.name, has_started=True)
        if (origin := self._node.origin(update.job)) is None:
            excluded = services.submissions.resolve_excluded(update.without)
            lacks_place = update.replaces is not None and not self._has_spare_place()
            if services.me.node in excluded or lacks_place:
                return PendingStatus(services.me.name, must_wait=True)
        else:
            excluded = origin.without.listed
        call = ev.ScriptCalled(
            update.run,
            excluded,
            self._offer_of(update, origin, excluded),
            update.state,
            state_bytes=update.state_bytes,
            steps_done=update.steps_done,
            steps_left=update.steps_left,
            step_us=update.step_us,
            wants_worker=update.wants_worker,
            takes_turns=update.takes_turns,
            device_bytes=update.device_bytes,
            named=update.named,
            has_thread=update.has_thread,
        )
        if origin is not None and update.wants_worker:
            self._actions_of(update.job).choose_worker(update.thread_socket, update.thread_obstacle)
        self._post(update.job, call)
        origin = self._node.origin(update.job)
        status = self._status(update, OriginStatus() if origin is None else origin.status)
        return self._with_obstacles(update, status)

    def forecast_check(self, job: JobId, waited_us: int) -> FleetForecasts:
        """Return the forecasts of ``greedw check`` for the script's newest update."""
        if (origin := self._node.origin(job)) is None:
            return FleetForecasts()
        found = origin.check_forecasts(self._services.facts(job, origin.run), waited_us)
        return FleetForecasts(tuple(map(_fleet_forecast, found)))

    async def hand_over(self, job: JobId, state: SavedState | None) -> SubmissionReply:
        """Start a job from its script's state, or else from its own start; raises DaemonError."""
        origin = self._node.origin(job)
        effects = self._node.handle(job, ev.HandOverRequested(state), self._services.facts)
        start = next((one for _, one in effects if isinstance(one, fx.StartJob)), None)
        self._perform([pair for pair in effects if pair[1] is not start])
        if origin is None or origin.plan is None or start is None:
            raise self._hand_over_error(job, origin)
        reply = _reply(origin.plan)
        try:  # the start runs in the call's task, so that the script's death cancels it
            await self._actions_of(job).start(start)
        finally:
            self._post(job, ev.StartEnded())
        assert start.spec.script is not None, "a pending job has a script"
        if self._services.first_step_of(job) not in {None, start.spec.script.first_step}:
            raise self._hand_over_error(job, origin)
        self._services.history.set_data_description(job, reply.data_description)
        return reply

    async def withdraw(self, job: JobId) -> None:
        """End a pending job, also if the members have started it."""
        self._post(job, ev.Withdrawn())
        if self._services.place_of(job) is LogPlace.ACTIVE:
            await self._stop(job)

    def first_step_of(self, job: JobId) -> int | None:
        """Return the step after which a job has started, if it has; raises DaemonError."""
        node = self._services.node
        if reason := node.submission_blocker(monotonic_us()):
            raise DaemonError(reason, exit_code=Exit.UNREACHABLE)
        origin = self._node.origin(job)
        is_starting = origin is not None and origin.phase is OriginPhase.STARTING
        if is_starting or (node.ledger is not None and node.ledger.queued(job)):
            raise DaemonError(f"the job {job} is starting", exit_code=Exit.UNREACHABLE)
        return self._services.first_step_of(job)

    def _has_spare_place(self) -> bool:
        """Return whether a run may take a second place in the queue. Other jobs need them more."""
        ledger = self._services.node.ledger
        return ledger is not None and 2 * len(ledger.entry.queue) <= QUEUE_LENGTH_MAX

    def _offer_of(
        self, update: PendingUpdate, origin: OriginJob | None, excluded: tuple[NodeId, ...]
    ) -> JobOffer | None:
        """Return the script's offer, and pin the files of a new one."""
        known = None if origin is None else origin.offer
        is_current = known is not None and (update.is_observing or not known.is_observing)
        if update.request is None or is_current:
            return known
        context = self._services.context
        request = JobRequest.parse(update.request)
        digest = ContentDigest(bytes.fromhex(request.program))
        try:
            nbytes = context.store.path(program_entry(digest), PACKED).stat().st_size
        except OSError as error:
            raise DaemonError(f"the job's files are not stored: {error}") from error
        if known is None:
            actions = self._actions_of(update.job)
            actions.pins.enter_context(context.programs.submitting(request))
            if (imports := self._services.jobs.end_announcement(update.run)) is not None:
                actions.imports = replace(imports, job=update.job)
        elif known.program != digest:
            raise DaemonError(f"the files of job {update.job} have changed since its offer")
        encoded = json.dumps(given_fields(replace(request, without=excluded, program_bytes=nbytes)))
        flags = update.is_observing, request.is_repeated
        return JobOffer(update.run, digest, encoded.encode(), *flags)

    def _status(self, update: PendingUpdate, status: OriginStatus) -> PendingStatus:
        services = self._services
        if (ledger := services.node.ledger) is None:
            return PendingStatus(services.me.name)
        forecast = None
        if (known := status.forecast) is not None:
            reply = _reply(known.plan)
            nodes = () if status.loading else known.plan.chosen.worth_excluding
            names = tuple(sorted(known.plan.names[node] for node in nodes))
            details = known.loading_loss_us, names, known.shared_us
            spec = known.plan.offered
            findings = spec.program and spec.program.findings
            platform = findings.platform if findings and not findings.is_partial else 0
            analysis = platform, spec.data_digest.hex()
            forecast = Forecast(known.step_us, known.alone_us, reply, *details, *analysis)
        is_idle = ledger.running_job is None
        order = [one.spec.id for one in (ledger.running_job, *ledger.waiting_jobs) if one]
        return PendingStatus(
            services.me.name,
            has_turn=is_idle and has_turn(ledger.entry.queue, update.job),
            must_wait=turn_before(ledger, update.run, update.job) is not None,
            transfer_us=status.transfer_us,
            refusal=status.refusal,
            warnings=status.warnings,
            loading=status.loading,
            activities=services.node.describe_loading(update.job),
            preparations=services.node.describe_progress(update.job),
            forecast=forecast,
            has_worker=status.has_worker,
            wants_state=status.wants_state,
            is_queued=update.replaces in order[1:],
            is_next=is_idle and order[:2] == [update.replaces, turn_id(update.job)],
            awaits_members=status.awaits_members,
            may_gain=status.may_gain,
            refusal_causes=status.refusal_causes,
            busy=status.busy,
            has_ready_members=status.has_ready_members,
        )

    def _with_obstacles(self, update: PendingUpdate, status: PendingStatus) -> PendingStatus:
        """Add the reasons for which the script lacks its device, or the other machines."""
        services = self._services
        ledger = services.node.ledger
        lacks_quorum = bool(services.node.submission_blocker(monotonic_us()))
        turn = (
            None if ledger is None or lacks_quorum else turn_before(ledger, update.run, update.job)
        )
        run_ahead = "" if turn is None else run_of(turn, services.history.runs)
        self._forget_ended_scripts()
        claim = update.run, update.job, update.device, self._cluster_user(update.run, update.job)
        user = services.context.device.claim_steps(*claim, has_begun=update.request is not None)
        connected = {one.node for one in (services.me, *services.peers())}
        members = () if ledger is None else ledger.config.members
        return replace(
            status,
            may_train=not user,
            device_user=user,
            run_ahead="" if run_ahead == update.run else run_ahead,
            lacks_quorum=lacks_quorum,
            absent=tuple(one.name for one in members if one.node not in connected),
            has_peers=len(connected) > 1,
        )

    def _cluster_user(self, run: JobId, job: JobId) -> str:
        """Return the other run for which the cluster computes here. That needs a quorum."""
        services = self._services
        ledger = services.node.ledger
        if ledger is None or services.node.submission_blocker(monotonic_us()):
            return ""
        return cluster_user(services.me, ledger, services.history.runs, run, job)

    def _forget_ended_scripts(self) -> None:
        """End the claims of exited processes, and those that a job has replaced."""
        self._gpu_claims = {
            run: claim
            for run, claim in self._gpu_claims.items()
            if psutil.pid_exists(claim.pid)
            if claim.is_undistributed or not self._services.place_of(run).is_in_log
        }
        self._services.context.device.retain_scripts(self._node.reservations, self._gpu_claims)

    def _hand_over_error(self, job: JobId, origin: OriginJob | None) -> DaemonError:
        if self._services.place_of(job).is_in_log:
            return DaemonError("the other machines have started it while this one was unreachable")
        if origin is not None and origin.status.refusal:
            return DaemonError(origin.status.refusal, exit_code=Exit.INCOMPATIBLE)
        return DaemonError("the daemon has restarted", exit_code=Exit.NOT_RUNNING)

    # -- effects ----------------------------------------------------------------------------------

    def _post(self, job: JobId, event: ev.Event) -> None:
        self._perform(self._node.handle(job, event, self._services.facts))

    def _perform(self, effects: JobEffects) -> None:
        for job, effect in effects:
            if isinstance(effect, fx.SendPending):
                self._services.send(effect.to, effect.message)
            elif isinstance(effect, fx.StopWithdrawnJob):
                self._tasks.start(self._stop(job), f"stop {job}")
            else:
                self._actions_of(job).perform(effect)
                if isinstance(effect, fx.ReleaseJob):
                    del self._actions[job]

    def _actions_of(self, job: JobId) -> JobActions:
        if job not in self._actions:
            post = partial(self._post, job)
            self._actions[job] = JobActions(job, self._services, self._tasks, post)
        return self._actions[job]

    async def _stop(self, job: JobId) -> None:
        with suppress(DaemonError):  # it has ended by itself, or the request will be repeated
            await self._services.submissions.stop(job, "the script no longer uses this job")


def _reply(plan: JobPlan) -> SubmissionReply:
    return reply_for(plan.offered, plan.notes, plan.chosen, plan.names)


def _fleet_forecast(forecast: CheckForecast) -> FleetForecast:
    """Return the reply for one forecast. Its machines are ordered by speed."""
    job, plan = forecast.job, forecast.job.plan
    first = plan.first_round
    machines = (
        MachineForecast(
            plan.names[node],
            time.solo_us or time.step_us,
            first.samples.get(node, 0),
            bandwidth_mbit(first.link_costs[node]),
        )
        for node, time in plan.times.items()
    )
    timed_names = {node: plan.names[node] for node in plan.times}
    return FleetForecast(
        forecast.assumed_mbit,
        tuple(sorted(machines, key=lambda one: (one.step_us, one.name))),
        alone_us=job.alone_us,
        step_us=job.step_us,
        exchange_us=first.exchange_ns // 1_000,
        gradient_bytes=plan.offered.gradient_bytes,
        run_us=forecast.run_us,
        fastest_us=forecast.fastest_us,
        step_limit=reply_for(plan.offered, (), plan.chosen, timed_names).step_limit,
    )
