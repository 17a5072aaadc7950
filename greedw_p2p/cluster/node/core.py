"""The node: one state machine that combines membership, the log, plans and jobs.

The node consumes events and returns effects. Handlers never block, log or read a clock, so the
daemon and the simulator run the same code. Each event is handled in two steps: it updates the
node's state, and then the leader logic runs to take any action that has become possible.
"""

import random

import msgspec

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.history import JobRecord
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.membership.gossip_update import Liveness
from greedw_p2p.cluster.membership.peers import Condition, Peers
from greedw_p2p.cluster.membership.roster import Roster
from greedw_p2p.cluster.node import events
from greedw_p2p.cluster.node.consensus.admissions import Admissions
from greedw_p2p.cluster.node.consensus.leader_takeover import LeaderTakeover
from greedw_p2p.cluster.node.consensus.leading import Leading
from greedw_p2p.cluster.node.consensus.message_filter import InstanceMessage, MessageFilter
from greedw_p2p.cluster.node.consensus.voting import Voting
from greedw_p2p.cluster.node.context import Boot, Context
from greedw_p2p.cluster.node.effects import Effect, Severity, WriteCheckpoint
from greedw_p2p.cluster.node.events import DataMissing, DataNotFetched, DataProgress, DataWaitEnded
from greedw_p2p.cluster.node.open_entry import Attempt
from greedw_p2p.cluster.node.outbox import Outbox
from greedw_p2p.cluster.node.peers.connections import PeerConnections
from greedw_p2p.cluster.node.peers.departure import Departure, phase_of
from greedw_p2p.cluster.node.peers.evictions import Evictions
from greedw_p2p.cluster.node.peers.link_monitor import LinkMonitor, OtherTraffic
from greedw_p2p.cluster.node.peers.probing import PeerProber
from greedw_p2p.cluster.node.peers.reachability import dials_only, peers_reaching
from greedw_p2p.cluster.node.peers.tie_breaker import TieBreaker
from greedw_p2p.cluster.node.peers.versions import VersionTracker
from greedw_p2p.cluster.node.recovery.lost_state import LostStateMonitor
from greedw_p2p.cluster.node.recovery.recovery import Recovery
from greedw_p2p.cluster.node.reporting.changes import ChangeReporter
from greedw_p2p.cluster.node.reporting.current_plan import current_plan
from greedw_p2p.cluster.node.reporting.health import HealthMonitor
from greedw_p2p.cluster.node.reporting.report import report_jobs, report_status, submission_blocker
from greedw_p2p.cluster.node.reporting.topology import take_snapshot
from greedw_p2p.cluster.node.scheduling.device_release import DeviceRelease
from greedw_p2p.cluster.node.scheduling.reservations import cluster_facts, keep_reservations
from greedw_p2p.cluster.node.scheduling.submission import JobSubmission
from greedw_p2p.cluster.node.scheduling.timings import OwnTimings
from greedw_p2p.cluster.node.state_sync.catch_up import StateCatchUp
from greedw_p2p.cluster.node.state_sync.checkpointing import CheckpointScheduler
from greedw_p2p.cluster.node.state_sync.final_state import FinalStateTransfer, SaveStatus
from greedw_p2p.cluster.node.state_sync.replicas import ReplicaChecker
from greedw_p2p.cluster.node.stats.measurements import RoundMeasurement
from greedw_p2p.cluster.node.status import JobStatus, NodeStatus
from greedw_p2p.cluster.ranks.effects import ClusterFacts
from greedw_p2p.config import Config, Member
from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis
from greedw_p2p.ids import JobId, LineageId, MemberId, NodeId
from greedw_p2p.links.table import LinkTable
from greedw_p2p.plan.costs.snapshots import transfer_allowance_us
from greedw_p2p.plan.explain.snapshot import ClusterSnapshot
from greedw_p2p.plan.plan import Plan
from greedw_p2p.wire import messages as m

WorkerEvent = (
    events.JobLoaded
    | events.WorkerTimed
    | events.JobRefused
    | events.JobStored
    | events.JobMayLoad
    | events.StorageReported
    | events.DataEvent
    | events.InstallProgress
    | events.StateInstalled
    | events.StateNotInstalled
    | events.StateApplied
    | events.StateLost
    | events.WorkerLost
    | events.WorkerFailed
)

UserEvent = (
    events.Recover
    | events.Restart
    | events.SubmitJob
    | events.StopJob
    | events.EvictMember
    | events.ChooseTieBreaker
    | events.Leave
)


class Node:
    """A greedw node as a state machine without I/O."""

    def __init__(
        self,
        me: Member,
        boot: Boot,
        *,
        rng: random.Random,
        now_us: int,
        out: Outbox | None = None,
    ) -> None:
        ledger = _initial_ledger(me, boot)
        self._context = Context(
            me=me,
            boot=boot,
            rng=rng,
            out=Outbox(me.id) if out is None else out,
            peers=Peers(me.id),
            roster=Roster(me),
            links=LinkTable(),
            lineage=boot.lineage,
            ledger=ledger,
            durable=boot.durable,
            follows_upgrade=boot.follows_upgrade,
            now_us=now_us,
        )
        self._link_monitor = LinkMonitor(self._context)
        self._has_ranks = self._has_traffic = False
        self._submission = JobSubmission(
            self._context, self._is_saving, self._link_monitor.has_provisional_links
        )
        self.job_data = self._submission.data
        """The members that lack each job's data, exposed for the daemon to query."""

        self._checkpointing = CheckpointScheduler(self._context)
        self._voting = Voting(
            self._context, self._committed, self._checkpointing.job_ended, self._on_state_mismatch
        )
        self._message_filter = MessageFilter(self._context, self._voting, self._on_instance_message)
        self.evictions = Evictions(self._context)
        """The eviction rules and requests, exposed for the daemon to query."""

        self._tie_breaker = TieBreaker(self._context)
        self._takeover = LeaderTakeover(self._context, self._voting)
        self._admissions = Admissions(self._context)
        self._leading = Leading(
            self._context,
            self._voting,
            self._submission,
            self.evictions,
            self._takeover,
            self._admissions,
            self._tie_breaker,
        )
        self._timings = OwnTimings(self._context)
        self._changes = ChangeReporter(self._context)
        self._prober = PeerProber(self._context, self._log_peer_loss, self._voting.abort_attempt)
        self.versions = VersionTracker(self._context)
        self._connections = PeerConnections(self._context, self._link_monitor)
        self._replicas = ReplicaChecker(
            self._context, self._voting, self._drop_out_of_job, self._connections.send_heartbeats
        )
        self._health = HealthMonitor(self._context, self._voting, self._submission, self._replicas)
        self._lost_state = LostStateMonitor(self._context, self._drop_out_of_job)
        self._recovery = Recovery(
            self._context,
            self._voting,
            self._lost_state,
            discard_buffered=self._message_filter.discard_buffered,
            announce=self._connections.send_heartbeats,
        )
        self._final_state = FinalStateTransfer(self._context, self._checkpointing)
        send_heartbeat = self._connections.send_heartbeat
        self._catch_up = StateCatchUp(
            self._context,
            self._voting,
            self._final_state,
            self._submission.installations,
            send_heartbeat,
        )
        self._release = DeviceRelease(
            self._context,
            self._submission.installations,
            self._leading.is_capable,
            self._leave_rounds,
        )
        self._departure = Departure(self._context, self._checkpointing.waits_for_state)
        if ledger is not None:
            # A founder commits entries alone, so later incarnations must know that it existed.
            self._context.write(boot.durable)

    @property
    def me(self) -> MemberId:
        """The id of this incarnation of the node."""
        return self._context.id

    @property
    def lineage(self) -> LineageId:
        """The lineage that this node puts in its messages."""
        return self._context.lineage

    @property
    def ledger(self) -> Ledger | None:
        """This node's copy of the log (read-only), or None before it has received any."""
        return self._context.ledger

    @property
    def known_members(self) -> tuple[Member, ...]:
        """The members, and the nodes that gossip has named, also those that are absent now."""
        config = self._context.config
        gossiped = (update.member for update in self._context.roster.all_updates())
        return *(() if config is None else config.members), *gossiped

    @property
    def is_stopping_job(self) -> bool:
        """Whether this node has received a request to stop the running job."""
        is_running = self.ledger is not None and self.ledger.running_job is not None
        return is_running and self._submission.requested_job_state() is not None

    @property
    def is_held(self) -> bool:
        """Whether the leader starts no round, because a node is catching up."""
        return self._admissions.holds.announced() is not None

    @property
    def state_bytes(self) -> int:
        """The size of the newest job's state; 0 without a job."""
        return self._context.state_bytes

    @property
    def transfer_allowance_s(self) -> float:
        """The time to add to a timeout during which the newest job's state may be transferred."""
        return transfer_allowance_us(self.state_bytes) / 1e6

    def handle(self, event: events.Event, now_us: int) -> list[Effect]:
        """Apply one event and return the effects that the caller must perform, in order."""
        self._context.now_us = max(now_us, self._context.now_us)
        self._dispatch(event)
        self._settle()
        effects = self._context.out.take()
        for effect in effects:
            if isinstance(effect, WriteCheckpoint):
                self._lost_state.checkpoint_started(effect.checkpoint)
        return effects

    def leave_stuck_us(self, now_us: int) -> int:
        """Return how long a leave has been blocked by anything but the current round."""
        return self._departure.stuck_us(now_us)

    def status(self, now_us: int) -> NodeStatus:
        """Return this node's status."""
        self._context.now_us = max(now_us, self._context.now_us)
        plan = self._current_plan()
        status = report_status(self._context, self._voting.open, self._submission, plan)
        return msgspec.structs.replace(
            status,
            checkpoint=self._checkpointing.status(),
            health_warnings=self._health.health_warnings(),
        )

    def jobs(self, now_us: int) -> tuple[JobStatus, ...]:
        """Return only the job statuses, which is cheap enough for frequent polling."""
        self._context.now_us = max(now_us, self._context.now_us)
        return report_jobs(self._context, self._voting.open, self._submission)

    def is_being_submitted(self, job: JobId) -> bool:
        """Return whether a submission waits for transfers, installations or a script's set-up."""
        submission, ledger = self._submission, self._context.ledger
        queued = None if ledger is None else ledger.queued(job)
        if queued is not None and queued.spec.script is not None:  # it may download for hours
            return True
        is_replicating = submission.queue_requests.is_replicating(job)
        return is_replicating or bool(submission.describe_progress(job))

    def activities_of(self, job: JobId) -> tuple[str, ...]:
        """Return the ``Activity`` values that ``describe_loading`` describes."""
        return self._submission.activities_of(job)

    def describe_loading(self, job: JobId) -> str:
        """Describe the nodes' activities for a job, which need not be in the log yet."""
        return self._submission.describe_loading(job)

    def describe_progress(self, job: JobId) -> str:
        """Describe only a job's data transfers, installations and waits for devices."""
        return self._submission.describe_progress(job)

    def rank_facts(self) -> ClusterFacts:
        """Return the knowledge that runs with ranks need."""
        facts = cluster_facts(self._context)
        return msgspec.structs.replace(
            facts,
            has_new_links=self._link_monitor.has_provisional_links(),
            checks_links=self._context.is_paused_for_check,
            progress=self._submission.describe_progress(facts.turn) if facts.turn else "",
        )

    def spare_job(self) -> JobId | None:
        """Return the running job if it can continue without this member."""
        return self._release.spare_job()

    def is_responding(self, member: MemberId) -> bool:
        """Return whether a peer is connected, and not suspected by the failure detector."""
        return self._context.peers.condition(member) is Condition.ALIVE

    def relays_to(self, node: NodeId) -> tuple[NodeId, ...]:
        """Return the peers that report reaching a member."""
        return peers_reaching(self._context, node)

    def accepts_connections(self, node: NodeId) -> bool:
        """Return whether a node's port is open to its peers while its daemon runs."""
        return not dials_only(self._context, node)

    def save_status(self, job: JobId) -> SaveStatus:
        """Return the progress of a job's last checkpoint on this node."""
        return self._final_state.save_status(job)

    def survey(self, now_us: int) -> ClusterSnapshot:
        """Return a snapshot of the network and the plan for analysis.

        Raises:
            DaemonError: the node is not a member, so it has no plan.
        """
        self._context.now_us = max(now_us, self._context.now_us)
        return take_snapshot(self._context, self._current_plan())

    def _current_plan(self) -> Plan | None:
        is_capable = self._leading.is_capable
        return current_plan(self._context, self._voting.open, self._submission, is_capable)

    def submission_blocker(self, now_us: int) -> str:
        """Return why this node cannot start a job, or "" if it can."""
        self._context.now_us = max(now_us, self._context.now_us)
        return submission_blocker(self._context, self._voting.open)

    def records(self) -> tuple[JobRecord, ...]:
        """Return the job records that this incarnation knows, newest last."""
        ledger = self._context.ledger
        return () if ledger is None else tuple(ledger.records())

    def measurements(self, job: JobId, after: int) -> tuple[RoundMeasurement, ...]:
        """Return the timings of a job's rounds with numbers above ``after``, oldest first."""
        return self._context.measurements.rounds_of(job, after, self._context.name_of)

    def _settle(self) -> None:
        """Deliver self-addressed messages and run the leader logic until none remain."""
        while True:
            while (message := self._context.out.pop_loopback()) is not None:
                self._on_message(self._context.id, message)
            self._catch_up.advance()
            self._advance_link_checks()
            if (waiting := self._takeover.pop_deferred()) is not None:
                self._prepare(*waiting)
            self._recovery.advance()
            if not self._recovery.is_restarting:
                self._submission.advance(is_leader=self._leading.is_leader)
                self._leading.advance()
            if not self._context.out.has_loopback:
                return

    def _advance_link_checks(self) -> None:
        attempt = self._round
        is_in_round = attempt is not None and not attempt.finished and not attempt.failure
        checks = self._link_monitor.checks
        if checks.advance(is_in_round=is_in_round, has_traffic=self._has_traffic):
            self._connections.publish_measurements()
            self._connections.send_heartbeats()

    def _dispatch(self, event: events.Event) -> None:
        match event:
            case events.MessageReceived(sender, lineage, message):
                self._received(sender, lineage, message)
            case events.Ticked(lag_us, progress, active_peers, allowed_percent, live):
                self._context.live = live
                self._context.progress, self._context.allowed_percent = progress, allowed_percent
                self._has_ranks, self._has_traffic = event.has_ranks, event.has_traffic
                self._prober.tick(lag_us, active_peers)
                keep_reservations(self._context, event.rank_runs, event.pending_jobs)
                self._release.tick(event.whole_run, self._voting.open)
                self._tick()
            case events.PeerConnected(member):
                self._connected(member)
            case events.PeerDisconnected(peer, reason):
                self._disconnected(peer, reason)
            case events.DialFailed(node):
                self._connections.dial_failed(node)
            case events.VersionDiffers():
                self.versions.record_mismatch(event)
            case events.AttemptFinished():
                self._voting.on_finished(event)
                self._leading.on_result(event)
            case events.KeptStepPassed():
                self._leading.on_kept_step_passed(event)
            case events.ResultFetched():
                self._voting.on_fetched(event)
            case events.AttemptAborted():
                self._voting.on_aborted(event)
            case events.TrafficSeen():
                self._link_monitor.record_traffic(event)
                self._connections.publish_measurements()
            case events.RoundTripsSeen():
                self._link_monitor.record_kernel_rtts(event)
            case events.DeliveryRateSeen():
                self._link_monitor.record_delivery_rate(event)
            case events.ResultNotFetched():
                self._voting.on_not_fetched(event)
            case events.CheckpointEnded():
                self._checkpointing.ended(event)
                self._lost_state.checkpoint_ended(event)
                self._recovery.checkpoint_ended(event)
            case (
                events.Recover()
                | events.Restart()
                | events.SubmitJob()
                | events.StopJob()
                | events.EvictMember()
                | events.ChooseTieBreaker()
                | events.Leave()
            ):
                self._on_user_event(event)
            case _:
                self._on_worker_event(event)

    def _on_user_event(self, event: UserEvent) -> None:
        """Handle a request from an operator or user."""
        match event:
            case events.Recover():
                self._recovery.request(event)
            case events.Restart(after):
                self._recovery.restart(after)
            case events.SubmitJob():
                if not self._submission.queue_requests.job_ahead(event.spec.id):
                    self._context.loaded_device = event.spec.id, event.device
                    self._replicas.record_rounding_signature(
                        event.spec.id, event.rounding_signature
                    )
                self._submission.submit(event, submission_blocker(self._context, self._voting.open))
            case events.StopJob():
                self._submission.stop(event, submission_blocker(self._context, self._voting.open))
            case events.EvictMember():
                self.evictions.request(event)
            case events.ChooseTieBreaker():
                self._tie_breaker.request(event)
            case events.Leave(request):
                self._departure.begin(request)
                self._checkpointing.leaving()
                # Announce the leave first, so that peers can distinguish it from a failure.
                self._connections.send_heartbeats()
                self._departure.tick()

    def _on_worker_event(self, event: WorkerEvent) -> None:
        """Handle an event about the running job's worker, data or state."""
        match event:
            case events.StateApplied():
                self._voting.on_applied(event, self._checkpointing.write_kept_state)
                self._checkpointing.advance()
                return
            case events.JobLoaded() if self._submission.is_outdated(event):
                return  # the catch-up asks the worker for the job's mode
            case events.JobLoaded():
                self._context.loaded_device = event.spec.id, event.device
                self._replicas.record_rounding_signature(event.spec.id, event.rounding_signature)
                self._voting.on_loaded(event)
                self._submission.loaded(event)
                self._catch_up.loaded(event)
                self._timings.loaded(event)
            case events.WorkerTimed():
                self._timings.timed(event)
            case events.JobRefused():
                self._submission.refused(event)
                self._voting.on_worker_failed(event.job)
            case events.JobStored():
                self._submission.stored(event)
            case events.WorkerLost(job) | events.WorkerFailed(job) if (
                self._submission.is_beside_running_job(job)
            ):
                return  # the submission reports the error, and the running job is unaffected
            case events.JobMayLoad(job):
                self._submission.lost_workers.retry_load(job)
            case DataMissing() | DataProgress() | DataNotFetched() | DataWaitEnded():
                self._submission.data.handle(event)
                return
            case events.StorageReported():
                self._connections.report_storage(event)
                return
            case events.InstallProgress():
                self._submission.installations.report(event)
                return
            case events.StateInstalled():
                self._catch_up.installed(event)
                self._lost_state.state_installed(event)
            case events.StateNotInstalled():
                self._catch_up.not_installed(event)
            case events.StateLost(job):
                self._voting.on_state_lost(job)
            case events.WorkerLost():
                self._voting.on_worker_lost(event)
            case events.WorkerFailed():
                self._submission.worker_failed(event)
                self._voting.on_worker_failed(event.job)
        # This node's capabilities have changed, and peers select participants by them.
        self._connections.send_heartbeats()

    def _tick(self) -> None:
        self._connections.tick()
        self.versions.tick()
        if self._is_network_idle and not self._context.is_in_active_set:
            self._link_monitor.probe(quiet=True)
        elif self._has_ranks:
            self._link_monitor.probe(quiet=False)
        self._submission.tick(is_leader=self._leading.is_leader)
        self._voting.tick()
        self._replicas.tick()
        self._catch_up.tick()
        self._timings.tick(self._voting.open)
        self._recovery.tick()
        self.evictions.tick()
        self._tie_breaker.tick()
        self._leading.tick()
        self._departure.tick()
        self._checkpointing.tick()
        self._health.tick()

    @property
    def _round(self) -> Attempt | None:
        attempt = None if self._voting.open is None else self._voting.open.attempt
        return attempt if attempt is not None and attempt.kind is EntryKind.ROUND else None

    @property
    def _is_network_idle(self) -> bool:
        """Whether neither a round nor ranks use this node's links."""
        return not self._has_ranks and self._round is None

    @property
    def _link_load(self) -> OtherTraffic:
        if not self._is_network_idle:
            return OtherTraffic.BUSY
        has_job = self.ledger is not None and self.ledger.running_job is not None
        return OtherTraffic.UNKNOWN if has_job or self._has_traffic else OtherTraffic.IDLE

    def _connected(self, member: Member) -> None:
        context = self._context
        if not context.peers.record_connect(member, context.now_us):
            return
        self._connections.connected(member)
        self._leading.resend_to(member.id)
        context.out.log(
            Severity.INFO,
            "peer connected",
            peer=context.name_of(member.node),
            address=str(member.address),
        )

    def _disconnected(self, peer: MemberId, reason: str) -> None:
        known = self._context.peers.get(peer)
        if known is not None and self._context.peers.record_disconnect(peer, reason):
            self._message_filter.discard_buffered(peer)
            self._connections.disconnected(peer)
            if known.leave_heartbeat is not None:
                name = self._context.name_of(peer.node)
                self._context.roster.declare(known.member, Liveness.LEFT)
                self._context.out.log(Severity.INFO, "peer left", peer=name)
                return
            self._context.roster.declare(known.member, Liveness.SUSPECT)
            self._log_peer_loss(known.member, reason)

    def _log_peer_loss(self, member: Member, reason: str) -> None:
        """Log a lost peer with its link and the phase, as a warning if it is a member."""
        context = self._context
        name = context.name_of(member.node)
        is_member = context.config is not None and member.id in context.config
        context.out.log(
            Severity.WARNING if is_member else Severity.INFO,
            "peer lost",
            peer=name,
            link=f"{context.my_name} - {name}",
            phase=phase_of(self._voting.open, context.ledger),
            reason=reason,
        )

    def _received(self, sender: MemberId, lineage: LineageId, message: m.ControlMessage) -> None:
        context = self._context
        if context.peers.get(sender) is None:
            return
        if lineage == context.lineage:
            self._on_message(sender, message)
        elif isinstance(message, m.Ping | m.Pong):
            self._prober.on_message(sender, message)  # liveness is independent of the lineage
        else:
            self._recovery.on_other_lineage(sender, lineage, message)

    def _on_message(self, sender: MemberId, message: m.ControlMessage) -> None:
        peers, now_us = self._context.peers, self._context.now_us
        heartbeat = message if isinstance(message, m.Heartbeat) else None
        self._prober.record_message(
            sender, has_recovered=peers.record_message(sender, heartbeat, now_us)
        )
        match message:
            case m.Start() | m.Accept() | m.Ack() | m.Commit():  # most frequent, so matched first
                self._message_filter.on_message(sender, message)
            case m.Heartbeat():
                self._connections.on_heartbeat(sender, message)
                self._leading.on_heartbeat(sender, message)
                self._replicas.on_heartbeat(sender, message)
            case m.Gossip():
                self._connections.on_gossip(sender, message)
                self._prober.on_gossip_updates(message.updates)
            case m.ProbeChunk():
                self._link_monitor.on_probe(sender, message)
            case m.ProbeTiming() | m.ProbeResult() | m.ProbeRequest() | m.PathSlow():
                self._link_monitor.on_message(sender, message, self._link_load)
                self._connections.publish_measurements()
            case m.CatchUp():
                self._message_filter.on_catch_up(sender, message)
            case m.Entries():
                self._message_filter.on_entries(sender, message)
            case m.NewLineage():
                pass
            case m.GetSnapshot():
                self._catch_up.on_get_snapshot(sender)
            case m.SnapshotOffer():
                self._catch_up.on_snapshot(sender, message)
            case m.Ping() | m.Pong() | m.IndirectPing() | m.IndirectPong():
                self._prober.on_message(sender, message)
            case (
                m.RecoveryPrepare()
                | m.RecoveryPromise()
                | m.RecoveryAccept()
                | m.RecoveryAck()
                | m.RecoveryNack()
            ):
                self._recovery.on_message(sender, message)
            case m.Propose() | m.Evict() | m.TieBreakerRequest():
                self._on_request(sender, message)
            case m.PrepareJob() | m.JobPrepared() | m.DataFetchStatus():
                self._submission.on_message(sender, message)
            case m.FailedSharesNotice():
                self._leading.on_failed_shares(sender, message)
            case m.InstallStatus():
                self._submission.installations.on_status(sender, message)
            case m.Prepare() | m.Promise() | m.Nack() | m.AttemptFailureReport():
                self._message_filter.on_message(sender, message)

    def _on_request(
        self, sender: MemberId, message: m.Propose | m.Evict | m.TieBreakerRequest
    ) -> None:
        """Handle a user's request that a node has forwarded."""
        match message:
            case m.Propose():
                self._submission.on_propose(sender, message, is_leader=self._leading.is_leader)
            case m.Evict():
                self.evictions.on_evict(message)
            case m.TieBreakerRequest():
                self._tie_breaker.on_request(message)

    def _prepare(self, sender: MemberId, message: m.Prepare) -> None:
        self._changes.on_prepare(message)
        self._voting.on_prepare(sender, message)

    def _on_instance_message(self, sender: MemberId, message: InstanceMessage) -> None:
        if self._recovery.is_restarting:
            return
        match message:
            case m.Prepare():
                if not self._takeover.try_defer(sender, message):
                    self._prepare(sender, message)
            case m.Start():
                self._changes.on_start(message)
                self._voting.on_start(sender, message)
            case m.Accept():
                self._voting.on_accept(sender, message)
            case m.Commit(entry):
                self._voting.on_commit(entry)
            case m.Promise():
                self._leading.on_promise(sender, message)
            case m.Ack():
                self._leading.on_ack(sender, message)
            case m.Nack():
                self._leading.on_nack(message)
            case m.AttemptFailureReport():
                self._leading.on_failure_report(sender, message)

    def _committed(self, entry: Entry) -> None:
        """Process a commit: departed members, completed requests and buffered messages."""
        context = self._context
        self._submission.committed(entry)
        self.evictions.committed(entry)
        self._tie_breaker.committed(entry)
        self._leading.committed(entry)
        self._checkpointing.committed(entry)
        self._changes.committed(entry)
        self._timings.committed(entry)
        for peer in context.peers.all():
            leaving = peer.heartbeat is not None and peer.heartbeat.leaving
            if leaving and entry.config.find(peer.member.node) is None:
                context.roster.declare(peer.member, Liveness.LEFT)
        self._departure.committed(entry)
        self._message_filter.replay()
        if entry.kind.trains and self._is_network_idle:
            self._link_monitor.probe(quiet=False)

    def _is_saving(self) -> bool:
        """Return whether this node is still fetching or writing the newest job's final state."""
        job = None if self._context.ledger is None else self._context.ledger.job
        return job is not None and bool(self.save_status(job.spec.id).pending)

    def _leave_rounds(self) -> None:
        self._checkpointing.leaving()
        self._voting.abort_attempt("a whole run gets its device")
        self._voting.drop_state()
        self._connections.send_heartbeats()

    def _on_state_mismatch(self, entry: Entry) -> None:
        self._replicas.discard_state(entry.state)

    def _drop_out_of_job(
        self, job: JobId, reason: str, diagnosis: Diagnosis = NO_DIAGNOSIS
    ) -> None:
        """Drop this node from a job as if its worker had failed."""
        self._on_worker_event(events.WorkerFailed(job, reason, diagnosis))


def _initial_ledger(me: Member, boot: Boot) -> Ledger | None:
    """Return the initial log for a founder's first incarnation, or None for other nodes.

    Other nodes receive the log from their peers. A restarted process is a new incarnation and is
    not a member of the config on disk, even in a single-node cluster; recovery decides where it
    resumes.
    """
    config = boot.durable.config
    if config is None or config != Config((me,)):
        return None
    return Ledger.founded(boot.lineage, config)
