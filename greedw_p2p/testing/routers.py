"""Hosts behind NAT routers: they can dial publicly reachable hosts, but not each other."""

from collections.abc import Collection
from dataclasses import replace
from itertools import permutations

import msgspec

from greedw_p2p.plan.choice import decide
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.draws import Planned
from greedw_p2p.testing.views import node_id
from greedw_p2p.view import View


def put_behind_routers(cluster: SimCluster, closed: Collection[int]) -> None:
    """Block all traffic between any two of the given hosts."""
    for one, other in permutations(closed, 2):
        cluster.block(one, other)


def planned_behind_routers(planned: Planned, open_hosts: int) -> Planned:
    """Return a run plan with all hosts after the first ``open_hosts`` permanently behind NAT."""
    total = planned.hosts + planned.outsiders
    return replace(planned, bad_link=tuple(permutations(range(open_hosts, total), 2)))


def view_behind_routers(view: View, closed: Collection[int]) -> View:
    """Return a replanned view in which the given nodes cannot connect to each other."""
    shut = {(node_id(one), node_id(other)) for one, other in permutations(closed, 2)}
    links = tuple(
        msgspec.structs.replace(cell, is_shut=(cell.writer, cell.peer) in shut)
        for cell in view.links
    )
    stripes = decide(view.members, links, view.traffic, (), since=view.since)
    return msgspec.structs.replace(view, links=links, stripes=stripes)
