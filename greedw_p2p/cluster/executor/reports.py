"""Reports from a worker: its progress, and the results of the requests in ``requests.py``."""

from enum import StrEnum

from greedw_p2p.cluster.log.entry import Evaluations, Losses, StepRows
from greedw_p2p.description.passes.costs import ShareWork
from greedw_p2p.description.spec import Text
from greedw_p2p.ids import (
    Ballot,
    ContentDigestField,
    Counter,
    EntryIdField,
    EntryIndexField,
    StateDigestField,
)
from greedw_p2p.record import Record
from greedw_p2p.reduction.parts import MetricSums


class Stage(StrEnum):
    """A worker's current stage in a job."""

    LOADING = "loading"
    IMPORTING = "importing"
    CHECKING = "checking"
    COMPILING = "compiling"
    """The worker has begun to compile kernels, and is silent until it has run them."""

    READY = "ready"
    COMPUTING = "computing"
    """The worker is computing a share, and reports this periodically until it is done."""

    WAITING = "waiting"
    """The worker has waited long for its turn on a GPU, and reports this periodically."""

    SCORING = "scoring"
    """The worker is evaluating within a solo segment, and is silent until it has finished."""


class StageReached(Record, frozen=True, tag="stage-reached"):
    """The worker reached a stage. The report is repeated during long sleeps, shares and transfers.

    In single-node mode, ``rounds_done`` counts the rounds that the worker has trained, committed or
    not, and ``loss`` is that of the last one. Otherwise both are 0.
    """

    stage: Stage
    rounds_done: Counter = 0
    loss: float = 0.0
    losses: Losses = b""
    """The losses of a script's rounds since the previous report."""

    step_values: StepRows = ()
    """The other values of a script's newest rounds. They never come later than their losses."""


class SnapshotSaved(Record, frozen=True, tag="snapshot-saved"):
    """A snapshot of the committed state accompanies this report, unless ``error`` is set."""

    state: StateDigestField
    error: Text = ""


class BucketReady(Record, frozen=True, tag="bucket-ready"):
    """A bucket of this node's partial sum is final."""

    index: EntryIndexField
    ballot: Ballot
    bucket: Counter


class Computed(Record, frozen=True, tag="computed"):
    """A computation has finished; the fields are its metrics and timings.

    ``apply_us`` is the time to apply the newest result, or 0 if none arrived since the last share.
    ``compute_us`` includes ``run_queue_us``, the time spent waiting for a CPU; ``apply_us``
    includes no such wait.
    """

    index: EntryIndexField
    ballot: Ballot
    metric_sums: MetricSums
    compute_us: Counter
    apply_us: Counter = 0
    run_queue_us: Counter = 0
    work: ShareWork = ShareWork()


class ShareTimed(Record, frozen=True, tag="share-timed"):
    """The times of ``units`` samples, as in ``Computed``. Without units, nothing was timed.

    ``elapsed_us`` also includes the warm-up. ``quota_us`` is the shortest time that the worker's
    CPU quota allows for these samples, or 0 without a quota.
    """

    units: Counter = 0
    compute_us: Counter = 0
    run_queue_us: Counter = 0
    elapsed_us: Counter = 0
    work: ShareWork = ShareWork()
    quota_us: Counter = 0


class Applied(Record, frozen=True, tag="applied"):
    """The worker holds the state after ``entry_id``, whose digest is ``state``."""

    entry_id: EntryIdField
    state: StateDigestField


class SegmentTrained(Record, frozen=True, tag="trained-alone"):
    """A solo segment has finished; the metrics cover the samples of all its rounds.

    ``result`` is the state digest of the accompanying snapshot, and identifies the entry's result.
    With zero rounds there is no snapshot: the segment was canceled, or the first round's loss or
    gradient was not finite, which the metrics show. ``compute_us`` includes ``run_queue_us``, the
    time spent waiting for a CPU. Both exclude the scheduled evaluations within the segment.
    ``last_loss`` is the last of ``losses``, unrounded.
    """

    rounds: Counter
    metric_sums: MetricSums
    result: ContentDigestField
    compute_us: Counter
    run_queue_us: Counter
    evaluations: Evaluations = ()
    losses: Losses = b""
    last_loss: float = 0.0
    weights: Losses = b""
    work: ShareWork = ShareWork()


Report = (
    StageReached | SnapshotSaved | BucketReady | Computed | ShareTimed | Applied | SegmentTrained
)
