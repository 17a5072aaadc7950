"""Job submission: validate a user's job, prepare it locally, and start or queue it.

A node prepares one submission at a time. Its jobs therefore enter the queue in the order of their
commands, and at most one job is loaded next to the running one.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.checkpoints.writer import CheckpointWriter
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.history.job_history import JobHistoryStore
from greedw_daemon.jobs.announcements import RENEWAL_US
from greedw_daemon.jobs.excluded_nodes import resolve_excluded_nodes
from greedw_daemon.jobs.job_request import AllReduceRequest, JobRequest, PageRankRequest
from greedw_daemon.jobs.job_table import JobTable
from greedw_daemon.jobs.last_checkpoint import LastCheckpoint
from greedw_daemon.jobs.local_sgd_request import with_resized_rounds
from greedw_daemon.jobs.mode_choice import (
    describe_choice,
    recommended_speedup,
)
from greedw_daemon.jobs.provisional_results import ProvisionalResults
from greedw_daemon.jobs.replies import ResumeReply, StepLimit, SubmissionReply
from greedw_daemon.jobs.resumption import (
    ResumeRequest,
    choose_checkpoint,
    continued_spec,
    resume_reply,
    resume_warnings,
    resumed_spec,
)
from greedw_daemon.jobs.snapshots import open_checkpoint
from greedw_daemon.pending_requests import SEE_STATUS, Requests
from greedw_daemon.runs.continuation import find_continuation
from greedw_daemon.runs.registry import RunRegistry
from greedw_daemon.runs.script_results import ScriptResults
from greedw_daemon.system.clock import monotonic_us
from greedw_p2p.cluster.log.history import UNCOUNTED_STEPS, RunState
from greedw_p2p.cluster.log.job_mode import with_mode
from greedw_p2p.cluster.log.job_queue import has_turn
from greedw_p2p.cluster.node import events
from greedw_p2p.cluster.node.core import Node
from greedw_p2p.cluster.node.effects import Reply, Severity
from greedw_p2p.cluster.node.scheduling.queue_requests import QUEUE_FULL
from greedw_p2p.cluster.node.status import JobStatus, NodeStatus
from greedw_p2p.cluster.pending.effects import StartJob
from greedw_p2p.compute.shipping.launch import is_secret_variable
from greedw_p2p.description.exclusion import Exclusion
from greedw_p2p.description.kinds import is_benchmark
from greedw_p2p.description.mode import normalization_note
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import Cause, CheckpointError, DaemonError, Exit
from greedw_p2p.ids import ContentDigest, JobId, NodeId, StateDigest
from greedw_p2p.limits import QUEUE_LENGTH_MAX
from greedw_p2p.plan.mode_records import ChosenMode
from greedw_p2p.wire.messages import ScriptImports

SUBMIT_TIMEOUT_S: Final = 240.0
"""Timeout for a new job to enter the log; every member may have to compile kernels first. The
timeout restarts while members install packages, or receive data or a queued job's files."""

_NOTABLE_GAIN_NS: Final = 600 * 10**9


class JobSubmitter:
    """Submits jobs during one incarnation of this node."""

    def __init__(
        self,
        node: Node,
        jobs: JobTable,
        requests: Requests,
        checkpoints: CheckpointStore,
        writer: CheckpointWriter,
        feed: EventFeed,
        history: JobHistoryStore,
        provisional: ProvisionalResults,
        *,
        last_checkpoint: LastCheckpoint,
        runs: RunRegistry,
        results: ScriptResults,
        status: Callable[[], NodeStatus],
    ) -> None:
        """Store the collaborators. ``status`` returns the node's status, including all jobs."""
        self._node = node
        self._jobs = jobs
        self._requests = requests
        self._checkpoints = checkpoints
        self._writer = writer
        self._feed = feed
        self._history = history
        self._provisional = provisional
        self._last_checkpoint = last_checkpoint
        self._runs, self._results = runs, results
        self._status = status
        self._turn = asyncio.Lock()

    def expect(
        self,
        run: JobId,
        modules: Sequence[str],
        variables: Mapping[str, bytes],
        without: Sequence[str],
        named: tuple[NodeId, ...],
        *,
        is_local: bool,
    ) -> None:
        """Have the members import a script's libraries while the user's process is loading it.

        This machine does so only if ``is_local``, because its worker competes with the script.
        """
        if any(is_secret_variable(name, os.fsdecode(value)) for name, value in variables.items()):
            return  # an import may read a credential, which members get only with the program
        unlisted_until_us = monotonic_us() + RENEWAL_US

        def is_alive() -> bool:
            if (summary := self._history.runs.get(run)) is None:  # runs are read periodically
                return monotonic_us() < unlisted_until_us
            return summary.state is RunState.RUNNING and summary.own_steps != UNCOUNTED_STEPS

        # The submission reports a wrong name, and has no limits for the variables.
        with contextlib.suppress(DaemonError, msgspec.ValidationError):
            imports = msgspec.convert((modules, tuple(variables.items())), ScriptImports)
            excluded = Exclusion(self.resolve_excluded(without) if without else (), named)
            self._jobs.announce_script(run, imports, excluded, is_alive, is_local=is_local)

    async def train(
        self, request: JobRequest | PageRankRequest, *, may_queue: bool
    ) -> SubmissionReply:
        """Start or queue a job; return once it is running, or is queued on a quorum.

        Raises:
            DaemonError: a node cannot run the job, or it can neither start nor be queued.
        """
        run = request.run if isinstance(request, JobRequest) and not request.is_repeated else None
        async with self._take_turn(run, may_queue=may_queue):
            return await self._train(request, may_queue=may_queue)

    async def _train(
        self, request: JobRequest | PageRankRequest, *, may_queue: bool
    ) -> SubmissionReply:
        if isinstance(request, JobRequest):
            excluded = self.resolve_excluded(request.without)
            members = self._count_participants(Exclusion(excluded, request.named))
            request = msgspec.structs.replace(request, without=excluded, members=max(members, 1))
            request.check_members(members)
        spec, state, description = await self._jobs.prepare(request)
        self._results.pin(spec)
        self._history.set_data_description(spec.id, description)
        chosen = (await self._submit(spec, state, may_queue=may_queue)).chosen
        names = {member.id: member.name for member in self._status().members}
        queue = () if self._node.ledger is None else self._node.ledger.entry.queue
        has_to_wait = any(job.spec.id == spec.id for job in queue)
        reply = reply_for(spec, description, chosen, names, is_forecast=has_to_wait)
        if reply.data_description != description:
            self._history.set_data_description(spec.id, reply.data_description)
        return reply

    async def take_over(self, start: StartJob, script_state: Path | None) -> None:
        """Start a pending job that this node has loaded; return and raise as ``train`` does."""
        await self._provisional.wait_for_commit()
        state = await self._jobs.take_over(start.spec, script_state, start.script_time)
        self._results.pin(start.spec)
        await self._submit(
            start.spec,
            state,
            may_queue=True,
            late_nodes=start.late_nodes,
            alone_us=0 if start.script_time is None else start.script_time.solo_us,
            unsuitable_nodes=start.left_out,
        )

    async def all_reduce(self, request: AllReduceRequest) -> tuple[JobId, list[str]]:
        """Start an all-reduce benchmark on all members.

        Returns:
            The job id and the members' names, once the job is in the log.

        Raises:
            DaemonError: the cluster has only one member, a member is not alive or cannot run the
                job, or another job is running.
        """
        await self._require_room(may_queue=False)
        status = self._status()
        members: dict[str, str] = {m.name: m.state for m in status.members}
        _check_members(members)
        try:
            spec, state = await self._jobs.prepare_all_reduce(request, len(members))
        except DaemonError as error:
            message = f"{status.name} cannot run it: {error}"
            raise DaemonError(message, hint=error.hint, exit_code=Exit.INCOMPATIBLE) from error
        await self._submit(spec, state, may_queue=False)
        return spec.id, sorted(members)

    async def resume(self, request: ResumeRequest, *, may_queue: bool) -> ResumeReply:
        """Resume a job from a checkpoint on this node's disk; return as ``train`` does.

        Raises:
            DaemonError: the checkpoint is missing or damaged, no rounds remain, a node cannot run
                the job, or it can neither start nor be queued.
        """
        async with self._take_turn(None, may_queue=may_queue):
            return await self._resume(request, may_queue=may_queue)

    async def _resume(self, request: ResumeRequest, *, may_queue: bool) -> ResumeReply:
        for job in self._status().jobs:
            if job.saving and job.id.startswith(request.job) and not request.checkpoint:
                await self._last_checkpoint.wait(job.id, monotonic_us())
        await self._writer.finish()  # this also retries a final checkpoint that failed
        if request.run is not None:
            return await self._continue_run(request.run, request, may_queue=may_queue)
        damaged: dict[str, str] = {}
        try:
            stored = await asyncio.to_thread(choose_checkpoint, self._checkpoints, request, damaged)
        finally:
            for path, reason in damaged.items():
                event = "damaged checkpoint skipped"
                self._feed.record(Severity.WARNING, event, path=path, reason=reason)
        saved = stored.checkpoint.entry.job
        for job in self._status().jobs:
            if saved is not None and job.id == saved.spec.id:
                _require_ended(job)  # its newest checkpoint is not its last one
        spec, digest = resumed_spec(stored, request), stored.checkpoint.state
        spec = self._with_exclusions(spec, request)
        completed_rounds = self._history.completed_rounds(spec.resumed_from, self._node.records())
        warnings = resume_warnings(spec, request, damaged, completed_rounds)
        if request.local_steps is not None:
            members = max(self._count_participants(spec.exclusion), 1)
            spec = with_resized_rounds(spec, request.local_steps, members)
        try:
            snapshot = await asyncio.to_thread(open_checkpoint, self._checkpoints, stored)
        except CheckpointError as error:
            raise DaemonError(str(error)) from error
        spec = await self._jobs.resume(spec, snapshot)
        del snapshot  # the job keeps its own reference; this one would keep the file open
        await self._submit(spec, digest, may_queue=may_queue)
        return resume_reply(spec, stored.path, stored.manifest.written_s, warnings)

    async def _continue_run(
        self, run: JobId, request: ResumeRequest, *, may_queue: bool
    ) -> ResumeReply:
        """Start a job for the remaining steps of a run."""
        for job in self._status().jobs:
            if job.run == run:
                _require_ended(job)
        summary, jobs = self._history.runs.get(run), self._runs.jobs_of(run)
        if summary is None or summary.is_closed:
            raise DaemonError(f"there is no run {run} to continue", hint="greedw jobs lists them")
        found = await find_continuation(summary, jobs, self._checkpoints, self._results)
        spec = self._with_exclusions(continued_spec(jobs[-1].spec, found.rounds_done), request)
        repeated = jobs[-1].next_round - found.rounds_done
        warning = f"{repeated:,} rounds are repeated, because their results are not available"
        reply = resume_reply(
            spec, found.path, int(found.path.stat().st_mtime), (warning,) if repeated else ()
        )
        spec = await self._jobs.resume(spec, found.snapshot)
        await self._submit(spec, found.snapshot.state, may_queue=may_queue)
        return reply

    def _with_exclusions(self, spec: JobSpec, request: ResumeRequest) -> JobSpec:
        before = () if request.all_members else spec.excluded_nodes
        listed = self.resolve_excluded(request.without, before)
        return spec.with_exclusion(Exclusion(listed, spec.named_nodes))

    def output_after(self, job: str, after: int) -> dict[str, Any]:
        """Return the output of a job's program on this machine after line number ``after``."""
        return self._jobs.output_after(JobId(job), after)

    async def stop(self, job: str, cause: str) -> None:
        """Stop a job after the current round, or before it starts or leaves the queue.

        If this member takes part in the job, the call returns once the job's final checkpoint is on
        the local disk. ``cause`` is as in ``StopJob``.

        Raises:
            DaemonError: there is no such job, the leader does not answer, or the final checkpoint
                cannot be written in time.
        """
        job_id, started_us = JobId(job), monotonic_us()
        if await self._jobs.stop_preparing(job_id, cause):
            return
        if not self._last_checkpoint.status(job_id).pending:
            await self._requests.make(partial(events.StopJob, job=job_id, cause=cause))
        if error := (await self._last_checkpoint.wait(job_id, started_us)).error:
            raise DaemonError(
                f"job {job} has ended, but its last checkpoint is not on this machine: {error}",
                hint=(
                    "until it is saved, export and resume on this machine use an older round; "
                    "other machines may have the last one"
                ),
            )

    def programs_in_use(self) -> list[ContentDigest] | None:
        """Return the programs of the log's unfinished jobs; None during a submission."""
        if (ledger := self._node.ledger) is None or self._turn.locked():
            return None
        jobs = ledger.running_job, *ledger.entry.queue
        return [job.spec.program.digest for job in jobs if job and job.spec.program]

    def _count_participants(self, excluded: Exclusion) -> int:
        """Return the number of members that are alive and not excluded."""
        return sum(m.state == "alive" and m.id not in excluded for m in self._status().members)

    def resolve_excluded(
        self, names_or_ids: Sequence[str], previously_excluded: Collection[NodeId] = ()
    ) -> tuple[NodeId, ...]:
        """Return the nodes to exclude from a job; raise DaemonError if the choice is invalid."""
        ledger = self._node.ledger
        config = None if ledger is None else ledger.config
        return resolve_excluded_nodes(
            names_or_ids, previously_excluded, self._status().members, config
        )

    async def _submit(
        self,
        spec: JobSpec,
        state: StateDigest,
        *,
        may_queue: bool,
        late_nodes: tuple[NodeId, ...] = (),
        alone_us: int = 0,
        unsuitable_nodes: tuple[NodeId, ...] = (),
    ) -> Reply:
        """Propose a prepared job to the log. On failure, make sure that it does not run."""

        def event(number: int) -> events.Event:
            step_time, device = self._jobs.step_time_of(spec.id), self._jobs.device_of(spec.id)
            signature = self._jobs.rounding_signature_of(spec.id)
            if alone_us and spec.mode.local is None:
                step_time = msgspec.structs.replace(step_time, solo_us=alone_us)
            note = self._jobs.environment_warning_of(spec.id)
            return events.SubmitJob(
                number,
                spec,
                state,
                step_time,
                signature,
                device,
                may_queue,
                late_nodes,
                note,
                unsuitable_nodes,
            )

        is_proposed = False
        try:
            is_idle = self._node.ledger is None or self._node.ledger.running_job is None
            if is_idle and not is_benchmark(spec.kind):  # a running job may still free space
                await self._results.require_room(spec)
            is_proposed, is_progressing = True, partial(self._node.is_being_submitted, spec.id)
            return await self._requests.make(event, SUBMIT_TIMEOUT_S, is_progressing)
        except asyncio.CancelledError:
            if not is_proposed:  # the node does not know the job, and would never stop its workers
                self._jobs.unload(spec.id)
                raise
            # The leader may already have the job. The node stops the worker once the job is known
            # to have ended.
            self._abandon(spec.id, "its submission was canceled")
            raise
        except DaemonError as error:
            self._abandon(spec.id, "its submission has failed")  # the job may still be committed
            await self._jobs.discard(spec.id)
            if error.exit_code == Exit.INCOMPATIBLE:
                # The message already says what to do. Drop the hint about the cluster's state,
                # which is irrelevant.
                raise DaemonError(str(error), exit_code=Exit.INCOMPATIBLE) from error
            raise

    def _abandon(self, job: JobId, cause: str) -> None:
        self._requests.post_without_reply(partial(events.StopJob, job=job, cause=cause))

    @contextlib.asynccontextmanager
    async def _take_turn(self, job: JobId | None, *, may_queue: bool) -> AsyncGenerator[None]:
        """Wait for this node's earlier submissions, which end at the latest with their commands."""
        if self._turn.locked() and not may_queue:
            await self._require_room(may_queue=False)
        async with self._turn:
            await self._require_room(job, may_queue=may_queue)
            yield

    async def _require_room(self, reserved: JobId | None = None, *, may_queue: bool) -> None:
        """Fail early, before any data is loaded, if a new job would be refused anyway.

        A job takes the place that is ``reserved`` for it, once that has its turn.
        """
        await self._provisional.wait_for_commit()
        if stall_reason := self._node.submission_blocker(monotonic_us()):
            raise DaemonError(stall_reason, hint=SEE_STATUS, exit_code=Exit.UNREACHABLE)
        ledger = self._node.ledger
        if not may_queue:
            for job in reversed(self._status().jobs):
                _require_handed_over(job)
                _require_ended(job)
        elif ledger is not None and len(ledger.entry.queue) >= QUEUE_LENGTH_MAX:
            if reserved is not None and has_turn(ledger.entry.queue, reserved):
                return
            raise DaemonError(
                QUEUE_FULL,
                hint="greedw jobs lists them",
                exit_code=Exit.REFUSED,
                cause=Cause.QUEUE_FULL,
            )


def reply_for(
    spec: JobSpec,
    description: tuple[str, ...],
    chosen: ChosenMode | None,
    names: Mapping[NodeId, str],
    *,
    is_forecast: bool = False,
) -> SubmissionReply:
    """Describe a job and its mode for the user. ``spec`` is the job before the choice."""
    if chosen is None or spec.mode.choice is None:
        speedup = None if chosen is None else _notable_speedup(spec, chosen)
        return SubmissionReply(spec.id, description, speedup, step_limit=_step_limit(spec, names))
    if with_mode(spec, chosen).mode.micro_batch_size >= spec.batch:
        outdated = f"note: {normalization_note(spec.mode.micro_batch_size, spec.batch)}"
        description = tuple(line for line in description if line != outdated)
    choice = msgspec.structs.replace(describe_choice(chosen, spec, names), is_forecast=is_forecast)
    limit = _step_limit(with_mode(spec, chosen), names)
    return SubmissionReply(spec.id, description, None, choice, step_limit=limit)


def _notable_speedup(spec: JobSpec, chosen: ChosenMode) -> float | None:
    """Return the speedup with ``--fastest``, unless it is not worth starting a script again."""
    if (script := spec.script) is not None:
        step_gain_ns = chosen.default_ns - chosen.mode.progress_ns
        if step_gain_ns * (script.steps - script.first_step) < _NOTABLE_GAIN_NS:
            return None
    return recommended_speedup(chosen)


def _step_limit(spec: JobSpec, names: Mapping[NodeId, str]) -> StepLimit | None:
    parts = -(-spec.batch // spec.unit_samples)
    machines = sum(node not in spec.exclusion for node in names)
    if spec.script is None or spec.mode.local is not None or parts >= machines:
        return None
    size = spec.script.batch_size
    is_whole = spec.unit_samples == size and not spec.has_flexible_micro_batch
    findings = None if spec.program is None else spec.program.findings
    remedy = "" if findings is None else findings.splitting_remedy
    return StepLimit(parts, machines, size, is_whole, remedy, spec.samples % size)


def _require_handed_over(job: JobStatus) -> None:
    """Raise DaemonError (exit 5) if a job's result is still provisional."""
    if job.handing_over:
        raise DaemonError(
            f"job {job.id} is finished: {job.reason}",
            hint=f"wait for the other machines, or cancel the transfer: greedw stop {job.id}",
            exit_code=Exit.REFUSED,
        )


def _is_busy(job: JobStatus) -> bool:
    """Return whether a job is queued, starting or running."""
    return not job.state.has_ended and not job.saving


def _require_ended(job: JobStatus) -> None:
    """Raise DaemonError (exit 5) if a job is queued, starting or running."""
    if _is_busy(job):
        # A run may belong to the user of another machine.
        remedy = ": greedw jobs" if job.run else ", or end it: greedw stop"
        raise DaemonError(
            f"job {job.id} is {job.state} already; one job runs at a time",
            hint=f"wait for it{remedy} {job.id}",
            exit_code=Exit.REFUSED,
        )


def _check_members(members: dict[str, str]) -> None:
    """Require at least two members, all of them alive, for an all-reduce benchmark."""
    if len(members) < 2:
        raise DaemonError(
            "an all-reduce needs at least two machines, and this cluster has one",
            hint=(
                "add a machine with greedw invite, or measure four daemons on this machine with "
                "greedw bench allreduce --local 4"
            ),
        )
    not_alive = {name: state for name, state in members.items() if state != "alive"}
    if not_alive:
        details = ", ".join(f"{name} is {state}" for name, state in not_alive.items())
        raise DaemonError(
            f"the all-reduce benchmark needs every machine, but {details}",
            hint=f"{SEE_STATUS}; greedw evict NAME removes a machine that is permanently gone",
            exit_code=Exit.UNREACHABLE,
        )
