"""The cluster snapshot, and the round time prediction that all plan analysis uses."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.explain.link_load import NetworkPart, Strain, bound_by, is_deep, strains_of
from greedw_p2p.explain.responses import LimitStatus, PlanStatus, StripeStatus
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.links.scale import mbit_of_ns
from greedw_p2p.links.table import LinkKey
from greedw_p2p.plan.active_set import view_in_force
from greedw_p2p.plan.choice import IDLE_BYTES, led_by, predict
from greedw_p2p.plan.costs.bounds import bound_ns_per_mib
from greedw_p2p.plan.costs.network import Network, network_of
from greedw_p2p.plan.shares.allocation import compute_ns
from greedw_p2p.plan.trees.shape import form_of
from greedw_p2p.view import Stripe, View

GROUPS_NAMED = 8


@dataclass(frozen=True)
class Survey:
    """The agreed view at one point in time, with member names and measurement ages."""

    view: View
    leader: NodeId
    names: Mapping[NodeId, str]
    ages_us: Mapping[LinkKey, int | None]
    units: int = 0
    """Samples in a full round of the running job, or 0 if no job is running."""

    left_out: tuple[NodeId, ...] = ()
    """Members that are excluded from the running job or on standby."""

    sample_ns: Mapping[NodeId, int] = field(default_factory=dict[NodeId, int])
    """Measured time per sample for each member that computed in the latest job."""

    local_units: int = 0
    """Equal to ``units`` if the job uses local SGD, otherwise 0."""

    @property
    def nbytes(self) -> int:
        """The all-reduce payload per round, or a default size if no job is running."""
        return self.view.traffic.nbytes or IDLE_BYTES

    @property
    def is_idle(self) -> bool:
        """Whether no job is running."""
        return not self.view.traffic.nbytes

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
        return led_by(view.stripes, view.members.index(self.leader))

    def keeps_plan(self, view: View) -> bool:
        """Return whether ``view`` has the same members and stripes as the snapshot."""
        return view.members == self.view.members and view.stripes == self.view.stripes

    def stripes_in(self, view: View) -> tuple[Stripe, ...]:
        """Return the stripes that would be in effect if ``view`` replaced the snapshot's view."""
        return self.stripes if self.keeps_plan(view) else view.stripes

    def name(self, rank: int) -> str:
        """Return a member's name by rank."""
        return self.names[self.view.members[rank]]

    def find(self, who: str) -> NodeId:
        """Return the member with the given name or id.

        Raises:
            DaemonError: no member, or more than one, matches.
        """
        found = [node for node in self.view.members if who in (node, self.names[node])]
        if len(found) != 1:
            members = ", ".join(self.names[node] for node in self.view.members)
            raise DaemonError(
                f"no member is named {who!r}",
                hint=f"the members are {members}",
                exit_code=Exit.WRONG_USAGE,
            )
        return found[0]


def in_force(survey: Survey) -> Survey:
    """Return the snapshot restricted to the active set, without standby members."""
    return replace(survey, view=view_in_force(survey.view)) if survey.view.resting else survey


def check_that_a_tree_joins_all(survey: Survey, view: View) -> None:
    """Check that the view's members form one connected group.

    Raises:
        DaemonError: the members are partitioned.
    """
    groups = network_of(view).groups
    if len(groups) < 2:
        return
    names = [[survey.names[view.members[node]] for node in group] for group in groups]
    raise DaemonError(
        f"no tree connects {_in_groups(names)}: these groups cannot reach each other",
        hint=(
            "make one of these machines accept connections (greedw doctor on it explains how), or "
            "add a machine that all of them can connect to"
        ),
    )


def _in_groups(groups: Sequence[Sequence[str]]) -> str:
    """Format connected groups, for example "hub + pi-1, pi-2, pi-3"."""
    named = [" + ".join(group) for group in groups[:GROUPS_NAMED]]
    more = [f"{len(groups) - GROUPS_NAMED} more"] if len(groups) > GROUPS_NAMED else []
    return ", ".join([*named, *more])


def plan_status(survey: Survey, view: View) -> PlanStatus:
    """Predict a round under ``view``, which is the snapshot's view or a hypothetical one.

    The all-reduce time is infinite if no tree connects the members.
    """
    network, stripes = network_of(view), survey.stripes_in(view)
    names = [survey.names[node] for node in view.members]
    total = sum(stripe.weight for stripe in stripes)
    predicted_ns = predict(stripes, network, view.traffic)
    return PlanStatus(
        form=form_of(stripes),
        stripes=tuple(_stripe_status(stripe, total, names) for stripe in stripes),
        predicted_ms=predicted_ns / 1e6 if len(network.groups) == 1 else math.inf,
        bound_ms=bound_ns_per_mib(network) * survey.nbytes / MIB / 1e6,
        bound_by=bound_by(network),
        limit=limit_status(survey, stripes, view, predicted_ns),
        compute_ms=compute_ns(view, survey.units) / 1e6,
    )


def limit_status(
    survey: Survey, stripes: tuple[Stripe, ...], view: View, predicted_ns: int
) -> LimitStatus | None:
    """Return the resource that limits ``stripes`` under ``view``; None for a single node."""
    network = network_of(view)
    strains = strains_of(stripes, network)
    if not strains:
        return None
    strain = strains[0]
    tied = [_place(other) for other in strains if other.busy_ns == strain.busy_ns]
    nodes, beyond = _ends(strain, network, [survey.names[node] for node in view.members])
    return LimitStatus(
        part=strain.part,
        nodes=nodes,
        beyond=beyond,
        both_ways=tied.count(_place(strain)) > 1,
        alike=len(set(tied)) - 1,
        mbit=mbit_of_ns(strain.cost_ns),
        carries=strain.parts / strain.total,
        busy_ms=strain.busy_ns * survey.nbytes / MIB / 1e6,
        is_deep=is_deep(predicted_ns, strain, survey.nbytes),
    )


def _place(strain: Strain) -> tuple[bool, int, int]:
    """Return a direction-independent key for a node, a pair of nodes or a pair of sites."""
    ends = min(strain.one, strain.other), max(strain.one, strain.other)
    return strain.part is NetworkPart.CUT, *ends


def _ends(
    strain: Strain, network: Network, names: list[str]
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    match strain.part:
        case NetworkPart.CUT:
            sites = (network.cuts.members[strain.one], network.cuts.members[strain.other])
            one, other = (tuple(names[node] for node in site) for site in sites)
            return one, other
        case NetworkPart.PAIR:
            return (names[strain.one], names[strain.other]), ()
        case _:
            return (names[strain.one],), ()


def _stripe_status(stripe: Stripe, total: int, names: list[str]) -> StripeStatus:
    up, down = (
        {names[n]: names[above] for n, above in enumerate(tree.parents) if n != above}
        for tree in (stripe.up, stripe.down)
    )
    root = next(rank for rank, parent in enumerate(stripe.up.parents) if rank == parent)
    return StripeStatus(100 * stripe.weight / total, names[root], up, down)
