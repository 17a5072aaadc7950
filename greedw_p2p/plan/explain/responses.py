"""Response structs for ``greedw topology --explain``, ``plan`` and the bottleneck hint."""

import msgspec

from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.plan.explain.link_load import BoundBy, NetworkPart
from greedw_p2p.plan.trees.shape import TreeShape


class RateStatus(msgspec.Struct, frozen=True):
    """A bandwidth with its source and age.

    ``source`` is one of:

    - "probe": measured by a bandwidth probe.
    - "traffic": measured from traffic that this link or node limited.
    - "at least": a lower bound, from traffic that was limited elsewhere.
    - "best pair": the fastest link of a node that has not reported its total bandwidth.
    - "shared": measured by another pair of nodes between the same two sites.
    - "assumed": not measured.
    - "processor": the links are faster than the machines can process data.

    ``age_ms`` is None if no measurement exists or this node has not received it. It counts from the
    latest sample for this node's own measurements, and otherwise from when this node first received
    the value.
    """

    mbit: float
    source: str
    age_ms: int | None


class LimitStatus(msgspec.Struct, frozen=True):
    """The network resource that a plan keeps busy longest.

    ``nodes`` holds the node of an uplink or downlink, both ends of a pair, or the site on one side
    of a cut, with ``beyond`` on the other side. ``both_ways`` means the reverse direction is
    equally busy. The payload crosses the resource ``carries`` times, which takes ``busy_ms``.
    ``alike`` counts the other nodes or pairs that are equally busy. ``is_deep`` means the plan
    takes over twice ``busy_ms``, so tree depth accounts for most of the time.
    """

    part: NetworkPart
    nodes: tuple[str, ...]
    beyond: tuple[str, ...]
    both_ways: bool
    alike: int
    mbit: float
    carries: float
    busy_ms: float
    is_deep: bool


class StripeStatus(msgspec.Struct, frozen=True):
    """One stripe: its percentage of the payload, its root, and its trees as parent maps."""

    percent: float
    root: str
    up: dict[str, str]
    down: dict[str, str]


class PlanStatus(msgspec.Struct, frozen=True):
    """A plan with its predicted times. ``limit`` is None for a single node.

    ``predicted_ms`` is the all-reduce time. ``compute_ms`` is the compute time before it, based on
    the members' throughput; it is 0 if no job is running or throughput is not measured yet.
    ``broadcast_ms`` is the parameter broadcast after it; it is 0 unless the members' optimizers
    round differently.
    """

    form: TreeShape
    stripes: tuple[StripeStatus, ...]
    predicted_ms: float
    bound_ms: float
    bound_by: BoundBy
    limit: LimitStatus | None
    compute_ms: float = 0.0
    broadcast_ms: float = 0.0

    @property
    def round_ms(self) -> float:
        """The longest round time, with no overlap of computation and all-reduce."""
        return self.compute_ms + self.predicted_ms + self.broadcast_ms


class HopStatus(msgspec.Struct, frozen=True):
    """The traffic from one node to another, which is ``carries`` times the payload.

    ``stripes`` lists the indices of the stripes that use the link. ``percent`` is the link's busy
    time relative to the limiting resource's busy time.
    """

    sender: str
    receiver: str
    rate: RateStatus
    latency_ms: float | None
    carries: float
    percent: float
    stripes: tuple[int, ...]


class LinkStatus(msgspec.Struct, frozen=True):
    """Two nodes that are adjacent in a tree, with the bandwidth between them; None if unmeasured.

    ``forward_mbit`` is from ``one`` to ``other``. ``percent`` is the transfer time of the busier
    direction, relative to the limiting resource's busy time.
    """

    one: str
    other: str
    forward_mbit: float | None
    backward_mbit: float | None
    latency_ms: float | None
    percent: float


class LoadStatus(msgspec.Struct, frozen=True):
    """A node's bandwidth, and its planned traffic in multiples of the payload.

    The percentages are relative to the limiting resource's busy time. ``place`` ranks the nodes by
    their slower direction; 1 is the slowest node.
    """

    node: str
    up: RateStatus
    down: RateStatus
    sends: float
    receives: float
    up_percent: float
    down_percent: float
    place: int


class AlternativeStatus(msgspec.Struct, frozen=True):
    """A candidate plan and its limiting resource. ``is_in_force`` marks the current plan."""

    plan: str
    stripes: int
    predicted_ms: float
    limit: LimitStatus | None
    is_in_force: bool = False


class ExplanationStatus(msgspec.Struct, frozen=True):
    """An explanation of the current plan, optionally restricted to one node.

    If ``node`` is set, ``hops`` and ``loads`` cover only that node, and ``places`` lists the plans
    with the node attached elsewhere. ``nbytes`` is the payload per round, or a default size if no
    job is running (``is_idle``). ``style`` is the requested plan style. ``alternatives`` lists the
    plans of all styles, fastest first.
    """

    entry: int
    node: str | None
    members: int
    nbytes: int
    is_idle: bool
    style: PlanStyle
    plan: PlanStatus
    hops: tuple[HopStatus, ...]
    loads: tuple[LoadStatus, ...]
    places: tuple[AlternativeStatus, ...]
    alternatives: tuple[AlternativeStatus, ...]


class ForecastStatus(msgspec.Struct, frozen=True):
    """The plan that would result from hypothetical ``changes``, or else the current plan.

    ``kept_ms`` is the current plan's all-reduce time after the changes, or None if the members
    change. ``is_kept`` means the current plan would stay in effect. ``added`` and ``removed`` are
    the tree edges that only the new or only the current plan has.
    """

    entry: int
    changes: tuple[str, ...]
    nbytes: int
    is_idle: bool
    before: PlanStatus
    kept_ms: float | None
    after: PlanStatus
    is_kept: bool
    added: tuple[tuple[str, str], ...]
    removed: tuple[tuple[str, str], ...]
    dialling_only: tuple[str, ...] = ()
    """Members that accept no inbound connections. Added machines are assumed to accept none either,
    so they have no link to these members."""

    alone_ms: dict[str, float] = {}
    """Round time in single-node mode for each member that is eligible for it."""


class BottleneckStatus(msgspec.Struct, frozen=True):
    """A bottleneck member and the predicted round time with and without it."""

    node: str
    round_ms: float
    without_ms: float
