"""Job submission: validate a user's job, prepare it locally and propose it to the log."""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.checkpoints.writer import CheckpointWriter
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.jobs.book import JobBook
from greedw_daemon.jobs.early_results import BUSY_STATES, EarlyResults
from greedw_daemon.jobs.hosts import JobHosts
from greedw_daemon.jobs.last_checkpoint import LastCheckpoint
from greedw_daemon.jobs.local_order import (
    LOCAL_BATCH,
    Choice,
    Way,
    check_local,
    compare_ways,
    with_other_steps,
)
from greedw_daemon.jobs.order import AllReduceOrder, JobOrder, PageRankOrder
from greedw_daemon.jobs.resumption import (
    ResumeOrder,
    choose_checkpoint,
    resumed_answer,
    resumed_spec,
    warnings_of,
)
from greedw_daemon.requests import SEE_STATUS, Requests
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.worker.footprint import with_room
from greedw_p2p.config import Config
from greedw_p2p.errors import CheckpointError, DaemonError, Exit
from greedw_p2p.ids import JobId, NodeId, StateDigest
from greedw_p2p.jobs.registry import layout_of, may_train_alone
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.limits import TICK_US
from greedw_p2p.node import events
from greedw_p2p.node.core import Node
from greedw_p2p.node.effects import Severity
from greedw_p2p.node.jobs.lost_workers import too_few_left
from greedw_p2p.plan.choice import sending_ns

SUBMIT_S: Final = 240.0
"""Timeout for a new job to enter the log; every member may have to compile kernels first. It does
not apply while the job's data is being sent to members."""

NEW_LINKS_S: Final = 10.0
"""Maximum wait for the first measurements of new links before a job's mode is chosen."""


class Submissions:
    """Submits jobs during one incarnation of this node."""

    def __init__(
        self,
        node: Node,
        jobs: JobHosts,
        requests: Requests,
        checkpoints: CheckpointStore,
        writer: CheckpointWriter,
        feed: EventFeed,
        book: JobBook,
        early: EarlyResults,
        *,
        last_checkpoint: LastCheckpoint,
        status: Callable[[], dict[str, Any]],
    ) -> None:
        """Store the collaborators. ``status`` returns the node's status, including all jobs."""
        self._node = node
        self._jobs = jobs
        self._requests = requests
        self._checkpoints = checkpoints
        self._writer = writer
        self._feed = feed
        self._book = book
        self._early = early
        self._last_checkpoint = last_checkpoint
        self._status = status
        self.chosen: Choice | None = None
        """Mode choice for the newest job, or None unless it used ``--local-steps auto``."""

        self.local_times = 0.0
        """Estimated speedup of the newest job with local SGD, or 0 if too small to recommend."""

        self.about: tuple[str, ...] = ()
        """Lines that describe the data of the newest job."""

        self.warnings: tuple[str, ...] = ()
        """Warnings about the members' memory for the user of the newest job."""

    async def train(self, order: JobOrder | PageRankOrder) -> JobId:
        """Start a job; return once it is in the log or has finished training on this node.

        Raises:
            DaemonError: a node cannot run the job, or another job is running.
        """
        await self._check_free()
        self.chosen, self.local_times = None, 0.0
        if isinstance(order, JobOrder):
            without = self._left_out(order.without)
            members = self._taking_part(without)
            order = msgspec.structs.replace(order, without=without, members=max(members, 1))
            order.check_members(members)
        spec, state = await self._jobs.found(order, self._choose_way, self._fit)
        self.about = self._jobs.about
        self._book.data_found(spec.id, self.about)
        if isinstance(order, JobOrder) and order.local_steps is None:
            self.local_times = self._times_with_local_steps(spec)
        await self._submit(spec, state)
        return spec.id

    async def all_reduce(self, order: AllReduceOrder) -> tuple[JobId, list[str]]:
        """Start an all-reduce benchmark on all members.

        Returns:
            The job id and the members' names, once the job is in the log.

        Raises:
            DaemonError: the cluster has only one member, a member is not alive or cannot run the
                job, or another job is running.
        """
        await self._check_free()
        status = self._status()
        members: dict[str, str] = {m["name"]: m["state"] for m in status["members"]}
        _check_members(members)
        try:
            spec, state = await self._jobs.found_all_reduce(order, len(members))
        except DaemonError as error:
            told = f"{status['name']} cannot run it: {error}"
            raise DaemonError(told, hint=error.hint, exit_code=Exit.INCOMPATIBLE) from error
        await self._submit(spec, state)
        return spec.id, sorted(members)

    async def resume(self, order: ResumeOrder) -> dict[str, Any]:
        """Resume a job from a checkpoint on this node's disk; return once it is in the log.

        Raises:
            DaemonError: the checkpoint is missing or damaged, no rounds remain, a node cannot run
                the job, or another job is running.
        """
        await self._check_free()
        for job in self._status()["jobs"]:
            if job["saving"] and job["id"].startswith(order.job) and not order.checkpoint:
                await self._last_checkpoint.wait(job["id"], monotonic_us())
        await self._writer.finish()  # this also retries a final checkpoint that failed
        damaged: dict[str, str] = {}
        try:
            stored = await asyncio.to_thread(choose_checkpoint, self._checkpoints, order, damaged)
        finally:
            for path, why in damaged.items():
                event = "damaged checkpoint skipped"
                self._feed.note(Severity.WARNING, event, path=path, reason=why)
        spec, digest = resumed_spec(stored, order), stored.checkpoint.state
        before = () if order.all_members else spec.without
        spec = msgspec.structs.replace(spec, without=self._left_out(order.without, before))
        stood_at = self._book.rounds_of(spec.resumed_from, self._node.records())
        warnings = warnings_of(spec, order, damaged, stood_at)
        if order.local_steps is not None:
            members = max(self._taking_part(spec.without), 1)
            spec = with_other_steps(spec, order.local_steps, members)
        spec = self._fit(spec)
        try:
            state = await asyncio.to_thread(self._checkpoints.load, stored)
        except CheckpointError as error:
            raise DaemonError(str(error)) from error
        spec = await self._jobs.resume(spec, digest, state)
        await self._submit(spec, digest)
        return resumed_answer(spec, stored, (*warnings, *self.warnings))

    def printed(self, job: str, after: int) -> dict[str, Any]:
        """Return the output of a job's program on this machine after line number ``after``."""
        return self._jobs.printed(JobId(job), after)

    async def stop(self, job: str) -> None:
        """Stop a job after the current round, or before it starts.

        If this member takes part in the job, the call returns once the job's final checkpoint is on
        the local disk.

        Raises:
            DaemonError: there is no such job, the leader does not answer, or the final checkpoint
                cannot be written in time.
        """
        job_id, began_us = JobId(job), monotonic_us()
        if await self._jobs.stop_preparing(job_id):
            return
        if not self._last_checkpoint.status(job_id).pending:
            await self._requests.make(partial(events.StopJob, job=job_id))
        if error := (await self._last_checkpoint.wait(job_id, began_us)).error:
            raise DaemonError(
                f"job {job} has ended, but its last checkpoint is not on this machine: {error}",
                hint=(
                    "until it is saved, export and resume on this machine use an older round; "
                    "other members may have the last one"
                ),
            )

    def _taking_part(self, without: Collection[NodeId]) -> int:
        """Return the number of members that are alive and not excluded."""
        return len(self._names_of(without))

    def _names_of(self, without: Collection[NodeId]) -> dict[NodeId, str]:
        """Return the names of the members that are alive and not excluded, by node id."""
        members = self._status()["members"]
        there = (m for m in members if m["state"] == "alive" and m["id"] not in without)
        return {m["id"]: m["name"] for m in there}

    def _fit(self, spec: JobSpec) -> JobSpec:
        """Adapt a job to its members' memory, and store any warning for the user."""
        spec, warning = self._with_room(spec)
        self.warnings = (warning,) if warning else ()
        return spec

    def _with_room(self, spec: JobSpec) -> tuple[JobSpec, str]:
        free, names = self._node.free_mib(), self._names_of(spec.without)
        return with_room(spec, {name: free[node] for node, name in names.items() if node in free})

    async def _choose_way(self, order: JobOrder, spec: JobSpec, step_ns: int) -> JobOrder:
        """Choose the number of local steps per round, or none if another mode is faster."""
        local = spec.local
        assert local is not None, "the spec has one local step per round"
        await self._wait_for_new_links()
        told = {"optimizer": local.optimizer, "momentum": local.momentum, "local": None}
        plain = msgspec.structs.replace(spec, **told)
        chosen = self.chosen = self._compare(spec, plain, spec.batch, step_ns)
        if chosen.best is Way.LOCAL:
            return msgspec.structs.replace(order, local_steps=chosen.steps)
        for_all = chosen.best is Way.TOGETHER
        return order.without_local_steps(chosen.steps, spec.grain, for_all=for_all)

    async def _wait_for_new_links(self) -> None:
        """Wait for the first probes of new links to finish.

        Plans adapt to later measurements, but the number of local steps is fixed for the job.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(NEW_LINKS_S):
                while self._node.has_rough_links(monotonic_us()):  # noqa: ASYNC110 - time-dependent
                    await asyncio.sleep(TICK_US / 1e6)

    def _times_with_local_steps(self, spec: JobSpec) -> float:
        """Estimate a job's speedup with local SGD; return 0 if too small to recommend."""
        try:
            check_local(spec.kind, spec.reduction)
        except DaemonError:
            return 0.0
        size, round_ns = min(LOCAL_BATCH, spec.batch), 1_000 * self._jobs.round_us(spec.id)
        if not round_ns or self._taking_part(spec.without) < 2:
            return 0.0
        local = msgspec.structs.replace(spec, grain=size)
        found = self._compare(local, spec, spec.batch, round_ns * size // spec.batch)
        return found.local_times

    def _compare(self, local: JobSpec, plain: JobSpec, batch: int, step_ns: int) -> Choice:
        """Compare the execution modes for a job.

        ``step_ns`` is the duration on this machine of a step of ``local.grain`` samples. ``batch``
        is the number of samples in a data-parallel round.
        """
        status, survey = self._status(), self._node.survey(monotonic_us())
        known, here = survey.sample_ns, status["node"]
        names = self._names_of(plain.without) or {here: status["name"]}
        speeds = {
            name: known[here] / known[node] if {here, node} <= known.keys() else 1.0
            for node, name in names.items()
        }
        nbytes = layout_of(local).gradient.nbytes
        return compare_ways(
            local,
            speeds,
            sending_ns=sending_ns(survey.view, nbytes, plain.plan) if len(names) > 1 else 0,
            step_ns=step_ns,
            batch=batch,
            may_be_alone=may_train_alone(self._with_room(plain)[0]),
        )

    def _left_out(self, who: Sequence[str], before: Collection[NodeId] = ()) -> tuple[NodeId, ...]:
        """Return the nodes to exclude from a job; raise DaemonError if the choice is invalid."""
        ledger = self._node.ledger
        config = None if ledger is None else ledger.config
        return left_out(who, before, self._status()["members"], config)

    async def _submit(self, spec: JobSpec, state: StateDigest) -> None:
        """Propose a prepared job to the log. On failure, make sure that it does not run."""

        def event(number: int) -> events.Event:
            return events.SubmitJob(number, spec, state, self._jobs.round_us(spec.id))

        try:
            coming = partial(self._node.job_data.is_coming, spec.id)
            await self._requests.make(event, SUBMIT_S, coming)
        except asyncio.CancelledError:
            # The leader may already have the job. The node stops the worker once the job is known
            # to have ended.
            self._requests.leave(partial(events.StopJob, job=spec.id))
            raise
        except DaemonError as error:
            self._requests.leave(partial(events.StopJob, job=spec.id))  # it may still be committed
            await self._jobs.discard(spec.id)
            if error.exit_code == Exit.INCOMPATIBLE:
                # The message already says what to do. Drop the hint about the cluster's state,
                # which is irrelevant.
                raise DaemonError(str(error), exit_code=Exit.INCOMPATIBLE) from error
            raise

    async def _check_free(self) -> None:
        """Fail early, before any data is loaded, if a new job would be refused anyway."""
        await self._early.handed_over()
        if standstill := self._node.standstill(monotonic_us()):
            raise DaemonError(standstill, hint=SEE_STATUS, exit_code=Exit.UNREACHABLE)
        for job in self._status()["jobs"]:
            if job["handing_over"]:
                raise DaemonError(
                    f"job {job['id']} is finished: {job['reason']}",
                    hint=(
                        "wait for the other machines, or cancel the transfer: greedw stop "
                        f"{job['id']}"
                    ),
                    exit_code=Exit.REFUSED,
                )
            if job["state"] in BUSY_STATES and not job["saving"]:
                raise DaemonError(
                    f"job {job['id']} is {job['state']} already; one job runs at a time",
                    hint=f"wait for it, or end it: greedw stop {job['id']}",
                    exit_code=Exit.REFUSED,
                )


def _check_members(members: dict[str, str]) -> None:
    """Require at least two members, all of them alive, for an all-reduce benchmark."""
    if len(members) < 2:
        raise DaemonError(
            "an all-reduce needs at least two members, and this cluster has one",
            hint=(
                "add a member with greedw invite, or measure four daemons on this machine with "
                "greedw bench allreduce --local 4"
            ),
        )
    unwell = {name: state for name, state in members.items() if state != "alive"}
    if unwell:
        told = ", ".join(f"{name} is {state}" for name, state in unwell.items())
        raise DaemonError(
            f"the all-reduce benchmark needs every member, but {told}",
            hint=f"{SEE_STATUS}; greedw evict NAME removes a member that is permanently gone",
            exit_code=Exit.UNREACHABLE,
        )


def left_out(
    who: Iterable[str],
    before: Collection[NodeId],
    members: Sequence[dict[str, Any]],
    config: Config | None,
) -> tuple[NodeId, ...]:
    """Return the sorted ids of the nodes to exclude from a job.

    Args:
        who: member names or ids, as given by the user.
        before: nodes that were excluded from the job that is being resumed.
        members: the member list of a status.
        config: the membership config in the log, or None if it is not known yet.

    Raises:
        DaemonError: a name is unknown or refers to this machine, or too few members would remain
            (exit 2).
    """
    named = {str(member["id"]): str(member["name"]) for member in members}
    found = set(before)
    for name in who:
        nodes = [node for node in named if name in (node, named[node])]
        if len(nodes) != 1:
            raise DaemonError(
                f"no member is called {name!r}",
                hint=f"the members are {', '.join(named.values())}",
                exit_code=Exit.WRONG_USAGE,
            )
        found.add(NodeId(nodes[0]))
    here = next((member["name"] for member in members if member["is_self"]), None)
    if any(member["is_self"] and member["id"] in found for member in members):
        raise DaemonError(
            f"the job is submitted on {here}, which cannot be left out",
            hint="run the command on a member that takes part",
            exit_code=Exit.WRONG_USAGE,
        )
    too_few = "" if config is None else too_few_left(config, found, lambda node: named[node])
    if too_few:
        raise DaemonError(
            too_few, hint="add machines with greedw invite", exit_code=Exit.WRONG_USAGE
        )
    return tuple(sorted(found))
