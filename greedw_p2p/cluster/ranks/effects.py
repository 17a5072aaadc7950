"""The inputs and the effects of the rank state machines."""

from collections.abc import Mapping

import msgspec

from greedw_p2p.cluster.log.history import RankStatus
from greedw_p2p.cluster.ranks.records import (
    LaunchId,
    Orders,
    RankContent,
    RankFailure,
    RankLinks,
    Repair,
)
from greedw_p2p.cluster.ranks.sums import Sum
from greedw_p2p.ids import JobId, NodeId


class ClusterFacts(msgspec.Struct, frozen=True):
    """The node's knowledge of its cluster at a tick.

    Attributes:
        members: the names of the members that are up, in the order of the config.
        turn: the running job, or else the head of the queue; None without a quorum.
        has_new_links: whether the first measurements of a link are in progress.
        progress: the data transfers and installations for ``turn``, if any.
        checks_links: whether a node needs a pause of the sums for a link check.
    """

    members: Mapping[NodeId, str]
    turn: JobId | None = None
    links: RankLinks = RankLinks()
    has_new_links: bool = False
    progress: str = ""
    checks_links: bool = False


class SendToNode(msgspec.Struct, frozen=True):
    """Send a message to a node, which may be this one."""

    to: NodeId
    launch: LaunchId
    content: RankContent


class PrepareRanks(msgspec.Struct, frozen=True):
    """Fetch the program, its data and its packages."""

    launch: LaunchId
    origin: NodeId
    orders: Orders


class RunBenchmark(msgspec.Struct, frozen=True):
    """Measure this node's device."""


class StartRanks(msgspec.Struct, frozen=True):
    """Start this node's ranks."""

    orders: Orders


class BeginSum(msgspec.Struct, frozen=True):
    """Take part in the sum with a number from 1, or in the repair of its result."""

    orders: Orders
    number: int
    subject: Sum | Repair


class AbortSum(msgspec.Struct, frozen=True):
    """End all running sums."""


class Deliver(msgspec.Struct, frozen=True):
    """Give the result of a finished sum or repair to this node's ranks."""

    number: int
    lost: tuple[int, ...]


class Release(msgspec.Struct, frozen=True):
    """End this node's ranks, and free the launch's resources."""


class Inform(msgspec.Struct, frozen=True):
    """Give a line or a new status to a run's user."""

    run: JobId
    news: str | RankStatus


class RunEnded(msgspec.Struct, frozen=True):
    """A local run has ended."""

    run: JobId
    failure: RankFailure | None


HostEffect = RunBenchmark | StartRanks | BeginSum | AbortSum | Deliver
RankEffect = SendToNode | PrepareRanks | HostEffect | Release | Inform | RunEnded
