"""The oracle's checks of recovery: at most one successor per lineage, chosen by qualified nodes.

A set of nodes qualifies to choose a successor if the members that they prove dead are a quorum of
every config that may be the newest. These configs are:

- The newest chosen config. The oracle uses it even if none of the voters knows it, because the
  proposer learned it from the promises, and only some of the promising nodes need to vote.
- Every later config that the nodes had accepted when they promised. The oracle reads these from the
  simulated disks, not from the nodes' messages.

A config that a running member accepts after its promise can never be chosen, because any quorum
would include an incarnation that is proven dead.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from greedw_p2p.cluster.log.durable import DurableState, Succession
from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.config import Config
from greedw_p2p.ids import (
    NO_STATE,
    Ballot,
    EntryId,
    EntryIndex,
    LineageId,
    MemberId,
    NodeId,
    short,
)
from greedw_p2p.testing.arithmetic import with_rounding
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.oracle_history import (
    LineageHistory,
    Require,
    has_quorum_of_running_nodes,
    running_job,
)
from greedw_p2p.testing.queue_oracle import QueueOracle
from greedw_p2p.wire import messages as m


@dataclass(frozen=True, slots=True)
class _PromiseRecord:
    """A node's incarnation and its accepted config on disk, at the time of its promise."""

    member: MemberId
    accepted: tuple[EntryIndex, Config] | None


@dataclass(slots=True)
class _RecoveryInstance:
    """The Paxos instance that chooses one lineage's successor."""

    values: dict[Ballot, Succession] = field(default_factory=dict[Ballot, Succession])
    promised: dict[NodeId, Ballot] = field(default_factory=dict[NodeId, Ballot])
    promise_records: dict[tuple[Ballot, MemberId], _PromiseRecord] = field(
        default_factory=dict[tuple[Ballot, MemberId], _PromiseRecord]
    )
    voters: dict[Ballot, dict[NodeId, _PromiseRecord]] = field(
        default_factory=dict[Ballot, "dict[NodeId, _PromiseRecord]"]
    )
    chosen: Succession | None = None


class RecoveryOracle:
    """Checks the votes on successor lineages."""

    def __init__(
        self,
        histories: dict[LineageId, LineageHistory],
        hosts: list[SimHost],
        require: Require,
        id_of: Callable[[Entry], EntryId],
        queue: QueueOracle,
    ) -> None:
        self._histories = histories
        self._hosts = hosts
        self._require = require
        self._id_of = id_of
        self._queue = queue
        self._recoveries: dict[LineageId, _RecoveryInstance] = {}
        self._forced: set[LineageId] = set()
        self.newest = LineageId("")
        self.count = 0

    def has_successor(self, lineage: LineageId) -> bool:
        """Return whether a lineage has ended. After a forced recovery it may still continue."""
        recovery = self._recoveries.get(lineage)
        return recovery is not None and recovery.chosen is not None and not recovery.chosen.forced

    def can_be_discovered(self, lineage: LineageId, up: list[SimHost]) -> bool:
        """Return whether the running hosts follow a lineage, or can learn that it was chosen.

        They can learn of the lineage if they qualify to choose a successor again, because then one
        of them has a vote for that lineage on disk.
        """
        disks = [(host, durable) for host in up if (durable := host.disk.durable) is not None]
        if any(durable.lineage == lineage for _, durable in disks):
            return True
        successors = [recovery.chosen for recovery in self._recoveries.values() if recovery.chosen]
        origins = [value.old for value in successors if value.new == lineage]
        records = [
            _promise_record(host, durable) for host, durable in disks if durable.lineage in origins
        ]
        incarnations = {host.node_id: host.member.incarnation for host in up}
        return bool(records) and all(
            has_quorum_of_running_nodes(config, incarnations)
            for origin in origins
            for config in _candidate_configs(self._histories[origin], records)
        )

    def check_promise(
        self, host: SimHost, history: LineageHistory, message: m.RecoveryPromise
    ) -> None:
        """Check that a promise was synced before it was sent, and that its content is valid."""
        durable = host.disk.durable
        self._require(
            durable is not None
            and durable.promised is not None
            # The disk has the latest promise, which may be for a higher ballot.
            and durable.promised >= message.ballot,
            f"{host.name} promised a recovery ballot that is not on its disk",
        )
        recovery = self._recovery(history.lineage)
        before = recovery.promised.get(host.node_id)
        self._require(
            before is None or message.ballot >= before,
            f"{host.name} promised a recovery ballot below an earlier one",
        )
        recovery.promised[host.node_id] = message.ballot
        assert durable is not None, "checked above"
        recovery.promise_records.setdefault(
            (message.ballot, host.member.id), _promise_record(host, durable)
        )
        self._require(
            message.durable.succession == durable.succession,
            f"{host.name} misreports the successor that it voted for",
        )
        base = message.base
        if base is not None:
            self._check_base(host, base.entry, base.lineage)

    def check_accept(
        self, host: SimHost, history: LineageHistory, message: m.RecoveryAccept
    ) -> None:
        """Check that a ballot has only one value, which continues from a chosen entry."""
        recovery = self._recovery(history.lineage)
        value = message.value
        known = recovery.values.setdefault(message.ballot, value)
        self._require(
            known == value, f"two different successors in one recovery ballot of {host.name}"
        )
        first = value.genesis.entry
        self._require(
            value.old == history.lineage, f"{host.name} proposes a successor for the wrong lineage"
        )
        if not first.previous:
            self._require(first.job is None, f"{host.name} recovers a job without a previous entry")
            return
        origin = self._origin_of(first)
        self._require(origin is not None, f"{host.name} recovers from an entry that was not chosen")
        assert origin is not None, "checked above"
        before = origin.entries[first.previous]
        state = with_rounding(value.genesis.state)
        self._require(
            first.job == before.job
            and (state == origin.states[first.previous] or not (state or running_job(before))),
            f"{host.name} recovers with a wrong state after entry {before.index}",
        )

    def check_ack(self, host: SimHost, history: LineageHistory, message: m.RecoveryAck) -> None:
        """Check and count a vote. The successor is chosen once its voters qualify."""
        recovery = self._recovery(history.lineage)
        value = recovery.values.get(message.ballot)
        self._require(value is not None, f"{host.name} votes for a successor that no node proposed")
        assert value is not None, "checked above"
        before = recovery.promised.get(host.node_id)
        self._require(
            before is None or message.ballot >= before,
            f"{host.name} votes for a successor in violation of its promise",
        )
        recovery.promised[host.node_id] = message.ballot
        durable = host.disk.durable
        on_disk = None if durable is None else durable.succession
        self._require(
            on_disk is not None and (on_disk.ballot, on_disk.value) == (message.ballot, value),
            f"{host.name} voted for a successor that is not on its disk",
        )
        assert durable is not None, "checked above"
        voters = recovery.voters.setdefault(message.ballot, {})
        voted = _promise_record(host, durable)
        voters[host.node_id] = recovery.promise_records.get((message.ballot, host.member.id), voted)
        if value.forced or _qualifies(history, [voters[node] for node in sorted(voters)]):
            self._record_chosen(history, value)

    def check_new_lineage(
        self, host: SimHost, history: LineageHistory, message: m.NewLineage
    ) -> None:
        """Check that a node announces a new lineage only after it was chosen."""
        self._check_lineage_chosen(host, message.new)

    def check_persist(self, host: SimHost, durable: DurableState) -> None:
        """Check that a node switches to a lineage only after it was chosen."""
        value = None if durable.succession is None else durable.succession.value
        if value is not None and value.forced:
            self._forced.add(value.new)
            self._record_chosen(self._histories[value.old], value)
        self._check_lineage_chosen(host, durable.lineage)

    def _check_lineage_chosen(self, host: SimHost, lineage: LineageId) -> None:
        history = self._histories.get(lineage)
        self._require(
            history is not None and bool(history.chosen),
            f"{host.name} switches to lineage {short(lineage)}, which was not chosen",
        )

    def _record_chosen(self, history: LineageHistory, value: Succession) -> None:
        recovery = self._recovery(history.lineage)
        if recovery.chosen is not None:
            self._require(
                recovery.chosen == value, f"two successors were chosen for {short(history.lineage)}"
            )
            return
        if not value.forced:
            self._check_old_quorum(history)
            self._queue.check_recovery(value.genesis.entry, self._id_of(value.genesis.entry))
        recovery.chosen = value
        entry = value.genesis.entry
        successor = self._histories.setdefault(value.new, LineageHistory(value.new))
        self._require(not successor.chosen, f"lineage {short(value.new)} was started twice")
        origin = self._origin_of(entry)
        # A finished job's state is not transferred, but nodes that hold it keep reporting it.
        state = NO_STATE if origin is None else origin.states[entry.previous]
        successor.record_genesis(entry, self._id_of(entry), state)
        self.newest = value.new
        self.count += 1

    def _origin_of(self, first: Entry) -> LineageHistory | None:
        """Return the lineage that an entry continues; an older one if no newer state survived."""
        index = EntryIndex(first.index - 1)
        origins = (c for c in self._histories.values() if c.chosen.get(index) == first.previous)
        return next(origins, None)

    def _check_old_quorum(self, history: LineageHistory) -> None:
        """Check that no quorum of the lineage's newest config is still running."""
        config = history.config_after(history.newest)
        if config is None:
            return
        running_members = [host.member.id for host in self._hosts if host.is_up]
        self._require(
            not config.is_quorum(running_members),
            f"lineage {short(history.lineage)} got a successor while a quorum of its members is "
            "running",
        )

    def _check_base(self, host: SimHost, entry: Entry, lineage: LineageId) -> None:
        history = self._histories.get(lineage)
        self._require(
            history is not None and history.chosen.get(entry.index) == self._id_of(entry),
            f"{host.name} offers a state that was not committed",
        )

    def _recovery(self, lineage: LineageId) -> _RecoveryInstance:
        return self._recoveries.setdefault(lineage, _RecoveryInstance())


def _promise_record(host: SimHost, durable: DurableState) -> _PromiseRecord:
    accepted = durable.accepted
    return _PromiseRecord(
        host.member.id, None if accepted is None else (accepted.index, accepted.config)
    )


def _candidate_configs(history: LineageHistory, records: list[_PromiseRecord]) -> list[Config]:
    """Return the configs that may be the newest: the last chosen and later accepted ones."""
    newest = history.config_after(history.newest)
    assert newest is not None, "a lineage has a genesis entry"
    accepted = [record.accepted for record in records if record.accepted is not None]
    return [newest, *(config for index, config in accepted if index > history.newest)]


def _qualifies(history: LineageHistory, records: list[_PromiseRecord]) -> bool:
    """Return whether the voters prove a quorum of every possibly newest config dead."""
    incarnations = {record.member.node: record.member.incarnation for record in records}
    return all(
        config.is_quorum([m for m in config.ids if incarnations.get(m.node, 0) > m.incarnation])
        for config in _candidate_configs(history, records)
    )
