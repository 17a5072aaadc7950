"""One simulation run: a cluster trains under injected faults, which are then repaired.

The oracle checks safety after every effect. This module checks liveness. While faults are injected,
the job must not stall for long if a quorum could continue it. After the repair, within a time
bound, more rounds must be committed and every running host must be a member in its current
incarnation.
"""

import functools
import gc
import traceback
from dataclasses import dataclass
from typing import Final

from greedw_p2p.ids import MemberId
from greedw_p2p.limits import TICK_US
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.draws import Planned, plan_seed
from greedw_p2p.testing.faults import KINDS, Faults, PlannedFault
from greedw_p2p.testing.mutants.mutant import SEEDS_BUDGET, Mutant
from greedw_p2p.testing.oracle import ViolationError
from greedw_p2p.testing.plots import Both, Plot, Plotted
from greedw_p2p.testing.profiles import profile_named
from greedw_p2p.testing.sharing import shared_plans
from greedw_p2p.testing.steps import Aim, AimedFaults

SECOND: Final = 1_000_000
LOOK_EVERY_US: Final = 100_000
ASK_AGAIN_US: Final = 2 * SECOND
EPOCHS: Final = 100_000


@dataclass(frozen=True, slots=True)
class RunOutcome:
    """Outcome of a run. ``fault`` describes the first failure, or is empty if it passed."""

    seed: int
    profile: str
    fault: str
    stalled: bool
    demanded: bool
    """Whether progress was required after the repair, because enough hosts were running."""

    rounds: int
    entries: int
    recoveries: int
    struck: tuple[str, ...]
    """Steps at which a targeted fault was injected, and the fault scenarios that started."""

    virtual_us: int
    trace: str
    waited_us: int = 0
    """Longest stall of the job while a quorum could have continued it."""


class Run:
    """Executes one run plan."""

    def __init__(self, planned: Planned) -> None:
        self._planned = planned
        profile = planned.profile
        total = planned.hosts + planned.outsiders
        cluster = self.cluster = SimCluster(total, planned.seed, profile.network, planned.replay)
        for host, unit_us in zip(cluster.hosts, planned.unit_us, strict=True):
            host.unit_us = unit_us
            host.allowed_percent = profile.allowed_percent
            host.program.revivals_max = profile.revivals_max
        if profile.trains_alone:  # inject faults while a slow member loads the job, too
            cluster.hosts[planned.seed % total].load_us += planned.seed % 7 * SECOND
        for number, far_us in planned.far_us.items():
            cluster.network.far_us[cluster.hosts[number].node_id] = far_us
        for number in planned.lacking:
            cluster.hosts[number].data.is_here = False
        self._faults = Faults(cluster, tears=planned.tears)
        aims = tuple(item for item in planned.faults if isinstance(item, Aim))
        self._aimed = AimedFaults(cluster, self._faults, aims)
        plots = tuple(item for item in planned.faults if isinstance(item, Plot))
        self._plotted = Plotted(cluster, self._faults, plots)
        cluster.strikes = Both(self._aimed, self._plotted) if plots else self._aimed
        self._faults.plan(tuple(item for item in planned.faults if isinstance(item, PlannedFault)))
        self._asked_us = 0
        self._demanded = True
        round_us = max(planned.unit_us) * planned.batch
        self._waits = Waits(cluster, round_us * (1 + profile.shares_lost))

    def go(self) -> RunOutcome:
        """Run the simulation to its end and return the outcome."""
        fault, stalled = "", False
        try:
            self._train()
            stalled = not self._goes_on()
            if stalled:
                stalled_s = self._planned.profile.stall_us // SECOND
                fault = self._standstill(f"stalled for {stalled_s} s")
            elif self._demanded and not self._ends_whole():
                stalled, fault = True, self._standstill("a member lacks the job's last state")
        except StandstillError as standstill:
            stalled, fault = True, self._standstill(str(standstill))
        except ViolationError as violation:
            fault = str(violation)
        except Exception as error:  # noqa: BLE001 - any exception in a node is a finding
            where = traceback.extract_tb(error.__traceback__)[-1]
            fault = (
                f"{type(error).__name__}: {error} ({where.name}, line {where.lineno})\n"
                f"replay: {self._planned.replay}"
            )
        oracle = self.cluster.oracle
        return RunOutcome(
            seed=self._planned.seed,
            profile=self._planned.profile.name,
            fault=fault,
            stalled=stalled,
            demanded=self._demanded,
            rounds=oracle.rounds,
            entries=oracle.entries,
            recoveries=oracle.successions.count,
            struck=(*(aim.step for aim in self._aimed.struck), *self._plotted.begun),
            virtual_us=self.cluster.agenda.now_us,
            trace=self.cluster.trace_digest(),
            waited_us=self._waits.worst_us,
        )

    def _standstill(self, what: str) -> str:
        return f"{what}\n{self.cluster.describe()}\nreplay: {self._planned.replay}"

    def _train(self) -> None:
        """Form the cluster, start a job and inject the planned faults."""
        cluster, planned = self.cluster, self._planned
        cluster.found()
        for number, at_us in enumerate(planned.joins_us, start=1):
            cluster.agenda.at(at_us, functools.partial(self._join, number))
        for one, other in planned.bad_link:
            cluster.block(one, other)
        profile = planned.profile
        while (
            cluster.agenda.now_us < profile.horizon_us
            or cluster.oracle.rounds < profile.train_rounds
        ):
            self._ask_for_a_job()
            self._let_pass()

    def _let_pass(self) -> None:
        """Advance virtual time by one poll interval, and check that the job is not stalled."""
        self.cluster.run_for(LOOK_EVERY_US)
        self._waits.look()

    def _join(self, number: int) -> None:
        """Join a host to the cluster as soon as a running host can serve as its contact."""
        cluster = self.cluster
        if cluster.hosts[number].boot is not None:
            return
        if any(host.is_up for host in cluster.hosts):
            cluster.join(number)
        else:
            later_us = cluster.agenda.now_us + LOOK_EVERY_US
            cluster.agenda.at(later_us, functools.partial(self._join, number))

    def _goes_on(self) -> bool:
        """Repair all faults, and return whether the cluster makes progress in time."""
        cluster, planned = self.cluster, self._planned
        self._aimed.heal()
        self._plotted.heal()
        left_down = planned.left_down | self._plotted.for_good
        self._faults.heal(left_down)
        for one, other in planned.bad_link:
            cluster.block(one, other)
        deadline_us = cluster.agenda.now_us + planned.profile.stall_us
        started_at: int | None = None
        while cluster.agenda.now_us < deadline_us:
            self._let_pass()
            if any(host.stopped is not None and host.stopped.reborn for host in cluster.hosts):
                continue  # the host is about to restart as a new incarnation
            self._demanded = cluster.oracle.liveness.may_go_on(all_are_up=not left_down)
            if not self._demanded:
                return True
            self._ask_for_a_job()
            admitted = cluster.oracle.liveness.all_are_members()
            settled = admitted and cluster.oracle.liveness.running_job() is not None
            if not settled or not cluster.oracle.liveness.none_hangs():
                continue
            if started_at is None:
                started_at = cluster.oracle.rounds
            if cluster.oracle.rounds >= started_at + planned.profile.rounds:
                return True
        return False

    def _ends_whole(self) -> bool:
        """Stop the job, and return whether all members obtain its final state in time."""
        cluster, liveness = self.cluster, self.cluster.oracle.liveness
        deadline_us = cluster.agenda.now_us + self._planned.profile.stall_us
        while cluster.agenda.now_us < deadline_us:
            job = liveness.running_job()
            if job is None and liveness.all_have_last_state():
                return True
            number = None if job is None else self._whom_to_ask()
            if job is not None and number is not None:
                cluster.stop_job(number, job)
            cluster.run_for(LOOK_EVERY_US)
        return False

    def _whom_to_ask(self) -> int | None:
        """Pick a running member to send a request to, at most once per ``ASK_AGAIN_US``."""
        cluster = self.cluster
        if cluster.agenda.now_us < self._asked_us:
            return None
        self._asked_us = cluster.agenda.now_us + ASK_AGAIN_US
        is_member = cluster.oracle.liveness.is_member
        members = [number for number, host in enumerate(cluster.hosts) if is_member(host)]
        return members[cluster.agenda.now_us // TICK_US % len(members)] if members else None

    def _ask_for_a_job(self) -> None:
        """If no job is running, submit one on a running member, at a limited rate."""
        cluster, planned = self.cluster, self._planned
        if cluster.oracle.liveness.running_job() is not None:
            return
        number = self._whom_to_ask()
        if number is not None:
            samples = planned.batch * planned.profile.batches
            cluster.submit(
                number,
                samples=samples,
                epochs=EPOCHS,
                batch=planned.batch,
                style=planned.style,
                grain=planned.grain,
                alone=planned.profile.trains_alone,
            )


def run(planned: Planned) -> RunOutcome:
    """Execute a run plan.

    Python's cyclic garbage collector is disabled during the run. It would take a third of the time,
    and a run creates few cycles.
    """
    searches = gc.isenabled()
    gc.disable()
    try:
        with shared_plans():
            return Run(planned).go()
    finally:
        if searches:
            gc.enable()


@dataclass(frozen=True, slots=True)
class Kill:
    """Result of testing a mutant.

    ``seeds`` is the number of runs up to the first failure, or None if all ``runs`` passed.
    """

    mutant: str
    seeds: int | None
    fault: str
    runs: tuple[RunOutcome, ...]


def hunt(mutant: Mutant, *, first: int = 0, budget: int = SEEDS_BUDGET) -> Kill:
    """Run seeds from ``first`` with a mutant until a run fails or the budget is used up."""
    kinds, runs = frozenset(KINDS), list[RunOutcome]()
    with mutant.apply():
        for seed in range(first, first + budget):
            profile = profile_named(mutant.profiles[seed % len(mutant.profiles)])
            assert profile is not None, f"{mutant.name} names an unknown profile"
            outcome = run(plan_seed(seed, profile, nodes=None, kinds=kinds))
            runs.append(outcome)
            if outcome.fault:
                fault = outcome.fault.splitlines()[0]
                return Kill(mutant.name, len(runs), fault, tuple(runs))
    return Kill(mutant.name, None, "", tuple(runs))


STANDSTILL_US: Final = 6_000_000
"""Longest permitted stall, in addition to a round's duration, while a quorum could continue."""


class StandstillError(Exception):
    """The job stalled although a quorum could have continued it."""


class Waits:
    """Detects stalls by monitoring the time between committed entries."""

    def __init__(self, cluster: SimCluster, round_us: int) -> None:
        self._cluster = cluster
        self._round_us = round_us
        """Upper bound on the duration of a round without faults."""

        self._entries: int = 0
        self._since_us = 0
        self._able: frozenset[MemberId] = frozenset()
        self.worst_us = 0
        """The longest stall so far."""

    def look(self) -> None:
        """Check whether the job has made progress, and whether it could have.

        Raises:
            StandstillError: the job stalled for longer than ``STANDSTILL_US`` without cause.
        """
        cluster = self._cluster
        now_us, entries = cluster.agenda.now_us, cluster.oracle.entries
        able = frozenset[MemberId]() if cluster.network.slowness else cluster.oracle.liveness.able()
        if entries != self._entries or not able or not able >= self._able:
            self._entries, self._since_us = entries, now_us
        self._able = able
        self.worst_us = max(self.worst_us, now_us - self._since_us - self._round_us)
        if self.worst_us > STANDSTILL_US:
            seconds = STANDSTILL_US // 1_000_000
            raise StandstillError(
                f"the job made no progress for {seconds} s although a quorum could continue"
            )
