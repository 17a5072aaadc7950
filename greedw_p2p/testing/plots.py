"""Fault scenarios: multi-stage faults that random injection would almost never produce.

Each stage is triggered by the cluster's state.

- ``overtaken``: a proposer is partitioned just before it sends a value, so only it accepts that
  value. The others choose a different value. The node that is about to announce this commit
  crashes, and the first proposer returns. The remaining nodes must pick the later of two accepted
  values.
- ``outvoted``: a membership change is chosen, and a quorum of the new config learns of it. The
  other nodes, which are a quorum of the old config, are partitioned and restart before they learn
  of it.
- ``hoarded``: a proposer is partitioned just before it sends a membership change, so only it
  accepts that change. Its side of the partition is a quorum of the new config but not of the old
  one. The nodes on that side restart.
- ``bereaved``: some members fail permanently and others restart. The surviving member is a quorum
  only together with the restarted ones, so it must start a new incarnation.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import combinations
from typing import Final

from greedw_p2p.config import Config
from greedw_p2p.ids import EntryIndex
from greedw_p2p.node import effects
from greedw_p2p.testing.cluster import SimCluster, Strikes
from greedw_p2p.testing.faults import NEVER_US, Faults
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import Accept, Commit

PLOTS: Final = ("overtaken", "outvoted", "hoarded", "bereaved")
RELIEVED_US: Final = 8_000_000
"""Maximum duration of the proposer's partition in the ``overtaken`` scenario."""

RESTART_US: Final = 300_000


@dataclass(frozen=True, slots=True)
class Plot:
    """A planned scenario, which starts at the first opportunity after ``from_us``.

    ``for_us`` is the duration of the partition, or the downtime of the nodes that restart.
    """

    name: str
    from_us: int
    for_us: int

    def __str__(self) -> str:
        """Return a human-readable description."""
        return (
            f"scenario {self.name} after {self.from_us / 1e6:.3f} s, for {self.for_us / 1e6:.3f} s"
        )


class Plotted(Strikes):
    """Watches the hosts' effects, and triggers the stages of the planned scenarios."""

    def __init__(self, cluster: SimCluster, faults: Faults, plots: tuple[Plot, ...]) -> None:
        self._cluster = cluster
        self._faults = faults
        self._waiting = list(plots)
        self._numbers = {host.node_id: number for number, host in enumerate(cluster.hosts)}
        self._overtaken: dict[EntryIndex, tuple[Plot, SimHost, Callable[[], None]]] = {}
        self._before: dict[Config, Config] = {}
        """The previous config of each membership change that some node has accepted."""

        self._told: tuple[object, set[int]] = (None, set())
        """The commit that is being multicast, and its sender and receivers so far."""

        self.begun: list[str] = []
        """Names of the scenarios that have started."""

        self.for_good: frozenset[int] = frozenset()
        """Hosts that must never be restarted."""

    def heal(self) -> None:
        """Cancel all pending scenarios and stages."""
        self._waiting.clear()
        self._overtaken.clear()

    def before(self, host: SimHost, effect: effects.Effect) -> bool:
        """Start or advance a scenario before an effect; return False if the host crashed."""
        if isinstance(effect, effects.Persist) and effect.durable.accepted is not None:
            before, after = effect.durable.config, effect.durable.accepted.config
            if before is not None:
                self._before[after] = before
        if not isinstance(effect, effects.Send) or not (self._waiting or self._overtaken):
            return True
        message = effect.message
        if isinstance(message, Accept):
            self._at_accept(host, message)
        elif isinstance(message, Commit):
            if self._is_end(host, message):
                return host.is_up
            self._at_commit(host, message, effect)
        return host.is_up

    # -- internals -----------------------------------------------------------------------------

    def _take(self, name: str) -> Plot | None:
        """Mark a pending scenario with this name as started and return it, if one is ready."""
        now_us = self._cluster.agenda.now_us
        for plot in self._waiting:
            if plot.name == name and plot.from_us <= now_us:
                self._waiting.remove(plot)
                self.begun.append(name)
                return plot
        return None

    def _at_accept(self, host: SimHost, message: Accept) -> None:
        index, after = message.entry.index, message.entry.config
        before = host.disk.durable.config if host.disk.durable is not None else None
        if before is not None and before != after:
            inside = self._quorum_after_alone(host, before, after)
            plot = self._take("hoarded") if inside else None
            if plot is not None:
                self._faults.cut_off(inside, plot.for_us, breaks=True)
                self._faults.crash_later(inside, RESTART_US)
                return
        plot = None if index in self._overtaken else self._take("overtaken")
        if plot is not None:
            number = self._numbers[host.node_id]
            mend = self._faults.cut_off((number,), RELIEVED_US, breaks=False)
            self._overtaken[index] = (plot, host, mend)

    def _is_end(self, host: SimHost, message: Commit) -> bool:
        """Finish an ``overtaken`` scenario if another node is about to announce the commit."""
        overtaken = self._overtaken.get(message.entry.index)
        if overtaken is None or overtaken[1] is host:
            return False
        plot, _, mend = self._overtaken.pop(message.entry.index)
        self._faults.crash(self._numbers[host.node_id], plot.for_us)
        mend()
        return True

    def _bereave(self, config: Config) -> None:
        """Kill some members permanently, and restart all the others except one."""
        members = tuple(
            number
            for number, host in enumerate(self._cluster.hosts)
            if host.is_up and host.member.id in config
        )
        left = len(config.members) // 2 + 1
        if len(members) < len(config.members) or left < 2:
            return
        plot = self._take("bereaved")
        if plot is not None:
            stay = tuple(self._cluster.rng.sample(members, left))
            self.for_good |= frozenset(members) - frozenset(stay)
            for number in sorted(self.for_good):
                self._faults.crash(number, NEVER_US)
            for number in stay[1:]:
                self._faults.crash(number, plot.for_us)

    def _at_commit(self, host: SimHost, message: Commit, effect: effects.Send) -> None:
        after = message.entry.config
        self._bereave(after)
        before = self._before.get(after)
        if before is None or not host.is_up:
            return
        if self._told[0] is not message:
            self._told = (message, {self._numbers[host.node_id]})
        knowing = self._told[1]
        rest = tuple(number for number in self._up() if number not in knowing)
        fits = self._is_quorum(after, knowing) and self._is_quorum(before, rest)
        plot = self._take("outvoted") if fits else None
        if plot is not None:
            self._faults.cut_off(rest, plot.for_us, breaks=True)
            for number in rest:
                self._faults.crash(number, RESTART_US)
        knowing.add(self._numbers[effect.to.node])

    def _up(self) -> tuple[int, ...]:
        return tuple(n for n, host in enumerate(self._cluster.hosts) if host.is_up)

    def _is_quorum(self, config: Config, numbers: Iterable[int]) -> bool:
        return config.is_quorum(self._cluster.hosts[number].member.id for number in numbers)

    def _quorum_after_alone(self, host: SimHost, before: Config, after: Config) -> tuple[int, ...]:
        """Return a smallest group with ``host`` that is a quorum of ``after``, not ``before``."""
        me = self._numbers[host.node_id]
        others = tuple(number for number in self._up() if number != me)
        for size in range(len(others) + 1):
            for chosen in combinations(others, size):
                inside = tuple(sorted((me, *chosen)))
                if self._is_quorum(after, inside) and not self._is_quorum(before, inside):
                    return inside
        return ()


class Both(Strikes):
    """Runs two sets of fault hooks, one after the other."""

    def __init__(self, one: Strikes, other: Strikes) -> None:
        self._one = one
        self._other = other

    def before(self, host: SimHost, effect: effects.Effect) -> bool:
        """Inject faults before an effect is performed; return False if the host crashed."""
        return self._one.before(host, effect) and self._other.before(host, effect)

    def after(self, host: SimHost, effect: effects.Effect) -> None:
        """Inject faults after an effect was performed."""
        self._one.after(host, effect)
        self._other.after(host, effect)

    def at_step(self, host: SimHost, step: str) -> bool:
        """Inject faults at a step that is not an effect; return False if the host crashed."""
        return self._one.at_step(host, step) and self._other.at_step(host, step)
