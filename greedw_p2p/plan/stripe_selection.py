"""Stripe selection: pick the candidate with the best predicted time, with hysteresis.

The leader is the root of stripe 0, so the hysteresis also avoids leader changes.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.plan.costs.bounds import bound_ns_per_mib
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.rooted_trees import eccentricities, rerooted
from greedw_p2p.plan.costs.sizes import chunk_bytes_of
from greedw_p2p.plan.prediction import min_predicted_ns, predicted_ns
from greedw_p2p.plan.trees.baselines import BASELINES, SHARDED
from greedw_p2p.plan.trees.candidates import (
    TREE_COUNTS,
    Candidate,
    baseline_candidate,
    baseline_floor_ns_per_mib,
    greedy_candidates,
    striped_candidates,
    uses_unreachable_pairs,
)
from greedw_p2p.plan.trees.rings import SHARDS_MAX, rotate_ring
from greedw_p2p.plan.view import Stripe, Tree, Workload

GAIN_PERCENT: Final = 8
"""Hysteresis: minimum predicted gain, in percent, for replacing the current stripes. New stripes
need new connections, and link costs are quantized."""

SEARCH_WORK_MAX: Final = 1_000_000
"""Work budget of one search. After the first tree, each tree or baseline costs N squared for N
nodes. The budget allows 25 trees at the maximum cluster size of 200 nodes, which covers all
candidates, and none at 1,000 nodes."""

NEAR_BOUND_PERCENT: Final = 5
"""The search tries no more trees once a candidate is within this percentage of the lower bound."""

IDLE_BYTES: Final = 8 * MIB
"""Gradient size to plan for while no job runs: a medium one."""


@dataclass(frozen=True, slots=True)
class ScoredCandidate:
    """A named set of candidate stripes with its predicted all-reduce time."""

    name: str
    stripes: tuple[Stripe, ...]
    predicted_ns: int


def select_stripes(
    members: tuple[NodeId, ...],
    links: Iterable[LinkCell],
    workload: Workload,
    previous: tuple[Stripe, ...],
    *,
    root: NodeId | None = None,
    link_updated_at: Sequence[int] = (),
) -> tuple[Stripe, ...]:
    """Return the stripes to use: the previous ones, unless others are clearly faster.

    No tree contains an unreachable pair. The first stripe is rooted at a node that can connect to
    the most other nodes.

    Args:
        members: the nodes, sorted.
        links: the link measurements.
        workload: the size and plan style of a round's all-reduce.
        previous: the previous stripes; empty if the members or the workload changed.
        root: the previous root of the first stripe, which is kept unless another is clearly better.
        link_updated_at: for each link, the entry that set its cost; if empty, all links are equally
            recent.
    """
    return select_for_network(Network.of(members, links, link_updated_at), workload, previous, root)


def select_for_network(
    network: Network,
    workload: Workload,
    previous: tuple[Stripe, ...],
    root: NodeId | None = None,
    min_gain_ns: int = 0,
) -> tuple[Stripe, ...]:
    """Return the stripes to use on an already derived network; see ``select_stripes``.

    Other stripes or another root must also save ``min_gain_ns`` per all-reduce.
    """
    if len(network) == 1:
        return (Stripe(1, Tree((0,)), Tree((0,))),)
    if uses_unreachable_pairs(previous, network):
        previous = ()
    stripes = previous
    if not previous or not _is_near_optimal(previous, network, workload):
        best = min(scored_candidates(network, workload), key=lambda option: option.predicted_ns)
        previous_ns = predict(previous, network, workload) if previous else 0
        if not previous or _is_clear_gain(best.predicted_ns, previous_ns, min_gain_ns):
            stripes = best.stripes
    stripes = _with_eligible_root(stripes, network)
    if root not in network.nodes or network.nodes.index(root) not in network.eligible_leaders:
        return stripes
    return _with_stable_root(stripes, network.nodes.index(root), network, workload, min_gain_ns)


def scored_candidates(network: Network, workload: Workload) -> list[ScoredCandidate]:
    """Return the candidates for the workload's plan style, simplest first, with predictions.

    Candidates that cannot beat an earlier one are omitted.
    """
    search = _CandidateSearch(network, workload)
    match workload.style:
        case PlanStyle.GREEDY:
            search.add_greedy()
        case PlanStyle.STRIPED:
            search.add_striped(TREE_COUNTS)
            search.add_baseline(PlanStyle.RING)
        case PlanStyle.AUTO:
            search.add_greedy()
            search.add_striped(TREE_COUNTS)
            for style in BASELINES:
                if (
                    style not in SHARDED or len(network) <= SHARDS_MAX
                ) and not search.exhausts_budget(1):
                    search.add_baseline(style)
        case style:
            search.add_baseline(style)
    if not search.candidates:  # the requested style needs an unreachable pair
        search.add_greedy()
    return search.candidates


def predict(stripes: Sequence[Stripe], network: Network, workload: Workload) -> int:
    """Return the predicted all-reduce time in ns; assume ``IDLE_BYTES`` if no job runs."""
    nbytes = _size_of(workload)
    return predicted_ns(stripes, network, nbytes, chunk_bytes_of(network, nbytes))


def with_root(stripes: tuple[Stripe, ...], leader: int) -> tuple[Stripe, ...]:
    """Root the first stripe at ``leader``, leaving the other stripes unchanged if possible.

    A ring is rotated as a whole, because a single stripe running in the opposite direction would
    contend with the others.
    """
    for stripe in stripes:
        if stripe.up.parents[leader] == leader:
            return (stripe, *(other for other in stripes if other is not stripe))
    ring = rotate_ring(stripes, leader)
    if ring is not None:
        return ring
    first = stripes[0]
    up, down = (Tree(rerooted(tree.parents, leader)) for tree in (first.up, first.down))
    return (Stripe(first.weight, up, down), *stripes[1:])


class _CandidateSearch:
    """The candidates found so far for one network and gradient size."""

    def __init__(self, network: Network, workload: Workload) -> None:
        self.candidates: list[ScoredCandidate] = []
        self._network = network
        self._workload = workload
        self._bound = bound_ns_per_mib(network)
        self._work = 0

    def exhausts_budget(self, trees: int) -> bool:
        """Add the cost of ``trees`` trees to the work done; return whether the budget is spent."""
        self._work += trees * len(self._network) ** 2
        return self._work >= SEARCH_WORK_MAX

    def add_greedy(self) -> None:
        """Add single-tree candidates until one is near the lower bound or the budget is spent."""
        for candidate in greedy_candidates(self._network):
            self._add(candidate)
            if self._is_near_bound(self._bound) or self.exhausts_budget(1):
                break

    def add_striped(self, counts: Sequence[int]) -> None:
        """Add striped trees for each count, until one is near the bound or the budget is spent."""
        for count in counts:
            if self._is_near_bound(self._bound):
                break
            if self.candidates and self.exhausts_budget(count):
                break
            for candidate in striped_candidates(self._network, count):
                self._add(candidate)

    def add_baseline(self, style: PlanStyle) -> None:
        """Add a baseline topology, unless its lower bound shows that it cannot win."""
        floor = max(self._bound, baseline_floor_ns_per_mib(self._network, style))
        lower_bound_ns = min_predicted_ns(floor, _size_of(self._workload))
        if not self.candidates or lower_bound_ns < min(
            option.predicted_ns for option in self.candidates
        ):
            candidate = baseline_candidate(self._network, style)
            if candidate is not None:
                self._add(candidate)

    def _add(self, candidate: Candidate) -> None:
        time_ns = predict(candidate.stripes, self._network, self._workload)
        self.candidates.append(ScoredCandidate(candidate.name, candidate.stripes, time_ns))

    def _is_near_bound(self, floor_ns_per_mib: int) -> bool:
        """Return whether a candidate is within ``NEAR_BOUND_PERCENT`` of the lower bound."""
        lower_bound_ns = min_predicted_ns(floor_ns_per_mib, _size_of(self._workload))
        return any(
            (option.predicted_ns - lower_bound_ns) * 100 <= NEAR_BOUND_PERCENT * lower_bound_ns
            for option in self.candidates
        )


def _size_of(workload: Workload) -> int:
    return workload.nbytes or IDLE_BYTES


def _is_near_optimal(stripes: tuple[Stripe, ...], network: Network, workload: Workload) -> bool:
    """Return whether even a plan at the lower bound would gain less than ``GAIN_PERCENT``."""
    lower_bound_ns = min_predicted_ns(bound_ns_per_mib(network), _size_of(workload))
    return not _is_clear_gain(lower_bound_ns, predict(stripes, network, workload))


def _is_clear_gain(new_ns: int, old_ns: int, min_gain_ns: int = 0) -> bool:
    return (old_ns - new_ns) * 100 >= GAIN_PERCENT * old_ns and old_ns - new_ns > min_gain_ns


def _with_eligible_root(stripes: tuple[Stripe, ...], network: Network) -> tuple[Stripe, ...]:
    """Ensure that the first stripe's root can lead, choosing the most central such node."""
    tree = stripes[0].up.parents
    leaders = network.eligible_leaders
    if any(tree[node] == node for node in leaders):
        return stripes
    furthest_us = eccentricities(tree, network.hop_rows)
    return with_root(stripes, min(leaders, key=lambda node: (furthest_us[node], node)))


def _with_stable_root(
    stripes: tuple[Stripe, ...], leader: int, network: Network, workload: Workload, min_gain_ns: int
) -> tuple[Stripe, ...]:
    """Keep the leader as root of the first stripe, unless another root is clearly better."""
    rerooted_stripes = with_root(stripes, leader)
    if rerooted_stripes[0].up == stripes[0].up:
        return rerooted_stripes
    is_better = _is_clear_gain(
        predict(stripes, network, workload),
        predict(rerooted_stripes, network, workload),
        min_gain_ns,
    )
    return stripes if is_better else rerooted_stripes
