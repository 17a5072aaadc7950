"""The daemon's metrics: their names, help texts and sources in the status.

Names start with ``greedw_``, values use base units (seconds, bytes, ratios), and counters end with
``_total``. Every series except a program's own metrics exists from startup, so that alerting rules
never see a missing one; unknown values are NaN. ``docs/monitoring.md`` lists the metrics, and a
test checks that list.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from math import nan
from typing import Final

from greedw_daemon.control.status import DaemonStatus
from greedw_p2p.cluster.node.status import JobStage, JobStatus, NodeState

MEMBER_STATES: Final = (
    "alive", "leaving", "suspected", "indirect", "unknown", "failed", "restarted", "apart", "left",
)  # fmt: skip
SEVERITIES: Final = ("info", "warning", "error")
WORKER_LOST: Final = "worker lost"

_S_PER_US: Final = 1e-6
_S_PER_MS: Final = 1e-3


class MetricKind(StrEnum):
    """The Prometheus metric type."""

    GAUGE = "gauge"
    COUNTER = "counter"


@dataclass(frozen=True, slots=True)
class MetricsSnapshot:
    """A snapshot of the inputs of all metrics.

    ``status`` is the daemon's status, or None while it is in no cluster. ``events`` counts the
    feed's events by severity, and ``worker_losses`` counts the ``WORKER_LOST`` events. ``tasks`` is
    the number of tasks in the event loop.
    """

    status: DaemonStatus | None = None
    events: Mapping[str, int] = field(default_factory=dict[str, int])
    worker_losses: int = 0
    tasks: int = 0
    at_s: float = 0.0
    """The time of the snapshot on the monotonic clock."""


Values = Mapping[str, float]
"""Values by label value; an unlabeled metric has one value, under the empty string."""


@dataclass(frozen=True, slots=True)
class Metric:
    """The definition of one metric; ``name`` omits a counter's ``_total`` suffix."""

    name: str
    kind: MetricKind
    help: str
    read: Callable[[MetricsSnapshot], Values]
    label: str = ""

    @property
    def full_name(self) -> str:
        """The name as used in queries, with a counter's ``_total`` suffix."""
        return f"{self.name}_total" if self.kind is MetricKind.COUNTER else self.name


def _of_status(
    read: Callable[[DaemonStatus], float], missing: float
) -> Callable[[MetricsSnapshot], Values]:
    def values(snapshot: MetricsSnapshot) -> Values:
        return {"": missing if snapshot.status is None else read(snapshot.status)}

    return values


def _of_job(
    read: Callable[[JobStatus], float | None],
) -> Callable[[MetricsSnapshot], Values]:
    """Return a reader for the newest job; it gives NaN if there is no job or no value."""

    def value(status: DaemonStatus) -> float:
        found = read(status.jobs[-1]) if status.jobs else None
        return nan if found is None else found

    return _of_status(value, nan)


def _program_metrics(snapshot: MetricsSnapshot) -> Values:
    """Return the values of the newest job's ``metrics()``."""
    jobs = () if snapshot.status is None else snapshot.status.jobs
    metrics: Mapping[str, float | None] = jobs[-1].metrics if jobs else {}
    return {name: nan if value is None else value for name, value in metrics.items()}


def _members(snapshot: MetricsSnapshot) -> Values:
    states = [] if snapshot.status is None else [m.state for m in snapshot.status.members]
    return {state: states.count(state) for state in MEMBER_STATES}


def _phases(snapshot: MetricsSnapshot) -> Values:
    """Return the total seconds in each of the three consecutive phases of a round."""
    if snapshot.status is None:
        return dict.fromkeys(("compute", "wait", "transfer"), 0.0)
    totals = snapshot.status.totals
    return {
        "compute": _S_PER_US * totals.compute_us,
        "wait": _S_PER_US * totals.wait_us,
        "transfer": _S_PER_US * (totals.transfer_us - totals.wait_us),
    }


def _is_leader(status: DaemonStatus) -> bool:
    return any(member.is_self and member.is_leader for member in status.members)


def _checkpoint_age_s(status: DaemonStatus) -> float:
    checkpoint = status.checkpoint
    if checkpoint is None or checkpoint.job is None:
        return nan
    return _S_PER_MS * float(checkpoint.age_ms)


def _is_checkpoint_failing(status: DaemonStatus) -> bool:
    return status.checkpoint is not None and bool(status.checkpoint.error)


METRICS: Final = (
    Metric(
        "greedw_members",
        MetricKind.GAUGE,
        "Members of the cluster, as this node sees them.",
        _members,
        label="state",
    ),
    Metric(
        "greedw_quorum_members",
        MetricKind.GAUGE,
        "Members that must be reachable for the cluster to make progress.",
        _of_status(lambda status: status.quorum, 0),
    ),
    Metric(
        "greedw_frozen",
        MetricKind.GAUGE,
        "1 while this node cannot reach a quorum and therefore cannot commit entries.",
        _of_status(lambda status: status.state is NodeState.FROZEN, 0),
    ),
    Metric(
        "greedw_leader",
        MetricKind.GAUGE,
        "1 on the node that leads the rounds.",
        _of_status(_is_leader, 0),
    ),
    Metric(
        "greedw_job_running",
        MetricKind.GAUGE,
        "1 while a job runs; 0 otherwise, including while it waits.",
        _of_status(lambda s: bool(s.jobs) and s.jobs[-1].state is JobStage.RUNNING, 0),
    ),
    Metric(
        "greedw_job_round",
        MetricKind.GAUGE,
        "Completed rounds of the newest job.",
        _of_job(lambda job: job.round),
    ),
    Metric(
        "greedw_job_rounds",
        MetricKind.GAUGE,
        "Total rounds of the newest job.",
        _of_job(lambda job: job.rounds),
    ),
    Metric(
        "greedw_job_loss",
        MetricKind.GAUGE,
        "Mean loss of the newest round; for PageRank, the change of the ranks.",
        _of_job(lambda job: job.loss),
    ),
    Metric(
        "greedw_job_accuracy_ratio",
        MetricKind.GAUGE,
        "Accuracy on held-out samples in the newest evaluation, from 0 to 1.",
        _of_job(lambda job: job.accuracy),
    ),
    Metric(
        "greedw_job_metric",
        MetricKind.GAUGE,
        "Values of the program's metrics() on held-out samples in the newest evaluation.",
        _program_metrics,
        label="name",
    ),
    Metric(
        "greedw_rounds",
        MetricKind.COUNTER,
        "Rounds that this node has committed.",
        _of_status(lambda status: status.totals.rounds, 0),
    ),
    Metric(
        "greedw_samples",
        MetricKind.COUNTER,
        "Samples in the committed rounds, summed over all nodes.",
        _of_status(lambda status: status.totals.samples, 0),
    ),
    Metric(
        "greedw_phase_seconds",
        MetricKind.COUNTER,
        "Time this node spent in rounds and evaluations: computing, waiting, transferring.",
        _phases,
        label="phase",
    ),
    Metric(
        "greedw_sent_bytes",
        MetricKind.COUNTER,
        "Bytes of partial sums and results that this node sent.",
        _of_status(lambda status: status.totals.sent_bytes, 0),
    ),
    Metric(
        "greedw_checkpoint_age_seconds",
        MetricKind.GAUGE,
        "Age of the newest checkpoint that this node wrote since it started.",
        _of_status(_checkpoint_age_s, nan),
    ),
    Metric(
        "greedw_checkpoint_failing",
        MetricKind.GAUGE,
        "1 while checkpoints cannot be written.",
        _of_status(_is_checkpoint_failing, 0),
    ),
    Metric(
        "greedw_worker_losses",
        MetricKind.COUNTER,
        "Restarts of the worker process after it died or hung (not a training loss).",
        lambda snapshot: {"": snapshot.worker_losses},
    ),
    Metric(
        "greedw_events",
        MetricKind.COUNTER,
        "Events in the event feed, as listed by greedw events.",
        lambda snapshot: {severity: snapshot.events.get(severity, 0) for severity in SEVERITIES},
        label="severity",
    ),
    Metric(
        "greedw_tasks",
        MetricKind.GAUGE,
        "Tasks in the daemon's event loop.",
        lambda snapshot: {"": snapshot.tasks},
    ),
)
"""All metrics, in exposition order."""
