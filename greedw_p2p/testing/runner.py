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

from greedw_p2p.config import secondary_name
from greedw_p2p.ids import MemberId
from greedw_p2p.limits import TICK_US
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.faults import FaultInjector, PlannedFault
from greedw_p2p.testing.memoization import memoized_plans
from greedw_p2p.testing.oracle import ViolationError
from greedw_p2p.testing.run_plan import RunPlan
from greedw_p2p.testing.scenarios import ChainedFaultHooks, FaultScenario, ScenarioInjector
from greedw_p2p.testing.targeted_faults import TargetedFault, TargetedFaultInjector
from greedw_p2p.testing.tie_breaker_requests import TieBreakerRequests

SECOND: Final = 1_000_000
POLL_INTERVAL_US: Final = 100_000
REQUEST_INTERVAL_US: Final = 2 * SECOND
EPOCHS: Final = 100_000
QUEUED_EPOCHS_MAX: Final = 3
STOP_PERCENT: Final = 15
"""Percentage of the requests that stop a job, in a run that queues jobs."""


@dataclass(frozen=True, slots=True)
class RunOutcome:
    """Outcome of a run. ``fault`` describes the first failure, or is empty if it passed."""

    seed: int
    profile: str
    fault: str
    stalled: bool
    progress_required: bool
    """Whether progress was required after the repair, because enough hosts were running."""

    rounds: int
    entries: int
    recoveries: int
    triggered: tuple[str, ...]
    """Steps at which a targeted fault was injected, and the fault scenarios that started."""

    virtual_us: int
    trace: str
    longest_stall_us: int = 0
    """Longest stall of the job while a quorum could have continued it."""


class Run:
    """Executes one run plan."""

    def __init__(self, planned: RunPlan) -> None:
        self._plan = planned
        profile = planned.profile
        total = planned.hosts + planned.spare_hosts
        cluster = self.cluster = SimCluster(total, planned.seed, profile.network, planned.replay)
        for host, unit_us, rounding in zip(
            cluster.hosts, planned.unit_us, planned.roundings, strict=True
        ):
            host.unit_us, host.program.rounding = unit_us, rounding
            host.snapshot_us = planned.snapshot_us
            host.program.restarts_max = profile.worker_restarts_max
        if profile.solo_enabled:  # inject faults while a slow member loads the job, too
            cluster.hosts[planned.seed % total].load_us += planned.seed % 7 * SECOND
        for number, extra_latency_us in planned.extra_latency_us.items():
            cluster.network.extra_latency_us[cluster.hosts[number].node_id] = extra_latency_us
        for number in planned.secondaries:
            cluster.hosts[number].name = secondary_name(cluster.hosts[number].name, 1)
        for number in planned.without_data:
            cluster.hosts[number].data.is_present = False
        self._faults = FaultInjector(cluster, torn_writes=planned.torn_writes)
        targeted = tuple(item for item in planned.faults if isinstance(item, TargetedFault))
        self._targeted = TargetedFaultInjector(cluster, self._faults, targeted)
        scenarios = tuple(item for item in planned.faults if isinstance(item, FaultScenario))
        self._scenarios = ScenarioInjector(cluster, self._faults, scenarios)
        cluster.fault_hooks = (
            ChainedFaultHooks(self._targeted, self._scenarios) if scenarios else self._targeted
        )
        self._faults.schedule(
            tuple(item for item in planned.faults if isinstance(item, PlannedFault))
        )
        self._next_request_us = 0
        self._tie_breaker = TieBreakerRequests(cluster, planned.replay)
        self._progress_required = True
        round_us = max(planned.unit_us) * planned.batch
        self._stall_monitor = JobStallMonitor(
            cluster, round_us * (1 + profile.recomputed_shares_max), planned.batch
        )

    def go(self) -> RunOutcome:
        """Run the simulation to its end and return the outcome."""
        fault, stalled = "", False
        try:
            self._train()
            stalled = not self._recovers_after_repair()
            if stalled:
                stalled_s = self._plan.profile.stall_us // SECOND
                fault = self._describe_stall(f"stalled for {stalled_s} s")
            elif self._progress_required and not self._replicates_final_state():
                summary = "a member lacks the job's last state"
                if self.cluster.oracle.liveness.queued_jobs():
                    summary = "a queued job does not start"
                stalled, fault = True, self._describe_stall(summary)
        except JobStalledError as stall:
            stalled, fault = True, self._describe_stall(str(stall))
        except ViolationError as violation:
            fault = str(violation)
        except Exception as error:  # noqa: BLE001 - any exception in a node is a finding
            frame = traceback.extract_tb(error.__traceback__)[-1]
            fault = (
                f"{type(error).__name__}: {error} ({frame.name}, line {frame.lineno})\n"
                f"replay: {self._plan.replay}"
            )
        oracle = self.cluster.oracle
        return RunOutcome(
            seed=self._plan.seed,
            profile=self._plan.profile.name,
            fault=fault,
            stalled=stalled,
            progress_required=self._progress_required,
            rounds=oracle.rounds,
            entries=oracle.entries,
            recoveries=oracle.recovery.count,
            triggered=(
                *(targeted_fault.step for targeted_fault in self._targeted.injected),
                *self._scenarios.started,
            ),
            virtual_us=self.cluster.agenda.now_us,
            trace=self.cluster.trace_digest(),
            longest_stall_us=self._stall_monitor.longest_stall_us,
        )

    def _describe_stall(self, summary: str) -> str:
        return f"{summary}\n{self.cluster.describe()}\nreplay: {self._plan.replay}"

    def _train(self) -> None:
        """Form the cluster, start a job and inject the planned faults."""
        cluster, plan = self.cluster, self._plan
        cluster.found()
        for number, at_us in enumerate(plan.join_times_us, start=1):
            cluster.agenda.at(at_us, functools.partial(self._join, number))
        for one, other in plan.bad_link:
            cluster.block(one, other)
        profile = plan.profile
        while (
            cluster.agenda.now_us < profile.horizon_us
            or cluster.oracle.rounds < profile.train_rounds
        ):
            if profile.moves_tie_breaker:
                self._tie_breaker.make_request()
            if profile.queues_jobs or (profile.excludes_members and plan.seed % 3 == 0):
                self._use_queue()
            elif not profile.excludes_members or cluster.agenda.now_us >= SECOND:  # needs members
                self._submit_job_if_idle()
            self._advance()

    def _use_queue(self) -> None:
        """Submit a short job that may wait, or stop a queued job, at a limited rate."""
        cluster, rng, number = self.cluster, self.cluster.rng, self._pick_member()
        if number is None:
            return
        queued = cluster.oracle.liveness.queued_jobs()
        if queued and rng.randrange(100) < STOP_PERCENT:
            cluster.stop_job(number, rng.choice(queued))
        else:
            self._submit(number, rng.randint(1, QUEUED_EPOCHS_MAX), may_queue=True)

    def _advance(self) -> None:
        """Advance virtual time by one poll interval, and check that the job is not stalled."""
        self.cluster.run_for(POLL_INTERVAL_US)
        self._stall_monitor.check()
        self._tie_breaker.check()

    def _join(self, number: int) -> None:
        """Join a host to the cluster as soon as a running host can serve as its contact."""
        cluster = self.cluster
        if cluster.hosts[number].boot is not None:
            return
        if any(host.is_up for host in cluster.hosts):
            cluster.join(number)
        else:
            later_us = cluster.agenda.now_us + POLL_INTERVAL_US
            cluster.agenda.at(later_us, functools.partial(self._join, number))

    def _recovers_after_repair(self) -> bool:
        """Repair all faults, and return whether the cluster makes progress in time."""
        cluster, plan = self.cluster, self._plan
        self._targeted.heal()
        self._scenarios.heal()
        left_down = plan.left_down | self._scenarios.permanently_down
        self._faults.heal(left_down)
        for one, other in plan.bad_link:
            cluster.block(one, other)
        deadline_us = cluster.agenda.now_us + plan.profile.stall_us
        rounds_at_start: int | None = None
        while cluster.agenda.now_us < deadline_us:
            self._advance()
            if any(
                host.stopped is not None and host.stopped.reincarnates for host in cluster.hosts
            ):
                continue  # the host is about to restart as a new incarnation
            self._progress_required = cluster.oracle.liveness.must_make_progress(
                all_are_up=not left_down
            )
            if not self._progress_required:
                return True
            self._submit_job_if_idle()
            admitted = cluster.oracle.liveness.all_are_members() and self._tie_breaker.is_settled()
            settled = admitted and cluster.oracle.liveness.running_job() is not None
            if not settled or not cluster.oracle.liveness.no_worker_hangs():
                continue
            if rounds_at_start is None:
                rounds_at_start = cluster.oracle.rounds
            if cluster.oracle.rounds >= rounds_at_start + plan.profile.rounds:
                return True
        return False

    def _replicates_final_state(self) -> bool:
        """Stop each job that starts; return whether all members get the last state in time."""
        cluster, liveness = self.cluster, self.cluster.oracle.liveness
        deadline_us = cluster.agenda.now_us + self._plan.profile.stall_us
        while cluster.agenda.now_us < deadline_us:
            job = liveness.running_job()
            if job is None and not liveness.queued_jobs() and liveness.all_have_final_state():
                return True
            number = None if job is None else self._pick_member()
            if job is not None and number is not None:
                cluster.stop_job(number, job)
            cluster.run_for(POLL_INTERVAL_US)
        return False

    def _pick_member(self) -> int | None:
        """Pick a running member to send a request to, at most once per ``REQUEST_INTERVAL_US``."""
        cluster = self.cluster
        if cluster.agenda.now_us < self._next_request_us:
            return None
        self._next_request_us = cluster.agenda.now_us + REQUEST_INTERVAL_US
        is_member = cluster.oracle.liveness.is_member
        members = [number for number, host in enumerate(cluster.hosts) if is_member(host)]
        return members[cluster.agenda.now_us // TICK_US % len(members)] if members else None

    def _submit_job_if_idle(self) -> None:
        """If no job is running or queued, submit one on a running member, at a limited rate."""
        liveness = self.cluster.oracle.liveness
        if liveness.running_job() is not None or liveness.queued_jobs():
            return
        number = self._pick_member()
        if number is not None:
            self._submit(number, EPOCHS, may_queue=False)

    def _submit(self, number: int, epochs: int, *, may_queue: bool) -> None:
        plan, rng = self._plan, self.cluster.rng
        fastest = plan.profile.chooses_modes and rng.randrange(2) == 0
        is_auto = fastest and not any(plan.profile.roundings) and rng.randrange(3) > 0
        left_out = self._draw_left_out(number) if plan.profile.excludes_members else []
        unsuitable = [n for n in left_out if n != number and rng.randrange(2)]
        self.cluster.submit(
            number,
            samples=plan.batch * plan.profile.batches,
            epochs=epochs,
            batch=plan.batch,
            style=plan.style,
            micro_batch_size=plan.micro_batch_size,
            alone=plan.profile.solo_enabled,
            may_queue=may_queue,
            fastest=fastest and not is_auto,
            auto_steps=is_auto,
            without=[n for n in left_out if n not in unsuitable],
            unsuitable=unsuitable,
        )

    def _draw_left_out(self, submitter: int) -> list[int]:
        """Return any members but one machine, often the tie-breaker or the submitter."""
        cluster, rng = self.cluster, self.cluster.rng
        config = cluster.oracle.liveness.newest_config()
        numbers = {host.node_id: number for number, host in enumerate(cluster.hosts)}
        choices = [submitter, *(numbers[node] for node in (config.tie_breaker.node, *config.nodes))]
        drawn = rng.sample(choices, k=rng.randint(2, len(choices)))
        return sorted(set(drawn) - {numbers[rng.choice(config.machines).node]})


def run(plan: RunPlan) -> RunOutcome:
    """Execute a run plan.

    Python's cyclic garbage collector is disabled during the run. It would take a third of the time,
    and a run creates few cycles.
    """
    gc_was_enabled = gc.isenabled()
    gc.disable()
    try:
        with memoized_plans():
            return Run(plan).go()
    finally:
        if gc_was_enabled:
            gc.enable()


@dataclass(frozen=True, slots=True)
class MutantResult:
    """Result of testing a mutant.

    ``seeds`` is the number of runs up to the first failure, or None if all ``runs`` passed.
    """

    mutant: str
    seeds: int | None
    fault: str
    runs: tuple[RunOutcome, ...]


STALL_US_MAX: Final = 6_000_000
"""Longest permitted stall, in addition to a round's duration, while a quorum could continue."""


class JobStalledError(Exception):
    """The job stalled although a quorum could have continued it."""


class JobStallMonitor:
    """Detects stalls by monitoring the time between committed entries."""

    def __init__(self, cluster: SimCluster, round_us: int, batch: int = 0) -> None:
        self._cluster = cluster
        self._round_us = round_us
        """Upper bound on the duration of a round of ``batch`` samples, without faults."""

        self._batch = batch
        """A round of local SGD has several batches. 0 applies the bound to every round."""

        self._entries: int = 0
        self._stall_started_us = 0
        self._capable_quorum: frozenset[MemberId] = frozenset()
        self.longest_stall_us = 0
        """The longest stall so far."""

    def check(self) -> None:
        """Check whether the job has made progress, and whether it could have.

        Raises:
            JobStalledError: the job stalled for longer than ``STALL_US_MAX`` without cause.
        """
        cluster = self._cluster
        now_us, entries = cluster.agenda.now_us, cluster.oracle.entries
        capable = (
            frozenset[MemberId]()
            if cluster.network.congestion
            else cluster.oracle.liveness.capable_quorum()
        )
        if entries != self._entries or not capable or not capable >= self._capable_quorum:
            self._entries, self._stall_started_us = entries, now_us
        self._capable_quorum = capable
        batches = self._batch and cluster.oracle.liveness.round_samples() // self._batch
        round_us = self._round_us * max(batches, 1)
        self.longest_stall_us = max(
            self.longest_stall_us, now_us - self._stall_started_us - round_us
        )
        if self.longest_stall_us > STALL_US_MAX:
            seconds = STALL_US_MAX // 1_000_000
            raise JobStalledError(
                f"the job made no progress for {seconds} s although a quorum could continue"
            )
