"""Recovery consensus: the nodes of a lineage that lost its quorum choose a successor.

Each lineage has at most one successor, chosen by a single-decree Paxos instance with durable
acceptors (see docs/protocol.md). A respondent is a node that has sent a promise for the ballot.
Rules:

1. A promise or an acceptance is on disk before it is sent. A ballot's owner makes its own promise
   before it announces the ballot, so no two incarnations of a node use the same ballot.
2. A member is proven dead when its node responds with a later incarnation. An unreachable member is
   not proven dead.
3. The *required* configs are the newest config that any respondent knows to be committed, and every
   config that a respondent accepted at a later entry. The respondents qualify if their proven-dead
   members form a quorum of every required config. The newest chosen config is then among the
   required ones, because a quorum of each config persisted the next config before voting for it.
   With a dead quorum, the newest chosen config cannot choose another entry. Any two qualifying sets
   also share a node, which has stored its vote.
4. The value is the one that a respondent accepted at the highest ballot. Only if there is none is a
   new value created, which resumes from the newest committed state that any respondent offers. Its
   members are the respondents, with the holder of the state first. The holder accepts first.
5. The value is chosen when the proven-dead members of the nodes that accepted it form a quorum of
   every required config. These nodes need not know those configs themselves.
6. In a forced recovery, any set of respondents qualifies, and a majority of the respondents chooses
   the value. An already accepted value is kept even then.
7. A new value has the newest job queue on any respondent's disk, even if its state is older. A
   queue is persisted like a config, so rule 3 ensures that it has every acknowledged job.
8. Likewise, a new value has the chosen tie-breaker of the newest committed or accepted config.
"""

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import msgspec

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.durable import AcceptedSuccession, DurableState, Succession
from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.job_queue import JobQueue, queue_after, stored_jobs
from greedw_p2p.cluster.log.workload import workload_after
from greedw_p2p.config import Config, Member
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.ids import (
    NO_CONTENT,
    NO_ENTRY,
    NO_STATE,
    Ballot,
    EntryIndex,
    Incarnation,
    LineageId,
    MemberId,
    NodeId,
)
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.plan.fold import genesis_view, next_view
from greedw_p2p.plan.view import ViewDelta

Incarnations = Mapping[NodeId, Incarnation]
"""The newest incarnation in which each node has responded."""


def with_promise(durable: DurableState, ballot: Ballot) -> DurableState | None:
    """Return the record with ``ballot`` promised; None if a higher ballot was promised."""
    if durable.promised is not None and ballot < durable.promised:
        return None
    return msgspec.structs.replace(durable, promised=ballot)


def with_accepted(durable: DurableState, ballot: Ballot, value: Succession) -> DurableState | None:
    """Return the record with the successor accepted, or None if it must be refused.

    It is refused if a higher ballot was promised or if it succeeds a different lineage.
    """
    record = with_promise(durable, ballot)
    if record is None or value.old != durable.lineage:
        return None
    before = durable.succession
    assert before is None or before.ballot != ballot or before.value == value, (
        "two successors in one ballot"
    )
    return msgspec.structs.replace(record, succession=AcceptedSuccession(ballot, value))


def required_configs(records: Iterable[DurableState]) -> tuple[Config, ...]:
    """Return the configs that need a proven-dead quorum; empty if no config is known."""
    known = tuple(records)
    committed = [(r.index, r.config) for r in known if r.config is not None]
    if not committed:
        return ()
    index, top = max(committed, key=lambda item: item[0])
    found = [top]
    for record in known:
        change = record.accepted
        if change is not None and change.index > index and change.config not in found:
            found.append(change.config)
    return tuple(found)


def dead_members(config: Config, incarnations: Incarnations) -> tuple[MemberId, ...]:
    """Return the members whose nodes responded with a later incarnation, in config order."""
    return tuple(m for m in config.ids if incarnations.get(m.node, 0) > m.incarnation)


def qualifies(configs: tuple[Config, ...], incarnations: Incarnations) -> bool:
    """Return whether ``configs`` is non-empty and each has a proven-dead quorum."""
    return bool(configs) and all(c.is_quorum(dead_members(c, incarnations)) for c in configs)


@dataclass(frozen=True, slots=True)
class SuccessorPromise:
    """A recovery promise: the node's incarnation, durable votes and offered state."""

    member: Member
    durable: DurableState
    base: Checkpoint | None


class SuccessionBallot:
    """The proposer's state for one recovery ballot."""

    def __init__(self, lineage: LineageId, ballot: Ballot, *, forced: bool) -> None:
        self.lineage = lineage
        self.ballot = ballot
        self.forced = forced
        self.value: Succession | None = None
        self.is_new = False
        """Whether this ballot created the value, rather than adopting an accepted one."""

        self.promises: dict[NodeId, SuccessorPromise] = {}
        self.accepted_by: set[NodeId] = set()

    def on_promise(self, promise: SuccessorPromise) -> None:
        """Record a promise, replacing any earlier one from the same node."""
        assert promise.durable.lineage == self.lineage, (
            "a promise must be for this ballot's lineage"
        )
        self.promises[promise.member.node] = promise

    @property
    def required(self) -> tuple[Config, ...]:
        """The configs that need a proven-dead quorum."""
        return required_configs(self.promises[node].durable for node in sorted(self.promises))

    @property
    def incarnations(self) -> Incarnations:
        """The incarnation of each respondent."""
        return {node: promise.member.incarnation for node, promise in self.promises.items()}

    @property
    def is_ready(self) -> bool:
        """Whether the promises suffice to propose a value."""
        return bool(self.promises) if self.forced else qualifies(self.required, self.incarnations)

    def missing_nodes(self) -> tuple[NodeId, ...]:
        """Return the nodes of the required configs that have not responded, sorted."""
        named = {node for config in self.required for node in config.nodes}
        return tuple(sorted(named - set(self.promises)))

    def blocking_members(self) -> tuple[MemberId, ...]:
        """Return the running members whose reincarnation would let recovery proceed, sorted.

        The result is empty if recovery can already proceed, or if their reincarnation would not
        suffice.
        """
        if self.is_ready:
            return ()
        alive = {a.member.id for a in self.promises.values()}
        blocking: set[MemberId] = set()
        for config in self.required:
            dead = dead_members(config, self.incarnations)
            if config.is_quorum(dead):
                continue
            present = tuple(m for m in config.ids if m in alive)
            if not config.is_quorum((*dead, *present)):
                return ()
            blocking.update(present)
        return tuple(sorted(blocking))

    def choose(self) -> Succession:
        """Set and return this ballot's value: the highest-ballot accepted one, else a new one."""
        assert self.is_ready, "selecting a value requires a qualifying set"
        assert self.value is None, "one ballot has one value"
        votes = [
            (a.durable.succession.ballot, a.durable.succession.value)
            for a in self.promises.values()
            if a.durable.succession is not None
        ]
        if votes:
            self.value = max(votes, key=lambda vote: vote[0])[1]
        else:
            self.value = self._new_value()
            self.is_new = True
        return self.value

    def pending_voters(self) -> tuple[MemberId, ...]:
        """Return the respondents that must still be asked to accept the value, sorted.

        A new value goes to the holder of the state first. If the holder fails before it has
        persisted the state, no node has accepted the value, and a later ballot can still pick
        another state.
        """
        assert self.value is not None, "the value must be selected first"
        holder = self.value.config.nodes[0]
        if self.is_new and holder not in self.accepted_by:
            return (self.promises[holder].member.id,)
        return tuple(
            self.promises[node].member.id
            for node in sorted(self.promises)
            if node not in self.accepted_by
        )

    def on_ack(self, node: NodeId) -> bool:
        """Count an acceptance and return True if the value is chosen."""
        if self.value is None or node not in self.promises:
            return False
        self.accepted_by.add(node)
        if self.forced:
            return 2 * len(self.accepted_by) > len(self.promises)
        incarnations = {
            node: incarnation
            for node, incarnation in self.incarnations.items()
            if node in self.accepted_by
        }
        return qualifies(self.required, incarnations)

    def _new_value(self) -> Succession:
        holder, base = self.best_base()
        config = self._members(holder)
        entry = self._genesis(config, base)
        workload = workload_after(entry.job)
        view = (
            genesis_view(config)
            if base is None
            else next_view(base.view, config, entry.delta, workload)
        )
        state = NO_STATE if base is None else base.state
        trail = None if base is None else base.trail
        return Succession(self.lineage, Checkpoint(entry, view, state, trail), self.forced)

    def best_base(self) -> tuple[NodeId | None, Checkpoint | None]:
        """Return the node with the newest offered committed state, and that state.

        A state from an older lineage is used only if no respondent has one from this lineage.
        """
        offers = [
            (
                (_lineage_age(promise), -promise.base.index, position),
                promise.member.node,
                promise.base,
            )
            for position, promise in enumerate(self._in_member_order())
            if promise.base is not None and _lineage_age(promise) >= 0
        ]
        return min(offers, key=lambda offer: offer[0])[1:] if offers else (None, None)

    def _in_member_order(self) -> list[SuccessorPromise]:
        """Return the promises in the member order of the required configs, then by node id."""
        order: list[NodeId] = []
        for config in self.required:
            order += [node for node in config.nodes if node not in order]
        position = {node: number for number, node in enumerate(order)}
        last = len(order)
        nodes = sorted(self.promises, key=lambda node: (position.get(node, last), node))
        return [self.promises[node] for node in nodes]

    def _members(self, holder: NodeId | None) -> Config:
        members = [promise.member for promise in self._in_member_order()][:MEMBERS_MAX]
        if holder is not None:
            members = [self.promises[holder].member, *(m for m in members if m.node != holder)]
        return Config(tuple(members[:MEMBERS_MAX]), self._chosen_tie_breaker())

    def _chosen_tie_breaker(self) -> NodeId | None:
        """Return the newest choice. An accepted one counts, because it may have been committed."""
        records = [self.promises[node].durable for node in sorted(self.promises)]
        committed = self._newest_record()
        later = (r.accepted for r in records if r.accepted and r.accepted.index > committed.index)
        accepted = max(later, key=lambda change: (change.index, change.ballot), default=None)
        config = (accepted or committed).config
        return None if config is None else config.chosen_tie_breaker

    def _genesis(self, config: Config, base: Checkpoint | None) -> Entry:
        job = None if base is None else base.entry.job
        is_running = job is not None and job.phase is JobPhase.RUNNING
        return Entry(
            lineage=_lineage_of(self.lineage, self.ballot),
            index=EntryIndex(0 if base is None else base.index + 1),
            kind=EntryKind.CONFIG,
            previous=NO_ENTRY if base is None else base.entry.id(),
            state=base.state if base is not None and is_running else NO_STATE,
            result=NO_CONTENT,
            outcome=None,
            contributions=(),
            config=config,
            leader=config.nodes[0],
            job=job,
            delta=ViewDelta(),
            queue=queue_after(stored_jobs(self._newest_queue()), job),
        )

    def _newest_queue(self) -> JobQueue:
        return self._newest_record().queue

    def _newest_record(self) -> DurableState:
        records = (self.promises[node].durable for node in sorted(self.promises))
        return max(records, key=lambda record: (record.config is not None, record.index))


def _lineage_age(promise: SuccessorPromise) -> int:
    """Return how many lineages ago the offered state was committed; -1 if it is unrelated."""
    assert promise.base is not None, "the promise must offer a state"
    history = [promise.durable.lineage, *(a.lineage for a in reversed(promise.durable.ancestors))]
    lineage = promise.base.lineage
    return history.index(lineage) if lineage in history else -1


def _lineage_of(old: LineageId, ballot: Ballot) -> LineageId:
    """Return the id of the lineage that this ballot would create, unique to the ballot."""
    seed = f"{old}/{ballot.number}/{ballot.owner}".encode()
    return LineageId(hashlib.blake2b(seed, digest_size=16).hexdigest())
