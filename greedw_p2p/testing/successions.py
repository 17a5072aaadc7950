"""The oracle's checks of recovery: a lineage has at most one successor, and none too early.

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
from greedw_p2p.log.durable import Durable, Succession
from greedw_p2p.log.entry import Entry
from greedw_p2p.testing.books import Chain, Demand, is_quorum_here, running
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire import messages as m


@dataclass(frozen=True, slots=True)
class _Testimony:
    """A node's incarnation and its accepted config on disk, at the time of its promise."""

    life: MemberId
    accepted: tuple[EntryIndex, Config] | None


@dataclass(slots=True)
class _Recovery:
    """The Paxos instance that chooses one lineage's successor."""

    values: dict[Ballot, Succession] = field(default_factory=dict[Ballot, Succession])
    promised: dict[NodeId, Ballot] = field(default_factory=dict[NodeId, Ballot])
    testimonies: dict[tuple[Ballot, MemberId], _Testimony] = field(
        default_factory=dict[tuple[Ballot, MemberId], _Testimony]
    )
    voters: dict[Ballot, dict[NodeId, _Testimony]] = field(
        default_factory=dict[Ballot, "dict[NodeId, _Testimony]"]
    )
    chosen: Succession | None = None


class Successions:
    """Checks the votes on successor lineages."""

    def __init__(
        self,
        chains: dict[LineageId, Chain],
        hosts: list[SimHost],
        demand: Demand,
        id_of: Callable[[Entry], EntryId],
    ) -> None:
        self._chains = chains
        self._hosts = hosts
        self._demand = demand
        self._id_of = id_of
        self._recoveries: dict[LineageId, _Recovery] = {}
        self._forced: set[LineageId] = set()
        self.newest = LineageId("")
        self.count = 0

    def has_successor(self, lineage: LineageId) -> bool:
        """Return whether a lineage has ended. After a forced recovery it may still continue."""
        recovery = self._recoveries.get(lineage)
        return recovery is not None and recovery.chosen is not None and not recovery.chosen.forced

    def can_be_found(self, lineage: LineageId, up: list[SimHost]) -> bool:
        """Return whether the running hosts follow a lineage, or can learn that it was chosen.

        They can learn it if they can qualify to choose a successor again, because then one of them
        has its vote on disk.
        """
        disks = [(host, durable) for host in up if (durable := host.disk.durable) is not None]
        if any(durable.lineage == lineage for _, durable in disks):
            return True
        begun = [recovery.chosen for recovery in self._recoveries.values() if recovery.chosen]
        origins = [value.old for value in begun if value.new == lineage]
        found = [_testimony(host, durable) for host, durable in disks if durable.lineage in origins]
        lives = {host.node_id: host.member.incarnation for host in up}
        return bool(found) and all(
            is_quorum_here(config, lives)
            for origin in origins
            for config in _needed(self._chains[origin], found)
        )

    def promise(self, host: SimHost, chain: Chain, promise: m.RecoveryPromise) -> None:
        """Check that a promise was synced before it was sent, and that its content is valid."""
        durable = host.disk.durable
        self._demand(
            durable is not None
            and durable.promised is not None
            # The disk has the latest promise, which may be for a higher ballot.
            and durable.promised >= promise.ballot,
            f"{host.name} promised a recovery ballot that is not on its disk",
        )
        recovery = self._recovery(chain.lineage)
        before = recovery.promised.get(host.node_id)
        self._demand(
            before is None or promise.ballot >= before,
            f"{host.name} promised a recovery ballot below an earlier one",
        )
        recovery.promised[host.node_id] = promise.ballot
        assert durable is not None, "checked above"
        recovery.testimonies.setdefault((promise.ballot, host.member.id), _testimony(host, durable))
        self._demand(
            promise.durable.succession == durable.succession,
            f"{host.name} misreports the successor that it voted for",
        )
        base = promise.base
        if base is not None:
            self._check_base(host, base.entry, base.lineage)

    def accept(self, host: SimHost, chain: Chain, accept: m.RecoveryAccept) -> None:
        """Check that a ballot has only one value, which continues from a chosen entry."""
        recovery = self._recovery(chain.lineage)
        value = accept.value
        known = recovery.values.setdefault(accept.ballot, value)
        self._demand(
            known == value, f"two different successors in one recovery ballot of {host.name}"
        )
        first = value.genesis.entry
        self._demand(
            value.old == chain.lineage, f"{host.name} proposes a successor for the wrong lineage"
        )
        if not first.previous:
            self._demand(first.job is None, f"{host.name} recovers a job without a previous entry")
            return
        origin = self._origin_of(first)
        self._demand(origin is not None, f"{host.name} recovers from an entry that was not chosen")
        assert origin is not None, "checked above"
        before = origin.entries[first.previous]
        state = value.genesis.state
        self._demand(
            first.job == before.job
            and (state == origin.states[first.previous] or not (state or running(before))),
            f"{host.name} recovers with a wrong state after entry {before.index}",
        )

    def ack(self, host: SimHost, chain: Chain, ack: m.RecoveryAck) -> None:
        """Check and count a vote. The successor is chosen once its voters qualify."""
        recovery = self._recovery(chain.lineage)
        value = recovery.values.get(ack.ballot)
        self._demand(value is not None, f"{host.name} votes for a successor that no node proposed")
        assert value is not None, "checked above"
        before = recovery.promised.get(host.node_id)
        self._demand(
            before is None or ack.ballot >= before,
            f"{host.name} votes for a successor in violation of its promise",
        )
        recovery.promised[host.node_id] = ack.ballot
        durable = host.disk.durable
        on_disk = None if durable is None else durable.succession
        self._demand(
            on_disk is not None and (on_disk.ballot, on_disk.value) == (ack.ballot, value),
            f"{host.name} voted for a successor that is not on its disk",
        )
        assert durable is not None, "checked above"
        voters = recovery.voters.setdefault(ack.ballot, {})
        voted = _testimony(host, durable)
        voters[host.node_id] = recovery.testimonies.get((ack.ballot, host.member.id), voted)
        if value.forced or _qualifies(chain, [voters[node] for node in sorted(voters)]):
            self._choose(chain, value)

    def announced(self, host: SimHost, chain: Chain, message: m.NewLineage) -> None:
        """Check that a node announces a new lineage only after it was chosen."""
        self._check_begun(host, message.new)

    def persisted(self, host: SimHost, durable: Durable) -> None:
        """Check that a node switches to a lineage only after it was chosen."""
        value = None if durable.succession is None else durable.succession.value
        if value is not None and value.forced:
            self._forced.add(value.new)
            self._choose(self._chains[value.old], value)
        self._check_begun(host, durable.lineage)

    def _check_begun(self, host: SimHost, lineage: LineageId) -> None:
        chain = self._chains.get(lineage)
        self._demand(
            chain is not None and bool(chain.chosen),
            f"{host.name} switches to lineage {short(lineage)}, which was not chosen",
        )

    def _choose(self, chain: Chain, value: Succession) -> None:
        recovery = self._recovery(chain.lineage)
        if recovery.chosen is not None:
            self._demand(
                recovery.chosen == value, f"two successors were chosen for {short(chain.lineage)}"
            )
            return
        if not value.forced:
            self._check_old_quorum(chain)
        recovery.chosen = value
        entry = value.genesis.entry
        successor = self._chains.setdefault(value.new, Chain(value.new))
        self._demand(not successor.chosen, f"lineage {short(value.new)} was started twice")
        origin = self._origin_of(entry)
        # A finished job's state is not transferred, but nodes that hold it keep reporting it.
        state = NO_STATE if origin is None else origin.states[entry.previous]
        successor.begin(entry, self._id_of(entry), state)
        self.newest = value.new
        self.count += 1

    def _origin_of(self, first: Entry) -> Chain | None:
        """Return the lineage that an entry continues; an older one if no newer state survived."""
        index = EntryIndex(first.index - 1)
        found = (c for c in self._chains.values() if c.chosen.get(index) == first.previous)
        return next(found, None)

    def _check_old_quorum(self, chain: Chain) -> None:
        """Check that no quorum of the lineage's newest config is still running."""
        config = chain.config_after(chain.newest)
        if config is None:
            return
        living = [host.member.id for host in self._hosts if host.is_up]
        self._demand(
            not config.is_quorum(living),
            f"lineage {short(chain.lineage)} got a successor while a quorum of its members is "
            "running",
        )

    def _check_base(self, host: SimHost, entry: Entry, lineage: LineageId) -> None:
        chain = self._chains.get(lineage)
        self._demand(
            chain is not None and chain.chosen.get(entry.index) == self._id_of(entry),
            f"{host.name} offers a state that was not committed",
        )

    def _recovery(self, lineage: LineageId) -> _Recovery:
        return self._recoveries.setdefault(lineage, _Recovery())


def _testimony(host: SimHost, durable: Durable) -> _Testimony:
    accepted = durable.accepted
    return _Testimony(
        host.member.id, None if accepted is None else (accepted.index, accepted.config)
    )


def _needed(chain: Chain, found: list[_Testimony]) -> list[Config]:
    """Return the configs that may be the newest: the last chosen and later accepted ones."""
    newest = chain.config_after(chain.newest)
    assert newest is not None, "a lineage has a genesis entry"
    accepted = [testimony.accepted for testimony in found if testimony.accepted is not None]
    return [newest, *(config for index, config in accepted if index > chain.newest)]


def _qualifies(chain: Chain, found: list[_Testimony]) -> bool:
    """Return whether the voters prove a quorum of every possibly newest config dead."""
    lives = {testimony.life.node: testimony.life.incarnation for testimony in found}
    return all(
        config.is_quorum([m for m in config.ids if lives.get(m.node, 0) > m.incarnation])
        for config in _needed(chain, found)
    )
