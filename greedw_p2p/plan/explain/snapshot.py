"""The cluster snapshot, and the round time prediction that all plan analysis uses."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.links.scale import mbit_of_ns
from greedw_p2p.links.table import LinkKey
from greedw_p2p.plan.active_set import restricted_view
from greedw_p2p.plan.costs.bounds import bound_ns_per_mib
from greedw_p2p.plan.costs.broadcast import broadcast_ns
from greedw_p2p.plan.costs.network import Network, network_of
from greedw_p2p.plan.explain.link_load import LinkLoad, NetworkPart, bound_by, is_deep, link_loads
from greedw_p2p.plan.explain.responses import LimitStatus, PlanStatus, StripeStatus
from greedw_p2p.plan.shares.allocation import compute_ns
from greedw_p2p.plan.stripe_selection import IDLE_BYTES, predict, with_root
from greedw_p2p.plan.trees.shape import shape_of
from greedw_p2p.plan.view import ActiveMembers, Stripe, View

GROUPS_LISTED_MAX = 8


@dataclass(frozen=True)
class ClusterSnapshot:
    """The agreed view at one point in time, with member names and measurement ages."""

    view: View
    leader: NodeId
    names: Mapping[NodeId, str]
    ages_us: Mapping[LinkKey, int | None]
    units: int = 0
    """Samples in a full round of the running job, or 0 if no job is running."""

    non_participants: tuple[NodeId, ...] = ()
    """Members that are excluded from the running job or on standby."""

    sample_ns: Mapping[NodeId, int] = field(default_factory=dict[NodeId, int])
    """Measured time per sample for each member that computed in the latest job."""

    local_units: int = 0
    """Equal to ``units`` if the job uses local SGD, otherwise 0."""

    participants: ActiveMembers | None = None
    """The members of the current plan, and their stripes; None if the view gives them."""

    @property
    def nbytes(self) -> int:
        """The all-reduce payload per round, or a default size if no job is running."""
        return self.view.workload.nbytes or IDLE_BYTES

    @property
    def is_idle(self) -> bool:
        """Whether no job is running."""
        return not self.view.workload.nbytes

    @cached_property
    def network(self) -> Network:
        """The view's link costs."""
        return network_of(self.view)

    @cached_property
    def stripes(self) -> tuple[Stripe, ...]:
        """The current stripes, with the first one rooted at the leader."""
        view = self.view
        if self.leader not in view.members:
            return view.stripes
        return with_root(view.stripes, view.members.index(self.leader))

    def keeps_plan(self, view: View) -> bool:
        """Return whether ``view`` has the same members and stripes as the snapshot."""
        return view.members == self.view.members and view.stripes == self.view.stripes

    def stripes_in(self, view: View) -> tuple[Stripe, ...]:
        """Return the stripes that would be in effect if ``view`` replaced the snapshot's view."""
        return self.stripes if self.keeps_plan(view) else view.stripes

    def name(self, position: int) -> str:
        """Return a member's name by position."""
        return self.names[self.view.members[position]]

    def find(self, name_or_id: str) -> NodeId:
        """Return the member with the given name or id.

        Raises:
            DaemonError: no member, or more than one, matches.
        """
        found = [node for node in self.view.members if name_or_id in (node, self.names[node])]
        if len(found) != 1:
            members = ", ".join(self.names[node] for node in self.view.members)
            raise DaemonError(
                f"no member is named {name_or_id!r}",
                hint=f"the members are {members}",
                exit_code=Exit.WRONG_USAGE,
            )
        return found[0]


def without_standby(snapshot: ClusterSnapshot) -> ClusterSnapshot:
    """Return the snapshot restricted to the active set, without standby members."""
    view = snapshot.view
    if view.active_set is None or not view.standby:
        return snapshot
    return replace(snapshot, view=restricted_view(view, view.active_set))


def participants_only(snapshot: ClusterSnapshot) -> ClusterSnapshot:
    """Return the snapshot restricted to the members and stripes of the current plan."""
    participants = snapshot.participants
    if participants is None:
        return without_standby(snapshot)
    view = restricted_view(snapshot.view, participants)
    return replace(snapshot, view=view, leader=participants.root)


def check_connected(snapshot: ClusterSnapshot, view: View) -> None:
    """Check that the view's members form one connected group.

    Raises:
        DaemonError: the members are partitioned.
    """
    groups = network_of(view).groups
    if len(groups) < 2:
        return
    names = [[snapshot.names[view.members[node]] for node in group] for group in groups]
    raise DaemonError(
        f"no tree connects {_format_groups(names)}: these groups cannot reach each other",
        hint=(
            "make one of these machines accept connections (greedw doctor on it explains how), or "
            "add a machine that all of them can connect to"
        ),
    )


def _format_groups(groups: Sequence[Sequence[str]]) -> str:
    """Format connected groups, for example "hub + pi-1, pi-2, pi-3"."""
    named = [" + ".join(group) for group in groups[:GROUPS_LISTED_MAX]]
    more = [f"{len(groups) - GROUPS_LISTED_MAX} more"] if len(groups) > GROUPS_LISTED_MAX else []
    return ", ".join([*named, *more])


def plan_status(snapshot: ClusterSnapshot, view: View) -> PlanStatus:
    """Predict a round under ``view``, which is the snapshot's view or a hypothetical one.

    The all-reduce time is infinite if no tree connects the members.
    """
    network, stripes = network_of(view), snapshot.stripes_in(view)
    names = [snapshot.names[node] for node in view.members]
    predicted_ns = predict(stripes, network, view.workload)
    leader = stripes[0].up.root_of(view.members)
    return PlanStatus(
        form=shape_of(stripes),
        stripes=stripe_statuses(stripes, names),
        predicted_ms=predicted_ns / 1e6 if len(network.groups) == 1 else math.inf,
        bound_ms=bound_ns_per_mib(network) * snapshot.nbytes / MIB / 1e6,
        bound_by=bound_by(network),
        limit=limit_status(snapshot, stripes, view, predicted_ns),
        compute_ms=compute_ns(view, snapshot.units) / 1e6,
        broadcast_ms=broadcast_ns(network, leader, view.workload.rounding_signatures)
        / (1e6 * view.workload.repair_interval),
    )


def limit_status(
    snapshot: ClusterSnapshot, stripes: tuple[Stripe, ...], view: View, predicted_ns: int
) -> LimitStatus | None:
    """Return the resource that limits ``stripes`` under ``view``; None for a single node."""
    names = [snapshot.names[node] for node in view.members]
    return busiest_resource(stripes, network_of(view), names, snapshot.nbytes, predicted_ns)


def busiest_resource(
    stripes: Sequence[Stripe],
    network: Network,
    names: Sequence[str],
    nbytes: int,
    predicted_ns: int,
) -> LimitStatus | None:
    """Return the resource that limits ``stripes``. ``names`` are those of the network's nodes."""
    loads = link_loads(stripes, network)
    if not loads:
        return None
    load = loads[0]
    tied = [_resource_key(other) for other in loads if other.busy_ns == load.busy_ns]
    nodes, beyond = _endpoint_names(load, network, names)
    return LimitStatus(
        part=load.part,
        nodes=nodes,
        beyond=beyond,
        both_ways=tied.count(_resource_key(load)) > 1,
        alike=len(set(tied)) - 1,
        mbit=mbit_of_ns(load.cost_ns),
        carries=load.parts / load.total,
        busy_ms=load.busy_ns * nbytes / MIB / 1e6,
        is_deep=is_deep(predicted_ns, load, nbytes),
    )


def _resource_key(load: LinkLoad) -> tuple[bool, int, int]:
    """Return a direction-independent key for a node, a pair of nodes or a pair of sites."""
    ends = min(load.source, load.target), max(load.source, load.target)
    return load.part is NetworkPart.CUT, *ends


def _endpoint_names(
    load: LinkLoad, network: Network, names: Sequence[str]
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    match load.part:
        case NetworkPart.CUT:
            sites = (network.cuts.members[load.source], network.cuts.members[load.target])
            one, other = (tuple(names[node] for node in site) for site in sites)
            return one, other
        case NetworkPart.PAIR:
            return (names[load.source], names[load.target]), ()
        case _:
            return (names[load.source],), ()


def stripe_statuses(stripes: Sequence[Stripe], names: Sequence[str]) -> tuple[StripeStatus, ...]:
    """Describe the stripes among the nodes with these names."""
    total = sum(stripe.weight for stripe in stripes)
    return tuple(_stripe_status(stripe, total, names) for stripe in stripes)


def _stripe_status(stripe: Stripe, total: int, names: Sequence[str]) -> StripeStatus:
    up, down = (
        {names[n]: names[parent] for n, parent in enumerate(tree.parents) if n != parent}
        for tree in (stripe.up, stripe.down)
    )
    root = next(position for position, parent in enumerate(stripe.up.parents) if position == parent)
    return StripeStatus(100 * stripe.weight / total, names[root], up, down)
