"""The result of a job that this machine has trained to its end, before the others have it.

The log says that a job is finished when a quorum has loaded it and has its last state. That may
take seconds or minutes longer than the training did, and a user of one machine would not wait for
them. So the result is written to this disk at once, and the job is shown as finished here. Rules:

1. The log knows nothing of it, and goes on as ever: if this machine is lost, the others train the
   rest again. No cluster goes on from such a checkpoint, and the agreed last one takes its place.
2. A job is shown as finished only when the checkpoint is on the disk, and until the log has its own
   word for its end. One that ends there before leaves no such checkpoint.
3. A job with a program or data of its own, which members may have reasons to refuse, gets a moment
   to enter the log first: its user is to hear what they lack.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from greedw_daemon.checkpoints.store import NO_LINEAGE, CheckpointStore
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.jobs.book import JobBook
from greedw_daemon.jobs.metrics import MetricsLog
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.worker.messages import TrainedToEnd, clipped
from greedw_p2p.errors import CheckpointError
from greedw_p2p.ids import JobId, StateDigest
from greedw_p2p.jobs.spec import JobState
from greedw_p2p.limits import HANDING_OVER_S
from greedw_p2p.log.checkpoint import Checkpoint
from greedw_p2p.log.history import JobRecord
from greedw_p2p.node.core import Node
from greedw_p2p.node.effects import Severity
from greedw_p2p.node.jobs.job_data import PATIENCE_US
from greedw_p2p.node.telling.report import job_status
from greedw_p2p.reduction.content import state_digest

BUSY_STATES: Final = frozenset({"preparing", "running", "waiting"})

LOOK_S: Final = 0.05

log = get_logger()


class EarlyResult:
    """Keeps the newest one, and shows its job as finished."""

    def __init__(
        self,
        node: Node,
        store: CheckpointStore,
        book: JobBook,
        metrics: MetricsLog,
        feed: EventFeed,
    ) -> None:
        self._node = node
        self._store = store
        self._book = book
        self._metrics = metrics
        self._feed = feed
        self._taken: JobId | None = None
        """Of a job whose last rounds are trained here more than once, the first result counts."""

        self._shown: tuple[JobState, StateDigest] | None = None
        self._submitted: tuple[JobId, int, asyncio.Future[None]] | None = None
        """The newest job that was submitted here, when, and what tells that it is shown."""

        self._tasks = TaskSet()

    def submitted(self, job: JobId) -> "asyncio.Future[None]":
        """Note that a job is on its way into the log; return what is done if it is shown."""
        shown: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._submitted = job, monotonic_us(), shown
        return shown

    def trained(self, report: TrainedToEnd, state: memoryview, legend: str) -> None:
        """Take the last state of a job from its worker, unless no other member is waited for."""
        ledger, me = self._node.ledger, self._node.me
        job = report.job.spec.id
        if ledger is not None and not ledger.config.is_quorum((me,)) and job != self._taken:
            self._taken = job
            self._tasks.start(self._keep(report, state, legend), "keep an early result")

    def stays_here(self, job: JobId, why: str) -> None:
        """Remember a job that is shown as finished, and will not enter the log."""
        if self._shown is not None and self._shown[0].spec.id == job:
            reason = clipped(f"only this machine has the result: {why}")
            self._book.note([JobRecord(replace(self._shown[0], reason=reason), None)])
            self._feed.note(Severity.WARNING, "result not handed over", job=job, reason=why)

    def described(self, job: dict[str, Any], name: str) -> dict[str, Any]:
        """Return a job of the status of this node, which is called ``name``, as it stands here."""
        if self._shown is None or job["state"] not in BUSY_STATES:
            return job
        finished, state = self._shown
        if finished.spec.id != job["id"]:
            return job
        reason = "the result is here, and the other machines are still getting it"
        reason += f": {job['reason']}" if job["reason"] else ""
        status = job_status(finished.spec, finished.phase.value, finished, {}, reason)
        known = {"digests": {name: state.hex()}, "warnings": job["warnings"], "ways": job["ways"]}
        told: dict[str, Any] = msgspec.to_builtins(replace(status, handing_over=True))
        return told | known

    async def handed_over(self, only: str = "") -> None:
        """Wait a while for the log to end the job that is shown as finished, or ``only`` this."""
        job = None if self._shown is None else self._shown[0].spec.id
        if job is not None and only in {"", job}:
            until_us = monotonic_us() + int(HANDING_OVER_S * 1e6)
            await _wait(
                lambda: self._state_of(job) not in BUSY_STATES or self._is_cut_off, until_us
            )

    async def close(self) -> None:
        """Keep nothing more."""
        await self._tasks.close()

    async def _keep(self, report: TrainedToEnd, state: memoryview, legend: str) -> None:
        spec, submitted = report.job.spec, self._submitted
        submitted = submitted if submitted is not None and submitted[0] == spec.id else None
        if submitted is not None and (spec.program is not None or spec.data_dir):
            await _wait(lambda: self._state_of(spec.id) != "preparing", submitted[1] + PATIENCE_US)
        ledger = self._node.ledger
        if ledger is None or self._state_of(spec.id) not in BUSY_STATES:
            return
        entry = replace(ledger.entry, lineage=NO_LINEAGE, job=report.job)
        view, digest = ledger.view, await asyncio.to_thread(state_digest, state)
        try:
            checkpoint = Checkpoint(entry, view, digest, None)
            await asyncio.to_thread(self._store.write_early, checkpoint, state, legend)
            if self._state_of(spec.id) not in {*BUSY_STATES, "finished"}:
                await asyncio.to_thread(self._store.drop_early, spec.id)
                return
        except CheckpointError as error:
            # The job ends as the log says, and its last checkpoint tells people of the disk.
            log.info("early result not kept", job=spec.id, reason=str(error))
            return
        if self._state_of(spec.id) in BUSY_STATES:
            self._show(report, digest)
            if submitted is not None and not submitted[2].done():
                submitted[2].set_result(None)

    def _show(self, report: TrainedToEnd, state: StateDigest) -> None:
        job, ledger = report.job, self._node.ledger
        self._shown = job, state
        running = None if ledger is None else ledger.running_job
        is_in_log = running is not None and running.spec.id == job.spec.id
        if not is_in_log:
            self._book.note([JobRecord(job, None)])  # else a crash would leave no word of it
        self._metrics.trained(report, running.next_round if running and is_in_log else 0)
        self._feed.note(Severity.INFO, "job trained", job=job.spec.id, round=job.next_round)

    @property
    def _is_cut_off(self) -> bool:
        return bool(self._node.standstill(monotonic_us()))

    def _state_of(self, job: JobId) -> str:
        """Return how a job stands by the log; empty where it is not known."""
        return next((j.state for j in self._node.jobs(monotonic_us()) if j.id == job), "")


async def _wait(is_so: Callable[[], bool], until_us: int) -> None:
    while not is_so() and monotonic_us() < until_us:  # noqa: ASYNC110 - any event may make it so
        await asyncio.sleep(LOOK_S)
