"""One run of the ``fleet`` profile, and its rules.

A job starts, a machine joins, another slows down, and then recovers. Each of these *phases* gets
time to settle, and is then measured. Rules:

1. The mean step takes at most ``STEP_RATIO_MAX`` times as long as the best one, which follows from
   the true speeds and bandwidths. The slowest tenth of the steps does not count, because of spikes.
   The choice between rounds and single-node mode may first lose ``MODE_CHANGE_LOSS_S``.
2. In data-parallel mode, each member receives at most one state per ``COPY_INTERVAL_US``, and two
   more.
3. A newcomer's first round takes it at most twice as long as a step did without it.
"""

from collections import Counter
from itertools import pairwise
from statistics import mean
from typing import Final

from greedw_p2p.ids import Incarnation
from greedw_p2p.limits import MIB
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell
from greedw_p2p.links.scale import code_of_cost, code_of_latency
from greedw_p2p.plan.active_set import ActiveSet, Links
from greedw_p2p.plan.view import Workload
from greedw_p2p.testing.fleet.best_step import MachineTimes, Subset, best_step
from greedw_p2p.testing.fleet.conditions import PROFILE, Fleet, draw_fleet
from greedw_p2p.testing.memoization import memoized_plans
from greedw_p2p.testing.profiles import SECOND
from greedw_p2p.testing.runner import RunOutcome
from greedw_p2p.testing.steady.changes import ChangeLog
from greedw_p2p.testing.steady.cluster import LATENCY, SteadyCluster
from greedw_p2p.testing.steady.run import outcome_of

STEP_RATIO_MAX: Final = 1.15
COPY_INTERVAL_US: Final = 30 * SECOND

MODE_CHANGE_LOSS_S: Final = 70
"""``plan.mode`` needs 30 s of losses as evidence, after as much of earlier gains."""

SETTLING_ROUNDS: Final = 30
MEASURED_ROUNDS: Final = 20

TIMING_WAIT_US: Final = 100 * SECOND
TIMING_WAIT_FACTOR: Final = 50
"""A recovery may stay unnoticed for this time, plus this multiple of the slowed machine's pass."""

ROUND_US_MAX: Final = 100 * SECOND
"""A run has stalled if its rounds take longer than this on average."""


class _StallError(Exception):
    """The job has stopped making progress."""


class FleetRun:
    """Executes a run. ``ratios`` has each phase's step, relative to the best one."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet: Final = fleet
        self.cluster: Final = SteadyCluster(fleet.conditions)
        self.log: Final = ChangeLog(self.cluster)
        self.cluster.fault_hooks = self.log
        self.ratios: dict[str, float] = {}
        self._hosts = list(self.cluster.steady_hosts.values())
        self._links = Links(self._true_links(), (), {})
        self._broken: list[str] = []

    def go(self) -> RunOutcome:
        """Run all phases, and return the outcome with all broken rules as its fault."""
        return outcome_of(self.cluster, PROFILE, self._execute)

    def _execute(self) -> tuple[list[str], bool]:
        try:
            with memoized_plans():
                self._run_phases()
        except _StallError:
            return [*self._broken, "the job has stalled"], True
        return self._broken, False

    def _run_phases(self) -> None:
        fleet = self.fleet
        cluster = self.cluster
        last = len(self._hosts) - 1
        cluster.form_and_probe(last if fleet.has_newcomer else last + 1)
        cluster.submit_script()
        step_s = self._measure("start")
        if fleet.has_newcomer:
            cluster.join(last)
            self._measure("join")
            self._check_first_share(last, step_s)
        cluster.set_slowdown(fleet.loaded, fleet.slowdown)
        self._measure("slowdown")
        timing_s = self._machine(fleet.loaded).busy_s(1)
        cluster.set_slowdown(fleet.loaded, 1)
        recovered_at = cluster.oracle.entries
        # A member without a share notices its recovery only at its next timing.
        cluster.run_until(
            lambda: self._is_measured_since(fleet.loaded, recovered_at),
            within_us=TIMING_WAIT_US + int(TIMING_WAIT_FACTOR * timing_s * SECOND),
            demand=False,
        )
        self._measure("recovery")

    def _measure(self, phase: str) -> float:
        """Let the job settle, check its next rounds, and return their mean duration."""
        self._run_rounds(SETTLING_ROUNDS)
        running = [number for number, host in enumerate(self._hosts) if host.node is not None]
        machines = list(map(self._machine, running))
        best_s, best = best_step(machines, self.fleet.conditions.batch, self._exchange_s)
        loss_s: float = MODE_CHANGE_LOSS_S
        while True:
            needs_other_mode = len(best) == 1 or self.log.rounds - 1 not in self.log.shares
            step_s = self._next_step_s(phase)
            loss_s -= MEASURED_ROUNDS * (step_s - best_s)
            if step_s <= STEP_RATIO_MAX * best_s or not needs_other_mode or loss_s < 0:
                break
        self.ratios[phase] = step_s / best_s
        if step_s > STEP_RATIO_MAX * best_s:
            shares = self.log.shares.get(self.log.rounds - 1, "of single-node mode")
            self._broken.append(
                f"after the {phase}, a step takes {step_s:.2f} s with the shares {shares}, but "
                f"hosts {best} need {best_s:.2f} s"
            )
        return step_s

    def _next_step_s(self, phase: str) -> float:
        first_round = self.log.rounds
        started_us = self.cluster.agenda.now_us
        self.log.state_fetches.clear()
        self._run_rounds(MEASURED_ROUNDS)
        self._check_fetches(phase, self.log.state_fetches, self.cluster.agenda.now_us - started_us)
        ends_us = map(self.cluster.computed_us, range(first_round, self.log.rounds))
        steps_us = sorted(later - earlier for earlier, later in pairwise(ends_us))
        return mean(steps_us[: len(steps_us) * 9 // 10]) / SECOND

    def _is_measured_since(self, number: int, index: int) -> bool:
        host = self._hosts[number]
        ledger = None if host.node is None else host.node.ledger
        return ledger is not None and ledger.measured_at(host.node_id) > index

    def _run_rounds(self, count: int) -> None:
        last = self.log.rounds + count
        if not self.cluster.run_until(
            lambda: self.log.rounds >= last, within_us=count * ROUND_US_MAX, demand=False
        ):
            raise _StallError

    def _check_fetches(self, phase: str, fetches: Counter[str], elapsed_us: int) -> None:
        for name, count in sorted(fetches.items()):
            if count > 2 + elapsed_us // COPY_INTERVAL_US:
                nbytes = count * self.fleet.conditions.state_bytes
                self._broken.append(
                    f"after the {phase}, {name} fetches {count} states with {nbytes:,} bytes in "
                    f"{elapsed_us // SECOND} s"
                )

    def _check_first_share(self, number: int, step_s: float) -> None:
        share = next((one[number] for one in self.log.shares.values() if one[number]), 0)
        if share and (seconds := self._machine(number).busy_s(share)) > 2 * step_s:
            self._broken.append(
                f"the newcomer's first share takes {seconds:.2f} s, but a step took {step_s:.2f} s"
            )

    def _machine(self, number: int) -> MachineTimes:
        device = self._hosts[number].device
        sample_s = device.unit_us / SECOND
        return MachineTimes(sample_s, device.fixed_units * sample_s, device.apply_us / SECOND)

    def _exchange_s(self, subset: Subset) -> float:
        """Return the time of an all-reduce that overlaps with nothing.

        The simulator's few chunks lose about as much time as its overlap gains.
        """
        nodes = tuple(sorted(self._hosts[number].node_id for number in subset))
        workload = Workload(self.fleet.conditions.result_bytes)
        return ActiveSet.of(nodes, self._links, workload).exchange_ns / 1e9

    def _true_links(self) -> tuple[LinkCell, ...]:
        pairs = zip(self._hosts, self.fleet.conditions.mbit, strict=True)
        costs = {host.node_id: code_of_cost(round(MIB * 8_000 / mbit)) for host, mbit in pairs}
        latency = code_of_latency(LATENCY.delay_us_max)
        return tuple(
            LinkCell(node, peer, Incarnation(1), 1, latency, max(cost, costs[peer]), sent_cost)
            for node, cost in sorted(costs.items())
            for peer in sorted(costs)
            for sent_cost in [cost if peer == node else CODE_UNKNOWN]
        )


def run_fleet(seed: int, nodes: int | None) -> RunOutcome:
    """Run one seed. ``nodes`` overrides the number of hosts."""
    return FleetRun(draw_fleet(seed, nodes)).go()
