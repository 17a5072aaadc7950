"""Records, IDs and the config, on which all other modules depend."""

from collections.abc import Callable
from typing import cast

import msgpack
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.config import Address, Config, Member
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.ids import Ballot, Incarnation, MemberId, NodeId
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.record import DIGEST_BYTES, Record, digest, pack, pack_without_defaults, unpack

# msgpack has no type hints.
_packb = cast("Callable[[object], bytes]", msgpack.packb)  # pyright: ignore[reportUnknownMemberType]

nodes = st.integers(0, 2**128 - 1).map(lambda number: NodeId(f"{number:032x}"))
incarnations = st.integers(1, 2**62 - 1).map(Incarnation)
addresses = st.builds(Address, st.sampled_from(["127.0.0.1", "::1"]), st.integers(1, 65_535))
members = st.builds(Member, nodes, incarnations, st.text(min_size=1, max_size=64), addresses)
configs = st.lists(members, min_size=1, max_size=9, unique_by=lambda member: member.node).map(
    lambda drawn: Config(tuple(drawn))
)


def config_of(count: int) -> Config:
    address = Address("127.0.0.1", 4790)
    return Config(
        tuple(
            Member(NodeId(f"{number:032x}"), Incarnation(1), f"lab-{number}", address)
            for number in range(count)
        )
    )


# -- records -----------------------------------------------------------------------------------


@given(config=configs)
def test_record_round_trips_to_equal_bytes(config: Config) -> None:
    again = unpack(pack(config), Config)
    assert again == config
    assert pack(again) == pack(config)


@given(config=configs)
def test_encoding_matches_the_reference_implementation_of_msgpack(config: Config) -> None:
    assert pack(config) == _packb(msgspec.to_builtins(config, builtin_types=(bytes,)))


@given(one=configs, other=configs)
def test_digests_are_equal_exactly_when_the_records_are(one: Config, other: Config) -> None:
    assert len(digest(one)) == DIGEST_BYTES
    assert (digest(one) == digest(other)) == (one == other)


def test_digest_is_the_same_on_every_host() -> None:
    assert digest(Ballot(7, NodeId("0a" * 16))).hex() == "73a629d40e8de00f845cc53e933f6fe1"


def test_encoded_config_with_a_duplicate_node_is_refused() -> None:
    twice = config_of(1).members * 2
    packed = b"\x91\x92" + b"".join(pack(member) for member in twice)
    with pytest.raises(MalformedMessageError, match="listed twice"):
        unpack(packed, Config)


@pytest.mark.parametrize("count", [0, MEMBERS_MAX + 1])
def test_encoded_config_with_an_invalid_size_is_refused(count: int) -> None:
    members = b"".join(pack(member) for member in config_of(count).members)
    with pytest.raises(MalformedMessageError, match="length"):
        unpack(b"\x91\xdc" + count.to_bytes(2, "big") + members, Config)


@given(left=st.tuples(st.integers(0, 9), nodes), right=st.tuples(st.integers(0, 9), nodes))
def test_ballots_order_by_number_then_by_owner(
    left: tuple[int, NodeId], right: tuple[int, NodeId]
) -> None:
    assert (Ballot(*left) < Ballot(*right)) == (left < right)


# -- quorum ------------------------------------------------------------------------------------


@given(config=configs, data=st.data())
def test_exactly_one_of_a_set_and_its_complement_is_a_quorum(
    config: Config, data: st.DataObject
) -> None:
    chosen = data.draw(st.sets(st.sampled_from(config.ids)))
    rest = [member for member in config.ids if member not in chosen]
    assert config.is_quorum(chosen) != config.is_quorum(rest)


@given(config=configs, data=st.data())
def test_any_two_quorums_intersect(config: Config, data: st.DataObject) -> None:
    subsets = st.sets(st.sampled_from(config.ids)).filter(config.is_quorum)
    assert data.draw(subsets) & data.draw(subsets)


@given(config=configs, data=st.data())
def test_adding_voters_never_loses_a_quorum(config: Config, data: st.DataObject) -> None:
    voters = data.draw(st.sets(st.sampled_from(config.ids)))
    more = voters | data.draw(st.sets(st.sampled_from(config.ids)))
    assert config.is_quorum(more) or not config.is_quorum(voters)


@pytest.mark.parametrize(
    ("count", "voters", "holds"),
    [
        (1, [0], True),
        (2, [0], True),
        (2, [1], False),
        (3, [1, 2], True),
        (3, [0], False),
        (4, [0, 3], True),
        (4, [2, 3], False),
        (4, [1, 2, 3], True),
        (5, [0, 1], False),
    ],
)
def test_quorum_is_a_majority_or_half_with_the_oldest_member(
    count: int, voters: list[int], *, holds: bool
) -> None:
    config = config_of(count)
    assert config.is_quorum([config.ids[number] for number in voters]) is holds


@given(config=configs)
def test_quorum_size_is_the_smallest_quorum_that_includes_the_oldest_member(
    config: Config,
) -> None:
    size = config.quorum_size
    assert config.is_quorum(config.ids[:size])
    assert not config.is_quorum(config.ids[: size - 1])


def test_votes_of_other_incarnations_and_non_members_do_not_count() -> None:
    config = config_of(3)
    older = [MemberId(node, Incarnation(2)) for node in config.nodes]
    non_members = [MemberId(NodeId(f"{number:032x}"), Incarnation(1)) for number in (7, 8, 9)]
    assert not config.is_quorum([*older, *non_members, config.ids[0]])


def test_voters_may_come_from_an_iterator() -> None:
    config = config_of(5)
    assert config.is_quorum(iter(config.ids[2:]))


def test_duplicate_vote_counts_once() -> None:
    config = config_of(3)
    assert not config.is_quorum([config.ids[1], config.ids[1]])


# -- changes -----------------------------------------------------------------------------------


@given(config=configs, data=st.data())
def test_change_keeps_the_member_order_and_appends_joiners(
    config: Config, data: st.DataObject
) -> None:
    removed = data.draw(st.sets(st.sampled_from(config.ids), max_size=len(config.ids) - 1))
    taken = set(config.nodes)
    joined = data.draw(
        st.lists(
            members.filter(lambda member: member.node not in taken),
            max_size=3,
            unique_by=lambda member: member.node,
        )
    )
    changed = config.changed(removed=removed, joined=joined)
    kept = tuple(member for member in config.members if member.id not in removed)
    assert changed.members == (*kept, *joined)


def test_new_incarnation_replaces_the_old_one_as_the_newest_member() -> None:
    config = config_of(3)
    first = config.members[0]
    again = Member(first.node, Incarnation(2), first.name, first.address)
    changed = config.changed(joined=[again])
    assert changed.members == (*config.members[1:], again)
    assert first.id not in changed
    assert again.id in changed


def test_removing_another_incarnation_keeps_the_member() -> None:
    config = config_of(2)
    older = MemberId(config.nodes[1], Incarnation(9))
    assert config.changed(removed=[older]) == config


def test_member_is_found_by_node_id() -> None:
    config = config_of(3)
    assert config.find(config.nodes[2]) is config.members[2]
    assert config.find(NodeId("ff" * 16)) is None


def test_address_is_formatted_as_host_and_port() -> None:
    assert str(Address("127.0.0.1", 4790)) == "127.0.0.1:4790"
    assert str(Address("::1", 4790)) == "[::1]:4790"


class OldPart(Record, frozen=True):
    name: str
    count: int = 0


class NewPart(OldPart, frozen=True):
    added: bytes = b""


class OldWhole(Record, frozen=True):
    parts: tuple[OldPart, ...] = ()


class NewWhole(Record, frozen=True):
    parts: tuple[NewPart, ...] = ()
    added: bool = False


@given(
    st.builds(
        NewWhole,
        st.tuples(st.builds(NewPart, count=st.integers(0, 2**63), added=...)),
        st.booleans(),
    )
)
def test_record_without_defaults_is_decoded_as_the_same_record(record: NewWhole) -> None:
    assert unpack(pack_without_defaults(record), NewWhole) == record


def test_earlier_release_reads_a_record_whose_new_fields_have_their_defaults() -> None:
    packed = pack_without_defaults(NewWhole((NewPart("a"), NewPart("b", 2))))
    assert unpack(packed, OldWhole) == OldWhole((OldPart("a"), OldPart("b", 2)))
