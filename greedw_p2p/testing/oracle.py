"""The oracle, which checks the protocol's invariants after every effect.

It keeps its own history and never queries a node's internal state. It observes messages as they are
sent (including those of a node to itself), effects as they are performed, the simulated memory and
the simulated disks.
"""

from collections.abc import Callable
from typing import Any, Final

from greedw_p2p.config import Config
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
from greedw_p2p.log.checkpoint import Checkpoint
from greedw_p2p.log.durable import Durable
from greedw_p2p.log.entry import Entry, EntryKind
from greedw_p2p.log.ledger import genesis
from greedw_p2p.node import effects
from greedw_p2p.testing.attempt import SimAttempt
from greedw_p2p.testing.books import Chain, check_entry, check_passing, state_after
from greedw_p2p.testing.books import ViolationError as ViolationError
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.liveness import LivenessCheck
from greedw_p2p.testing.numbers import gradient
from greedw_p2p.testing.successions import Successions
from greedw_p2p.wire import messages as m
from greedw_p2p.work.events import StretchEnded

_NONE: Final = StateDigest(b"")

_BEFORE_A_COMMIT: Final = (
    effects.CancelAttempt,
    effects.Note,
    effects.WriteCheckpoint,
    effects.UnloadJob,
)
"""Effects that are allowed between switching to a new state and reporting its commit. If the entry
ends the job, the node writes the final checkpoint and unloads the worker."""


class Oracle:
    """Checks every message and every commit of a simulated cluster."""

    def __init__(
        self,
        replay: Callable[[], str],
        hosts: list[SimHost],
        are_apart: Callable[[NodeId, NodeId], bool],
    ) -> None:
        self._replay = replay
        self._hosts = hosts
        self._chains: dict[LineageId, Chain] = {}
        self._ids: dict[EntryIndex, list[tuple[Entry, EntryId]]] = {}
        self._flips: dict[MemberId, EntryId] = {}
        self._committed: dict[MemberId, tuple[LineageId, EntryIndex]] = {}
        self._faulty: set[tuple[JobId, int]] = set()
        """Rounds whose gradients were not finite on some host."""

        self._saved: set[NodeId] = set()
        self._durable: dict[NodeId, Durable] = {}
        self.successions = Successions(self._chains, hosts, self._demand, self.id_of)
        self.liveness = LivenessCheck(
            hosts, self._chains, self._committed, self.successions, are_apart
        )
        self.rounds = 0
        self.entries = 0
        self._on_message: dict[type, Callable[[SimHost, Chain, Any], None]] = {
            m.Prepare: self._instance,
            m.Promise: self._promise,
            m.Start: self._start,
            m.Accept: self._accept,
            m.Ack: self._ack,
            m.Nack: self._instance,
            m.Broken: self._instance,
            m.Commit: self._commit_sent,
            m.Entries: self._entries_sent,
            m.Heartbeat: self._heartbeat,
            m.Propose: self._proposed,
            m.Snapshot: self._snapshot,
            m.RecoveryPromise: self.successions.promise,
            m.RecoveryAccept: self.successions.accept,
            m.RecoveryAck: self.successions.ack,
            m.NewLineage: self.successions.announced,
        }
        self._on_effect: dict[type, Callable[[SimHost, Chain, Any], None]] = {
            effects.Committed: self._commits,
            effects.FlipState: self._flips_state,
            effects.Persist: self._persisted,
            effects.BeginAttempt: self._begins,
            effects.WriteCheckpoint: self._checkpoint,
            effects.Stopped: self._stops,
        }

    # -- observations from the cluster ---------------------------------------------------------

    def founded(self, lineage: LineageId, config: Config) -> None:
        """Record the genesis entry of a newly founded cluster."""
        entry = genesis(lineage, config)
        self._chain(lineage).begin(entry, self.id_of(entry), _NONE)
        self.successions.newest = lineage

    def sent(self, host: SimHost, lineage: LineageId, message: m.ControlMessage) -> None:
        """Check a message as it is sent."""
        check = self._on_message.get(type(message))
        if check is not None:
            check(host, self._chain(lineage), message)

    def saw(self, host: SimHost, lineage: LineageId, effect: effects.Effect) -> None:
        """Check an effect that was just performed."""
        if self._flips and not isinstance(effect, effects.FlipState | effects.Committed):
            self._demand(
                host.member.id not in self._flips or isinstance(effect, _BEFORE_A_COMMIT),
                f"{host.name} uses a state that is not committed",
            )
        check = self._on_effect.get(type(effect))
        if check is not None:
            check(host, self._chain(lineage), effect)

    def summed(self, host: SimHost, attempt: SimAttempt) -> None:
        """Check that a host's partial sum is the gradient of its samples on the base state."""
        order = attempt.order
        if order.kind is not EntryKind.ROUND:
            return
        if not host.is_finite_at(host.node_id, order.round_number):
            self._faulty.add((order.spec.id, order.round_number))
        if order.round_number in host.program.faulty_rounds:
            return  # the program raised, so the sum is arbitrary and must never be applied
        epoch = order.spec.epoch_of(order.round_number)
        parts = [gradient(attempt.base, epoch, run.start, run.units) for run in attempt.runs]
        expected = [sum(column) for column in zip(*parts, strict=True)] or [0] * len(attempt.own)
        self._demand(
            attempt.own == expected, f"{host.name} has a partial sum of the wrong state or samples"
        )

    def trained_alone(self, host: SimHost, effect: StretchEnded) -> None:
        """Record the round at which a solo segment failed because of non-finite gradients."""
        if not effect.report.rounds:
            self._faulty.add((effect.order.spec.id, effect.order.round_number))

    def refused(self, host: SimHost, reason: str) -> None:
        """Raise a violation for a rejected partial sum, which honest nodes never produce."""
        raise ViolationError(f"{host.name} rejected a partial sum: {reason}\n{self._replay()}")

    def disk_changed(self, host: SimHost) -> None:
        """Check that a host that has written a checkpoint always has a durable one."""
        if host.node_id in self._saved:
            self._demand(
                host.disk.newest_for_sure() is not None,
                f"{host.name} has no durable checkpoint left",
            )

    def saved(self, host: SimHost, index: EntryIndex) -> None:
        """Check that a checkpoint that was reported as written is durable."""
        self._saved.add(host.node_id)
        found = host.disk.newest_for_sure()
        self._demand(
            found is not None and found >= index,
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

    def _instance(
        self,
        host: SimHost,
        chain: Chain,
        message: m.Prepare | m.Promise | m.Nack | m.Broken | m.Ack,
    ) -> None:
        """Check that a message about an entry is sent only after the previous one is chosen."""
        self._after(host, chain, message.index, message.previous)

    def _after(self, host: SimHost, chain: Chain, index: EntryIndex, previous: EntryId) -> None:
        self._demand(
            chain.chosen.get(EntryIndex(index - 1)) == previous,
            f"{host.name} continues from a value of entry {index - 1} that was not chosen",
        )

    def _promise(self, host: SimHost, chain: Chain, promise: m.Promise) -> None:
        self._instance(host, chain, promise)
        me, at = host.member.id, f"the promise of {host.name} for entry {promise.index}"
        vote = chain.vote_of(me, promise.index)
        self._demand(
            vote.promised is None or promise.ballot >= vote.promised,
            f"{at} violates an earlier promise",
        )
        told = None if promise.accepted is None else self.id_of(promise.accepted)
        self._demand(
            (promise.accepted_ballot, told) == (vote.ballot, vote.entry_id),
            f"{at} misreports the accepted value",
        )
        vote.promised = promise.ballot
        chain.promises.setdefault((promise.index, promise.ballot), set()).add(me)
        accepted = promise.accepted
        if accepted is not None and accepted.kind.trains:
            self._demand(
                host.serve(accepted.result) is not None,
                f"{at} names a result that the node does not hold",
            )

    def _start(self, host: SimHost, chain: Chain, start: m.Start) -> None:
        self._after(host, chain, start.index, start.previous)
        config = chain.config_after(start.index - 1)
        assert config is not None, "checked above"
        self._demand(
            all(member in config for member in start.participants),
            f"{host.name} starts a round of entry {start.index} with a participant that is not a "
            "member",
        )
        known = chain.starts.setdefault((start.index, start.ballot), start)
        at = f"ballot {start.ballot.number} of {host.name} for entry {start.index}"
        self._demand(known == start, f"two different plans in {at}")
        self._demand(start.ballot.owner == host.node_id, f"{at} belongs to another node")

    def _accept(self, host: SimHost, chain: Chain, accept: m.Accept) -> None:
        entry, ballot = accept.entry, accept.ballot
        self._after(host, chain, entry.index, entry.previous)
        before = chain.entry_at(entry.index - 1)
        assert before is not None, "checked above"
        entry_id, key = self.id_of(entry), (entry.index, ballot)
        at = f"ballot {ballot.number} of {host.name} for entry {entry.index}"
        self._demand(ballot.owner == host.node_id, f"{at} belongs to another node")
        self._demand(
            chain.values.setdefault(key, entry_id) == entry_id, f"two different values in {at}"
        )
        chain.entries[entry_id] = entry
        if ballot.number == 0:
            self._demand(before.leader == host.node_id, f"{at} is reserved for the leader")
        else:
            self._demand(
                before.config.is_quorum(chain.promises.get(key, ())),
                f"{at} was not promised by a quorum",
            )

    def _ack(self, host: SimHost, chain: Chain, ack: m.Ack) -> None:
        self._instance(host, chain, ack)
        me, key = host.member.id, (ack.index, ack.ballot)
        at = f"the vote of {host.name} for entry {ack.index}"
        self._demand(
            chain.values.get(key) == ack.entry_id, f"{at} is for a value that no node proposed"
        )
        vote = chain.vote_of(me, ack.index)
        self._demand(
            vote.promised is None or ack.ballot >= vote.promised, f"{at} violates its promise"
        )
        vote.promised = vote.ballot = ack.ballot
        vote.entry_id = ack.entry_id
        entry, before = chain.entries[ack.entry_id], chain.entry_at(ack.index - 1)
        assert before is not None, "checked above"
        self._demand(me in before.config, f"{at} was cast by a non-member")
        if entry.kind.trains:
            self._check_memory(host, entry, at)
        self._check_disk(host, entry, before, ack.ballot, at)
        voters = chain.acks.setdefault(key, set())
        voters.add(me)
        if before.config.is_quorum(voters):
            self._choose(chain, entry, ack.entry_id, before)

    def _check_memory(self, host: SimHost, entry: Entry, at: str) -> None:
        """Check that a voter holds a round's result and the state that it starts from."""
        assert entry.job is not None, "a round belongs to a job"
        worker = host.workers.get(entry.job.spec.id)
        self._demand(
            worker is not None and worker.digest == entry.state,
            f"{at} was cast without holding the previous state",
        )
        self._demand(
            host.serve(entry.result) is not None, f"{at} was cast without holding the result"
        )

    def _check_disk(
        self, host: SimHost, entry: Entry, before: Entry, ballot: Ballot, at: str
    ) -> None:
        """Check that a voter has synced the voting config and any proposed config."""
        durable = host.disk.durable
        self._demand(
            durable is not None
            and durable.lineage == entry.lineage
            and durable.config == before.config,
            f"{at} was cast before the config was on disk",
        )
        if entry.config != before.config:
            accepted = None if durable is None else durable.accepted
            self._demand(
                accepted is not None
                and (accepted.index, accepted.ballot, accepted.config)
                == (entry.index, ballot, entry.config),
                f"{at} was cast before the membership change was on disk",
            )

    def _choose(self, chain: Chain, entry: Entry, entry_id: EntryId, before: Entry) -> None:
        known = chain.chosen.get(entry.index)
        at = f"entry {entry.index} of {short(chain.lineage)}"
        if known is not None:
            self._demand(known == entry_id, f"two values were chosen for {at}")
            return
        self._demand(
            not self.successions.has_successor(chain.lineage),
            f"{at} was chosen after the lineage had a successor",
        )
        before_id = chain.chosen[before.index]
        check_entry(self._demand, before, before_id, entry)
        check_passing(self._demand, before, entry, self._faulty)
        chain.chosen[entry.index] = entry_id
        chain.newest = entry.index
        state = state_after(self._demand, before, chain.states[before_id], entry)
        chain.states[entry_id] = state
        self.entries += 1
        self.rounds += entry.kind.trains

    # -- other messages and effects ------------------------------------------------------------

    def _commit_sent(self, host: SimHost, chain: Chain, commit: m.Commit) -> None:
        self._is_chosen(host, chain, commit.entry, "announces")

    def _entries_sent(self, host: SimHost, chain: Chain, message: m.Entries) -> None:
        for entry in message.entries:
            self._is_chosen(host, chain, entry, "serves")

    def _is_chosen(self, host: SimHost, chain: Chain, entry: Entry, does: str) -> None:
        self._demand(
            chain.chosen.get(entry.index) == self.id_of(entry),
            f"{host.name} {does} entry {entry.index} of {short(chain.lineage)} without a quorum",
        )

    def _heartbeat(self, host: SimHost, chain: Chain, heartbeat: m.Heartbeat) -> None:
        if not heartbeat.entry_id:
            return
        # Most messages are heartbeats, so format the error text only on a violation.
        if chain.chosen.get(heartbeat.committed) != heartbeat.entry_id:
            raise self._violated(
                f"{host.name} reports a value of entry {heartbeat.committed} that was not chosen"
            )
        is_right = heartbeat.state in (_NONE, chain.states.get(heartbeat.entry_id))
        if not is_right and not host.is_spoiled:
            raise self._violated(
                f"{host.name} reports a wrong state after entry {heartbeat.committed}"
            )
        # A node that jumps to a later entry because it lacks those in between emits no commit.
        me, at = host.member.id, (chain.lineage, heartbeat.committed)
        last = self._committed.get(me)
        if last is None or last[0] != chain.lineage or last[1] < heartbeat.committed:
            self._committed[me] = at

    def _proposed(self, host: SimHost, _chain: Chain, message: m.Propose) -> None:
        """Check that a node abandons a job only with cause, and record that it did."""
        if message.kind is not m.RequestKind.FAIL_JOB or message.job in host.failed_jobs:
            return
        worker = host.workers.get(message.job)
        has_differed = worker is not None and worker.memory.differences > 1
        self._demand(
            has_differed or bool(host.refusal), f"{host.name} abandons {message.job} without cause"
        )
        host.failed_jobs.add(message.job)

    def _snapshot(self, host: SimHost, chain: Chain, message: m.Snapshot) -> None:
        self._is_committed(host, chain, message.checkpoint, "a snapshot")

    def _checkpoint(self, host: SimHost, chain: Chain, effect: effects.WriteCheckpoint) -> None:
        self._is_committed(host, chain, effect.checkpoint, "a checkpoint")

    def _is_committed(self, host: SimHost, chain: Chain, found: Checkpoint, what: str) -> None:
        """Check that a snapshot or checkpoint holds the state after a chosen entry."""
        if found.lineage != chain.lineage:
            chain = self._chain(found.lineage)
        self._is_chosen(host, chain, found.entry, f"creates {what} of")
        entry_id = self.id_of(found.entry)
        job = found.entry.job
        self._demand(
            found.state == chain.states[entry_id]
            or (job is None and not found.state)
            or host.is_spoiled,
            f"{host.name} creates {what} with a wrong state after entry {found.index}",
        )

    def _commits(self, host: SimHost, chain: Chain, effect: effects.Committed) -> None:
        me, entry = host.member.id, effect.entry
        entry_id = self.id_of(entry)
        self._is_chosen(host, chain, entry, "commits")
        flipped = self._flips.pop(me, None)
        self._demand(
            flipped in (None, entry_id),
            f"{host.name} switched to the state of an entry other than the committed one",
        )
        last = self._committed.get(me)
        self._demand(
            last is None or last[0] != chain.lineage or last[1] < entry.index,
            f"{host.name} commits entry {entry.index} after a later one",
        )
        self._committed[me] = (chain.lineage, entry.index)

    def _flips_state(self, host: SimHost, chain: Chain, effect: effects.FlipState) -> None:
        """Check that the copy that becomes current holds the state after a chosen entry."""
        me, entry_id = host.member.id, effect.entry_id
        self._demand(me not in self._flips, f"{host.name} switched states twice for one entry")
        self._flips[me] = entry_id
        state = chain.states.get(entry_id)
        self._demand(
            state is not None, f"{host.name} switched to the state of an entry that was not chosen"
        )
        entry = chain.entries[entry_id]
        assert entry.job is not None, "only a round writes the second state copy"
        worker = host.workers.get(entry.job.spec.id)
        self._demand(
            worker is not None and worker.current == state,
            f"{host.name} has a wrong state after entry {entry.index}",
        )

    def _begins(self, host: SimHost, chain: Chain, effect: effects.BeginAttempt) -> None:
        """Check that a round is computed on the committed state."""
        if not host.is_up:
            return  # its share was ready, and a fault crashed the host as the attempt started
        before = chain.entry_at(effect.index - 1)
        self._demand(
            before is not None,
            f"{host.name} computes entry {effect.index} before the previous entry was chosen",
        )
        assert before is not None, "checked above"
        worker = host.workers.get(effect.spec.id)
        state = chain.states[chain.chosen[before.index]]
        self._demand(
            worker is not None and worker.current == state,
            f"{host.name} computes entry {effect.index} on a state that is not committed",
        )

    def _persisted(self, host: SimHost, chain: Chain, effect: effects.Persist) -> None:
        durable, before = effect.durable, self._durable.get(host.node_id)
        self._durable[host.node_id] = durable
        if before is not None and before.lineage == durable.lineage:
            self._demand(
                durable.index >= before.index
                and (before.config is None or durable.config is not None)
                and (before.promised is None or durable.promised is not None)
                and (before.succession is None or durable.succession is not None),
                f"{host.name} erases a promise, vote or config from its disk",
            )
        self.successions.persisted(host, durable)
        chain = self._chain(durable.lineage)
        if durable.config is not None:
            self._demand(
                chain.config_after(durable.index) == durable.config,
                f"{host.name} writes a config that was never committed",
            )

    def _stops(self, host: SimHost, chain: Chain, effect: effects.Stopped) -> None:
        """Check that a leaving node was removed, and that a quorum of the others knows it."""
        if effect.reborn:
            return
        self._demand(not effect.failed, f"{host.name} stopped with an error: {effect.reason}")
        me = host.member.id
        last = self._committed.get(me)
        if last is None or last[0] != chain.lineage:
            return
        removed = next(
            (
                index
                for index in sorted(chain.chosen)
                if me not in chain.entries[chain.chosen[index]].config
                and me in (chain.config_after(index - 1) or ())
            ),
            None,
        )
        config = chain.config_after(chain.newest)
        assert config is not None, "a lineage has a genesis entry"
        if removed is None:
            known = chain.config_after(last[1]) or ()
            self._demand(
                # A node that is admitted while it is leaving cannot know about it.
                me not in config or me not in known or len(config.members) == 1,
                f"{host.name} stops while it is still a member",
            )
        elif chain.newest == removed:
            knowing = [
                member
                for member, (lineage, index) in self._committed.items()
                if lineage == chain.lineage and index >= removed
            ]
            self._demand(
                # A partitioned node need not wait forever: the others learn the entry anyway.
                config.is_quorum(knowing) or not config.is_quorum(self.liveness.in_reach(host)),
                f"{host.name} stops before a quorum of the remaining members knows of its removal",
            )

    # -- internals -----------------------------------------------------------------------------

    def _chain(self, lineage: LineageId) -> Chain:
        chain = self._chains.get(lineage)
        if chain is None:
            chain = self._chains[lineage] = Chain(lineage)
        return chain

    def _demand(self, holds: bool, fault: str) -> None:  # noqa: FBT001 - same signature as an assertion
        if not holds:
            raise self._violated(fault)

    def _violated(self, fault: str) -> ViolationError:
        return ViolationError(f"{fault}\n{self._replay()}")
