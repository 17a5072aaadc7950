"""The search for active sets with short rounds, from speeds and links together.

Links limit a round through the worst member, and speeds through their sum. The search therefore
forms *pools* of members by their links, and takes the fastest members of each pool. Members that
delay a round least complete the quorum, and a well-connected one may forward for the others.

Stripes are expensive to find. The candidates are ordered by a lower bound on their round time, and
get stripes only while that bound promises a gain (branch and bound).
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise, zip_longest
from typing import Final, NamedTuple, TypeAlias

from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.plan.active_set import ActiveSet, Links, lower_bound_ns
from greedw_p2p.plan.shares.allocation import PAUSED, RoundShares, round_shares
from greedw_p2p.plan.view import Speed, Workload

GAP_PERCENT: Final = 10
"""Members with link costs within this percentage are in the same pools."""

LATENCY_GAP_PERCENT: Final = 25

CANDIDATE_WORK_MAX: Final = 25_000
STRIPE_WORK_MAX: Final = 1_000
"""Upper bounds on sets x members^2, for the candidates and for those that get stripes. They allow
390 and 15 sets for 8 members, and 15 sets and one set for 40 members."""

PROMISE_PERCENT: Final = 2
"""The gain that a lower bound must promise."""

Nodes: TypeAlias = tuple[NodeId, ...]


class PlannedSet(NamedTuple):
    """An active set with its predicted round time."""

    planned_ns: int
    members: ActiveSet


class SearchResult(NamedTuple):
    """The current set, the same without its idle members, and the sets that may be faster."""

    current: PlannedSet
    trimmed: PlannedSet
    others: tuple[PlannedSet, ...]


@dataclass(frozen=True)
class SetSearch:
    """One search. A superset of a set that ``is_permitted`` must be permitted too."""

    all_members: ActiveSet
    links: Links
    speeds: Sequence[Speed]
    workload: Workload
    is_permitted: Callable[[Sequence[NodeId]], bool]

    def run(self, nodes: Nodes, active: ActiveSet) -> SearchResult:
        """Return the alternatives to an active set among the job's members."""
        current = PlannedSet(active.planned_ns(self.speeds, self.workload), active)
        # A paused member is not timed, and its owner may resume it at any time.
        shares = self._shares(active.nodes)
        rows = zip(active.nodes, shares.micro_batches, shares.timings, strict=True)
        kept = [node for node, share, timing in rows if share or timing == PAUSED]
        needed = self._completed(kept, active.nodes)
        trimmed = current if needed == active.nodes else self._planned(needed)
        best_ns = min(current.planned_ns, trimmed.planned_ns)
        return SearchResult(current, trimmed, tuple(self._faster_sets(nodes, active, best_ns)))

    def _faster_sets(self, nodes: Nodes, active: ActiveSet, best_ns: int) -> Iterator[PlannedSet]:
        if not _promises_gain(self._shares(nodes).makespan_ns, best_ns):
            return
        bounds = sorted(
            (lower_bound_ns(self.links.among(one), self.speeds, self.workload), len(one), one)
            for one in self._candidates(nodes)
            if one != active.nodes
        )
        for bound_ns, _, candidate in bounds[: max(STRIPE_WORK_MAX // len(nodes) ** 2, 1)]:
            if not _promises_gain(bound_ns, best_ns):
                return
            planned = self._planned(candidate)
            best_ns = min(best_ns, planned.planned_ns)
            yield planned

    def _planned(self, nodes: Nodes) -> PlannedSet:
        members = self.all_members
        if nodes != members.nodes:
            members = ActiveSet.of(nodes, self.links, self.workload)
        return PlannedSet(members.planned_ns(self.speeds, self.workload), members)

    def _shares(self, nodes: Nodes) -> RoundShares:
        return round_shares(nodes, self.speeds, self.workload, self.workload.units)

    # -- candidates -------------------------------------------------------------------------------

    def _candidates(self, nodes: Nodes) -> list[Nodes]:
        """Return the candidates within the work limit, the largest of each pool first."""
        pools = dict.fromkeys(filter(self._is_valid, self._pools(nodes)))
        found: dict[Nodes, None] = {}
        for candidates in zip_longest(*map(self._subsets_of, pools)):
            found.update(dict.fromkeys(filter(None, candidates)))
            if len(found) * len(nodes) ** 2 >= CANDIDATE_WORK_MAX:
                break
        return list(found)[: max(CANDIDATE_WORK_MAX // len(nodes) ** 2, 1)]

    def _pools(self, nodes: Nodes) -> Iterator[Nodes]:
        """Yield all members, each group of like devices, each site, and the best connected."""
        yield nodes
        unlike = self.workload.rounding_signatures
        signatures = {} if unlike is None else unlike.by_node()
        for value in sorted(set(signatures.values())):
            yield tuple(node for node in nodes if signatures.get(node) == value)
        network = self.links.among(nodes)
        for site in network.cuts.members:
            yield tuple(nodes[position] for position in sorted(site))
        yield from _below_each_gap(nodes, network.cost, GAP_PERCENT)
        latencies_us = [sorted(row)[len(nodes) // 2] for row in network.hop_rows]
        yield from _below_each_gap(nodes, latencies_us, LATENCY_GAP_PERCENT)

    def _subsets_of(self, pool: Nodes) -> Iterator[Nodes]:
        """Yield the pool's members with a share, then fewer and fewer of the fastest."""
        shares = self._shares(pool)
        rows = zip(pool, shares.micro_batches, shares.timings, strict=True)
        ranked = sorted((-share, timing[1], node) for node, share, timing in rows if share)
        fastest = [node for _, _, node in ranked]
        for count in range(len(fastest), 0, -1):
            subset = self._completed(fastest[:count], pool)
            yield subset
            if others := [node for node in pool if node not in subset]:
                hub = min(others, key=self._idle_costs.__getitem__)
                yield tuple(sorted((*subset, hub)))

    def _completed(self, kept: Sequence[NodeId], pool: Nodes) -> Nodes:
        """Return a valid set of the kept members, and those of a valid pool that cost least."""
        subset = pool
        optional = sorted(set(pool).difference(kept), key=self._idle_costs.__getitem__)
        for dropped in reversed(optional):
            smaller = tuple(node for node in subset if node != dropped)
            if self._is_valid(smaller):
                subset = smaller
        return subset

    def _is_valid(self, nodes: Nodes) -> bool:
        # The older of two members is a quorum. As an active set it would tie with single-node mode
        # and prevent the switch to it, although it needs a log entry for every round.
        return len(nodes) > 1 and self.is_permitted(nodes)

    @cached_property
    def _idle_costs(self) -> dict[NodeId, tuple[int, int, NodeId]]:
        """Each member's sort key, by the least time of a round in which it has no share."""
        network = self.all_members.network
        shares = self._shares(network.nodes)
        rows = zip(network.nodes, network.cost, shares.apply_ns, strict=True)
        computing_ns = shares.makespan_ns
        nbytes = self.workload.nbytes
        return {
            node: (max(apply_ns, computing_ns) + cost * nbytes // MIB, apply_ns, node)
            for node, cost, apply_ns in rows
        }


def _promises_gain(bound_ns: int, best_ns: int) -> bool:
    return bound_ns * (100 + PROMISE_PERCENT) < best_ns * 100


def _below_each_gap(nodes: Nodes, values: Sequence[int], gap_percent: int) -> Iterator[Nodes]:
    """Yield the nodes below each gap in their sorted values."""
    order = sorted(zip(values, nodes, strict=True))
    for count, ((last, _), (first_dropped, _)) in enumerate(pairwise(order), start=1):
        if first_dropped * 100 > last * (100 + gap_percent):
            yield tuple(sorted(node for _, node in order[:count]))
