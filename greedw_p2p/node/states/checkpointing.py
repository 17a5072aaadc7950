"""Checkpointing: when the committed state is written to this node's disk.

Rules:

1. Only a committed state whose digest is known is written, together with the entry that it stands
   after, the view, and the audit trail.
2. It is written at the end of each epoch, at the end of the job, every 30 s in between, and when
   this node begins to leave. A life that gives up its votes writes its state itself (``rebirth``).
3. A checkpoint that is due while the state is still computed is written as soon as it is.
4. Nothing is written of a job that only measures: it would disturb what it measures.
5. Nothing is written while a job's newest rounds are passed over, or when it pauses for that: if it
   is the state that spoils them, it must not take the place of a good one.
6. A disk that fails does not hold up the job. People are told when it begins to fail, and when it
   works again. The last state of a job that has ended may still be written then.
"""

from greedw_p2p.ids import NO_STATE, EntryIndex, StateDigest
from greedw_p2p.jobs.kinds import only_measures
from greedw_p2p.jobs.spec import JobPhase, JobState
from greedw_p2p.log.checkpoint import Checkpoint
from greedw_p2p.log.entry import Entry, EntryKind
from greedw_p2p.log.ledger import Ledger
from greedw_p2p.node.context import Context
from greedw_p2p.node.effects import Severity, WriteCheckpoint
from greedw_p2p.node.events import CheckpointEnded
from greedw_p2p.node.status import CheckpointStatus

CHECKPOINT_EVERY_US = 30_000_000
"""Longest stretch of training that the loss of power at every node can take away, with the time of
one write."""


class Checkpointing:
    """Decides when to write a checkpoint."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._is_due = False
        self._newest: EntryIndex | None = None
        self._ordered_us = context.now_us
        self._orders: dict[EntryIndex, Checkpoint] = {}
        self._unwritten: Checkpoint | None = None
        """The newest last state of a job that could not be written yet."""

        self._written: tuple[Checkpoint, int] | None = None
        self._error = ""

    def tick(self) -> None:
        """Write one if the last one is old."""
        context = self._context
        job = None if context.ledger is None else context.ledger.running_job
        if job is None:
            self._ordered_us = context.now_us
        elif context.now_us - self._ordered_us >= CHECKPOINT_EVERY_US:
            self._is_due = True
        self.advance()

    def committed(self, entry: Entry) -> None:
        """Write one at the end of an epoch; a job that begins has nothing worth it yet."""
        job = entry.job
        if job is None or job.next_round == job.spec.first_round:
            self._is_due = False
        elif _has_evaluation(entry) or _ends_epoch_unevaluated(entry, job):
            self._is_due = True
        self.advance()

    def leaving(self) -> None:
        """Write one now: the others may go on without this node, or stop."""
        self._is_due = True
        self.advance()

    def job_ended(self) -> None:
        """Write the last state of a job, which is about to be forgotten."""
        self._is_due = True
        self.advance()

    def advance(self) -> None:
        """Write what is due, if its digest is known by now."""
        context = self._context
        ledger = context.ledger
        if not self._is_due or ledger is None:
            return
        job, state = ledger.job, context.state
        if job is None or not state or context.is_blind or _may_be_spoilt(job):
            return
        self._is_due = False
        self._ordered_us = context.now_us
        if not only_measures(job.spec.kind):
            self._write(ledger, state)

    def write_fetched(self, state: StateDigest) -> None:
        """Write the newest job's state after the newest entry, which another member had."""
        assert self._context.ledger is not None, "a job is in it"
        self._write(self._context.ledger, state)

    def last_state(self, job: JobState) -> StateDigest:
        """Return the state after a job's end, if it is on this disk; else it is empty."""
        written = None if self._written is None else self._written[0]
        known = (written, self._context.boot.checkpoint)
        return next((c.state for c in known if c is not None and c.entry.job == job), NO_STATE)

    def is_writing(self, job: JobState) -> bool:
        """Tell whether the state after a job's end is on its way to the disk."""
        return any(checkpoint.entry.job == job for checkpoint in self._orders.values())

    def error_of(self, job: JobState) -> str:
        """Return why the state after a job's end could not be written; empty if nothing failed."""
        failed = self._unwritten
        return self._error if failed is not None and failed.entry.job == job else ""

    def waits_for_state(self) -> bool:
        """Tell whether one is due whose state is about to be computed."""
        context = self._context
        ledger = context.ledger
        runs = ledger is not None and ledger.running_job is not None
        return self._is_due and runs and context.state is None and not context.is_blind

    def ended(self, event: CheckpointEnded) -> None:
        """Note how it went."""
        checkpoint = self._orders.pop(event.index, None)
        if checkpoint is None and self._unwritten and self._unwritten.index == event.index:
            checkpoint = self._unwritten
        job = None if checkpoint is None else checkpoint.entry.job
        if checkpoint is None or job is None:
            return
        if event.error and job.phase is not JobPhase.RUNNING:
            self._unwritten = checkpoint
        error_before, self._error = self._error, event.error
        if event.error:
            # A disk that is full stays so for a while: once is enough.
            if event.error != error_before:
                self._note(Severity.WARNING, "checkpoint failed", job, event.error)
            return
        self._written = (checkpoint, self._context.now_us)
        severity = Severity.INFO if error_before else Severity.DEBUG
        self._note(severity, "checkpoint written", job, "")

    def status(self) -> CheckpointStatus | None:
        """Return how it stands, for people; None before the first one."""
        if self._written is None:
            return CheckpointStatus(None, 0, 0, self._error) if self._error else None
        checkpoint, written_us = self._written
        job = checkpoint.entry.job
        assert job is not None, "nothing is written without a job"
        age_ms = (self._context.now_us - written_us) // 1000
        return CheckpointStatus(job.spec.id, job.next_round, age_ms, self._error)

    def _write(self, ledger: Ledger, state: StateDigest) -> None:
        if self._newest == ledger.index:
            return
        self._newest = ledger.index
        checkpoint = Checkpoint(ledger.entry, ledger.view, state, ledger.trail)
        self._orders[ledger.index] = checkpoint
        self._context.out.emit(WriteCheckpoint(checkpoint))

    def _note(self, severity: Severity, event: str, job: JobState, reason: str) -> None:
        told = {"reason": reason} if reason else {}
        self._context.out.note(severity, event, job=job.spec.id, round=job.next_round, **told)


def leaves_last_state(job: JobState) -> bool:
    """Tell whether the members have written the state after a job's end."""
    return not only_measures(job.spec.kind) and not _may_be_spoilt(job)


def _may_be_spoilt(job: JobState) -> bool:
    """Tell whether the job's state may be why gradients are not finite, and is not its last."""
    return job.passed_over > 0 and job.phase in {JobPhase.RUNNING, JobPhase.PAUSED}


def _has_evaluation(entry: Entry) -> bool:
    return entry.kind is EntryKind.EVALUATION or bool(entry.evaluations)


def _ends_epoch_unevaluated(entry: Entry, job: JobState) -> bool:
    """Tell whether a round ends an epoch after which the job is not evaluated.

    Where each round is an epoch, none is an occasion: they may take a millisecond.
    """
    length = job.spec.rounds_per_epoch
    is_last = entry.kind.trains and length > 1 and job.next_round % length == 0
    return is_last and not job.evaluation_due
