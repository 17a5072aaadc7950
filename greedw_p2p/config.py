"""The cluster config: the ordered members, and the quorum rule."""

from collections.abc import Collection, Iterable
from functools import cached_property
from typing import Annotated, Final

import msgspec

from greedw_p2p.ids import IncarnationField, MemberId, NodeId, NodeIdField
from greedw_p2p.limits import MEMBERS_MAX, NAME_CHARS_MAX
from greedw_p2p.record import Record

Port = Annotated[int, msgspec.Meta(ge=1, le=65_535)]
Host = Annotated[str, msgspec.Meta(min_length=2, max_length=64)]
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_CHARS_MAX)]

_SECONDARY_MARK: Final = ":gpu"
"""Part of the name of every secondary node. A name that a user gives cannot contain a colon.

The name carries the role because ``Member`` cannot gain a field: older releases must decode it in a
``Hello`` to detect a newer version, and stored entry ids depend on its encoding.
"""


def secondary_name(primary: str, gpu: int) -> str:
    """Return the name of the secondary node for one further GPU of a machine."""
    return f"{secondary_prefix(primary)}{gpu}"


def is_secondary_name(name: str) -> bool:
    """Return whether a name or a display name is that of a secondary node."""
    return _SECONDARY_MARK in name


def secondary_prefix(primary: str) -> str:
    """Return the start of the names of a machine's secondary nodes."""
    return primary[: NAME_CHARS_MAX - len(f"{_SECONDARY_MARK}999")] + _SECONDARY_MARK


class Address(Record, frozen=True, order=True):
    """A node's listening address: a numeric IP address (never a host name) and a TCP port."""

    host: Host
    port: Port

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Member(Record, frozen=True, dict=True):
    """One incarnation of a node in the config, with its address and human-readable name."""

    node: NodeIdField
    incarnation: IncarnationField
    name: Name
    address: Address

    @cached_property
    def id(self) -> MemberId:
        """The node id and incarnation under which this member votes and takes part in rounds."""
        return MemberId(self.node, self.incarnation)

    @property
    def is_secondary(self) -> bool:
        """Whether the node runs a further GPU of a machine, whose primary node has the vote."""
        return is_secondary_name(self.name)


class Config(Record, frozen=True, dict=True):
    """The members after one log entry; new members are appended.

    At most one incarnation of a node is a member. The first voter breaks ties, so that a new
    member does not become the tie-breaker of a two-node cluster. ``chosen_tie_breaker`` is the node
    that a user wants in that position (``node/peers/tie_breaker.py``); it need not be a member.
    ``suspended`` lists the members without a vote during a job (``node/scheduling/exclusions.py``).
    """

    members: Annotated[tuple[Member, ...], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)]
    chosen_tie_breaker: NodeIdField | None = None
    suspended: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()

    def __post_init__(self) -> None:
        nodes = [member.node for member in self.members]
        if len(set(nodes)) != len(nodes):
            # Raise ValueError, which msgspec reports as a validation error if a peer sent the
            # config.
            raise ValueError("a node is listed twice in a config")

    @cached_property
    def nodes(self) -> tuple[NodeId, ...]:
        """The members' node ids, in order."""
        return tuple(member.node for member in self.members)

    @cached_property
    def ids(self) -> tuple[MemberId, ...]:
        """The members' ids (node and incarnation), in order."""
        return tuple(member.id for member in self.members)

    def __contains__(self, member: object) -> bool:
        return member in self._id_set

    @cached_property
    def _id_set(self) -> frozenset[MemberId]:
        return frozenset(self.ids)

    def find(self, node: NodeId) -> Member | None:
        """Return the member that is an incarnation of ``node``, or None."""
        return self._by_node.get(node)

    @cached_property
    def _by_node(self) -> dict[NodeId, Member]:
        return {member.node: member for member in self.members}

    def nodes_named(self, name: str) -> tuple[NodeId, ...]:
        """Return the ids of all members with this name; names need not be unique."""
        return self._by_name.get(name, ())

    @cached_property
    def _by_name(self) -> dict[str, tuple[NodeId, ...]]:
        named: dict[str, tuple[NodeId, ...]] = {}
        for member in self.members:
            named[member.name] = (*named.get(member.name, ()), member.node)
        return named

    def secondaries_of(self, node: NodeId) -> tuple[Member, ...]:
        """Return the members that run the further GPUs of a member's machine."""
        primary = self.find(node)
        if primary is None or primary.is_secondary:
            return ()
        prefix, host = secondary_prefix(primary.name), primary.address.host
        return tuple(
            m for m in self.members if m.name.startswith(prefix) and m.address.host == host
        )

    @cached_property
    def machines(self) -> tuple[Member, ...]:
        """One member for each machine, in order: all but the secondary nodes.

        Only a forced recovery can leave secondary nodes alone. The first of them then counts.
        """
        return tuple(m for m in self.members if not m.is_secondary) or self.members[:1]

    @cached_property
    def voters(self) -> tuple[Member, ...]:
        """The machines that count for a quorum, in order; all if only suspended ones remain."""
        return tuple(m for m in self.machines if m.node not in self.suspended) or self.machines

    @cached_property
    def voter_ids(self) -> frozenset[MemberId]:
        """The voters' ids."""
        return frozenset(member.id for member in self.voters)

    def has_only(self, *members: MemberId) -> bool:
        """Return whether no machine would remain without these members."""
        return all(machine.id in members for machine in self.machines)

    @property
    def tie_breaker(self) -> Member:
        """The member that makes half of the voters a quorum."""
        return self.voters[0]

    @property
    def is_tie_breaker_chosen(self) -> bool:
        """Whether the node that a user has chosen breaks ties, unless its vote is suspended."""
        return self.machines[0].node == self.chosen_tie_breaker

    def with_tie_breaker(self, node: NodeId) -> "Config":
        """Return a new config in which a member is the chosen tie-breaker, and comes first."""
        members = tuple(sorted(self.members, key=lambda member: member.node != node))
        return Config(members, node, self.suspended)

    def is_quorum(self, members: Iterable[MemberId]) -> bool:
        """Return whether ``members`` include most voters, or exactly half with the tie-breaker.

        Of any set of members and its complement, exactly one is a quorum; recovery relies on this.
        """
        present = self.voter_ids.intersection(members)
        twice, total = 2 * len(present), len(self.voters)
        return twice > total or (twice == total and self.tie_breaker.id in present)

    @property
    def quorum_size(self) -> int:
        """The size of the smallest quorum, which may have to include the tie-breaker."""
        return (len(self.voters) + 1) // 2

    def changed(
        self, *, removed: Iterable[MemberId] = (), joined: Iterable[Member] = ()
    ) -> "Config":
        """Return a new config without ``removed`` and with ``joined`` appended.

        A joining member replaces any earlier incarnation of its node.
        """
        removed_ids = set(removed)
        newcomers = tuple(joined)
        replaced = {member.node for member in newcomers}
        kept = [m for m in self.members if m.id not in removed_ids and m.node not in replaced]
        suspended = tuple(m.node for m in kept if m.node in self.suspended)
        return Config((*kept, *newcomers), self.chosen_tie_breaker, suspended)


def config_for_job(config: Config, without: Collection[NodeId]) -> Config:
    """Return the config in which a job runs without these nodes; ``config`` itself if it is equal.

    If the remaining machines are no quorum of all machines, the newest left-out ones are suspended
    until the remaining ones are a majority. The others keep their votes, so that they can help to
    remove a failed member of the job.
    """
    if not without and not config.suspended:
        return config
    remaining = [m.id for m in config.machines if m.node not in without]
    suspended: tuple[NodeId, ...] = ()
    if remaining and not Config(config.members).is_quorum(remaining):
        left_out = tuple(m.node for m in config.machines if m.node in without)
        suspended = left_out[len(remaining) - 1 :]
    if suspended == config.suspended:
        return config
    return Config(config.members, config.chosen_tie_breaker, suspended)
