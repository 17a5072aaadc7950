"""The oracle, which checks the protocol's invariants after every effect.

It keeps its own history and never queries a node's internal state. It observes messages as they are
sent (including those of a node to itself), effects as they are performed, the simulated memory and
the simulated disks.
"""

from collections.abc import Callable
from typing import Any, Final

from greedw_p2p.cluster.executor.events import SegmentEnded
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.durable import DurableState
from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.ledger import genesis
from greedw_p2p.cluster.node import effects, events
from greedw_p2p.cluster.node.consensus.parameter_repair import reference_member
from greedw_p2p.config import Config
from greedw_p2p.errors import Cause
from greedw_p2p.ids import (
    Ballot,
    EntryId,
    EntryIndex,
    JobId,
    LineageId,
    MemberId,
    NodeId,
    StateDigest,
    short,
)
from greedw_p2p.testing.arithmetic import UNREPAIRED, gradient, value_of, with_rounding
from greedw_p2p.testing.attempt import SimAttempt
from greedw_p2p.testing.entry_checks import check_entry, check_pause
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.liveness import LivenessCheck
from greedw_p2p.testing.oracle_history import LineageHistory, state_after
from greedw_p2p.testing.oracle_history import ViolationError as ViolationError
from greedw_p2p.testing.queue_oracle import QueueOracle
from greedw_p2p.testing.recovery_oracle import RecoveryOracle
from greedw_p2p.testing.worker import SimWorker
from greedw_p2p.wire import messages as m

_NO_STATE: Final = StateDigest(b"")

_ALLOWED_BEFORE_COMMIT: Final = (
    effects.CancelAttempt,
    effects.Note,
    effects.WriteCheckpoint,
    effects.UnloadJob,
)
"""Effects that are allowed between ``CommitResult`` and ``Committed`` for one entry. If the entry
ends the job, the node writes the final checkpoint and unloads the worker."""


class Oracle:
    """Checks every message and every commit of a simulated cluster."""

    def __init__(
        self,
        replay: Callable[[], str],
        hosts: list[SimHost],
        is_unreachable_pair: Callable[[NodeId, NodeId], bool],
    ) -> None:
        self._replay = replay
        self._hosts = hosts
        self._histories: dict[LineageId, LineageHistory] = {}
        self._ids: dict[EntryIndex, list[tuple[Entry, EntryId]]] = {}
        self._pending_commits: dict[MemberId, EntryId] = {}
        self._committed: dict[MemberId, tuple[LineageId, EntryIndex]] = {}
        self._non_finite_rounds: set[tuple[JobId, int]] = set()
        """Rounds whose gradients were not finite on some host."""

        self._may_differ: set[tuple[MemberId, EntryId]] = set()
        """Rounds that a node accepted before it learned the reference member's signature."""

        self._defers_repair: dict[EntryId, bool] = {}
        self._has_checkpoint: set[NodeId] = set()
        self._durable: dict[NodeId, DurableState] = {}
        self.queue = QueueOracle(hosts, self._require)
        self.recovery = RecoveryOracle(
            self._histories, hosts, self._require, self.id_of, self.queue
        )
        self.liveness = LivenessCheck(
            hosts, self._histories, self._committed, self.recovery, is_unreachable_pair
        )
        self.rounds = 0
        self.entries = 0
        self._message_checks: dict[type, Callable[[SimHost, LineageHistory, Any], None]] = {
            m.Prepare: self._check_instance,
            m.Promise: self._check_promise,
            m.Start: self._check_start,
            m.Accept: self._check_accept,
            m.Ack: self._check_ack,
            m.Nack: self._check_instance,
            m.AttemptFailureReport: self._check_instance,
            m.Commit: self._check_commit_message,
            m.Entries: self._check_entries_message,
            m.Heartbeat: self._check_heartbeat,
            m.Propose: self._check_propose,
            m.JobPrepared: lambda host, _history, message: self.queue.on_prepared(host, message),
            m.InstallStatus: lambda host, _history, message: self.queue.on_status(host, message),
            m.SnapshotOffer: self._check_snapshot,
            m.RecoveryPromise: self.recovery.check_promise,
            m.RecoveryAccept: self.recovery.check_accept,
            m.RecoveryAck: self.recovery.check_ack,
            m.NewLineage: self.recovery.check_new_lineage,
        }
        self._effect_checks: dict[type, Callable[[SimHost, LineageHistory, Any], None]] = {
            effects.Committed: self._check_commit,
            effects.Note: self._check_note,
            effects.ApplyResult: self._record_signatures,
            effects.CommitResult: self._check_result_commit,
            effects.Persist: self._check_persist,
            effects.BeginAttempt: self._check_attempt_start,
            effects.WriteCheckpoint: self._check_checkpoint,
            effects.Stopped: self._check_stop,
            effects.Reply: lambda _host, _history, reply: self.queue.on_reply(reply),
        }

    # -- observations from the cluster ---------------------------------------------------------

    def on_founded(self, lineage: LineageId, config: Config) -> None:
        """Record the genesis entry of a newly founded cluster."""
        entry = genesis(lineage, config)
        self._history_of(lineage).record_genesis(entry, self.id_of(entry), _NO_STATE)
        self.recovery.newest = lineage

    def on_send(self, host: SimHost, lineage: LineageId, message: m.ControlMessage) -> None:
        """Check a message as it is sent."""
        check = self._message_checks.get(type(message))
        if check is not None:
            check(host, self._history_of(lineage), message)

    def on_effect(self, host: SimHost, lineage: LineageId, effect: effects.Effect) -> None:
        """Check an effect that was just performed."""
        if self._pending_commits and not isinstance(
            effect, effects.CommitResult | effects.Committed
        ):
            self._require(
                host.member.id not in self._pending_commits
                or isinstance(effect, _ALLOWED_BEFORE_COMMIT),
                f"{host.name} uses a state that is not committed",
            )
        check = self._effect_checks.get(type(effect))
        if check is not None:
            check(host, self._history_of(lineage), effect)

    def on_partial_sum(self, host: SimHost, attempt: SimAttempt) -> None:
        """Check that a host's partial sum is the gradient of its samples on the base state."""
        attempt_spec = attempt.attempt_spec
        if attempt_spec.kind is not EntryKind.ROUND:
            return
        if not host.is_finite_at(host.node_id, attempt_spec.round_number):
            self._non_finite_rounds.add((attempt_spec.spec.id, attempt_spec.round_number))
        if not attempt.base:
            return  # the state was lost after the share was computed
        if attempt_spec.round_number in host.program.faulty_rounds:
            return  # the program raised, so the sum is arbitrary and must never be applied
        if attempt_spec.deal:
            return  # only the round's result shows whether each dealt sample counts once
        epoch = attempt_spec.spec.epoch_of(attempt_spec.round_number)
        parts = [gradient(attempt.base, epoch, run.start, run.units) for run in attempt.runs]
        expected = [sum(column) for column in zip(*parts, strict=True)] or [0] * len(attempt.own)
        self._require(
            attempt.own == expected, f"{host.name} has a partial sum of the wrong state or samples"
        )

    def on_state_applied(
        self, host: SimHost, worker: SimWorker, event: events.StateApplied
    ) -> None:
        """Check that a host has exactly the reference member's parameters after a chosen entry.

        The rounding may differ only if the host could not fetch these parameters, as after that
        member's restart, or had not yet received its signature. It then cannot vote on the next
        round (``_check_memory``).
        """
        entry_id = event.entry_id
        history = next((h for h in self._histories.values() if entry_id in h.states), None)
        self._require(history is not None, f"{host.name} applied an entry that was not chosen")
        assert history is not None, "checked above"
        entry, state = history.entries[entry_id], history.states[entry_id]
        self._require(
            value_of(event.state) == state,
            f"{host.name} computed a wrong state after entry {entry.index}",
        )
        is_excused = entry_id in worker.unrepaired or (host.member.id, entry_id) in self._may_differ
        if entry.kind is EntryKind.ROUND and not is_excused and not worker.is_corrupted:
            reference = next(h for h in self._hosts if h.node_id == reference_member(entry).node)
            rounding = UNREPAIRED if self._defers_repair[entry_id] else reference.program.rounding
            self._require(
                event.state == with_rounding(state, rounding),
                f"{host.name} and {reference.name} have different parameters after entry "
                f"{entry.index}",
            )

    def on_solo_segment(self, host: SimHost, effect: SegmentEnded) -> None:
        """Record the round at which a solo segment failed because of non-finite gradients."""
        if not effect.report.rounds:
            self._non_finite_rounds.add((effect.attempt.spec.id, effect.attempt.round_number))

    def on_rejected_sum(self, host: SimHost, reason: str) -> None:
        """Raise a violation for a rejected partial sum, which honest nodes never produce."""
        raise ViolationError(f"{host.name} rejected a partial sum: {reason}\n{self._replay()}")

    def on_disk_changed(self, host: SimHost) -> None:
        """Check that a host that has written a checkpoint always has a durable one."""
        if host.node_id in self._has_checkpoint:
            self._require(
                host.disk.newest_durable_index() is not None,
                f"{host.name} has no durable checkpoint left",
            )

    def on_checkpoint_written(self, host: SimHost, index: EntryIndex) -> None:
        """Check that a checkpoint that was reported as written is durable."""
        self._has_checkpoint.add(host.node_id)
        durable_index = host.disk.newest_durable_index()
        self._require(
            durable_index is not None and durable_index >= index,
            f"the checkpoint of {host.name} after entry {index} would not survive a power loss",
        )

    def id_of(self, entry: Entry) -> EntryId:
        """Return an entry's id. Hosts share entry objects, so each is hashed only once."""
        hashed = self._ids.setdefault(entry.index, [])
        for known, known_id in hashed:
            if known is entry:
                return known_id
        hashed.append((entry, entry.id()))
        return hashed[-1][1]

    # -- votes ----------------------------------------------------------------------------------

    def _check_instance(
        self,
        host: SimHost,
        history: LineageHistory,
        message: m.Prepare | m.Promise | m.Nack | m.AttemptFailureReport | m.Ack,
    ) -> None:
        """Check that a message about an entry is sent only after the previous one is chosen."""
        self._check_predecessor(host, history, message.index, message.previous)

    def _check_predecessor(
        self, host: SimHost, history: LineageHistory, index: EntryIndex, previous: EntryId
    ) -> None:
        self._require(
            history.chosen.get(EntryIndex(index - 1)) == previous,
            f"{host.name} continues from a value of entry {index - 1} that was not chosen",
        )

    def _check_promise(self, host: SimHost, history: LineageHistory, promise: m.Promise) -> None:
        self._check_instance(host, history, promise)
        me, label = host.member.id, f"the promise of {host.name} for entry {promise.index}"
        vote = history.vote_of(me, promise.index)
        self._require(
            vote.promised is None or promise.ballot >= vote.promised,
            f"{label} violates an earlier promise",
        )
        reported = None if promise.accepted is None else self.id_of(promise.accepted)
        self._require(
            (promise.accepted_ballot, reported) == (vote.ballot, vote.entry_id),
            f"{label} misreports the accepted value",
        )
        vote.promised = promise.ballot
        history.promises.setdefault((promise.index, promise.ballot), set()).add(me)
        accepted = promise.accepted
        if accepted is not None and accepted.kind.trains:
            self._require(
                host.serve(accepted.result) is not None,
                f"{label} names a result that the node does not hold",
            )

    def _check_start(self, host: SimHost, history: LineageHistory, start: m.Start) -> None:
        self._check_predecessor(host, history, start.index, start.previous)
        config = history.config_after(start.index - 1)
        assert config is not None, "checked above"
        self._require(
            all(member in config for member in start.participants),
            f"{host.name} starts a round of entry {start.index} with a participant that is not a "
            "member",
        )
        known = history.starts.setdefault((start.index, start.ballot), start)
        label = f"ballot {start.ballot.number} of {host.name} for entry {start.index}"
        self._require(known == start, f"two different plans in {label}")
        self._require(start.ballot.owner == host.node_id, f"{label} belongs to another node")

    def _check_accept(self, host: SimHost, history: LineageHistory, accept: m.Accept) -> None:
        entry, ballot = accept.entry, accept.ballot
        self._check_predecessor(host, history, entry.index, entry.previous)
        before = history.entry_at(entry.index - 1)
        assert before is not None, "checked above"
        entry_id, key = self.id_of(entry), (entry.index, ballot)
        label = f"ballot {ballot.number} of {host.name} for entry {entry.index}"
        self._require(ballot.owner == host.node_id, f"{label} belongs to another node")
        self._require(
            history.values.setdefault(key, entry_id) == entry_id, f"two different values in {label}"
        )
        self._require(
            before.config.tie_breaker.is_secondary or not entry.config.tie_breaker.is_secondary,
            f"{label} leaves only secondary nodes",
        )
        history.entries[entry_id] = entry
        if ballot.number == 0:
            self._require(before.leader == host.node_id, f"{label} is reserved for the leader")
        else:
            self._require(
                before.config.is_quorum(history.promises.get(key, ())),
                f"{label} was not promised by a quorum",
            )

    def _check_ack(self, host: SimHost, history: LineageHistory, ack: m.Ack) -> None:
        self._check_instance(host, history, ack)
        me, key = host.member.id, (ack.index, ack.ballot)
        label = f"the vote of {host.name} for entry {ack.index}"
        self._require(
            history.values.get(key) == ack.entry_id, f"{label} is for a value that no node proposed"
        )
        vote = history.vote_of(me, ack.index)
        self._require(
            vote.promised is None or ack.ballot >= vote.promised, f"{label} violates its promise"
        )
        vote.promised = vote.ballot = ack.ballot
        vote.entry_id = ack.entry_id
        entry, before = history.entries[ack.entry_id], history.entry_at(ack.index - 1)
        assert before is not None, "checked above"
        self._require(me in before.config, f"{label} was cast by a non-member")
        if entry.kind.trains:
            self._check_memory(host, entry, label)
        self._check_disk(host, entry, before, ack.ballot, label)
        voters = history.acks.setdefault(key, set())
        voters.add(me)
        if before.config.is_quorum(voters):
            self._record_chosen(history, entry, ack.entry_id, before)

    def _check_memory(self, host: SimHost, entry: Entry, label: str) -> None:
        """Check that a voter holds a round's result and the state that it starts from."""
        assert entry.job is not None, "a round belongs to a job"
        worker = host.workers.get(entry.job.spec.id)
        self._require(
            worker is not None and (worker.digest == entry.state or worker.unreported_losses > 0),
            f"{label} was cast without holding the previous state",
        )
        self._require(
            host.serve(entry.result) is not None, f"{label} was cast without holding the result"
        )

    def _check_disk(
        self, host: SimHost, entry: Entry, before: Entry, ballot: Ballot, label: str
    ) -> None:
        """Check that a voter has synced the voting config and any proposed config."""
        durable = host.disk.durable
        self._require(
            durable is not None
            and durable.lineage == entry.lineage
            and durable.config == before.config,
            f"{label} was cast before the config was on disk",
        )
        if entry.config != before.config:
            accepted = None if durable is None else durable.accepted
            self._require(
                accepted is not None
                and (accepted.index, accepted.ballot, accepted.config)
                == (entry.index, ballot, entry.config),
                f"{label} was cast before the membership change was on disk",
            )

    def _record_chosen(
        self, history: LineageHistory, entry: Entry, entry_id: EntryId, before: Entry
    ) -> None:
        known = history.chosen.get(entry.index)
        label = f"entry {entry.index} of {short(history.lineage)}"
        if known is not None:
            self._require(known == entry_id, f"two values were chosen for {label}")
            return
        self._require(
            not self.recovery.has_successor(history.lineage),
            f"{label} was chosen after the lineage had a successor",
        )
        before_id = history.chosen[before.index]
        check_entry(self._require, before, before_id, entry, self.queue.busy)
        check_pause(self._require, before, entry, self._non_finite_rounds)
        self.queue.check_entry(before, entry, entry_id)
        history.chosen[entry.index] = entry_id
        history.newest = entry.index
        state = state_after(self._require, before, history.states[before_id], entry)
        history.states[entry_id] = state
        self.entries += 1
        self.rounds += entry.kind.trains

    # -- other messages and effects ------------------------------------------------------------

    def _check_commit_message(
        self, host: SimHost, history: LineageHistory, commit: m.Commit
    ) -> None:
        self._check_chosen(host, history, commit.entry, "announces")

    def _check_entries_message(
        self, host: SimHost, history: LineageHistory, message: m.Entries
    ) -> None:
        for entry in message.entries:
            self._check_chosen(host, history, entry, "serves")

    def _check_chosen(
        self, host: SimHost, history: LineageHistory, entry: Entry, verb: str
    ) -> None:
        self._require(
            history.chosen.get(entry.index) == self.id_of(entry),
            f"{host.name} {verb} entry {entry.index} of {short(history.lineage)} without a quorum",
        )

    def _check_heartbeat(
        self, host: SimHost, history: LineageHistory, heartbeat: m.Heartbeat
    ) -> None:
        if not heartbeat.entry_id:
            return
        # Most messages are heartbeats, so format the error text only on a violation.
        if history.chosen.get(heartbeat.committed) != heartbeat.entry_id:
            raise self._violation(
                f"{host.name} reports a value of entry {heartbeat.committed} that was not chosen"
            )
        is_correct = with_rounding(heartbeat.state) in (
            _NO_STATE,
            history.states.get(heartbeat.entry_id),
        )
        if not is_correct and not host.is_corrupted:
            raise self._violation(
                f"{host.name} reports a wrong state after entry {heartbeat.committed}"
            )
        # A node that skips to a later entry, without the entries in between, emits no commit.
        me, position = host.member.id, (history.lineage, heartbeat.committed)
        last = self._committed.get(me)
        if last is None or last[0] != history.lineage or last[1] < heartbeat.committed:
            self._committed[me] = position

    def _check_propose(self, host: SimHost, _history: LineageHistory, message: m.Propose) -> None:
        """Check that a node abandons a job only with cause, and record that it did."""
        if message.kind is not m.RequestKind.FAIL_JOB or message.job in host.failed_jobs:
            return
        worker = host.workers.get(message.job)
        has_diverged = worker is not None and worker.memory.divergences > 1
        is_state_lost = message.diagnosis.cause is Cause.STATE_LOST and self._has_lost_state(
            message.job
        )
        self._require(
            has_diverged or is_state_lost or bool(host.data.refusal_of(message.job)),
            f"{host.name} abandons {message.job} without cause",
        )
        host.failed_jobs.add(message.job)

    def _check_note(self, host: SimHost, _history: LineageHistory, note: effects.Note) -> None:
        """Check that a node counts no mismatch as a fault if its rounding can explain it."""
        if note.event == "replica diverged":
            self._require(
                not host.program.rounding, f"{host.name} takes its rounding for a hardware fault"
            )

    def _has_lost_state(self, job: JobId) -> bool:
        """Return whether the state of a job was lost with a worker on any running host."""
        workers = (host.workers[job] for host in self._hosts if job in host.workers)
        return any(not worker.digest for worker in workers)

    def _check_snapshot(
        self, host: SimHost, history: LineageHistory, message: m.SnapshotOffer
    ) -> None:
        self._check_committed_state(host, history, message.checkpoint, "a snapshot")

    def _check_checkpoint(
        self, host: SimHost, history: LineageHistory, effect: effects.WriteCheckpoint
    ) -> None:
        self._check_committed_state(host, history, effect.checkpoint, "a checkpoint")

    def _check_committed_state(
        self, host: SimHost, history: LineageHistory, checkpoint: Checkpoint, description: str
    ) -> None:
        """Check that a snapshot or checkpoint holds the state after a chosen entry."""
        if checkpoint.lineage != history.lineage:
            history = self._history_of(checkpoint.lineage)
        self._check_chosen(host, history, checkpoint.entry, f"creates {description} of")
        entry_id = self.id_of(checkpoint.entry)
        job = checkpoint.entry.job
        self._require(
            with_rounding(checkpoint.state) == history.states[entry_id]
            or (job is None and not checkpoint.state)
            or host.is_corrupted,
            f"{host.name} creates {description} with a wrong state after entry {checkpoint.index}",
        )

    def _check_commit(
        self, host: SimHost, history: LineageHistory, effect: effects.Committed
    ) -> None:
        me, entry = host.member.id, effect.entry
        entry_id = self.id_of(entry)
        self._check_chosen(host, history, entry, "commits")
        applied = self._pending_commits.pop(me, None)
        self._require(
            applied in (None, entry_id),
            f"{host.name} switched to the state of an entry other than the committed one",
        )
        last = self._committed.get(me)
        self._require(
            last is None or last[0] != history.lineage or last[1] < entry.index,
            f"{host.name} commits entry {entry.index} after a later one",
        )
        self._committed[me] = (history.lineage, entry.index)

    def _record_signatures(
        self, host: SimHost, history: LineageHistory, effect: effects.ApplyResult
    ) -> None:
        entry = history.entries[effect.entry_id]
        if entry.kind is not EntryKind.ROUND:
            return
        defers, spec = effect.defers_repair, effect.spec
        may_defer = spec.mode.is_fastest and spec.continues_after(effect.round_number + 1)
        self._require(
            self._defers_repair.setdefault(effect.entry_id, defers and may_defer) == defers,
            f"{host.name} decides wrongly whether entry {entry.index} defers the parameter repair",
        )
        reference = reference_member(entry)
        has_restarted = any(
            other.node_id == reference.node and other.member.id != reference
            for other in self._hosts
        )
        if has_restarted or not host.signatures.get(reference):
            self._may_differ.add((host.member.id, effect.entry_id))

    def _check_result_commit(
        self, host: SimHost, history: LineageHistory, effect: effects.CommitResult
    ) -> None:
        """Check that the result that is applied yields the state after a chosen entry."""
        me, entry_id = host.member.id, effect.entry_id
        self._require(
            me not in self._pending_commits, f"{host.name} switched states twice for one entry"
        )
        self._pending_commits[me] = entry_id
        state = history.states.get(entry_id)
        self._require(
            state is not None, f"{host.name} switched to the state of an entry that was not chosen"
        )
        entry = history.entries[entry_id]
        assert entry.job is not None, "only a round or a solo segment is applied"
        worker = host.workers.get(entry.job.spec.id)
        self._require(
            _has_state(worker, state),
            f"{host.name} has a wrong state after entry {entry.index}",
        )

    def _check_attempt_start(
        self, host: SimHost, history: LineageHistory, effect: effects.BeginAttempt
    ) -> None:
        """Check that a round is computed on the committed state."""
        if not host.is_up:
            return  # its share was ready, and a fault crashed the host as the attempt started
        before = history.entry_at(effect.index - 1)
        self._require(
            before is not None,
            f"{host.name} computes entry {effect.index} before the previous entry was chosen",
        )
        assert before is not None, "checked above"
        worker = host.workers.get(effect.spec.id)
        state = history.states[history.chosen[before.index]]
        self._require(
            _has_state(worker, state),
            f"{host.name} computes entry {effect.index} on a state that is not committed",
        )

    def _check_persist(
        self, host: SimHost, history: LineageHistory, effect: effects.Persist
    ) -> None:
        durable, before = effect.durable, self._durable.get(host.node_id)
        self._durable[host.node_id] = durable
        if before is not None and before.lineage == durable.lineage:
            self._require(
                durable.index >= before.index
                and (before.config is None or durable.config is not None)
                and (before.promised is None or durable.promised is not None)
                and (before.succession is None or durable.succession is not None),
                f"{host.name} erases a promise, vote or config from its disk",
            )
        self.recovery.check_persist(host, durable)
        history = self._history_of(durable.lineage)
        if durable.config is not None:
            self._require(
                history.config_after(durable.index) == durable.config,
                f"{host.name} writes a config that was never committed",
            )

    def _check_stop(self, host: SimHost, history: LineageHistory, effect: effects.Stopped) -> None:
        """Check that a leaving node was removed, and that a quorum of the others knows it."""
        if effect.reincarnates:
            return
        self._require(not effect.failed, f"{host.name} stopped with an error: {effect.reason}")
        me = host.member.id
        last = self._committed.get(me)
        if last is None or last[0] != history.lineage:
            return
        removal_index = next(
            (
                index
                for index in sorted(history.chosen)
                if me not in history.entries[history.chosen[index]].config
                and me in (history.config_after(index - 1) or ())
            ),
            None,
        )
        config = history.config_after(history.newest)
        assert config is not None, "a lineage has a genesis entry"
        if removal_index is None:
            known = history.config_after(last[1]) or ()
            self._require(
                # A node that is admitted while it is leaving may not know of its admission.
                me not in config or me not in known or config.has_only(me),
                f"{host.name} stops while it is still a member",
            )
        elif history.newest == removal_index:
            informed = [
                member
                for member, (lineage, index) in self._committed.items()
                if lineage == history.lineage and index >= removal_index
            ]
            self._require(
                # A partitioned node need not wait forever: the others learn the entry anyway.
                config.is_quorum(informed)
                or not config.is_quorum(self.liveness.reachable_members(host)),
                f"{host.name} stops before a quorum of the remaining members knows of its removal",
            )

    # -- internals -----------------------------------------------------------------------------

    def _history_of(self, lineage: LineageId) -> LineageHistory:
        history = self._histories.get(lineage)
        if history is None:
            history = self._histories[lineage] = LineageHistory(lineage)
        return history

    def _require(self, condition: bool, message: str) -> None:  # noqa: FBT001 - same signature as an assertion
        if not condition:
            raise self._violation(message)

    def _violation(self, message: str) -> ViolationError:
        return ViolationError(f"{message}\n{self._replay()}")


def _has_state(worker: SimWorker | None, state: StateDigest | None) -> bool:
    """Return whether a worker has a state, or has lost it without its node knowing yet."""
    return worker is not None and (worker.current == state or worker.unreported_losses > 0)
