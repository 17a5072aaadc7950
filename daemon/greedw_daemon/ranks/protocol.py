"""The messages on a daemon's rank socket. Each is a length and a msgpack array."""

from typing import Final

import msgspec

from greedw_p2p.cluster.ranks import sums
from greedw_p2p.cluster.ranks.sums import RankUsage, Sum

SOCKET_NAME: Final = "ranks.sock"
LENGTH_BYTES: Final = 4

RESULT_REGIONS: Final = 2 * sums.LANES
"""A lane's results alternate, because other nodes may still need one while the next is summed."""

FILE_MESSAGE_BYTES_MAX: Final = sums.FILE_MESSAGE_BYTES_MAX
FILE_REQUESTS_MAX: Final = 32

OBSTACLE_KEY: Final = "gpu-obstacle="
"""Marks the result of the GPU probe among the output of its libraries."""


class _Message(msgspec.Struct, frozen=True, array_like=True, tag=True):
    pass


class RankSettings(_Message, frozen=True):
    """The facts that a rank needs at its start.

    Attributes:
        state_dir: the state directory of the rank's daemon.
        machines: the name of each rank's node.
        restarts: the number of earlier starts of this run.
        may_lose_ranks: whether the run continues without a dead rank.
        device: the daemon's setting, such as ``auto`` or ``cpu``. At most one GPU is visible.
        is_cpu_only: whether the rank certainly has no GPU.
    """

    state_dir: bytes
    run: str
    rank: int
    machines: tuple[str, ...]
    restarts: int = 0
    restarts_max: int = 0
    may_lose_ranks: bool = False
    is_fastest: bool = False
    device: str = "auto"
    threads: int = 1
    is_cpu_only: bool = False

    @property
    def world_size(self) -> int:
        """The number of ranks."""
        return len(self.machines)


# -- from a rank's processes ----------------------------------------------------------------------


class Attach(_Message, frozen=True):
    """Opens a connection. One that ``sums`` gets the shared memory; a rank has one at a time."""

    run: str
    restarts: int
    rank: int
    sums: bool


class Attached(_Message, frozen=True):
    """The first of the rank's input regions, one per lane, and the lane of its next sum."""

    region: int = 0
    lane: int = 0


class StartSum(_Message, frozen=True):
    """Says that the rank's next input region is filled."""

    sum: Sum
    usage: RankUsage = RankUsage()


class SumDone(_Message, frozen=True):
    """The result's region, and the ranks that have not contributed."""

    region: int
    lost: tuple[int, ...]


class FileMessages(_Message, frozen=True):
    """Requests for the user's machine, or its replies in the same order."""

    payloads: tuple[bytes, ...]


class LocalFailure(_Message, frozen=True):
    """From a rank: ends the run without a restart. From the daemon: a request has failed."""

    text: str
    hint: str = ""


class Notice(_Message, frozen=True):
    """A line for the user's terminal."""

    text: str


# -- from another node of this machine ------------------------------------------------------------


class OpenLink(_Message, frozen=True):
    """Asks for a bulk connection of a launch. ``Attached`` carries its descriptor."""

    run: str
    restarts: int
    source: str
    lane: int
    stripe: int


# -- from and to the run's supervisor -------------------------------------------------------------


class Submit(_Message, frozen=True):
    """Starts a run, which lasts at most as long as the connection. 0 ``ranks`` means all nodes.

    The daemon sends ``RankSettings`` for each start of rank 0, ``StopRank`` before a restart, and
    finally ``Finished`` or ``LocalFailure``.
    """

    run: str
    program: bytes
    ranks: int
    ranks_min: int
    restarts_max: int
    is_fastest: bool
    without: tuple[str, ...]
    counts: tuple[tuple[str, int], ...] = ()
    earlier: tuple[bytes, ...] = ()
    """The packed ``RankStatus`` of the command's earlier runs, newest first."""

    named: tuple[str, ...] = ()
    """The ids of the only nodes that may get ranks; empty for all."""


class StopRank(_Message, frozen=True):
    """Asks the supervisor to end rank 0."""


class Exited(_Message, frozen=True):
    """The exit status of rank 0's command; negative for a signal."""

    restarts: int
    status: int
    last_output: str = ""


class FileCall(_Message, frozen=True):
    """A rank's file request, or the supervisor's reply with the same number."""

    number: int
    rank: int
    payload: bytes


class Finished(_Message, frozen=True):
    """Says that all ranks have ended without an error."""


class Status(_Message, frozen=True):
    """The run's ``RankStatus``. It is packed, so that ranks need not import its module."""

    packed: bytes


LocalMessage = (
    RankSettings
    | Attach
    | Attached
    | StartSum
    | SumDone
    | FileMessages
    | LocalFailure
    | Notice
    | Submit
    | StopRank
    | Exited
    | FileCall
    | Finished
    | Status
    | OpenLink
)

_DECODER: "msgspec.msgpack.Decoder[LocalMessage]" = msgspec.msgpack.Decoder(LocalMessage)
decode: Final = _DECODER.decode


def encode(message: LocalMessage) -> bytes:
    """Return a message with its length."""
    body = msgspec.msgpack.encode(message)
    return len(body).to_bytes(LENGTH_BYTES) + body
