"""Catch-up: state transfer to a node that cannot get a running job's state from entries.

This applies to a joining node, a member that has missed more entries than the log retains or has
lost the state with its worker, a member of a new lineage without its state, and a member that
starts from a checkpoint. Rules:

1. A node that lacks the state keeps committing entries, so that it knows the members and can vote
   on entries that need no state. Meanwhile it loads the job.
2. It then requests a snapshot from the nearest peer that has the state, or uses its own checkpoint
   if that holds exactly this state. It adopts the snapshot's entry, but never an older entry than
   its own. After the request, it commits no round until the transfer has succeeded or failed.
3. From the request on, it asks the leader to pause the rounds (a *hold*, see ``Holds``), so that
   one transfer suffices. It then follows the log entry by entry, which normally means the result of
   the round that was in progress. If the results are no longer retained, the node needs a new
   state.
4. In single-node mode, the segment in progress would make the snapshot stale. A joining node
   therefore asks for the hold first, and for the snapshot when that segment has ended. A member
   needs no hold in this mode, because it has no attempt to join.
5. A following node reports each entry to the leader immediately, so that it is admitted or takes
   part again as soon as it holds the newest state.
6. A node that falls behind again, because it got no hold, backs off exponentially. The backoff ends
   as soon as the log stalls: the node cannot fall further behind, and the cluster may be waiting
   for it.
7. A standby member follows no rounds and requests no hold. It periodically fetches the state, and
   writes it as a checkpoint. It fetches immediately if the log stalls.
8. Only committed state is served, by any node that has it. This includes a node with a failed
   worker, which may be the last holder. Such a node is asked after those that compute.
9. A member that has the state and has only missed rounds fetches their results, with a hold only if
   that shortens the job (``lag.py``).
10. While a script evaluates, its worker can neither apply a round nor write a snapshot, and members
    that take its parameters cannot apply that round either. Any other holder is preferred to such a
    *delayed* one. Without one, the request does not time out, because the rounds wait too.
"""

from collections.abc import Callable
from dataclasses import dataclass

from greedw_p2p.cluster.log.checkpoint import Checkpoint, snapshot_error
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node.consensus.holds import LIMIT_US_MIN, hold_limit_us
from greedw_p2p.cluster.node.consensus.voting import Voting
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import InstallState, KeepState, LoadJob, Severity
from greedw_p2p.cluster.node.events import JobLoaded, StateInstalled, StateNotInstalled
from greedw_p2p.cluster.node.peers.reachability import nearest_first
from greedw_p2p.cluster.node.scheduling.installations import Installations
from greedw_p2p.cluster.node.state_sync.final_state import FinalStateTransfer
from greedw_p2p.cluster.node.state_sync.lag import Lag
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NO_STATE, EntryIndex, JobId, MemberId, StateDigest
from greedw_p2p.limits import TICK_US
from greedw_p2p.plan.costs.snapshots import snapshot_interval_us
from greedw_p2p.wire.messages import CatchUp, Entries, GetSnapshot, SnapshotOffer

SNAPSHOT_TIMEOUT_TICKS = 8
"""Timeout for a peer to announce its snapshot. It does not run while the peer reports that it is
computing the state, which takes one optimizer step."""

LOAD_RETRY_US = 15_000_000
"""Interval between load requests. A repeated request does not restart a worker that is loading."""

RETRY_TICKS = 4
"""Pause after all reachable holders have failed. A new holder is asked immediately."""

BACKOFF_S_MAX = 64
"""Maximum backoff of a node that keeps falling behind."""

STANDBY_COPY_INTERVAL_US = 30_000_000
"""Minimum interval between the state transfers of a standby member."""

STANDBY_PAUSE_FACTOR = 8
"""A standby member pauses for at least this multiple of the last transfer's duration."""

STALL_TICKS = 2
"""The log counts as stalled if nothing was committed for this many ticks."""

STALL_ENTRY_FACTOR = 4
"""A stall must also last this multiple of the job's longest interval between commits, unless no
round is possible. Otherwise every long round would cause a transfer."""


@dataclass(slots=True)
class _LoadRequest:
    """A request to load the job's worker for the catch-up."""

    job: JobId
    is_ready: bool = False
    retry_us: int = 0
    state: StateDigest = NO_STATE
    """The state with which the worker became ready, until it is used or replaced."""


@dataclass(slots=True)
class _SnapshotRequest:
    holder: MemberId
    deadline_us: int
    deadline_us_max: int


@dataclass(frozen=True, slots=True)
class _SegmentWait:
    """A joining node's wait for the end of the solo segment that starts at ``next_round``."""

    next_round: int
    deadline_us: int


@dataclass(frozen=True, slots=True)
class _Transfer:
    holder: MemberId
    spec: JobSpec
    state: StateDigest


class StateCatchUp:
    """Requests a snapshot and follows the log from it, and serves snapshots to peers."""

    def __init__(
        self,
        context: Context,
        voting: Voting,
        final_state: FinalStateTransfer,
        installations: Installations,
        send_heartbeat: Callable[[MemberId], None],
    ) -> None:
        self._context = context
        self._voting = voting
        self._final_state = final_state
        """Handles state transfers once the job has ended."""

        self._installations = installations
        self._send_heartbeat = send_heartbeat
        """Callback that sends a heartbeat immediately."""

        self._load: _LoadRequest | None = None
        self._segment_wait: _SegmentWait | None = None
        self._request: _SnapshotRequest | None = None
        self._transfer: _Transfer | None = None
        self._failed_holders: set[MemberId] = set()
        """Peers that failed to deliver the state. Cleared after a success, or when all have failed.
        """

        self._retry_us: int | None = None
        """Time at which the failed peers are retried, once all have failed."""

        self._backoff_until_us = self._next_copy_us = 0
        """End of the backoff after falling behind, and time of the next standby transfer. A member
        that is recalled from standby does not wait for that transfer time."""

        self._last_commit: tuple[EntryIndex, int] | None = None
        """The newest entry of the running job, and its local commit time."""

        self._commit_interval_us_max = 0
        self._is_following = False
        self._last_reported: tuple[EntryIndex, bool] | None = None
        self._times_too_slow = 0
        self._requesters: list[MemberId] = []
        self._lag = Lag()
        self._progress = 0, 0
        """The node's progress counter, and the time of its last change or of a transfer's start."""

    # -- serving --------------------------------------------------------------------------------

    def on_get_snapshot(self, sender: MemberId) -> None:
        """Queue a request for the newest committed state, to be served once it is computed."""
        if sender not in self._requesters:
            self._requesters.append(sender)

    def _serve(self, ledger: Ledger) -> None:
        context = self._context
        requesters, self._requesters = self._requesters, []
        if ledger.running_job is None:
            self._requesters = self._final_state.serve(ledger, requesters)
            return
        is_state_unavailable = context.is_log_only and context.state is None
        if is_state_unavailable or context.awaits_state:
            # The requester does not know that this node lacks the state. Send the newest entry,
            # from which it can decide how to proceed.
            for requester in requesters:
                context.out.send(requester, Entries((ledger.entry,), ledger.view))
            return
        if context.state is None:
            self._requesters = requesters
            return
        checkpoint = Checkpoint(ledger.entry, ledger.view, context.state, ledger.trail)
        context.out.emit(KeepState(context.state))
        for requester in requesters:
            context.out.send(requester, SnapshotOffer(checkpoint))

    # -- events ---------------------------------------------------------------------------------

    def tick(self) -> None:
        """Fail a source that timed out or is unreachable, and request new entries."""
        self._final_state.tick()
        context = self._context
        request, transfer = self._request, self._transfer
        if transfer is None or context.progress != self._progress[0]:
            self._progress = context.progress, context.now_us
        source = request or transfer
        if source is not None and (reason := self._reason_to_give_up(source)):
            self._fail(source.holder, reason)
        if self._is_following and context.ledger is not None:
            # Ask on every tick: the entries since the last tick may be the only missing ones.
            self._request_entries(context.leader, context.ledger)

    def advance(self) -> None:
        """Advance the catch-up and serve pending requests. Called after every event."""
        context = self._context
        ledger = context.ledger
        job = None if ledger is None else ledger.running_job
        if ledger is not None:
            self._final_state.advance(ledger)
        if ledger is not None and self._requesters:
            self._serve(ledger)
        if ledger is None or job is None or job.spec.id in {context.lost_job, context.released_job}:
            self._load = None  # if the job is retried, it is loaded immediately
            self._last_commit, self._commit_interval_us_max = None, 0
            self._end()
            self._lag.reset()
            self._request_hold(is_needed=False)
            return
        self._record_commit(ledger)
        if not context.awaits_state:
            self._request = self._transfer = None  # the state has arrived, or its job has ended
        if context.lacks_state:
            self._fetch_state(ledger, job)
        elif self._is_following:
            self._follow(ledger, job)
        if not context.lacks_state:
            self._segment_wait = None
        self._measure_lag(ledger)
        self._request_hold(is_needed=self._needs_hold(ledger, job))

    def loaded(self, event: JobLoaded) -> None:
        """Record that the worker is ready."""
        if self._load is not None and self._load.job == event.spec.id:
            self._load.is_ready = True
            self._load.state = event.state if self._context.lacks_state else NO_STATE

    def on_snapshot(self, sender: MemberId, message: SnapshotOffer) -> None:
        """Adopt a snapshot of committed state, unless this node's log is further ahead."""
        self._final_state.on_snapshot(sender, message)
        context, request, checkpoint = self._context, self._request, message.checkpoint
        ledger = context.ledger
        if request is None or request.holder != sender or ledger is None:
            return
        self._request = None
        reason = snapshot_error(checkpoint, ledger)
        if reason:
            self._fail(sender, reason)
            return
        job = checkpoint.entry.job
        is_loaded = job is not None and self._load is not None and self._load.job == job.spec.id
        if checkpoint.index > ledger.index:
            self._voting.adopt(
                checkpoint.entry, checkpoint.view, checkpoint.trail, state_follows=is_loaded
            )
        else:
            ledger.trail = checkpoint.trail
        running = ledger.running_job
        if running is None:
            return  # buffered entries have ended the job
        if is_loaded and context.awaits_state:
            self._install(running, checkpoint.state, sender)
        else:
            self._voting.drop_state()

    def installed(self, event: StateInstalled) -> None:
        """Start following the log from the installed state."""
        self._final_state.installed(event)
        context, transfer, ledger = self._context, self._transfer, self._context.ledger
        if transfer is None or ledger is None or transfer.state != event.state:
            return
        self._transfer = None
        self._failed_holders.clear()
        if context.is_on_standby:
            self._final_state.keep_copy(event.state)
            pause_us = max(
                STANDBY_COPY_INTERVAL_US,
                STANDBY_PAUSE_FACTOR * event.elapsed_us,
                snapshot_interval_us(transfer.spec.state_bytes),
            )
            self._next_copy_us = context.now_us + pause_us
        context.out.log(
            Severity.INFO,
            "state installed",
            job=event.job,
            entry=ledger.index,
            source=context.name_of(transfer.holder.node),
            seconds=event.elapsed_us / 1e6,
        )
        self._is_following = True
        self._last_reported = None
        context.is_behind = True
        self._voting.on_state(event.state)
        source = context.leader if transfer.holder == context.id else transfer.holder
        self._request_entries(source, ledger)

    def not_installed(self, event: StateNotInstalled) -> None:
        """Handle a failed state transfer, so that another peer is tried."""
        self._final_state.not_installed(event)
        transfer = self._transfer
        if transfer is not None and transfer.state == event.state:
            self._fail(transfer.holder, event.reason)

    # -- fetching -------------------------------------------------------------------------------

    def _fetch_state(self, ledger: Ledger, job: JobState) -> None:
        context = self._context
        if self._is_following:
            self._fell_behind(ledger)
        if self._load is None or self._load.job != job.spec.id:
            self._load = _LoadRequest(job.spec.id)
        if not self._load.is_ready or context.worker_down == job.spec.id:
            self._segment_wait = None
            self._request_load(self._load, job.spec)
            return
        if self._should_wait():
            self._segment_wait = None
            return
        local_checkpoint = self._checkpoint_of(ledger, job)
        if local_checkpoint is not None and context.id not in self._failed_holders:
            if ledger.trail is None:
                ledger.trail = (
                    local_checkpoint.trail
                )  # the audit trail cannot be derived from the state
            self._install(job, local_checkpoint.state, context.id)
            return
        holders = self._holders(ledger)
        if not holders and not self._use_initial_state(self._load, job):
            self._set_status(f"no reachable peer has the state of job {job.spec.id} yet")
        untried = self._untried(holders)
        if not untried:
            if holders or not context.leader_has_quorum:
                self._segment_wait = None
            return
        if self._waits_for_segment(ledger, job):
            self._set_status(f"waiting for the current state of job {job.spec.id}")
            return
        holder, now_us = untried[0], context.now_us
        self._request = _SnapshotRequest(
            holder, now_us + SNAPSHOT_TIMEOUT_TICKS * TICK_US, now_us + hold_limit_us(job.spec)
        )
        self._set_status(
            f"asking {context.name_of(holder.node)} for the state of job {job.spec.id}"
        )
        # Stop committing rounds, or the snapshot would be older than this node's log.
        self._voting.await_state()
        context.out.send(holder, GetSnapshot())

    def _use_initial_state(self, load: _LoadRequest, job: JobState) -> bool:
        """Continue with the worker's initial state if that is current; return whether it is.

        With two leaders, all members may be changing the job's mode when it starts. None of them
        then reports a state, although their workers have it.
        """
        state, load.state = load.state, NO_STATE
        if not state or state != job.initial_state or job.next_round != job.spec.first_round:
            return False
        self._end()
        self._voting.await_state()
        self._voting.on_state(state)
        return True

    def _request_load(self, load: _LoadRequest, spec: JobSpec) -> None:
        """Request the job's worker periodically, because an earlier one may still be exiting."""
        context = self._context
        if context.now_us < load.retry_us:
            return
        load.retry_us = context.now_us + LOAD_RETRY_US
        self._set_status(f"loading job {spec.id}")
        context.out.emit(LoadJob(spec, NO_STATE, context.me.node))

    def _waits_for_segment(self, ledger: Ledger, job: JobState) -> bool:
        """Return whether this node is joining, and a solo segment is about to end for it."""
        context, leader = self._context, self._context.leader
        peer = None if leader is None else context.peers.get(leader)
        heartbeat = None if peer is None else peer.heartbeat
        if ledger.view.solo_trainer is None or context.is_member or heartbeat is None:
            return False
        is_idle = context.no_round_reason or heartbeat.disk_shortage
        if not heartbeat.capable or not context.leader_has_quorum or is_idle:
            return False
        if self._segment_wait is None:
            deadline_us = context.now_us + hold_limit_us(job.spec)
            self._segment_wait = _SegmentWait(job.next_round, deadline_us)
        wait = self._segment_wait
        has_ended = heartbeat.held_for is not None or job.next_round != wait.next_round
        # The leader's heartbeat also shows that it can serve the state after the newest entry.
        is_current = heartbeat.committed == ledger.index
        return not (has_ended and is_current) and context.now_us < wait.deadline_us

    def _reason_to_give_up(self, source: _SnapshotRequest | _Transfer) -> str:
        """Return why another holder should be asked; empty if this one may still deliver.

        A worker that hangs never writes the requested snapshot. A snapshot that is arriving stays
        valid, even if its holder has since gone on standby or fallen behind.
        """
        context, holder = self._context, source.holder
        holders = [] if context.ledger is None else self._holders(context.ledger)
        untried = [member for member in holders if member not in self._failed_holders]
        if isinstance(source, _SnapshotRequest):
            if self._has_timed_out(source):
                return "it did not respond"
        # If no other peer has the state, keep the transfer: its bytes may be the last copy.
        elif holders and not context.peers.is_reachable(holder):
            return "it is no longer reachable"
        elif context.now_us - self._progress[1] < SNAPSHOT_TIMEOUT_TICKS * TICK_US:
            return ""
        elif not self._is_capable(holder) and any(map(self._is_capable, untried)):
            return "it has no worker to write the snapshot"
        is_replaceable = self._is_delayed(holder) and not all(map(self._is_delayed, untried))
        return "its worker waits for a script" if is_replaceable else ""

    def _has_timed_out(self, request: _SnapshotRequest) -> bool:
        """Return whether a holder has timed out. Computing the state extends its deadline."""
        context, holder = self._context, request.holder
        if self._is_computing(holder) and context.peers.is_reachable(holder):
            request.deadline_us = context.now_us + SNAPSHOT_TIMEOUT_TICKS * TICK_US
        if self._is_delayed(holder):
            request.deadline_us_max = max(request.deadline_us_max, context.now_us + LIMIT_US_MIN)
        return context.now_us >= min(request.deadline_us, request.deadline_us_max)

    def _is_capable(self, member: MemberId) -> bool:
        peer = self._context.peers.get(member)
        return peer is None or peer.heartbeat is None or peer.heartbeat.capable

    def _is_computing(self, member: MemberId) -> bool:
        peer = self._context.peers.get(member)
        heartbeat = None if peer is None else peer.heartbeat
        return heartbeat is not None and heartbeat.capable and not heartbeat.state

    def _is_delayed(self, member: MemberId) -> bool:
        """Return whether a holder may have no snapshot until a script ends its turn (rule 10)."""
        waiting = [] if self._load is None else self._installations.waiting_members(self._load.job)
        return member in waiting or (bool(waiting) and self._is_computing(member))

    def _record_commit(self, ledger: Ledger) -> None:
        now_us, last = self._context.now_us, self._last_commit
        if self._context.announced_disk_shortage:
            last = None  # the wait is neither a stall nor a long round
        if last is not None and last[0] == ledger.index:
            return
        if last is not None:
            self._commit_interval_us_max = max(self._commit_interval_us_max, now_us - last[1])
        self._last_commit = ledger.index, now_us

    def _should_wait(self) -> bool:
        """Return whether to postpone the transfer, during a backoff or between standby copies.

        A stalled log ends the wait.
        """
        context = self._context
        until_us = self._next_copy_us if context.is_on_standby else self._backoff_until_us
        if context.now_us >= until_us or self._last_commit is None:
            return False
        stall_us = STALL_TICKS * TICK_US
        if not context.no_round_reason:
            stall_us = max(stall_us, STALL_ENTRY_FACTOR * self._commit_interval_us_max)
        if context.now_us - self._last_commit[1] < stall_us:
            return True
        self._backoff_until_us = self._next_copy_us = 0
        return False

    def _untried(self, holders: list[MemberId]) -> list[MemberId]:
        """Return the holders that have not failed. If none is left, return all after a pause."""
        now_us = self._context.now_us
        untried = [member for member in holders if member not in self._failed_holders]
        if untried or not self._failed_holders:
            self._retry_us = None
        elif self._retry_us is None:
            self._retry_us = now_us + RETRY_TICKS * TICK_US
        elif now_us >= self._retry_us:
            self._retry_us = None
            self._failed_holders.clear()
            return holders
        return untried

    def _holders(self, ledger: Ledger) -> list[MemberId]:
        """Return the peers whose state is at least as new as this node's log, nearest first.

        Peers without a worker come later, because the next round makes their state stale. Delayed
        peers follow. Those with a diverged state come last, because it would be discarded.
        """
        context = self._context
        capable: list[MemberId] = []
        holding: list[MemberId] = []
        # Heartbeats lag behind fast rounds, but a peer one segment behind lacks the new state.
        lag = 1 if self._segment_wait is None else 0
        for peer in context.peers.all():
            heartbeat, member = peer.heartbeat, peer.member.id
            if heartbeat is None or not context.peers.is_reachable(member):
                continue
            if heartbeat.capable and peer.committed + lag >= ledger.index:
                capable.append(member)
            elif heartbeat.state and peer.committed >= ledger.index:
                holding.append(member)
        links, me = context.links, context.me.node
        holders = [*nearest_first(links, me, capable), *nearest_first(links, me, holding)]
        return sorted(
            holders, key=lambda one: (self._has_diverged(one, ledger), self._is_delayed(one))
        )

    def _has_diverged(self, holder: MemberId, ledger: Ledger) -> bool:
        """Return whether a peer reports a state from which the next entry will not start."""
        entry, peer = self._voting.open, self._context.peers.get(holder)
        expected = (None if entry is None else entry.expected_state) or ledger.logged_state_digest
        if not expected or peer is None or peer.heartbeat is None:
            return False
        is_current = peer.heartbeat.entry_id == ledger.entry_id
        return is_current and peer.heartbeat.state not in (expected, NO_STATE)

    def _checkpoint_of(self, ledger: Ledger, job: JobState) -> Checkpoint | None:
        """Return the local checkpoint if it holds the state after the newest entry."""
        local_checkpoint = self._context.boot.checkpoint
        if (
            local_checkpoint is None
            or not local_checkpoint.state
            or local_checkpoint.state != ledger.logged_state_digest
        ):
            return None
        is_of_job = (
            local_checkpoint.entry.job is not None
            and local_checkpoint.entry.job.spec.id == job.spec.id
        )
        return local_checkpoint if is_of_job else None

    def _install(self, job: JobState, state: StateDigest, holder: MemberId) -> None:
        context = self._context
        if self._load is not None:
            self._load.state = NO_STATE
        self._transfer = _Transfer(holder, job.spec, state)
        self._voting.await_state()
        name = (
            "this node's own checkpoint" if holder == context.id else context.name_of(holder.node)
        )
        self._set_status(f"fetching the state of job {job.spec.id} from {name}")
        context.out.emit(InstallState(job.spec, state, holder.node))

    def _fail(self, holder: MemberId, reason: str) -> None:
        """Record that a holder failed, and return to the search for the state."""
        context = self._context
        self._failed_holders.add(holder)
        self._request = self._transfer = None
        context.out.log(
            Severity.WARNING,
            "state not fetched",
            peer=context.name_of(holder.node),
            reason=reason,
        )
        self._voting.drop_state()

    # -- following ------------------------------------------------------------------------------

    def _follow(self, ledger: Ledger, job: JobState) -> None:
        """Report each followed entry to the leader, until this node takes part in rounds."""
        context, entry = self._context, self._voting.open
        if entry is not None and entry.attempt is not None and context.state is not None:
            self._end()
            return
        newest = self._newest_known_index(ledger)
        context.is_behind = newest > ledger.index or context.state is None
        # The view may list an earlier incarnation of this node. The current one then still needs to
        # be admitted.
        is_paused = bool(context.job_waits_for) and not context.is_on_standby
        has_no_rounds = ledger.view.solo_trainer is not None or is_paused
        if has_no_rounds and context.is_member and not context.is_behind:
            self._end()  # there is no attempt that this node could join
            return
        self._set_status(f"following job {job.spec.id}: entry {ledger.index} of {newest}")
        step = (ledger.index, context.is_behind)
        if context.state is not None and step != self._last_reported:
            self._last_reported = step
            self._notify_leader()

    def _newest_known_index(self, ledger: Ledger) -> EntryIndex:
        newest = max(ledger.index, self._context.known_commit_index)
        for peer in self._context.peers.all():
            heartbeat = peer.heartbeat
            if heartbeat is not None and heartbeat.committed > newest and peer.connected:
                newest = heartbeat.committed
        return EntryIndex(newest)

    def _fell_behind(self, ledger: Ledger) -> None:
        """Handle results that expired before they were fetched, by backing off."""
        context = self._context
        self._is_following = False
        context.is_behind = False
        if context.is_on_standby:
            return
        backoff_s = min(1 << self._times_too_slow, BACKOFF_S_MAX) if self._times_too_slow else 0
        self._backoff_until_us = context.now_us + backoff_s * 1_000_000
        self._times_too_slow += 1
        self._last_commit = ledger.index, context.now_us
        context.out.log(Severity.INFO, "fell behind", entry=ledger.index, pace_ms=0)
        self._notify_leader()

    def _measure_lag(self, ledger: Ledger) -> None:
        context = self._context
        # This runs after every event, and the peers' heartbeats are scanned only during a lag.
        if context.known_commit_index <= ledger.index or not context.is_capable:
            self._lag.reset()
            return
        members, newest = len(ledger.config.members), self._newest_known_index(ledger)
        self._lag.update(ledger.index, newest, retained=ledger.reachable_lag, members=members)

    def _needs_hold(self, ledger: Ledger, job: JobState) -> bool:
        """Return whether this node is catching up, with a worker, and a hold would help it."""
        context = self._context
        is_fetching = self._segment_wait or self._request or self._transfer or self._is_following
        if not is_fetching and not self._lag.needs_hold:
            return False
        is_follower = ledger.view.solo_trainer is not None and context.is_member
        return not (is_follower or context.is_on_standby or context.worker_down == job.spec.id)

    def _request_hold(self, *, is_needed: bool) -> None:
        """Request a hold or withdraw the request, and notify the leader immediately."""
        if is_needed != self._context.requests_hold:
            self._context.requests_hold = is_needed
            self._notify_leader()

    def _notify_leader(self) -> None:
        leader = self._context.leader
        if leader is not None and leader != self._context.id:
            self._send_heartbeat(leader)

    def _request_entries(self, source: MemberId | None, ledger: Ledger) -> None:
        if source is not None and source != self._context.id:
            self._context.out.send(source, CatchUp(ledger.index, newest_only=False))

    def _set_status(self, text: str) -> None:
        self._context.catch_up_status = text

    def _end(self) -> None:
        """End the catch-up: this node is up to date, the job has ended, or it has no worker."""
        context = self._context
        if (
            self._is_following
            and context.ledger is not None
            and context.ledger.running_job is not None
        ):
            context.out.log(Severity.INFO, "caught up", entry=context.ledger.index)
        self._segment_wait = self._request = self._transfer = None
        self._is_following = False
        self._failed_holders.clear()
        self._times_too_slow = self._backoff_until_us = self._next_copy_us = 0
        context.is_behind = False
        self._set_status("")
