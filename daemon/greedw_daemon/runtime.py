"""The runtime of one node incarnation: the I/O components around its state machine.

The components post events to the state machine and perform the effects that it returns.
"""

import asyncio
import math
import random
from collections.abc import Callable, Collection, Container, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import asdict, replace

from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.checkpoints.writer import CheckpointWriter
from greedw_daemon.cluster.boot import read_boot
from greedw_daemon.cluster.known_nodes import KnownNodes
from greedw_daemon.cluster.state_dir import CONSENSUS_STATE, ClusterRecord, StateDir, machine_nodes
from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.control.removals import Removals
from greedw_daemon.control.status import DaemonStatus
from greedw_daemon.data_plane.plane import DataPlane
from greedw_daemon.data_plane.sampler import TrafficSampler
from greedw_daemon.datasets.resolver import DataSetResolver
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.history.job_history import JobHistoryStore
from greedw_daemon.history.job_timer import JobTimer
from greedw_daemon.history.metrics_log import MetricsLog
from greedw_daemon.history.totals import RoundTotals
from greedw_daemon.jobs.excluded_nodes import resolve_excluded_nodes
from greedw_daemon.jobs.job_table import JobTable
from greedw_daemon.jobs.last_checkpoint import LastCheckpoint
from greedw_daemon.jobs.pending.driver import PendingJobs
from greedw_daemon.jobs.pending.services import PendingServices
from greedw_daemon.jobs.programs import ProgramDistributor
from greedw_daemon.jobs.provisional_results import ProvisionalResults
from greedw_daemon.jobs.snapshots import find_checkpoint
from greedw_daemon.jobs.submissions import JobSubmitter
from greedw_daemon.network.authenticator import TlsAuthenticator
from greedw_daemon.network.content import Content, ContentPart
from greedw_daemon.network.exchange import PeerExchange
from greedw_daemon.network.exclusions import Evictor
from greedw_daemon.network.identity_alarm import IdentityAlarm
from greedw_daemon.network.mesh import Mesh
from greedw_daemon.node_driver import NodeDriver
from greedw_daemon.pending_requests import Requests
from greedw_daemon.programs.environments.interpreters import upgrade_obstacle
from greedw_daemon.programs.files import ProgramFiles
from greedw_daemon.programs.secondary_files import SecondaryProgramFiles
from greedw_daemon.ranks.hosting.service import RankService
from greedw_daemon.runs.registry import RunRegistry
from greedw_daemon.runs.script_results import ScriptResults
from greedw_daemon.store.file_store import FileStore
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.failures import run_isolated
from greedw_daemon.system.log_setup import get_logger, is_debug_enabled
from greedw_daemon.system.throttle import CpuThrottle
from greedw_daemon.upgrading.command import ClusterUpgrade
from greedw_daemon.upgrading.upgrader import Upgrader
from greedw_daemon.whole_runs.service import WholeRunService
from greedw_daemon.whole_runs.shared_status import merged_statuses
from greedw_daemon.worker.messages import DeviceLost
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.cluster.device_access.owner import DeviceOwner
from greedw_p2p.cluster.log.audit_report import AuditReport
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.membership.heartbeat import LiveProgress
from greedw_p2p.cluster.node import effects as fx
from greedw_p2p.cluster.node import events
from greedw_p2p.cluster.node.core import Node
from greedw_p2p.cluster.node.stats.measurements import RoundMeasurement
from greedw_p2p.cluster.node.status import Activity, MemberStatus
from greedw_p2p.cluster.ranks.effects import ClusterFacts
from greedw_p2p.cluster.whole_runs.records import WholeRunMessage
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.config import Address, Member, secondary_prefix
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.errors import StateDirError
from greedw_p2p.ids import (
    ContentDigest,
    EntryIndex,
    JobId,
    LineageId,
    MemberId,
    NodeId,
    StateDigest,
    short,
)
from greedw_p2p.limits import STRIPES_MAX
from greedw_p2p.plan.explain.snapshot import ClusterSnapshot
from greedw_p2p.wire.messages import (
    ContentMessage,
    ControlMessage,
    GetBytes,
    JobExpected,
    ProbeTiming,
    RankMessage,
    RunMessage,
    SoloLosses,
    StatesReleased,
    StealingMessage,
)
from greedw_p2p.wire.pending_messages import JobPending, PendingJobLoaded

ROUND_TRIPS_EVERY_TICKS: Final = 8
"""Ticks between reads of the kernel's round-trip times, which are minima and rarely change."""

log = get_logger()


def _cleaned_store(directory: StateDir) -> CheckpointStore:
    store = CheckpointStore(directory.path)
    store.clean()
    return store


class NodeRuntime:
    """One incarnation of this node in one cluster."""

    def __init__(
        self,
        directory: StateDir,
        record: ClusterRecord,
        address: Address,
        *,
        feed: EventFeed,
        authenticator: TlsAuthenticator,
        process: bytes,
        checkpoint: Checkpoint | None,
        follows_upgrade: bool,
        history: JobHistoryStore,
        checkpoints_kept: int,
        throttle: CpuThrottle,
        worker_threads: int,
        worker_resources: WorkerResources,
        device_losses: dict[JobId, list[DeviceLost]],
        allows_programs: Callable[[], bool],
        installs_packages: Callable[[], bool],
        data_limits: Callable[[], DataLimits],
        previous: "NodeRuntime | None",
    ) -> None:
        """Start a new incarnation, whose number is on disk when this returns.

        ``process`` is a random id that all incarnations in this process share. ``checkpoint`` is
        the latest checkpoint to resume from. ``history`` holds the jobs of all incarnations, and
        ``device_losses`` the rounds in which their workers lost the device. ``allows_programs``
        returns whether programs submitted by other members may run on this node,
        ``installs_packages`` whether their packages may be installed, and ``data_limits``
        returns the configured limits for their data. ``previous`` is the preceding incarnation.
        """
        self._directory, self._feed = directory, feed
        self._alarm = IdentityAlarm(feed)
        self._history, self.data_limits = history, data_limits
        self.allows_programs, self.installs_packages = allows_programs, installs_packages
        self.checkpoints_kept = checkpoints_kept
        """Number of checkpoints kept on disk per job; may be changed at any time."""
        self.throttle = throttle
        self.worker_threads, self.worker_resources = worker_threads, worker_resources
        self.device_losses = device_losses
        self.store = FileStore(
            directory.path,
            directory.identity.name,
            data_limits,
            fetch=self.fetch,
            send=self._send_content,
            peers=self._peer_nodes,
        )
        self._totals = RoundTotals()
        self.record = record
        identity = directory.identity
        self.member = Member(identity.node, directory.next_incarnation(), identity.name, address)
        self.me: MemberId = self.member.id
        self.ended: asyncio.Future[fx.Stopped] = asyncio.get_running_loop().create_future()
        self.boot = read_boot(
            directory, record, self.member, checkpoint, follows_upgrade=follows_upgrade
        )
        self._node = Node(
            self.member,
            self.boot,
            rng=random.Random(),  # noqa: S311 - timer jitter and gossip, not security
            now_us=monotonic_us(),
        )
        self.mesh = Mesh(
            self.member, record.cluster, self, process=process, greet=authenticator.greet
        )
        stored_durable = self.boot.durable if (directory.path / CONSENSUS_STATE).exists() else None
        self._driver = NodeDriver(
            self._node, directory, self.mesh, self._perform, self.end, durable=stored_durable
        )
        self.post = self._driver.post
        self.data_plane = DataPlane(
            me=self.me,
            dial=self.mesh.dial_bulk,
            name_of=self._name_of,
            on_finished=self._attempt_finished,
            on_aborted=self._attempt_aborted,
        )
        exclusions, lost = authenticator.exclusions, self._drop_bulk_connections
        self._evictor = Evictor(exclusions, self.mesh, self._send_content, lost, self._alarm)
        self._sampler = TrafficSampler(self.data_plane.flows, self.post)
        self.recorder = self.data_plane.recorder
        upgrader = self._create_upgrader()
        self.exchange = PeerExchange(
            self.recorder,
            self._send_content,
            self._find_content,
            member_of=self.mesh.member_of,
            name_of=self._name_of,
            evictor=self._evictor,
            dial=self.mesh.dial_bulk,
            upgrader=upgrader,
        )
        self.upgrade = ClusterUpgrade(
            self._node, self.member, upgrader, peers=self.mesh.members, name_of=self._name_of
        )
        self._names: dict[NodeId, str] = {m.node: m.name for m in record.contacts}
        self.data_sets = DataSetResolver(self.store, self.fetch, self.post, is_busy=self._is_busy)
        self.programs = ProgramDistributor(self.store, self._program_files(), self.data_sets)
        self._open_results()
        results = self.script_results
        self.provisional_results = ProvisionalResults(
            self._node, self._checkpoints, history, self._metrics_log, feed, results, self.post
        )
        self._last_checkpoint = LastCheckpoint(self._node, self.provisional_results)
        self._jobs = self._create_job_table()
        requests = self._requests = Requests(self.post, lambda: self.transfer_allowance_s)
        self.removals = Removals(self._node, self._evictor, requests, self._alarm, self.ended)
        self.submissions = JobSubmitter(
            self._node,
            self._jobs,
            self._requests,
            self._checkpoints,
            self._checkpoint_writer,
            feed,
            history,
            self.provisional_results,
            last_checkpoint=self._last_checkpoint,
            runs=self.runs,
            results=results,
            status=self.status,
        )
        self._closing: asyncio.Task[None] | None = None
        self._last_tick_us = monotonic_us()
        self._ticks = self._progress = 0
        self._active_peers: tuple[NodeId, ...] = ()
        self._fetched, self._has_traffic = 0, False
        self._has_served = False
        self._open_runs(exclusions)
        self._take_over(previous)

    def _open_runs(self, evicted: Iterable[NodeId]) -> None:
        parts = self._jobs, self.submissions, self._history, self.mesh.members, self._send_content
        services = PendingServices(self.member, self._node, self, *parts)
        self.pending = PendingJobs(services)
        self.device = DeviceOwner(self._device_jobs, self._device_runs, self._node.spare_job)
        self.whole_runs = WholeRunService(self, self._send_content, evicted)

    def _take_over(self, previous: "NodeRuntime | None") -> None:
        """Continue with the ranks and the credentials of the preceding incarnation."""
        self.ranks: RankService = RankService(self) if previous is None else previous.ranks
        self.programs.credentials.programs_in_use = self._programs_in_use
        if previous is not None:
            self.programs.credentials.take_over(previous.programs.credentials)
            self.ranks.move_to(self)

    def _programs_in_use(self) -> list[ContentDigest] | None:
        of_jobs = self.submissions.programs_in_use()
        of_runs = self.ranks.programs() + self.pending.programs() + self.whole_runs.programs()
        return None if of_jobs is None else of_jobs + of_runs

    @property
    def _primary(self) -> Member:
        """This machine's primary node, which may be this node."""
        return self.record.contacts[0] if self.member.is_secondary else self.member

    def _program_files(self) -> ProgramFiles:
        files = SecondaryProgramFiles if self.member.is_secondary else ProgramFiles
        return files(self.state_dir, self._primary.name, self.allows_programs)

    def _open_results(self) -> None:
        """Create the components that store the results of jobs and runs."""
        self._checkpoints = _cleaned_store(self._directory)
        results = ScriptResults(self.store, self._checkpoints, self._history, self.post)
        self.script_results = results
        self._metrics_log = MetricsLog(self.state_dir, on_rounds=results.record_rounds)
        self._checkpoint_writer = CheckpointWriter(results.write_checkpoint, self.post)
        self.runs = RunRegistry(
            self.member,
            self._node,
            self.store,
            self._history,
            peers=self.mesh.members,
            send=self._send_content,
            on_change=results.on_run_changed,
            stop_job=self._stop_job,
        )

    async def _stop_job(self, job: str, cause: str) -> None:
        await self.submissions.stop(job, cause)

    def _create_job_table(self) -> JobTable:
        jobs = JobTable(self)
        jobs.queue.keep(self.boot.durable.queue)
        jobs.baselines.update(self._checkpoints.baselines())
        self._history.timer = JobTimer(self._name_of, jobs.start_of)
        return jobs

    # -- daemon interface ------------------------------------------------------------------------

    def tick(self, lag_us: int) -> None:
        """Run one heartbeat interval's upkeep; the node gets its tick even if a step fails."""
        now_us = monotonic_us()
        elapsed_us, self._last_tick_us = now_us - self._last_tick_us, now_us
        run_isolated("maintaining connections", lambda: self.data_plane.tick(now_us))
        run_isolated("supervising workers", lambda: self._jobs.tick(elapsed_us))
        run_isolated("running ranks", self.ranks.tick)
        run_isolated("sharing runs", self.runs.tick)
        run_isolated("advancing pending jobs", self.pending.tick)
        run_isolated("reserving disk space", self._reserve_disk_space)
        run_isolated("timing a hold", lambda: self._time_hold(elapsed_us))
        self._ticks += 1
        if self._ticks % ROUND_TRIPS_EVERY_TICKS == 0:
            run_isolated("reading round-trip times", self._post_round_trips)
        self._active_peers = ()
        run_isolated("counting received traffic", self._update_progress)
        host = self.throttle.percent, self._live_progress(), self.ranks.runs, self.ranks.has_ranks
        tick = events.Ticked(lag_us, self._progress, self._active_peers, *host, self._has_traffic)
        run = self.device.preempting_run
        self.post(replace(tick, pending_jobs=self.pending.jobs, whole_run=run))

    def take_activity(self) -> bool:
        """Return whether the device is in use, or a peer has fetched files since the last call.

        A run's results are fetched after it has left the device.
        """
        has_served, self._has_served = self._has_served, False
        return has_served or self.device.is_in_use

    def _time_hold(self, elapsed_us: int) -> None:
        if (timer := self._history.timer) is not None and self._node.is_held:
            timer.on_hold(elapsed_us)

    def _reserve_disk_space(self) -> None:
        job = None if self._node.ledger is None else self._node.ledger.job
        saving = {one.entry.job.spec.id for one in self._checkpoint_writer.pending if one.entry.job}
        if job is not None and self._node.save_status(job.spec.id).pending:
            saving.add(job.spec.id)
        job = None if self._node.ledger is None else self._node.ledger.running_job
        is_excluded = job is not None and job.excludes(self.me.node)
        self.script_results.update(None if is_excluded else job, saving=saving)

    def _live_progress(self) -> LiveProgress | None:
        """Return this node's progress in the running job, if it is the solo trainer."""
        ledger = self._node.ledger
        job = None if ledger is None else ledger.running_job
        if job is None or (progress := self._jobs.solo_progress_of(job.spec.id)) is None:
            return None
        rounds_done, loss = progress
        return LiveProgress(job.spec.id, rounds_done, loss if math.isfinite(loss) else None)

    def _update_progress(self) -> None:
        """Update the progress counter and the peers that sent data since the last tick."""
        bulk = [peer for plane in self._planes() for peer in plane.take_active_peers()]
        fetched_before, self._fetched = self._fetched, self.exchange.client.progress
        self._has_traffic = bool(bulk) or self._fetched != fetched_before
        self._active_peers = tuple(sorted({*self.mesh.take_active_peers(), *bulk}))
        counters = self.data_plane.progress, self._jobs.progress, self._fetched
        self._progress = sum(counters)

    def _post_round_trips(self) -> None:
        """Post the kernel's minimum round-trip time to each peer."""
        nodes = [member.node for member in self.mesh.members()]
        infos = [(node, self.mesh.tcp_info(node)) for node in nodes]
        round_trips_us = tuple(
            (node, info.min_rtt_us) for node, info in infos if info and info.min_rtt_us
        )
        self.exchange.link_checker.tick(self.mesh.members())
        self.post(events.RoundTripsSeen(round_trips_us, self.exchange.link_checker.dials_only))

    @property
    def lineage(self) -> LineageId:
        """The lineage that this node puts in its messages."""
        return self._node.lineage

    def contacts(self) -> tuple[Member, ...]:
        """Return the nodes that a joining node should dial: this one and its connected peers."""
        return (self.member, *self.mesh.members())

    def status(self) -> DaemonStatus:
        """Return the node's status, with this incarnation's jobs, runs and statistics."""
        node = self._node.status(monotonic_us())
        listed = {job.id for job in node.jobs}
        preparing = [
            replace(job, activities=self._node.activities_of(job.id) or (Activity.LOADING.value,))
            for job in self._jobs.preparing_entries(listed, self._node.describe_loading)
        ]
        jobs = [*self._history.status_entries(listed), *node.jobs, *preparing]
        jobs.sort(key=lambda job: job.state.is_in_progress)
        jobs = [
            replace(
                self._last_checkpoint.with_save_status(job),
                data_description=self._history.data_description(job.id),
                baseline=self._jobs.baseline_of(job.id),
                timing=self._history.timing_of(job),
                ended=self._history.end_of(job.id) if job.state.has_ended else None,
            )
            for job in self.provisional_results.overlay_status(jobs, node.name)
        ]
        scripts = self.runs.statuses(jobs)
        runs = merged_statuses(scripts, self.whole_runs.statuses(), self.runs.submitters())
        return DaemonStatus(
            **asdict(replace(node, jobs=tuple(jobs), identity_conflict=self._alarm.text)),
            phase=self.data_plane.phase(),
            totals=self._totals.snapshot(),
            state_bytes=self._node.state_bytes,
            runs=tuple(sorted(runs, key=lambda run: run.started)),
            gpus=self.whole_runs.gpus(),
        )

    def members(self) -> tuple[MemberStatus, ...]:
        """Return that part of the status, at a cost that does not depend on the runs."""
        return self._node.status(monotonic_us()).members

    def active_jobs(self) -> dict[str, str] | None:
        """Return the state of each job or run in progress; None until the node knows the log."""
        if (ledger := self._node.ledger) is None:
            return None
        active: dict[str, str] = {}
        for job in self.status().jobs:
            if job.saving or job.handing_over:
                active[job.id] = "being saved"
            elif not job.state.has_ended:
                active[job.id] = job.state
        for logged in (ledger.running_job, *ledger.waiting_jobs):
            if logged is not None and logged.spec.continued_run is not None:
                active[logged.spec.continued_run] = f"continued by {logged.spec.id}"
        return active

    def cluster_snapshot(self) -> ClusterSnapshot:
        """Return a snapshot of the network and the plan for analysis.

        Raises:
            DaemonError: the node is not a member, so it has no plan.
        """
        return self._node.survey(monotonic_us())

    def measurements(self, job: str, after: int) -> Sequence[RoundMeasurement]:
        """Return the timings of a job's rounds with numbers above ``after``."""
        return self._node.measurements(JobId(job), after)

    async def audit(self, job: str, *, is_partial: bool = False) -> AuditReport:
        """Return a job's audit report. One that ``is_partial`` omits provisional rounds.

        Raises:
            DaemonError: the job is unknown to this node, or its result is still provisional.
        """
        if not is_partial:
            await self.provisional_results.require_committed(JobId(job))
        return self._history.audit(job, self._node.records(), self._name_of)

    async def leave(self, stuck_s: float, timeout_s: float, on_wait: Callable[[], None]) -> None:
        """Leave the cluster before the process exits, giving up after a timeout.

        Args:
            stuck_s: time limit for waiting on anything other than the current round.
            timeout_s: total time limit. The time to transfer a large state is added.
            on_wait: called about once a second.
        """
        self.post(events.Leave(None))
        until_us = monotonic_us() + int((timeout_s + self.transfer_allowance_s) * 1e6)
        while not self.ended.done() and monotonic_us() < until_us:
            await asyncio.wait((self.ended,), timeout=1)
            if self._node.leave_stuck_us(monotonic_us()) > stuck_s * 1e6:
                return
            on_wait()

    def _create_upgrader(self) -> Upgrader:
        return Upgrader(
            self._send_content,
            self._restart_after,
            kinds=self._running_job_kinds,
            obstacle=lambda build: upgrade_obstacle(self._jobs.other_interpreters(), build),
        )

    def _running_job_kinds(self) -> tuple[str, ...]:
        ledger = self._node.ledger
        job = None if ledger is None else ledger.running_job
        # Only built-in job kinds can be tested on greedw's bundled data.
        return () if job is None or job.spec.kind == PROGRAM else (job.spec.kind,)

    def follow_upgrade(self) -> None:
        """Switch to the newer greedw version that the peers run, if it is installed locally."""
        if self._node.versions.needs_upgrade:
            self.exchange.upgrader.follow()

    def _restart_after(self, index: EntryIndex) -> None:
        self.post(events.Restart(index))

    async def recover(self, *, is_confirmed: bool) -> str:
        """Force recovery from a permanently lost quorum, or describe the consequences.

        Raises:
            DaemonError: the quorum is not lost, forcing is unnecessary, or the reachable nodes
                disagree.
        """
        reply = await self._requests.make(lambda number: events.Recover(number, is_confirmed))
        return reply.text

    async def close(self) -> None:
        """Stop this incarnation's jobs, connections and tasks."""
        if self._closing is None:
            self._closing = asyncio.ensure_future(self._close())
        # Shutdown must continue even if the first caller is canceled.
        await asyncio.shield(self._closing)

    async def _close(self) -> None:
        self._driver.halt()
        self._requests.fail_all("the daemon is stopping")
        await self._driver.close()
        self._sampler.close()
        await self.whole_runs.close()
        await self.pending.close()
        await self.provisional_results.close()
        await self._jobs.finish_snapshots()
        await self._checkpoint_writer.close()
        await self._metrics_log.flush()
        await self.runs.close()
        await self.script_results.flush()
        await self.exchange.link_checker.close()
        await self.exchange.upgrader.close()
        await self.exchange.server.close()
        await self._jobs.close()
        await self.data_sets.close()
        await self.store.close()
        await self.data_plane.close()
        await self.mesh.close()
        if not self.ended.done():
            self.ended.set_result(fx.Stopped("stopped"))

    @property
    def transfer_allowance_s(self) -> float:
        """See ``Node.transfer_allowance_s``."""
        return self._node.transfer_allowance_s

    @property
    def backlog(self) -> int:
        """The number of events queued for the node."""
        return self._driver.backlog

    def rewrite_consensus_state(self) -> bool:
        """Write the durable consensus state again; see ``NodeDriver.rewrite_durable_state``."""
        return self._driver.rewrite_durable_state()

    # -- effects ----------------------------------------------------------------------------------

    def _perform(self, effect: fx.Effect) -> None:
        match effect:
            case fx.Send(to, message):
                self.mesh.send(to, self._node.lineage, message)
            case fx.Dial(node, address):
                self.mesh.dial(node, address)
            case fx.GiveUpOn():
                self._give_up_on(effect)
            case fx.Persist():
                raise AssertionError("NodeDriver performs Persist effects")
            case fx.LoadJob():
                self._jobs.load(effect)
            case fx.StoreJob():
                self._jobs.store(effect)
            case fx.KeepJobs(jobs):
                self._jobs.queue.keep(jobs)
            case fx.FetchData():
                self.data_sets.handle_fetch_request(effect)
            case fx.UnloadJob(job):
                self._jobs.unload(job)
            case fx.EndSegment() | fx.TimeWorker():
                self._jobs.ask_worker(effect)
            case fx.BeginAttempt():
                if effect.kind is EntryKind.ROUND:
                    self._sampler.start()
                self._jobs.begin_attempt(effect)
            case fx.CancelAttempt(index, ballot):
                self._sampler.finish()
                self.data_plane.cancel(index, ballot)
            case fx.FetchResult():
                self._jobs.fetch_result(effect)
            case fx.ApplyResult():
                self._jobs.apply(effect)
            case fx.CommitResult(entry_id):
                self._jobs.commit_result(entry_id)
            case fx.Reply():
                self._requests.on_reply(effect)
            case fx.Note(severity, event, fields):
                self._feed.record(severity, event, **fields)
            case fx.WriteCheckpoint():
                self._write_checkpoint(effect)
            case fx.KeepState(state):
                self._jobs.cache_state(state)
            case fx.InstallState():
                self._jobs.install(effect)
            case fx.Committed():
                self._committed(effect)
            case fx.Stopped():
                # A node that left still sends its final messages. A failed node must send nothing
                # more, and an incarnation that is being replaced must not vote again.
                if effect.failed or effect.reincarnates:
                    self._driver.halt()
                self.end(effect)

    def _give_up_on(self, effect: fx.GiveUpOn) -> None:
        self.exchange.client.peer_lost(effect.peer, effect.reason)
        self._drop_bulk_connections(effect.peer.node, effect.reason)
        if effect.hang_up:
            self.mesh.disconnect(effect.peer, effect.reason)

    def _drop_bulk_connections(self, node: NodeId, reason: str) -> None:
        for plane in self._planes():
            plane.peer_lost(node, reason)

    def _planes(self) -> list[DataPlane]:
        return [self.data_plane, *self.ranks.planes]

    def _committed(self, effect: fx.Committed) -> None:
        """Update the job history and metrics; a failure in either does not stop the node."""
        entry = effect.entry
        history, records = self._history, self._node.records
        if entry.job is not None:
            self._jobs.set_running(entry.job.spec.id)
        if entry.kind is EntryKind.CONFIG:
            self._reserve_disk_space()
            with suppress(StateDirError):  # a full disk is reported elsewhere
                KnownNodes(self._directory).add(entry.config.members)
        if (timer := history.timer) is not None and (ledger := self._node.ledger) is not None:
            run_isolated(
                "timing a job", lambda: timer.on_commit(entry, ledger.view, monotonic_us())
            )
        if entry.dropped is not None:
            run_isolated("recording a dropped job", lambda: history.update(records()))
        run_isolated("recording the end of a job", lambda: history.on_commit(effect.job, records))
        run_isolated("storing a step's values", lambda: self.script_results.on_commit(entry))
        run_isolated("writing metrics", lambda: self._metrics_log.on_commit(entry))
        run_isolated("counting rounds", lambda: self._totals.on_commit(entry, self.me.node))
        if is_debug_enabled():
            log.debug("entry committed", entry=effect.index, kind=effect.kind.value)

    def _write_checkpoint(self, effect: fx.WriteCheckpoint) -> None:
        """Request a snapshot of the committed state, and queue it for writing."""
        checkpoint = effect.checkpoint
        self._history.update(self._node.records())
        self.provisional_results.on_checkpoint_requested(checkpoint)
        if checkpoint.state:
            saving = self._jobs.snapshot_of(checkpoint.state)
            self._checkpoint_writer.write_when_saved(checkpoint, saving, self.checkpoints_kept)
        else:
            self._checkpoint_writer.write(checkpoint, None, self.checkpoints_kept)

    def end(self, stopped: fx.Stopped) -> None:
        """Notify the daemon that this incarnation has ended."""
        if stopped.reincarnates:
            self._requests.fail_all("this node is restarting as a new incarnation; try again")
        if not self.ended.done():
            self.ended.set_result(stopped)

    # -- mesh callbacks ---------------------------------------------------------------------------

    def peer_connected(self, member: Member) -> None:
        """Record the peer's name, and notify the evictor and the node."""
        self._names[member.node] = member.name
        self._evictor.peer_connected(member.id)
        self.script_results.repeat_releases(lambda message: self._send_content(member.id, message))
        self.post(events.PeerConnected(member))
        self.runs.request_history(member.id)
        self.whole_runs.peer_connected(member.node)

    def peer_disconnected(self, peer: MemberId, reason: str) -> None:
        """Abort fetches from the peer and notify the node."""
        self.exchange.client.peer_lost(peer, reason)
        self.post(events.PeerDisconnected(peer, reason))

    def dial_failed(self, node: NodeId, reason: str, *, is_port_closed: bool) -> None:
        """Log a failed connection attempt and notify the node."""
        log.debug("dial failed", peer=self._name_of(node), reason=reason)
        self.post(events.DialFailed(node, reason))
        if is_port_closed and self._node.accepts_connections(node):
            self.ranks.port_closed(node)

    def version_differs(self, node: NodeId, version: int, name: str = "") -> None:
        """Notify the node of a version mismatch, which also shows that the peer is running."""
        self.post(events.VersionDiffers(node, version, name))

    def identity_conflict(
        self, peer: str, reason: str, *, is_mine: bool, is_evicted: bool = False
    ) -> None:
        """Report a duplicate node identity; ``is_mine`` is true if this node's is duplicated."""
        self._alarm.report_conflict(peer, reason, is_mine=is_mine, is_evicted=is_evicted)

    def message_received(
        self, sender: MemberId, lineage: LineageId, message: ControlMessage
    ) -> None:
        """Post a control message. For a probe reply, post the kernel's delivery rate first."""
        if isinstance(message, ProbeTiming):
            info = self.mesh.tcp_info(sender.node)
            if info is not None:
                self.post(events.DeliveryRateSeen(sender.node, info.delivery_rate))
        self.post(events.MessageReceived(sender, lineage, message))

    def content_received(self, sender: MemberId, message: ContentMessage, body: bytes) -> None:
        """Route a content message to its component, bypassing the state machine."""
        if isinstance(message, StealingMessage):
            self._jobs.handle_stealing_message(sender, message)
        elif isinstance(message, StatesReleased):
            self.script_results.release(message.job, message.step)
        elif isinstance(message, RunMessage):
            self.runs.handle_message(sender, message)
        elif isinstance(message, RankMessage):
            self._route_rank_message(sender, message)
        elif isinstance(message, WholeRunMessage):
            self.whole_runs.on_message(sender.node, message)
        elif isinstance(message, JobExpected):
            is_local = sender.node == self._primary.node
            is_allowed = message.kind != PROGRAM or is_local or self.allows_programs()
            if is_allowed and not self.ranks.has_ranks:
                self._jobs.on_announcement(message, sender.node)
        elif isinstance(message, JobPending | PendingJobLoaded):
            self.pending.on_message(sender, message)
        elif isinstance(message, SoloLosses):
            self._record_losses(message)
        elif isinstance(message, GetBytes) and self.store.server.handle_request(sender, message):
            self._has_served = True
        else:
            self.exchange.handle_message(sender, message, body)

    def bulk_accepted(self, member: MemberId, tree: int, transport: asyncio.Transport) -> None:
        """Hand a bulk connection to the data plane of the jobs, or to one of the ranks."""
        if tree // STRIPES_MAX >= len(planes := self._planes()):
            transport.abort()
        else:
            planes[tree // STRIPES_MAX].adopt(member, tree % STRIPES_MAX, transport)

    # -- rank interface ----------------------------------------------------------------------------

    def rank_facts(self) -> ClusterFacts:
        """Return the node's knowledge of its cluster."""
        return self._node.rank_facts()

    def send_rank_message(self, message: RankMessage) -> None:
        """Send a message to its target, through another peer if necessary."""
        relays = () if self.mesh.member_of(message.target) else self._node.relays_to(message.target)
        if member := self.mesh.member_of(next(iter(relays), message.target)):
            self._send_content(member.id, message)

    def _route_rank_message(self, sender: MemberId, message: RankMessage) -> None:
        if message.target == self.me.node:
            self.ranks.on_message(message)
        elif message.source == sender.node and (to := self.mesh.member_of(message.target)):
            self._send_content(to.id, message)

    def nodes_named(self, names: Sequence[str]) -> tuple[NodeId, ...]:
        """Return the nodes of ``--without``; raises DaemonError."""
        config = None if self._node.ledger is None else self._node.ledger.config
        return resolve_excluded_nodes(names, (), self.members(), config)

    # -- interface of whole runs -------------------------------------------------------------------

    def is_on_this_machine(self, node: NodeId) -> bool:
        """Return whether a node is this one, or has another GPU of its machine."""
        return node in machine_nodes(self.state_dir)

    def is_responding(self, node: NodeId) -> bool:
        """Return whether a peer responds. The connection to a suspended machine stays open."""
        member = self.mesh.member_of(node)
        return member is not None and self._node.is_responding(member.id)

    def has_quorum(self) -> bool:
        """Return whether the responding members can change the membership."""
        ledger = self._node.ledger
        if ledger is None:
            return False
        config, me = ledger.config, self._node.me
        return config.is_quorum([m for m in config.ids if m == me or self._node.is_responding(m)])

    def with_further_gpus(self, named: Collection[NodeId]) -> tuple[NodeId, ...]:
        """Return some nodes, and those of their machines' further GPUs, also absent ones."""
        known = KnownNodes(self._directory).with_members(self._node.known_members)
        prefixes = tuple(secondary_prefix(name) for node, name in known.items() if node in named)
        further = (node for node, name in known.items() if name.startswith(prefixes))
        return tuple(sorted({*named, *further}))

    def runs_with_jobs(self) -> list[JobId]:
        """Return the runs that have a running or queued job."""
        ledger = self._node.ledger
        jobs = () if ledger is None else (ledger.running_job, *ledger.waiting_jobs)
        return [job.spec.run for job in jobs if job is not None and job.spec.run is not None]

    def has_workers(self) -> bool:
        """Return whether a job, a rank or a local script may have memory on the device."""
        return self._jobs.has_workers or self.ranks.is_ending_ranks or bool(self._device_runs())

    def clear_device(self) -> bool:
        """End the workers that only expect a job, and return whether all ending ones are gone."""
        self.pending.tick()
        return self._jobs.give_way() and not self.ranks.is_ending_ranks

    def _device_jobs(self) -> list[JobId]:
        return self._jobs.device_users() + self.pending.device_users()

    def _device_runs(self) -> list[JobId]:
        return self.ranks.device_users + self.runs.local_scripts()

    # -- job interface -----------------------------------------------------------------------------

    @property
    def state_dir(self) -> Path:
        """The state directory, in which large snapshots are stored."""
        return self._directory.path

    def send_stealing_message(self, to: MemberId, message: StealingMessage) -> None:
        """Send a work-stealing message."""
        self._send_content(to, message, b"")

    def announce(self, message: JobExpected, without: Container[str]) -> None:
        """Announce a job submitted on this node to all peers except those in ``without``."""
        for member in self.mesh.members():
            if member.node not in without:
                self._send_content(member.id, message)

    def share_losses(self, message: SoloLosses) -> None:
        """Give a solo trainer's newest losses to the job's script, which may run on any node."""
        self._record_losses(message)
        for member in self.mesh.members():
            self._send_content(member.id, message)

    def _record_losses(self, message: SoloLosses) -> None:
        job = None if self._node.ledger is None else self._node.ledger.running_job
        if job is not None and job.spec.id == message.job:
            self.script_results.record_values(job.spec, message.rounds_done, message.step_values)
            self.script_results.record_uncommitted(job, message.rounds_done, message.losses)

    def is_saving(self, run: JobId, number: int) -> bool:
        """Return whether this node is about to store a run's state with a result number itself."""
        jobs = (checkpoint.entry.job for checkpoint in self._checkpoint_writer.pending)
        return any(
            j and j.spec.run == run and j.spec.result_number(j.next_round) == number for j in jobs
        )

    async def flush_results(self) -> None:
        """Write the buffered metrics and script results."""
        await self._metrics_log.flush()
        await self.script_results.flush()

    def release_states(self, message: StatesReleased) -> None:
        """Delete the states that a script has read, on this node and on its peers."""
        self.script_results.release(message.job, message.step)
        for member in self.mesh.members():
            self._send_content(member.id, message)

    async def fetch(
        self,
        holder: NodeId,
        digest: bytes,
        target: memoryview,
        *,
        was_available: bool = False,
        part: ContentPart | None = None,
    ) -> None:
        """Fill ``target`` with a peer's content; see ``PeerExchange.fetch``."""
        await self.exchange.fetch(holder, digest, target, was_available=was_available, part=part)

    async def load_state(self, digest: StateDigest) -> Snapshot | None:
        """Open and verify the state with this digest in a local checkpoint, in a thread."""
        return await asyncio.to_thread(find_checkpoint, self._checkpoints, digest)

    def _send_content(self, to: MemberId, message: ContentMessage, body: bytes = b"") -> None:
        self.mesh.send(to, self._node.lineage, message, body)

    def _find_content(self, digest: bytes) -> Content | None:
        return self._jobs.content(digest)

    def _peer_nodes(self) -> list[NodeId]:
        return [member.node for member in self.mesh.members()]

    def _is_busy(self) -> bool:
        """Return whether rounds may be using the network: several members have a job's data."""
        ledger = self._node.ledger
        if ledger is None or ledger.running_job is None:
            return self.ranks.has_ranks
        job, is_lacking = ledger.running_job.spec.id, self._node.job_data.is_lacking
        return sum(not is_lacking(job, member) for member in ledger.config.ids) > 1

    def _attempt_finished(self, finished: events.AttemptFinished) -> None:
        self._sampler.finish()
        self._jobs.on_attempt_finished(finished)
        self.post(finished)

    def _attempt_aborted(self, failure: events.AttemptAborted) -> None:
        self._sampler.finish()
        self.post(failure)

    def _name_of(self, node: NodeId) -> str:
        if node == self.me.node:
            return self.member.name
        return self._names.get(node, short(node))
