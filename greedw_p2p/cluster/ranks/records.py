"""The messages between the nodes of a run with ranks.

Orders and reports carry their sender's whole state and are repeated, so any of them may be lost,
duplicated or late.
"""

from typing import Annotated, Final

import msgspec

from greedw_p2p.cluster.log.history import DeviceLoad, RankCounts
from greedw_p2p.cluster.ranks.sums import FILE_MESSAGE_BYTES_MAX, LANES, Sum
from greedw_p2p.config import Name
from greedw_p2p.description.spec import Text
from greedw_p2p.ids import ContentDigestField, Counter, JobIdField, NodeId, NodeIdField
from greedw_p2p.limits import MEMBERS_MAX, MESSAGE_ITEMS_MAX, TEXT_CHARS_MAX
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.record import Record

WORLD_SIZE_MAX: Final = MEMBERS_MAX

_PER_RANK: Final = msgspec.Meta(max_length=WORLD_SIZE_MAX)
_PER_LANE: Final = msgspec.Meta(max_length=LANES)
_PER_LINK: Final = msgspec.Meta(max_length=MESSAGE_ITEMS_MAX)

Rank = Annotated[int, msgspec.Meta(ge=0, lt=WORLD_SIZE_MAX)]
Ranks = Annotated[tuple[Rank, ...], _PER_RANK]


class LaunchId(Record, frozen=True):
    """One start of all ranks of a run."""

    run: JobIdField
    restarts: Counter


class RankOptions(Record, frozen=True):
    """A user's options. 0 ``ranks`` means one per node, and 0 ``ranks_min`` that all are needed."""

    ranks: Counter = 0
    ranks_min: Counter = 0
    restarts_max: Counter = 0
    is_fastest: bool = False
    counts: RankCounts = ()
    """The placement by name, if the user has given one. It adds up to ``ranks``."""


class RankLinks(Record, frozen=True):
    """The measurements from which all nodes derive the same trees, as in ``View``."""

    cells: Annotated[tuple[tuple[LinkCell, Counter], ...], _PER_LINK] = ()
    is_star: bool = False


class SumsDone(Record, frozen=True):
    """The number of a node's finished sums. The last one has ``nbytes``, and lacks some ranks."""

    count: Counter = 0
    nbytes: Counter = 0
    lost: Ranks = ()


class Repair(Record, frozen=True):
    """A result that ``holder`` passes to the nodes that a failure has kept from it."""

    holder: NodeIdField
    done: SumsDone


class Orders(Record, frozen=True, tag=True):
    """The coordinator's state. Each change has a higher ``version``.

    ``placement`` and ``machines`` give each rank's node, and are empty while the nodes prepare.
    A *generation* has fixed nodes and trees. A later one ``is_paused`` until all have reported.
    """

    version: Counter
    program: ContentDigestField
    program_bytes: Counter
    options: RankOptions
    placement: Annotated[tuple[NodeIdField, ...], _PER_RANK] = ()
    machines: Annotated[tuple[Name, ...], _PER_RANK] = ()
    generation: Counter = 0
    is_paused: bool = False
    repairs: Annotated[tuple[Repair, ...], _PER_LANE] = ()
    lost: Ranks = ()
    links: RankLinks = RankLinks()
    instances: Annotated[tuple[Counter, ...], _PER_RANK] = ()
    """The ``instance`` of each report at the start. A restarted daemon has another one."""

    needs_benchmark: bool = False

    @property
    def nodes(self) -> tuple[NodeId, ...]:
        """The nodes of the generation, sorted."""
        return tuple(sorted({n for rank, n in enumerate(self.placement) if rank not in self.lost}))

    def ranks_on(self, node: NodeId) -> tuple[int, ...]:
        """Return the ranks of a node."""
        return tuple(rank for rank, host in enumerate(self.placement) if host == node)


class RankFailure(Record, frozen=True):
    """The cause of a run's end. One that ``is_final`` would recur, so nothing recovers from it."""

    text: Text
    hint: Text = ""
    is_final: bool = False

    @classmethod
    def of(cls, text: str, hint: str = "", *, is_final: bool = False) -> "RankFailure":
        """Return a failure whose texts fit into a message."""
        return cls(text[:TEXT_CHARS_MAX], hint[:TEXT_CHARS_MAX], is_final)


class RankState(Record, frozen=True):
    """A rank's oldest unfinished request, or else its last one. ``requests`` is its number."""

    rank: Rank
    requests: Counter = 0
    sum: Sum | None = None
    has_finished: bool = False


class Report(Record, frozen=True, tag=True):
    """A node's state under the orders with ``version``. Version 0 means that it has another run.

    ``broken`` is why a sum of ``generation`` has failed. Until the ranks start, ``load`` is the
    result of the benchmark.
    """

    version: Counter = 0
    has_gpu: bool = False
    is_ready: bool = False
    generation: Counter = 0
    done: SumsDone = SumsDone()
    ranks: Annotated[tuple[RankState, ...], _PER_RANK] = ()
    broken: Text = ""
    failure: RankFailure | None = None
    instance: Counter = 0
    load: DeviceLoad | None = None
    earlier: Annotated[tuple[SumsDone, ...], _PER_LANE] = ()
    """The results just before ``done``, which other nodes may also lack."""


class Dismissal(Record, frozen=True, tag=True):
    """Ends a node's part in a launch."""


class RankNotice(Record, frozen=True, tag=True):
    """A rank's line for the user's terminal."""

    text: Text


class FileMessage(Record, frozen=True, tag=True):
    """A rank's request to the user's machine, or the reply.

    The rank's node repeats a request until it has the reply. It has all replies below ``oldest``.
    """

    number: Counter
    rank: Rank
    payload: Annotated[bytes, msgspec.Meta(max_length=FILE_MESSAGE_BYTES_MAX)]
    oldest: Counter = 0
    is_reply: bool = False


RankContent = Orders | Report | Dismissal | RankNotice | FileMessage
