"""Chooses the nodes and the ranks of each launch of one run.

Rules:

1. The first launch follows the user's names, or has one rank per node, or places a given number.
2. A restart keeps the number of ranks, and thus the global batch. It uses only named nodes, if the
   user has named any. A placement by name or of one rank per node stays if its nodes are up.
3. A benchmark runs only if devices of unknown speeds must be shared. With fewer ranks than nodes,
   it would make nodes fetch the data and the packages that then get no rank.
"""

from collections.abc import Container, Mapping, Sequence

from greedw_p2p.cluster.log.history import DeviceLoad, RankStatus
from greedw_p2p.cluster.ranks import placement
from greedw_p2p.cluster.ranks.records import RankFailure, RankOptions
from greedw_p2p.ids import NodeId


class Placer:
    """The user's wishes, and the measurements so far. Lists of names start with rank 0's node."""

    def __init__(
        self,
        me: NodeId,
        options: RankOptions,
        without: Container[NodeId],
        earlier: Sequence[RankStatus],
    ) -> None:
        self._me, self._options, self._without = me, options, without
        self._launches = list(earlier)
        self._ranks = options.ranks
        self._has_started = self._has_benchmark = False

    def nodes_among(self, members: Mapping[NodeId, str]) -> list[NodeId]:
        """Return the members that may get ranks, this node first."""
        named = dict(self._options.counts)
        others = (
            node
            for node, name in members.items()
            if node != self._me and node not in self._without and (not named or name in named)
        )
        return [self._me, *others]

    def refusal(self, members: Mapping[NodeId, str]) -> RankFailure | None:
        """Return the error if the first launch cannot follow the user's names."""
        if not (named := dict(self._options.counts)) or self._has_started:
            return None
        usable = [name for node, name in members.items() if node not in self._without]
        if missing := [name for name in named if name not in usable]:
            cause = (
                "--without excludes"
                if missing[0] in members.values()
                else "is not up, or not in the cluster"
            )
            text = f"--ranks names {missing[0]}, which {cause}"
            return RankFailure.of(text, f"the available devices are {', '.join(usable)}")
        if (own := members[self._me]) not in named:
            hint = f"add {own}=1, or start the run on a machine that takes part"
            return RankFailure.of(f"--ranks gives {own} no rank, but rank 0 runs here", hint)
        return None

    def needs_benchmark(self, names: Sequence[str]) -> bool:
        """Return whether the placement needs a benchmark of these devices."""
        if self._has_benchmark or self._fixed_counts(names) or not 1 < len(names) < self._ranks:
            return False
        return not placement.devices_of(names, self._launches)[0].rank_us

    def add_benchmark(self, loads: Mapping[str, DeviceLoad]) -> None:
        """Use a benchmark's results for the devices that have run no launch."""
        self._launches.append(RankStatus(machines=tuple(loads), loads=tuple(loads.values())))
        self._has_benchmark = True

    def add_launch(self, launch: RankStatus) -> None:
        """Use the measurements of this run's launch, which has ended."""
        self._launches.insert(0, launch)
        self._ranks, self._has_started, self._has_benchmark = len(launch.machines), True, False

    def counts(self, names: Sequence[str]) -> list[int]:
        """Return the number of ranks on each device."""
        devices = placement.devices_of(names, self._launches)
        return self._fixed_counts(names) or placement.place(self._ranks, devices)

    def warning(self, names: Sequence[str]) -> str:
        """Return a warning if these devices seem to lack the memory for their ranks."""
        devices = placement.devices_of(names, self._launches)
        for name, count, device in zip(names, self.counts(names), devices, strict=True):
            if 0 < device.ranks_max < count:
                return (
                    f"warning: {name} gets {count} ranks, but an earlier start of this command "
                    f"suggests that its memory holds only {device.ranks_max}"
                )
        return ""

    def memory_hint(self, launch: RankStatus) -> str:
        """Return the advice after a launch has run out of memory on a shared device."""
        option = placement.fitting_option([launch, *self._launches])
        return f"the ranks of one device share its memory. This needs less of it: {option}"

    def _fixed_counts(self, names: Sequence[str]) -> list[int]:
        named = dict(self._options.counts)
        if named.keys() == set(names):
            return [named[name] for name in names]
        is_one_each = not self._options.ranks and self._ranks in {0, len(names)}
        return [1] * len(names) if is_one_each else []
