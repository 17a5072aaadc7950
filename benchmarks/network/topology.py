"""Topologies of emulated networks: node limits, cuts between sites, and lower bounds.

A topology is a JSON or TOML file::

    {"nodes": [{"count": 4, "up_mbit": 400, "down_mbit": 400, "cores": 0.5, "site": "a"},
               {"count": 4, "up_mbit": 400, "site": "b"}],
     "cuts": [{"between": ["a", "b"], "mbit": 60}],
     "queue_ms": 50, "congestion_control": "reno"}

An absent limit or 0 means unlimited; ``down_mbit`` defaults to ``up_mbit``. A cut limits each
direction separately, and all flows that cross it share its bandwidth.
"""

import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

BUNDLED: Final = Path(__file__).parent / "topologies"
NODES_MAX: Final = 64
QUEUE_MS: Final = 50.0
"""Capacity of each queue, as time. An empty queue adds no delay."""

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
    cuts: Mapping[tuple[str, str], float]
    """Mbit/s by source and target site. Each cut has an entry for both directions."""

    queue_ms: float
    congestion_control: str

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


class _NodeEntry(msgspec.Struct, forbid_unknown_fields=True):
    up_mbit: float = 0
    down_mbit: float | None = None
    cores: float = 0
    site: str = ""
    count: int = 1


class _CutEntry(msgspec.Struct, forbid_unknown_fields=True):
    between: tuple[str, str]
    mbit: float


class _File(msgspec.Struct, forbid_unknown_fields=True):
    nodes: list[_NodeEntry]
    cuts: list[_CutEntry] = []
    about: str = ""
    queue_ms: float = QUEUE_MS
    congestion_control: str = "reno"


def bundled_names() -> list[str]:
    """Return the names of the bundled topologies."""
    return sorted(path.stem for path in BUNDLED.glob("*.json"))


def load(name: str) -> Topology:
    """Load a bundled topology by name, or a topology file.

    Raises:
        TopologyError: the topology does not exist or is invalid.
    """
    path = Path(name)
    if not path.suffix:
        path = BUNDLED / f"{name}.json"
    try:
        text = path.read_text(encoding="utf-8")
    except OSError as error:
        known = ", ".join(bundled_names())
        raise TopologyError(
            f"cannot read the topology {name}: {error.strerror}; give a .json or .toml file, or "
            f"one of {known}"
        ) from error
    try:
        raw = tomllib.loads(text) if path.suffix == ".toml" else msgspec.json.decode(text)
        return _checked(path.stem, msgspec.convert(raw, _File))
    except (tomllib.TOMLDecodeError, msgspec.MsgspecError, ValueError) as error:
        raise TopologyError(f"{path}: {error}") from error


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


def _checked(name: str, file: _File) -> Topology:
    nodes: list[Node] = []
    for number, entry in enumerate(file.nodes):
        down = entry.up_mbit if entry.down_mbit is None else entry.down_mbit
        if min(entry.up_mbit, down, entry.cores) < 0:
            raise ValueError(f"nodes[{number}]: a limit is negative")
        if not 1 <= entry.count <= NODES_MAX:
            raise ValueError(f"nodes[{number}]: count must be from 1 to {NODES_MAX}")
        nodes += [Node(entry.up_mbit, down, entry.cores, entry.site)] * entry.count
    if not 1 <= len(nodes) <= NODES_MAX:
        raise ValueError(f"{len(nodes)} nodes; from 1 to {NODES_MAX} are possible")
    sites = {node.site for node in nodes}
    cuts: dict[tuple[str, str], float] = {}
    for number, cut in enumerate(file.cuts):
        one, other = cut.between
        if one == other or one not in sites or other not in sites:
            raise ValueError(f"cuts[{number}]: {one!r} and {other!r} are not two sites of nodes")
        if cut.mbit < 0:
            raise ValueError(f"cuts[{number}]: a limit is negative")
        cuts[one, other] = cuts[other, one] = cut.mbit
    return Topology(
        name=name,
        about=file.about,
        nodes=tuple(nodes),
        cuts=cuts,
        queue_ms=file.queue_ms,
        congestion_control=file.congestion_control,
    )
