"""What ``greedw topology --explain`` and ``greedw plan`` are answered with: plain values."""

import msgspec

from greedw_p2p.explain.link_load import BoundBy, NetworkPart
from greedw_p2p.jobs.spec import PlanStyle
from greedw_p2p.plan.trees.shape import Form


class RateStatus(msgspec.Struct, frozen=True):
    """A rate, where the figure comes from, and how old it is.

    ``source``: "probe"; "traffic", held back by this very link or node; "at least", from traffic
    that something else held back; "best pair", of a node that has not said what all its links carry
    together; "shared", found by another pair that crosses between the same sites; "assumed", where
    nothing was measured; "processor", where links are faster than the machines.

    ``age_ms`` is None where nothing was measured, or not heard here. It counts from the newest
    measurement where that is this node's own, else from when this node first heard of the figure.
    """

    mbit: float
    source: str
    age_ms: int | None


class LimitStatus(msgspec.Struct, frozen=True):
    """The part of the network that a plan keeps busy longest.

    ``nodes`` are the node of an uplink or a downlink, both ends of a pair, or the site at one end
    of a cut, with ``beyond`` at the other. ``both_ways``: it takes as long the other way. What is
    summed crosses it ``carries`` times, which takes ``busy_ms``; ``alike`` is how many other nodes
    or pairs take as long. If ``is_deep``, the plan takes over twice as long as that: most of the
    time goes by on the way through the trees.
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
    """One stripe: its part of what is summed, its root, and the trees as each node's parent."""

    percent: float
    root: str
    up: dict[str, str]
    down: dict[str, str]


class PlanStatus(msgspec.Struct, frozen=True):
    """A plan, and what is expected of it; nothing limits a node alone.

    ``predicted_ms`` is what summing takes, ``compute_ms`` what computing takes before it by the
    speeds of the members; 0 where no job runs, or it has not shown them yet.
    """

    form: Form
    stripes: tuple[StripeStatus, ...]
    predicted_ms: float
    bound_ms: float
    bound_by: BoundBy
    limit: LimitStatus | None
    compute_ms: float = 0.0

    @property
    def round_ms(self) -> float:
        """What a round takes at most: as if nothing was summed while others still compute."""
        return self.compute_ms + self.predicted_ms


class HopStatus(msgspec.Struct, frozen=True):
    """What one node sends to another: so many times what is summed, in these stripes.

    ``percent`` is how long that takes here, of the time of what limits the plan.
    """

    sender: str
    receiver: str
    rate: RateStatus
    latency_ms: float | None
    carries: float
    percent: float
    stripes: tuple[int, ...]


class LoadStatus(msgspec.Struct, frozen=True):
    """What a node can send and receive, and does in the plan: so many times what is summed.

    The percentages are how long that takes, of the time of what limits the plan. ``place`` is 1 for
    the node that the other nodes wait for most: whose worse direction is slowest.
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
    """Another plan, and what limits that. If ``is_in_force``, it is this one."""

    plan: str
    stripes: int
    predicted_ms: float
    limit: LimitStatus | None
    is_in_force: bool = False


class ExplanationStatus(msgspec.Struct, frozen=True):
    """Why the plan is as it is; where ``node`` is given, all but the plan is about that one only.

    ``nbytes`` is what each round sums, where no job runs (``is_idle``) a middling size; ``style``
    what kind of plan it asks for. ``places`` are what the plan would be with the node elsewhere,
    ``alternatives`` the plans of all kinds, the fastest first.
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
    """The plan that would follow from ``changes``, which nobody has made; the present one without.

    ``kept_ms`` is what the plan in force would take then, None where it could not stay because
    somebody is dropped. ``is_kept``: it would stay. ``added`` and ``removed`` are the pairs of
    nodes that only one of the two plans connects.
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
    """Members that can only dial others: machines that are added count as such, too, and have no
    link to them."""

    alone_ms: dict[str, float] = {}
    """What a round would take each member that trains alone, where that may be."""


class BurdenStatus(msgspec.Struct, frozen=True):
    """A member without which rounds would be faster, and how long they take with and without it."""

    node: str
    round_ms: float
    without_ms: float
