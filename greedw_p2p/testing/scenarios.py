"""Fault scenarios: multi-stage faults that random injection would almost never produce.

Each stage is triggered by the cluster's state.

- ``competing-values``: a proposer is partitioned just before it sends a value, so only it accepts
  that value. The others choose a different value. The node that is about to announce this commit
  crashes, and the first proposer returns. The remaining nodes must pick the later of two accepted
  values.
- ``partial-config-commit``: a membership change is chosen, and a quorum of the new config learns of
  it. The other nodes, which are a quorum of the old config, are partitioned and restart before they
  learn of it.
- ``unchosen-config``: a proposer is partitioned just before it sends a membership change, so only
  it accepts that change. Its side of the partition is a quorum of the new config but not of the old
  one. The nodes on that side restart.
- ``single-survivor``: some members fail permanently and others restart. The surviving member is a
  quorum only together with the restarted ones, so it must start a new incarnation.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import combinations
from typing import Final

from greedw_p2p.cluster.node import effects
from greedw_p2p.config import Config
from greedw_p2p.ids import EntryIndex
from greedw_p2p.testing.cluster import FaultHooks, SimCluster
from greedw_p2p.testing.faults import NEVER_US, FaultInjector
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import Accept, Commit

COMPETING_VALUES: Final = "competing-values"
PARTIAL_CONFIG_COMMIT: Final = "partial-config-commit"
UNCHOSEN_CONFIG: Final = "unchosen-config"
SINGLE_SURVIVOR: Final = "single-survivor"
SCENARIOS: Final = (COMPETING_VALUES, PARTIAL_CONFIG_COMMIT, UNCHOSEN_CONFIG, SINGLE_SURVIVOR)
PROPOSER_PARTITION_US_MAX: Final = 8_000_000
"""Maximum duration of the proposer's partition in the ``competing-values`` scenario."""

RESTART_US: Final = 300_000


@dataclass(frozen=True, slots=True)
class FaultScenario:
    """A planned scenario, which starts at the first opportunity after ``from_us``.

    ``duration_us`` is the duration of the partition, or the downtime of the nodes that restart.
    """

    name: str
    from_us: int
    duration_us: int

    def __str__(self) -> str:
        """Return a human-readable description."""
        return (
            f"scenario {self.name} after {self.from_us / 1e6:.3f} s, for "
            f"{self.duration_us / 1e6:.3f} s"
        )


class ScenarioInjector(FaultHooks):
    """Watches the hosts' effects, and triggers the stages of the planned scenarios."""

    def __init__(
        self, cluster: SimCluster, faults: FaultInjector, scenarios: tuple[FaultScenario, ...]
    ) -> None:
        self._cluster = cluster
        self._faults = faults
        self._pending = list(scenarios)
        self._host_indices = {host.node_id: number for number, host in enumerate(cluster.hosts)}
        self._isolated_proposers: dict[
            EntryIndex, tuple[FaultScenario, SimHost, Callable[[], None]]
        ] = {}
        self._previous_configs: dict[Config, Config] = {}
        """The previous config of each membership change that some node has accepted."""

        self._current_commit: tuple[object, set[int]] = (None, set())
        """The commit that is being multicast, and its sender and receivers so far."""

        self.started: list[str] = []
        """Names of the scenarios that have started."""

        self.permanently_down: frozenset[int] = frozenset()
        """Hosts that must never be restarted."""

    def heal(self) -> None:
        """Cancel all pending scenarios and stages."""
        self._pending.clear()
        self._isolated_proposers.clear()

    def before(self, host: SimHost, effect: effects.Effect) -> bool:
        """Start or advance a scenario before an effect; return False if the host crashed."""
        if isinstance(effect, effects.Persist) and effect.durable.accepted is not None:
            before, after = effect.durable.config, effect.durable.accepted.config
            if before is not None:
                self._previous_configs[after] = before
        if not isinstance(effect, effects.Send) or not (self._pending or self._isolated_proposers):
            return True
        message = effect.message
        if isinstance(message, Accept):
            self._on_accept(host, message)
        elif isinstance(message, Commit):
            if self._finish_competing_values(host, message):
                return host.is_up
            self._on_commit(host, message, effect)
        return host.is_up

    # -- internals -----------------------------------------------------------------------------

    def _start_scenario(self, name: str) -> FaultScenario | None:
        """Mark a pending scenario with this name as started and return it, if one is ready."""
        now_us = self._cluster.agenda.now_us
        for scenario in self._pending:
            if scenario.name == name and scenario.from_us <= now_us:
                self._pending.remove(scenario)
                self.started.append(name)
                return scenario
        return None

    def _on_accept(self, host: SimHost, message: Accept) -> None:
        index, after = message.entry.index, message.entry.config
        before = host.disk.durable.config if host.disk.durable is not None else None
        if before is not None and before != after:
            inside = self._quorum_of_new_config_only(host, before, after)
            scenario = self._start_scenario(UNCHOSEN_CONFIG) if inside else None
            if scenario is not None:
                self._faults.partition(inside, scenario.duration_us, resets_connections=True)
                self._faults.crash_later(inside, RESTART_US)
                return
        scenario = (
            None if index in self._isolated_proposers else self._start_scenario(COMPETING_VALUES)
        )
        if scenario is not None:
            number = self._host_indices[host.node_id]
            end_partition = self._faults.partition(
                (number,), PROPOSER_PARTITION_US_MAX, resets_connections=False
            )
            self._isolated_proposers[index] = (scenario, host, end_partition)

    def _finish_competing_values(self, host: SimHost, message: Commit) -> bool:
        """Finish ``competing-values`` if another node is about to announce the commit."""
        isolated = self._isolated_proposers.get(message.entry.index)
        if isolated is None or isolated[1] is host:
            return False
        scenario, _, end_partition = self._isolated_proposers.pop(message.entry.index)
        self._faults.crash(self._host_indices[host.node_id], scenario.duration_us)
        end_partition()
        return True

    def _start_single_survivor(self, config: Config) -> None:
        """Kill some members permanently, and restart all the others except one."""
        members = tuple(
            number
            for number, host in enumerate(self._cluster.hosts)
            if host.is_up and host.member.id in config
        )
        quorum_size = len(config.members) // 2 + 1
        if len(members) < len(config.members) or quorum_size < 2:
            return
        scenario = self._start_scenario(SINGLE_SURVIVOR)
        if scenario is not None:
            survivors = tuple(self._cluster.rng.sample(members, quorum_size))
            self.permanently_down |= frozenset(members) - frozenset(survivors)
            for number in sorted(self.permanently_down):
                self._faults.crash(number, NEVER_US)
            for number in survivors[1:]:
                self._faults.crash(number, scenario.duration_us)

    def _on_commit(self, host: SimHost, message: Commit, effect: effects.Send) -> None:
        after = message.entry.config
        self._start_single_survivor(after)
        before = self._previous_configs.get(after)
        if before is None or not host.is_up:
            return
        if self._current_commit[0] is not message:
            self._current_commit = (message, {self._host_indices[host.node_id]})
        informed = self._current_commit[1]
        rest = tuple(number for number in self._running_hosts() if number not in informed)
        is_triggered = self._is_quorum(after, informed) and self._is_quorum(before, rest)
        scenario = self._start_scenario(PARTIAL_CONFIG_COMMIT) if is_triggered else None
        if scenario is not None:
            self._faults.partition(rest, scenario.duration_us, resets_connections=True)
            for number in rest:
                self._faults.crash(number, RESTART_US)
        informed.add(self._host_indices[effect.to.node])

    def _running_hosts(self) -> tuple[int, ...]:
        return tuple(n for n, host in enumerate(self._cluster.hosts) if host.is_up)

    def _is_quorum(self, config: Config, numbers: Iterable[int]) -> bool:
        return config.is_quorum(self._cluster.hosts[number].member.id for number in numbers)

    def _quorum_of_new_config_only(
        self, host: SimHost, before: Config, after: Config
    ) -> tuple[int, ...]:
        """Return a smallest group with ``host`` that is a quorum of ``after``, not ``before``."""
        me = self._host_indices[host.node_id]
        others = tuple(number for number in self._running_hosts() if number != me)
        for size in range(len(others) + 1):
            for chosen in combinations(others, size):
                inside = tuple(sorted((me, *chosen)))
                if self._is_quorum(after, inside) and not self._is_quorum(before, inside):
                    return inside
        return ()


class ChainedFaultHooks(FaultHooks):
    """Runs two sets of fault hooks, one after the other."""

    def __init__(self, one: FaultHooks, other: FaultHooks) -> None:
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
