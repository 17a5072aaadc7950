"""Hosts behind NAT routers: they can dial publicly reachable hosts, but not each other."""

from collections.abc import Collection
from dataclasses import replace
from itertools import permutations

import msgspec

from greedw_p2p.plan.stripe_selection import select_stripes
from greedw_p2p.plan.view import View
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.run_plan import RunPlan
from tests.support.views import node_id


def put_behind_routers(cluster: SimCluster, behind_nat: Collection[int]) -> None:
    """Block all traffic between any two of the given hosts."""
    for one, other in permutations(behind_nat, 2):
        cluster.block(one, other)


def plan_behind_routers(plan: RunPlan, open_hosts: int) -> RunPlan:
    """Return a run plan with all hosts after the first ``open_hosts`` permanently behind NAT."""
    total = plan.hosts + plan.spare_hosts
    return replace(plan, bad_link=tuple(permutations(range(open_hosts, total), 2)))


def view_behind_routers(view: View, behind_nat: Collection[int]) -> View:
    """Return a replanned view in which the given nodes cannot connect to each other."""
    unreachable = {(node_id(one), node_id(other)) for one, other in permutations(behind_nat, 2)}
    links = tuple(
        msgspec.structs.replace(cell, is_unreachable=(cell.writer, cell.peer) in unreachable)
        for cell in view.links
    )
    stripes = select_stripes(
        view.members, links, view.workload, (), link_updated_at=view.link_updated_at
    )
    return msgspec.structs.replace(view, links=links, stripes=stripes)
