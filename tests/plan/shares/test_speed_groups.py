"""Shares on busy machines: timing noise must not be mistaken for a speed difference."""

import random
from collections.abc import Sequence
from dataclasses import dataclass

import pytest

from greedw_p2p.config import Address, Config, Member
from greedw_p2p.ids import Incarnation, NodeId
from greedw_p2p.plan.fold import genesis_view, next_view
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.plan.view import RoundReport, View, ViewDelta, Workload

BATCH = 256
FIXED_UNITS = 12
JITTER = 0.1
"""Measured relative jitter of a 2 ms computation on a free core. Longer ones vary less."""

SLICE_US = 4_000


@dataclass
class Machine:
    """A machine that needs ``unit_us`` per sample.

    Its run-queue wait is ``wait_ratio`` times its compute time.
    """

    unit_us: float
    wait_ratio: float = 0.0


def config_of(machines: Sequence[Machine]) -> Config:
    return Config(
        tuple(
            Member(
                NodeId(f"{n:032x}"), Incarnation(1), f"node-{n}", Address("127.0.0.1", 1_000 + n)
            )
            for n in range(len(machines))
        )
    )


def shares_of(view: View) -> list[int]:
    return [span.units for span in make_plan(view, view.members, BATCH, 0).spans]


class Rounds:
    """Simulated rounds with compute-time jitter and random run-queue waits."""

    def __init__(self, machines: Sequence[Machine], seed: int) -> None:
        self.machines = list(machines)
        self.config = config_of(machines)
        self.view = genesis_view(self.config)
        self._rng = random.Random(seed)  # noqa: S311 - seeded, not secret

    def run(self, count: int) -> list[list[int]]:
        """Run ``count`` rounds and return the shares after each."""
        return [self._next() for _ in range(count)]

    def _next(self) -> list[int]:
        reports: list[RoundReport] = []
        for node, share, machine in zip(
            self.view.members, shares_of(self.view), self.machines, strict=True
        ):
            steady_us = (FIXED_UNITS + share) * machine.unit_us
            jitter = JITTER * min(1, 2_000 / steady_us) ** 0.5
            ran_us = int(steady_us * max(self._rng.gauss(1, jitter), 0.7))
            waited_us = self._waited_us(ran_us * machine.wait_ratio)
            fixed_us = ran_us * FIXED_UNITS // (FIXED_UNITS + share)
            whole_us = ran_us + waited_us
            report = RoundReport(node, share, whole_us, fixed_us, 0, 0, 0, run_queue_us=waited_us)
            reports.append(report)
        self.view = next_view(self.view, self.config, ViewDelta((), tuple(reports)), Workload())
        return shares_of(self.view)

    def _waited_us(self, mean_us: float) -> int:
        """Return the total of a Poisson-distributed number of waits of one time slice each."""
        waited_us, left_us = 0.0, self._rng.expovariate(1) * SLICE_US
        while left_us < mean_us:
            waited_us += self._rng.uniform(0.5, 1.5) * SLICE_US
            left_us += self._rng.expovariate(1) * SLICE_US
        return int(waited_us)


def idle_fraction(machines: Sequence[Machine], shares: Sequence[int]) -> float:
    """Return the mean fraction of a round that machines spend waiting for the slowest."""
    ends = [
        (FIXED_UNITS + share) * machine.unit_us * (1 + machine.wait_ratio)
        for machine, share in zip(machines, shares, strict=True)
    ]
    return 1 - sum(ends) / len(ends) / max(ends)


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 4, 8])
def test_equal_nodes_on_busy_cores_keep_equal_shares_for_minutes(count: int) -> None:
    # 20 rounds per second. Each node computes for 2 ms and waits 0 ms, 4 ms or longer.
    rounds = Rounds([Machine(25, wait_ratio=1.0)] * count, seed=3)
    shown = rounds.run(2_400)[5:]
    unequal = [shares for shares in shown if 10 * max(shares) > 11 * min(shares) + 10]
    assert not unequal


def test_unequal_machines_are_balanced_from_the_second_round_despite_run_queue_waits() -> None:
    machines = [Machine(2_000 / speed, wait_ratio=0.5) for speed in (1, 1, 0.5, 0.25)]
    for shares in Rounds(machines, seed=5).run(60)[1:]:
        assert idle_fraction(machines, shares) <= 0.08


def test_machine_with_background_load_counts_as_slower() -> None:
    # Long rounds reveal the load immediately; short rounds need a few seconds.
    for unit_us, known_after in ((2_000, 3), (25, 150)):
        machines = [Machine(unit_us), Machine(unit_us), Machine(unit_us, wait_ratio=3.0)]
        *_, shares = Rounds(machines, seed=7).run(known_after)
        assert idle_fraction(machines, shares) <= 0.12
        assert shares[2] < shares[0] // 2


def test_machine_regains_its_share_when_background_load_ends() -> None:
    rounds = Rounds([Machine(2_000), Machine(2_000, wait_ratio=3.0)], seed=9)
    assert rounds.run(5)[-1][1] < BATCH // 3
    rounds.machines[1] = rounds.machines[0]
    assert min(rounds.run(12)[-1]) >= BATCH * 9 // 20


def test_speeds_that_differ_by_a_sixth_are_distinguished_after_enough_rounds() -> None:
    machines = [Machine(25), Machine(25), Machine(25 * 7 / 6)]
    *_, shares = Rounds(machines, seed=11).run(100)
    assert idle_fraction(machines, shares) <= 0.04


def test_speeds_stored_by_an_older_release_give_the_same_shares() -> None:
    rounds = Rounds([Machine(2_000), Machine(4_000)], seed=13)
    shares = rounds.run(4)[-1]
    old = [type(s)(s.node, s.unit_ns, s.fixed_ns, 0, 0) for s in rounds.view.speeds]
    fields = {name: getattr(rounds.view, name) for name in View.__struct_fields__}
    rounds.view = View(**fields | {"speeds": tuple(old)})
    assert rounds.run(1) == [shares]
