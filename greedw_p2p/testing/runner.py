"""One run: a cluster forms and trains while faults strike, then all is mended and it must go on.

Safety is the oracle's, after every effect. While faults strike, the job may not stand still for
long where a quorum could go on with it. When they have stopped, within a bound, some more rounds
are committed, and every host that is up is a member again in its present life.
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
    """How a run went. ``fault`` is empty for a clean one, else the first thing that was wrong."""

    seed: int
    profile: str
    fault: str
    stalled: bool
    demanded: bool
    """Whether the cluster had to go on in the end: enough of it was up."""

    rounds: int
    entries: int
    recoveries: int
    struck: tuple[str, ...]
    """Steps at which an aimed fault has struck, and plots that have begun."""

    virtual_us: int
    trace: str
    waited_us: int = 0
    """For how long the job stood still at most, although a quorum could have gone on with it."""


class Run:
    """One planned run."""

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
        """Run it to its end."""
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
        except Exception as error:  # noqa: BLE001 - whatever a node raises is what a run is to find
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
        """Form the cluster, start a job, and let the planned faults strike."""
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
        """Let a moment pass, and see that the job does not wait for nothing."""
        self.cluster.run_for(LOOK_EVERY_US)
        self._waits.look()

    def _join(self, number: int) -> None:
        """Let a host join, as soon as there is one that could tell it an address."""
        cluster = self.cluster
        if cluster.hosts[number].boot is not None:
            return
        if any(host.is_up for host in cluster.hosts):
            cluster.join(number)
        else:
            later_us = cluster.agenda.now_us + LOOK_EVERY_US
            cluster.agenda.at(later_us, functools.partial(self._join, number))

    def _goes_on(self) -> bool:
        """Mend everything, and tell whether the cluster goes on in time."""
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
                continue  # it is down for a moment only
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
        """Stop the job, and tell whether all members have its last state in time."""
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
        """Return some member that is up, now and then."""
        cluster = self.cluster
        if cluster.agenda.now_us < self._asked_us:
            return None
        self._asked_us = cluster.agenda.now_us + ASK_AGAIN_US
        is_member = cluster.oracle.liveness.is_member
        members = [number for number, host in enumerate(cluster.hosts) if is_member(host)]
        return members[cluster.agenda.now_us // TICK_US % len(members)] if members else None

    def _ask_for_a_job(self) -> None:
        """Submit a job where none runs, at some host that is up, now and then."""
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
    """Run a planned run.

    Python's search for cycles is off meanwhile: it takes a third of the time, and the few cycles of
    a run can wait for its end.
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
    """How a mutant fared: ``seeds`` runs until one was not clean, None if all ``runs`` were."""

    mutant: str
    seeds: int | None
    fault: str
    runs: tuple[RunOutcome, ...]


def hunt(mutant: Mutant, *, first: int = 0, budget: int = SEEDS_BUDGET) -> Kill:
    """Run with a mutant from a seed on until a run is not clean, or the budget is used up."""
    kinds, runs = frozenset(KINDS), list[RunOutcome]()
    with mutant.apply():
        for seed in range(first, first + budget):
            profile = profile_named(mutant.profiles[seed % len(mutant.profiles)])
            assert profile is not None, f"{mutant.name} asks for a profile that is not there"
            outcome = run(plan_seed(seed, profile, nodes=None, kinds=kinds))
            runs.append(outcome)
            if outcome.fault:
                fault = outcome.fault.splitlines()[0]
                return Kill(mutant.name, len(runs), fault, tuple(runs))
    return Kill(mutant.name, None, "", tuple(runs))


STANDSTILL_US: Final = 6_000_000
"""How long a job may wait, beside the time for a round, while a quorum could go on with it."""


class StandstillError(Exception):
    """A job waits for nothing."""


class Waits:
    """Watches the time between entries."""

    def __init__(self, cluster: SimCluster, round_us: int) -> None:
        self._cluster = cluster
        self._round_us = round_us
        """What a round takes at most, when nothing is wrong."""

        self._entries: int = 0
        self._since_us = 0
        self._able: frozenset[MemberId] = frozenset()
        self.worst_us = 0
        """The longest wait so far."""

    def look(self) -> None:
        """See whether the job has gone on, and whether it could.

        Raises:
            StandstillError: it could for long, and has not.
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
                f"the job stood still for {seconds} s though a quorum could go on"
            )
