"""Checkpoint policy: the times at which this node writes the committed state to disk.

Rules:

1. Only a committed state with a known digest is written, together with the entry that produced it,
   the view and the audit trail.
2. A checkpoint is written at the end of each epoch, at the end of the job, every 30 s in between,
   and when this node starts to leave or releases its device. A node that starts a new incarnation
   writes its state separately (``reincarnation.py``).
3. If a checkpoint is scheduled while the state is still being computed, it is written as soon as
   the state is ready.
4. Benchmark jobs write no checkpoints, because writing would disturb the measurement.
5. Nothing is written when non-finite gradients pause a job. If the state causes them, it must not
   replace a good checkpoint.
6. A failing disk does not delay the job. The node logs the first failure, and the first successful
   write after it. The final state of an ended job may still be written once the disk works again.
7. For a large state, periodic checkpoints and those after epochs keep a minimum interval that grows
   with the state's size (``plan.costs.snapshots``); a job's first checkpoint is not delayed. Each
   solo segment of such a state becomes a checkpoint, because its snapshot is already a file.
8. A sole member also writes a checkpoint after a program's first round. Its worker has the only
   copy of the state, and a bad sample can make that worker lose its GPU and exit.
9. A script's job writes a checkpoint after each step whose state the script needs. A solo segment
   ends at such a step.
10. If the job leaves members out, a leaving member also writes the rounds that end before its
    removal. The remaining members may have no state.
"""

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Severity, WriteCheckpoint
from greedw_p2p.cluster.node.events import CheckpointEnded
from greedw_p2p.cluster.node.status import CheckpointStatus
from greedw_p2p.description.kinds import PROGRAM, is_benchmark
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.errors import Cause
from greedw_p2p.ids import NO_STATE, EntryIndex, StateDigest
from greedw_p2p.plan.costs.snapshots import is_large, snapshot_interval_us

CHECKPOINT_INTERVAL_US = 30_000_000
"""Checkpoint interval, unless the state's size requires a longer one. A cluster-wide power failure
loses at most one interval of training, plus the duration of one write."""


class CheckpointScheduler:
    """Decides when to write a checkpoint."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._is_pending = False
        self._last_requested_index: EntryIndex | None = None
        self._requested_us = context.now_us
        self._earliest_write_us = 0
        """The time before which no periodic or epoch checkpoint is written (rule 7)."""

        self._writes_in_progress: dict[EntryIndex, Checkpoint] = {}
        self._unwritten: Checkpoint | None = None
        """The newest final state of a job that could not be written yet."""

        self._last_written: tuple[Checkpoint, int] | None = None
        self._error = ""

    def tick(self) -> None:
        """Write a checkpoint if the last one is older than the interval."""
        context = self._context
        job = None if context.ledger is None else context.ledger.running_job
        if job is None or _is_large_and_untrained(job):
            self._requested_us, self._earliest_write_us = context.now_us, 0
        elif context.now_us >= max(
            self._requested_us + CHECKPOINT_INTERVAL_US, self._earliest_write_us
        ):
            self._is_pending = True
        self.advance()

    def committed(self, entry: Entry) -> None:
        """Write a checkpoint after an epoch or an evaluation, but not before the first round."""
        job = entry.job
        if job is None or job.next_round == job.spec.first_round:
            self._is_pending, self._earliest_write_us = False, 0
        elif (
            _is_large_segment(entry, job)
            or self._is_sole_members_first_round(entry, job)
            or (entry.kind.trains and job.spec.keeps_state_after(job.next_round))
            or (entry.kind.trains and self._context.leaving and job.excluded_nodes)
        ):
            self._is_pending = True
        elif _has_evaluation(entry) or _ends_epoch_unevaluated(entry, job):
            self._is_pending |= self._context.now_us >= self._earliest_write_us
        self.advance()

    def leaving(self) -> None:
        """Write a checkpoint before leaving: the others may continue without this node, or stop."""
        self._is_pending = True
        self.advance()

    def job_ended(self) -> None:
        """Write a job's final state before it is discarded."""
        self._is_pending = True
        self.advance()

    def advance(self) -> None:
        """Write the pending checkpoint once the state's digest is known."""
        context = self._context
        ledger = context.ledger
        if not self._is_pending or ledger is None:
            return
        job, state = ledger.job, context.state
        if job is None or not state or context.is_log_only or _may_be_corrupt(job):
            return
        self._is_pending = False
        self._requested_us = context.now_us
        self._earliest_write_us = context.now_us + snapshot_interval_us(job.spec.state_bytes)
        if not is_benchmark(job.spec.kind):
            self._write(ledger, state)

    def write_kept_state(self) -> None:
        """Write the pending checkpoint now if a script needs exactly the current state."""
        job = None if self._context.ledger is None else self._context.ledger.job
        if job is not None and job.spec.keeps_state_after(job.next_round):
            self.advance()

    def write_fetched(self, state: StateDigest) -> None:
        """Write a state that was fetched from another member and belongs to the newest entry."""
        assert self._context.ledger is not None, "a fetched state requires a ledger"
        self._write(self._context.ledger, state)

    def final_state(self, job: JobState) -> StateDigest:
        """Return the digest of a job's final state if it is on this disk, else an empty digest."""
        written = None if self._last_written is None else self._last_written[0]
        known = (written, self._context.boot.checkpoint)
        return next((c.state for c in known if c is not None and c.entry.job == job), NO_STATE)

    def is_writing(self, job: JobState) -> bool:
        """Return whether a job's final state is being written."""
        return any(checkpoint.entry.job == job for checkpoint in self._writes_in_progress.values())

    def error_of(self, job: JobState) -> str:
        """Return the error from writing a job's final state; empty if there was none."""
        failed = self._unwritten
        return self._error if failed is not None and failed.entry.job == job else ""

    def waits_for_state(self) -> bool:
        """Return whether a pending checkpoint is waiting for the state to be computed."""
        context = self._context
        ledger = context.ledger
        runs = ledger is not None and ledger.running_job is not None
        return self._is_pending and runs and context.state is None and not context.is_log_only

    def ended(self, event: CheckpointEnded) -> None:
        """Record the outcome of a write."""
        checkpoint = self._writes_in_progress.pop(event.index, None)
        if checkpoint is None and self._unwritten and self._unwritten.index == event.index:
            checkpoint = self._unwritten
        job = None if checkpoint is None else checkpoint.entry.job
        if checkpoint is None or job is None:
            return
        if event.error and job.phase is not JobPhase.RUNNING:
            self._unwritten = checkpoint
        error_before, self._error = self._error, event.error
        if event.error:
            # A full disk usually stays full, so log each error only once.
            if event.error != error_before:
                self._log(Severity.WARNING, "checkpoint failed", job, event.error)
            return
        self._last_written = (checkpoint, self._context.now_us)
        severity = Severity.INFO if error_before else Severity.DEBUG
        self._log(severity, "checkpoint written", job, "")

    def status(self) -> CheckpointStatus | None:
        """Return the human-readable checkpoint status; None before the first write."""
        if self._last_written is None:
            return CheckpointStatus(None, 0, 0, self._error) if self._error else None
        checkpoint, written_us = self._last_written
        job = checkpoint.entry.job
        assert job is not None, "every checkpoint belongs to a job"
        age_ms = (self._context.now_us - written_us) // 1000
        return CheckpointStatus(job.spec.id, job.next_round, age_ms, self._error)

    def _is_sole_members_first_round(self, entry: Entry, job: JobState) -> bool:
        config, spec = self._context.config, job.spec
        is_first = entry.kind is EntryKind.ROUND and job.next_round == spec.first_round + 1
        if not is_first or spec.kind != PROGRAM or config is None:
            return False
        return sum(not self._context.job_excludes(node) for node in config.nodes) == 1

    def _write(self, ledger: Ledger, state: StateDigest) -> None:
        if self._last_requested_index == ledger.index:
            return
        self._last_requested_index = ledger.index
        checkpoint = Checkpoint(ledger.entry, ledger.view, state, ledger.trail)
        self._writes_in_progress[ledger.index] = checkpoint
        self._context.out.emit(WriteCheckpoint(checkpoint))

    def _log(self, severity: Severity, event: str, job: JobState, reason: str) -> None:
        fields = {"reason": reason} if reason else {}
        self._context.out.log(severity, event, job=job.spec.id, round=job.next_round, **fields)


def saves_final_state(job: JobState) -> bool:
    """Return whether members write a checkpoint of this job's final state."""
    return not is_benchmark(job.spec.kind) and not _may_be_corrupt(job)


def _is_large_segment(entry: Entry, job: JobState) -> bool:
    return entry.kind is EntryKind.SEGMENT and is_large(job.spec.state_bytes)


def _is_large_and_untrained(job: JobState) -> bool:
    return job.next_round == job.spec.first_round and is_large(job.spec.state_bytes)


def _may_be_corrupt(job: JobState) -> bool:
    """Return whether the state of an unfinished job may be causing non-finite gradients."""
    is_suspect = job.consecutive_skips > 0 or job.diagnosis.cause is Cause.NOT_FINITE
    return is_suspect and job.phase in {JobPhase.RUNNING, JobPhase.PAUSED}


def _has_evaluation(entry: Entry) -> bool:
    return entry.kind is EntryKind.EVALUATION or bool(entry.evaluations)


def _ends_epoch_unevaluated(entry: Entry, job: JobState) -> bool:
    """Return whether a round ends an epoch that is not followed by an evaluation.

    Epochs of a single round do not count, because they may take only a millisecond.
    """
    length = job.spec.rounds_per_epoch
    is_last = entry.kind.trains and length > 1 and job.next_round % length == 0
    return is_last and not job.evaluation_due
