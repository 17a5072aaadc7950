"""The control calls that analyze or measure the cluster, and their replies."""

from collections.abc import Sequence
from typing import Annotated

import msgspec

from greedw_daemon.control.call import Call
from greedw_daemon.network.link_check import PeerLink
from greedw_daemon.network.tracing import ROUNDS_MAX, NodeTrace
from greedw_p2p.cluster.log.audit_report import AuditReport
from greedw_p2p.cluster.node.stats.measurements import RoundMeasurement
from greedw_p2p.plan.explain.responses import BottleneckStatus, ExplanationStatus, ForecastStatus


class ExplainPlan(Call[ExplanationStatus], frozen=True):
    """Ask for the reasons behind the plan, optionally for one node."""

    NAME = "explain"
    WAIT_REASON = "comparing all plans"

    node: str | None = None


class ForecastPlan(Call[ForecastStatus], frozen=True):
    """Ask for the plan after hypothetical changes, such as ``drop=NODE``."""

    NAME = "foresee"
    WAIT_REASON = "comparing all plans"

    changes: tuple[str, ...] = ()


class BottleneckReply(msgspec.Struct, frozen=True):
    """The member without which the job would be faster, if any."""

    bottleneck: BottleneckStatus | None = msgspec.field(name="burden")


class FindBottleneck(Call[BottleneckReply], frozen=True):
    """Ask for the bottleneck member."""

    NAME = "burden"


class LinksReply(msgspec.Struct, frozen=True):
    """The tested links."""

    peers: tuple[PeerLink, ...]


class ExamineLinks(Call[LinksReply], frozen=True, omit_defaults=True):
    """Test the links to all connected peers, or only to the named peer."""

    NAME = "examine"
    WAIT_REASON = "testing the links to the other members"

    node: str | None = None


class TraceReply(msgspec.Struct, frozen=True):
    """Each node's spans."""

    nodes: Sequence[NodeTrace]


class TraceRounds(Call[TraceReply], frozen=True):
    """Record every node's activity during the next rounds."""

    NAME = "trace"
    WAIT_REASON = "the traced rounds have not finished yet"

    rounds: Annotated[int, msgspec.Meta(ge=1, le=ROUNDS_MAX)] = 10


class MeasurementsReply(msgspec.Struct, frozen=True):
    """The timings of rounds, in order."""

    rounds: Sequence[RoundMeasurement]


class GetMeasurements(Call[MeasurementsReply], frozen=True):
    """Ask for the timings of a job's rounds with numbers above ``after``."""

    NAME = "measurements"

    job: str = ""
    after: int = -1


class AuditReply(msgspec.Struct, frozen=True):
    """A job's audit report."""

    audit: AuditReport


class AuditJob(Call[AuditReply], frozen=True, omit_defaults=True):
    """Ask whether each sample of a job has counted exactly once."""

    NAME = "audit"
    WAIT_REASON = "the other machines are still receiving the result of the latest job"
    SENDS_KEEPALIVES = True

    job: str = ""
    is_partial: bool = False
    """Whether the committed rounds suffice, so that a provisional result is not awaited."""
