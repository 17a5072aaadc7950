"""The stages in which a worker loads a pending job, on the origin and on the other members.

::

    absent --> setting up --> waiting --> admitting --> admitted --> probing --> opening --> ready

Each request can also end in "refused". A worker waits for the script's reference, unless its set-up
had that already. The analyst uses that time to check the first gradient, in the stage "admitting".
After its admission, a worker waits for findings or for its turn as the analyst.

A whole run ends the worker in any stage, because the worker could keep its memory for hours. That
refusal lasts only until the device is free.
"""

from msgspec.structs import replace

from greedw_p2p.cluster.pending import effects as fx
from greedw_p2p.cluster.pending import events as ev
from greedw_p2p.errors import Cause
from greedw_p2p.ids import JobId
from greedw_p2p.limits import TEXT_CHARS_MAX
from greedw_p2p.wire.pending_messages import PENDING_NOTES_MAX, Analysis, LoadedJob, WorkerStage


class PendingWorker:
    """Gives a worker one request at a time, and keeps the results."""

    def __init__(self) -> None:
        self.stage = WorkerStage.ABSENT
        self.refusal = ""
        self.refusal_cause = Cause.UNSPECIFIED
        self.analysis: Analysis | None = None
        self.loaded: LoadedJob | None = None
        self._assignment: fx.Assignment | None = None
        self._shared: Analysis | None = None

    @property
    def is_partial(self) -> bool:
        """Whether the worker has findings from which no job may start."""
        return self.analysis is not None and self.analysis.findings.is_partial

    def record(self, event: ev.WorkerEvent) -> None:
        """Record the result of the current request."""
        match event:
            case ev.SetUpFinished():
                lacks_reference = self._assignment is None or self._assignment.offer.is_observing
                self.stage = WorkerStage.WAITING if lacks_reference else WorkerStage.ADMITTED
            case ev.Probed(analysis):
                self.analysis = _with_notes_of(analysis, self._shared)
            case ev.WorkerOpened(loaded):
                self.stage = WorkerStage.READY
                self.loaded = loaded
            case ev.WorkerRefused(reason, cause):
                self.stage = WorkerStage.REFUSED
                self.loaded = None
                self.refusal = reason[:TEXT_CHARS_MAX] or "its worker has failed"
                self.refusal_cause = cause

    def follow_device(self, whole_run: JobId | None) -> list[fx.Effect]:
        """Refuse the job while a whole run has the device, and begin again afterwards."""
        if whole_run is None and self.refusal_cause is Cause.BUSY:
            self.stage = WorkerStage.ABSENT
            self.refusal = ""
            self.refusal_cause = Cause.UNSPECIFIED
            self.analysis = None
        if whole_run is None or self.stage is WorkerStage.REFUSED:
            return []
        has_worker = self.stage is not WorkerStage.ABSENT
        self.record(ev.WorkerRefused(f"the run {whole_run} uses its device", Cause.BUSY))
        return [fx.StopWorker()] if has_worker else []

    def advance(
        self, assignment: fx.Assignment, shared: Analysis | None, *, is_analyst: bool
    ) -> list[fx.Effect]:
        """Return the worker's next request, if one is due."""
        if self.stage is WorkerStage.ABSENT:
            return self._load(assignment, WorkerStage.SETTING_UP)
        if self.stage is WorkerStage.PROBING and self.analysis is not None:
            self.stage = WorkerStage.OPENING
            return [fx.OpenPendingJob()]
        if self.stage in {WorkerStage.WAITING, WorkerStage.ADMITTED}:
            return self._advance_idle(assignment, shared, is_analyst=is_analyst)
        return []

    def _advance_idle(
        self, assignment: fx.Assignment, shared: Analysis | None, *, is_analyst: bool
    ) -> list[fx.Effect]:
        if assignment.offer.is_observing:
            early = replace(assignment, is_analyst=True)
            is_due = is_analyst and self._assignment != early
            return self._load(early, WorkerStage.ADMITTING) if is_due else []
        if shared is not None or is_analyst:
            self.stage = WorkerStage.PROBING
            self._shared = shared
            return [fx.ProbeJob(assignment, None if shared is None else shared.findings)]
        if self.stage is WorkerStage.WAITING:
            return self._load(assignment, WorkerStage.ADMITTING)
        return []

    def _load(self, assignment: fx.Assignment, stage: WorkerStage) -> list[fx.Effect]:
        self.stage = stage
        self._assignment = assignment
        return [fx.RunSetUp(assignment)]


def _with_notes_of(own: Analysis, shared: Analysis | None) -> Analysis:
    """Add the analyst's notes, which an adopting worker lacks, and apply a message's limits."""
    if shared is None or shared.findings.platform != own.findings.platform:
        shared = own
    return Analysis(
        own.findings, _bounded(shared.notes + own.notes), _bounded(shared.warnings + own.warnings)
    )


def _bounded(texts: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(text[:TEXT_CHARS_MAX] for text in texts))[:PENDING_NOTES_MAX]
