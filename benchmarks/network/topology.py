"""Topologies of emulated networks: node limits, cuts between sites, and lower bounds.

A topology is one of ``BUNDLED``, or a profile of ``greedw lab``. A cut limits each direction
separately, and all flows that cross it share its bandwidth.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from greedw_daemon.harness.lab_profile import load_profile
from greedw_p2p.errors import ConfigError

NODES_MAX: Final = 64
TCP_PER_WIRE: Final = 1448 / 1514
"""Fraction of an Ethernet frame that is TCP payload."""


class TopologyError(Exception):
    """A topology file is unreadable or invalid."""


@dataclass(frozen=True, slots=True)
class Node:
    """The limits of one node; 0 means unlimited."""

    up_mbit: float = 0
    down_mbit: float = 0
    cores: float = 0
    site: str = ""


@dataclass(frozen=True, slots=True)
class Topology:
    """The nodes in order, and the bandwidth between sites."""

    name: str
    about: str
    nodes: tuple[Node, ...]
    cuts: Mapping[tuple[str, str], float] = field(default_factory=dict)
    """Mbit/s by source and target site. Each cut has an entry for both directions."""

    @property
    def is_shaped(self) -> bool:
        """Whether any bandwidth is limited."""
        limited = any(node.up_mbit or node.down_mbit for node in self.nodes)
        return limited or any(self.cuts.values())


@dataclass(frozen=True, slots=True)
class Bound:
    """A lower bound on the all-reduce time and its cause; 0 if bandwidth is unlimited."""

    seconds: float
    reason: str


def _nodes(count: int, *mbits: float, cores: float = 0, site: str = "") -> tuple[Node, ...]:
    """Return ``count`` nodes with each of the bandwidths."""
    return tuple(Node(mbit, mbit, cores, site) for mbit in mbits for _ in range(count))


BUNDLED: Final = {
    topology.name: topology
    for topology in (
        Topology(
            "hetero8",
            "2 nodes each at 400, 200, 100 and 50 Mbit/s, with 1, 0.5, 0.25 and 0.25 cores",
            _nodes(2, 400, cores=1) + _nodes(2, 200, cores=0.5) + _nodes(2, 100, 50, cores=0.25),
        ),
        Topology("homogeneous8", "8 nodes at 200 Mbit/s", _nodes(8, 200)),
        Topology("one_slow8", "7 nodes at 200 Mbit/s, 1 at 50", _nodes(7, 200) + _nodes(1, 50)),
        Topology(
            "spread16",
            "16 nodes from 400 down to 50 Mbit/s",
            _nodes(2, 400, 300) + _nodes(4, 200, 100) + _nodes(2, 75, 50),
        ),
        Topology(
            "two_sites8",
            "4 + 4 nodes at 400 Mbit/s, 60 between the sites",
            _nodes(4, 400, site="a") + _nodes(4, 400, site="b"),
            {("a", "b"): 60, ("b", "a"): 60},
        ),
        Topology("unshaped4", "4 nodes without limits: bound by the CPU", _nodes(4, 0)),
    )
}


def load(name: str) -> Topology:
    """Return a bundled topology, or that of a lab profile. A slowdown becomes a CPU limit.

    Raises:
        TopologyError: the topology does not exist or is invalid.
    """
    if name in BUNDLED:
        return BUNDLED[name]
    try:
        profile = load_profile(name)
    except ConfigError as error:
        raise TopologyError(
            f"{error}; give a lab profile or one of {', '.join(BUNDLED)}"
        ) from error
    nodes = tuple(
        Node(each.up_mbit, each.down_mbit, 1 / each.slowdown if each.slowdown > 1 else 0)
        for group in profile.nodes
        for each in group.conditions()
    )
    if profile.changes is not None:
        raise TopologyError(f"{name}: a topology has constant links; remove `changes`")
    if profile.needs_own_throttling:
        raise TopologyError(f"{name}: remove `straggles` and `between_sites_mbit`")
    if not 2 <= len(nodes) <= NODES_MAX:
        raise TopologyError(f"{name}: the count of nodes must be from 2 to {NODES_MAX}")
    return Topology(Path(name).stem, profile.about, nodes)


def bound(topology: Topology, nbytes: int) -> Bound:
    """Return the lower bound on the time of an all-reduce of ``nbytes``.

    With more than one node, each node sends and receives ``nbytes`` at least once. All nodes
    together send and receive it ``2 (n - 1)`` times. A site with cuts on all its paths sends and
    receives it once through those cuts.
    """
    nodes, mbits = topology.nodes, nbytes * 8 / 1e6
    if len(nodes) == 1:
        return Bound(0.0, "one node")
    ups = [node.up_mbit or float("inf") for node in nodes]
    downs = [node.down_mbit or float("inf") for node in nodes]
    bounds = [
        Bound(mbits / min(ups + downs), "the slowest node"),
        Bound(2 * (len(nodes) - 1) * mbits / sum(ups), "all uplinks"),
        Bound(2 * (len(nodes) - 1) * mbits / sum(downs), "all downlinks"),
    ]
    sites = sorted({node.site for node in nodes})
    bounds += [
        Bound(mbits / _rate(topology, paths), "the cut")
        for site in sites
        for paths in _paths(site, sites)
    ]
    longest = max(bounds, key=lambda each: each.seconds)
    return longest if longest.seconds else Bound(0.0, "nothing limits the rate")


def _paths(site: str, sites: Sequence[str]) -> tuple[list[tuple[str, str]], list[tuple[str, str]]]:
    others = [other for other in sites if other != site]
    return [(site, other) for other in others], [(other, site) for other in others]


def _rate(topology: Topology, paths: Sequence[tuple[str, str]]) -> float:
    """Return the total bandwidth of the paths, or infinity if there are none."""
    rates = [topology.cuts.get(path, 0) or float("inf") for path in paths]
    return sum(rates) if rates else float("inf")
