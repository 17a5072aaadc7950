"""Recovery consensus: which node sets qualify, and which successor they choose."""

from dataclasses import dataclass, field
from itertools import chain, combinations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.durable import (
    AcceptedConfig,
    AcceptedSuccession,
    Ancestor,
    DurableState,
)
from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.succession import (
    SuccessionBallot,
    SuccessorPromise,
    qualifies,
    required_configs,
    with_accepted,
    with_promise,
)
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.ids import (
    NO_CONTENT,
    NO_ENTRY,
    Ballot,
    EntryIndex,
    Incarnation,
    LineageId,
    NodeId,
    StateDigest,
)
from greedw_p2p.plan.fold import genesis_view
from greedw_p2p.plan.view import ViewDelta
from greedw_p2p.record import pack, unpack

OLD = LineageId("a" * 32)
OLDER = LineageId("b" * 32)


def node(number: int) -> NodeId:
    return NodeId(f"{number:032x}")


def member(number: int, incarnation: int = 1) -> Member:
    address = Address(f"10.0.0.{number}", 7946)
    return Member(node(number), Incarnation(incarnation), f"n{number}", address)


def config(*numbers: int) -> Config:
    return Config(tuple(member(number) for number in numbers))


def record(
    committed: Config | None, index: int = 0, change: tuple[int, Config] | None = None
) -> DurableState:
    accepted_config = None
    if change is not None:
        accepted_config = AcceptedConfig(EntryIndex(change[0]), Ballot(0, node(1)), change[1])
    return DurableState(OLD, EntryIndex(index), committed, accepted_config)


def base_at(index: int, of: Config, lineage: LineageId = OLD) -> Checkpoint:
    entry = Entry(
        lineage, EntryIndex(index), EntryKind.CONFIG, NO_ENTRY, StateDigest(b""), NO_CONTENT,
        None, (), of, of.nodes[0], None, ViewDelta(),
    )  # fmt: skip
    view = msgspec.structs.replace(genesis_view(of), entry=EntryIndex(index + 1))
    return Checkpoint(entry, view, StateDigest(b""), None)


def ballot_with(*answers: SuccessorPromise, forced: bool = False) -> SuccessionBallot:
    made = SuccessionBallot(OLD, Ballot(1, node(9)), forced=forced)
    for answer in answers:
        made.on_promise(answer)
    return made


def restarted(
    number: int, durable: DurableState, base: Checkpoint | None = None
) -> SuccessorPromise:
    return SuccessorPromise(member(number, 2), durable, base)


# -- qualifying sets ----------------------------------------------------------------------------


@dataclass
class Machine:
    """A model node: its incarnation, durable record and in-memory commit index."""

    incarnation: int = 1
    disk: DurableState = field(default_factory=lambda: record(None))
    memory: int | None = None

    def persist(self, index: int, committed: Config, change: tuple[int, Config] | None) -> None:
        at = EntryIndex(index)
        if change is None:
            self.disk = self.disk.with_committed(at, committed, ())
        else:
            accepted_config = record(committed, index, change).accepted
            self.disk = self.disk.with_vote(at, committed, accepted_config)


class Model:
    """A model log that holds only configs. A config is chosen once a quorum accepts it."""

    def __init__(self, size: int) -> None:
        self.machines = {number: Machine() for number in range(1, size + 1)}
        self.chosen = [config(*range(1, min(3, size) + 1))]
        for number in range(1, min(3, size) + 1):
            self.machines[number].memory = 0
            self.machines[number].persist(0, self.chosen[0], None)

    def current_member(self, number: int) -> Member:
        return member(number, self.machines[number].incarnation)

    def running(self, of: Config, index: int) -> list[int]:
        """Return the running members that know the log up to entry ``index``."""
        return [
            n
            for n, machine in self.machines.items()
            if self.current_member(n).id in of
            and machine.memory is not None
            and machine.memory >= index
        ]

    def propose(self, members: list[int], voters: set[int], learners: set[int]) -> None:
        """Propose a config that ``voters`` accept and, if it is chosen, ``learners`` learn."""
        now, index = self.chosen[-1], len(self.chosen) - 1
        after = Config(tuple(self.current_member(n) for n in members))
        if after == now:
            return
        accepting = [n for n in self.running(now, index) if n in voters]
        for number in accepting:
            self.machines[number].persist(index, now, (index + 1, after))
        if not now.is_quorum(self.current_member(n).id for n in accepting):
            return
        self.chosen.append(after)
        for number in sorted(learners):
            machine = self.machines[number]
            machine.memory = index + 1
            machine.persist(index + 1, after, None)

    def restart(self, number: int) -> None:
        machine = self.machines[number]
        machine.incarnation, machine.memory = machine.incarnation + 1, None

    def qualifying(self) -> list[set[int]]:
        numbers = sorted(self.machines)
        sets = chain.from_iterable(combinations(numbers, n) for n in range(1, len(numbers) + 1))
        return [set(numbers) for numbers in sets if self.qualifies(numbers)]

    def qualifies(self, numbers: tuple[int, ...]) -> bool:
        incarnations = {node(n): Incarnation(self.machines[n].incarnation) for n in numbers}
        return qualifies(required_configs(self.machines[n].disk for n in numbers), incarnations)


@pytest.mark.slow
@settings(max_examples=300)
@given(data=st.data(), size=st.integers(1, 5))
def test_qualifying_sets_intersect_and_none_qualifies_while_a_quorum_is_alive(
    data: st.DataObject, size: int
) -> None:
    model = Model(size)
    numbers = st.sets(st.integers(1, size))
    for _ in range(data.draw(st.integers(1, 8))):
        if data.draw(st.booleans()):
            model.restart(data.draw(st.integers(1, size)))
        else:
            members = data.draw(st.lists(st.integers(1, size), min_size=1, unique=True))
            model.propose(members, data.draw(numbers), data.draw(numbers))
    sets = model.qualifying()
    assert all(one & other for one in sets for other in sets)
    newest = model.chosen[-1]
    running = [n for n in model.machines if model.current_member(n).id in newest]
    if newest.is_quorum(model.current_member(n).id for n in running):
        assert sets == []


def test_all_members_qualify_after_a_full_restart() -> None:
    incarnations = {node(n): Incarnation(2) for n in (1, 2, 3)}
    assert qualifies(required_configs([record(config(1, 2, 3))]), incarnations)


def test_accepted_but_uncommitted_config_also_needs_a_proven_dead_quorum() -> None:
    shrunk = config(1, 4)
    records = [record(config(1, 2, 3), 5, (6, shrunk)), record(config(1, 2, 3), 5)]
    assert required_configs(records) == (config(1, 2, 3), shrunk)
    incarnations = {node(2): Incarnation(2), node(3): Incarnation(2), node(1): Incarnation(1)}
    assert not qualifies(required_configs(records), incarnations)
    assert qualifies(required_configs(records), {**incarnations, node(1): Incarnation(2)})


def test_an_accepted_config_below_the_newest_committed_one_does_not_matter() -> None:
    records = [record(config(1, 2), 4, (5, config(1))), record(config(1, 2, 3), 7)]
    assert required_configs(records) == (config(1, 2, 3),)


def test_no_set_qualifies_if_no_config_is_known() -> None:
    assert not qualifies(required_configs([record(None)]), {node(1): Incarnation(9)})


def test_members_that_are_silent_or_alive_are_not_proven_dead() -> None:
    needed = required_configs([record(config(1, 2, 3))])
    assert not qualifies(needed, {node(1): Incarnation(2)})
    assert not qualifies(needed, {node(1): Incarnation(2), node(2): Incarnation(1)})


def test_restarted_half_qualifies_only_if_it_has_the_oldest_member() -> None:
    needed = required_configs([record(config(1, 2))])
    assert qualifies(needed, {node(1): Incarnation(2), node(2): Incarnation(1)})
    assert not qualifies(needed, {node(2): Incarnation(2), node(1): Incarnation(1)})


# -- votes --------------------------------------------------------------------------------------


def test_promise_refuses_lower_ballots_and_is_idempotent() -> None:
    first = with_promise(record(config(1)), Ballot(3, node(2)))
    assert first is not None
    assert with_promise(first, Ballot(3, node(2))) == first
    assert with_promise(first, Ballot(2, node(9))) is None
    assert with_promise(first, Ballot(3, node(3))) is not None


def test_acceptance_implies_a_promise_and_is_refused_below_a_promise() -> None:
    durable = record(config(1, 2, 3))
    value = ballot_with(*(restarted(n, durable) for n in (1, 2, 3))).choose()
    vote = with_accepted(durable, Ballot(4, node(1)), value)
    assert vote is not None
    assert vote.promised == Ballot(4, node(1))
    assert with_accepted(vote, Ballot(3, node(2)), value) is None


def test_successor_of_another_lineage_is_not_accepted() -> None:
    durable = record(config(1, 2, 3))
    value = ballot_with(*(restarted(n, durable) for n in (1, 2, 3))).choose()
    other = DurableState(OLDER, EntryIndex(0), config(1))
    assert with_accepted(other, Ballot(4, node(1)), value) is None


# -- the chosen value ---------------------------------------------------------------------------


def test_successor_resumes_from_the_newest_state_and_its_holder_is_first_and_leads() -> None:
    durable = record(config(1, 2, 3))
    chosen = ballot_with(
        restarted(1, durable, base_at(4, config(1, 2, 3))),
        restarted(2, durable),
        restarted(3, durable, base_at(6, config(1, 2, 3))),
    ).choose()
    assert chosen.config.nodes == (node(3), node(1), node(2))
    assert chosen.genesis.entry.leader == node(3)
    assert chosen.genesis.index == 7
    assert chosen.genesis.entry.previous == base_at(6, config(1, 2, 3)).entry.id()
    assert chosen.genesis.view.entry == 8
    assert chosen.new != OLD


def test_state_of_an_older_lineage_is_used_only_if_the_current_lineage_has_none() -> None:
    later = DurableState(
        OLD, EntryIndex(9), config(1, 2), ancestors=(Ancestor(OLDER, forced=False),)
    )
    ancient = base_at(50, config(1, 2), OLDER)
    young = base_at(9, config(1, 2))
    both = ballot_with(restarted(1, later, ancient), restarted(2, later, young))
    assert both.best_base() == (node(2), young)
    assert ballot_with(restarted(1, later, ancient)).best_base() == (node(1), ancient)


def test_state_of_a_foreign_history_is_never_taken() -> None:
    foreign = base_at(50, config(1, 2), LineageId("f" * 32))
    made = ballot_with(restarted(1, record(config(1)), foreign))
    assert made.best_base() == (None, None)
    assert made.choose().genesis.index == 0


def test_value_accepted_at_the_highest_ballot_is_proposed_unchanged() -> None:
    durable = record(config(1, 2, 3))
    values = [
        ballot_with(*(restarted(n, durable) for n in some)).choose() for some in ((1, 2), (2, 3))
    ]
    voted = [
        DurableState(OLD, EntryIndex(0), config(1, 2, 3), None, None, AcceptedSuccession(b, value))
        for b, value in zip((Ballot(2, node(1)), Ballot(1, node(3))), values, strict=True)
    ]
    again = ballot_with(restarted(1, voted[0]), restarted(2, voted[1]), restarted(3, durable))
    assert again.choose() == values[0]
    assert not again.is_new


def test_new_value_goes_to_the_state_holder_first_and_an_adopted_value_to_all() -> None:
    durable = record(config(1, 2, 3))
    fresh = ballot_with(
        restarted(1, durable), restarted(2, durable, base_at(3, config(1))), restarted(3, durable)
    )
    value = fresh.choose()
    assert fresh.pending_voters() == (member(2, 2).id,)
    assert not fresh.on_ack(node(2))
    assert fresh.pending_voters() == (member(1, 2).id, member(3, 2).id)
    voted = with_accepted(durable, Ballot(1, node(9)), value)
    assert voted is not None
    found = ballot_with(restarted(1, voted), restarted(2, durable), restarted(3, durable))
    found.choose()
    assert len(found.pending_voters()) == 3


def test_value_is_chosen_exactly_when_its_acceptors_qualify() -> None:
    durable = record(config(1, 2, 3))
    alive = SuccessorPromise(member(4), durable, None)
    made = ballot_with(restarted(1, durable), restarted(2, durable), restarted(3, durable), alive)
    made.choose()
    assert not made.on_ack(node(4))
    assert not made.on_ack(node(5))
    assert not made.on_ack(node(1))
    assert not made.on_ack(node(1))
    assert made.on_ack(node(3))


def test_every_ballot_creates_a_distinct_lineage() -> None:
    durable = record(config(1))
    made: set[LineageId] = set()
    for number in (1, 2):
        for owner in (1, 2):
            one = SuccessionBallot(OLD, Ballot(number, node(owner)), forced=False)
            one.on_promise(restarted(1, durable))
            made.add(one.choose().new)
    assert len(made) == 4


def test_blocking_members_are_the_running_members_whose_restart_would_suffice() -> None:
    shrunk = record(config(1, 2, 3), 5, (6, config(1)))
    alive = SuccessorPromise(member(1), shrunk, None)
    both = (restarted(2, record(config(1, 2, 3), 5)), restarted(3, shrunk))
    assert ballot_with(alive, *both).blocking_members() == (member(1).id,)
    # Two of three members are alive, so their quorum may be alive. A single restarted member
    # changes nothing.
    assert ballot_with(alive, SuccessorPromise(member(2), shrunk, None)).blocking_members() != ()
    assert ballot_with(restarted(3, shrunk)).blocking_members() == ()


def test_forced_recovery_needs_a_majority_of_the_respondents() -> None:
    durable = record(config(1, 2, 3, 4, 5))
    made = ballot_with(*(SuccessorPromise(member(n), durable, None) for n in (4, 5)), forced=True)
    value = made.choose()
    assert value.forced
    assert value.config.nodes == (node(4), node(5))
    assert not made.on_ack(node(4))
    assert made.on_ack(node(5))


@pytest.mark.parametrize("forced", [False, True])
def test_chosen_value_round_trips_through_the_codec(forced: bool) -> None:
    durable = record(config(1, 2, 3))
    made = ballot_with(*(restarted(n, durable) for n in (1, 2, 3)), forced=forced)
    value = made.choose()
    assert unpack(pack(value), type(value)) == value


# -- the durable record -------------------------------------------------------------------------


def test_record_keeps_newer_state_when_a_lagging_node_commits_older_entries() -> None:
    former = record(config(1, 2), 9, (12, config(2)))
    assert former.with_committed(EntryIndex(7), config(1, 2, 3), ()) == former
    assert former.with_committed(EntryIndex(11), config(1, 2), ()).accepted == former.accepted
    later = former.with_committed(EntryIndex(12), config(1, 2), ())
    assert (later.index, later.accepted) == (12, None)


def test_vote_on_the_same_entry_replaces_the_accepted_config() -> None:
    former = record(config(1, 2), 9, (12, config(2)))
    assert former.with_vote(EntryIndex(11), config(1, 2), None).accepted is None
    assert former.with_vote(EntryIndex(10), config(1, 2), None).accepted == former.accepted
    change = AcceptedConfig(EntryIndex(12), Ballot(1, node(2)), config(1))
    assert former.with_vote(EntryIndex(11), config(1, 2), change).accepted == change


def test_record_keeps_a_bounded_number_of_ancestors_and_stays_decodable() -> None:
    durable = record(config(1))
    for number in range(300):
        older = (*durable.ancestors, Ancestor(durable.lineage, forced=number == 299))
        lineage = LineageId(f"{number:032x}")
        durable = durable.with_lineage(lineage, EntryIndex(0), config(1), older, ())
    assert unpack(pack(durable), DurableState) == durable
    assert durable.was_forced_since(LineageId(f"{297:032x}"))
    assert not durable.was_forced_since(durable.lineage)
