"""The description of one sum. Each Python process of a rank imports this module."""

from enum import IntEnum
from typing import Annotated, Final

import msgspec

from greedw_p2p.ids import Counter
from greedw_p2p.limits import KIB, MIB
from greedw_p2p.record import Record

SUM_BYTES_MAX: Final = 32 * MIB
"""Larger tensors are summed in pieces. DistributedDataParallel's buckets have about 25 MiB."""

LANES: Final = 2
"""The sums that can be in flight together. Sum ``n`` uses the connections and the input memory of
lane ``n % LANES``. The second lane hides the copies and the latency of the first."""

ALIGNMENT_BYTES: Final = 64
LABEL_CHARS_MAX: Final = 300

SCALED_LABEL: Final = "scaled "
"""Starts the label of a rank's first gradient if that rank scales its loss."""

FILE_MESSAGE_BYTES_MAX: Final = 72 * KIB
"""A file request or reply fits 64 KiB and a path. It shares a connection with the heartbeats."""


class SumKind(IntEnum):
    """The interpretation of a sum's bytes."""

    FLOAT32 = 0
    BITS = 1
    """int64 values. This moves any bytes exactly if the other ranks add zeros, which are not sent.
    """

    INT8 = 2
    """float32 values that are quantized to int8 blocks for the network."""


class Sum(Record, frozen=True):
    """A sum that all ranks must request identically. ``label`` describes it in errors."""

    kind: SumKind
    nbytes: Annotated[
        int, msgspec.Meta(ge=ALIGNMENT_BYTES, le=SUM_BYTES_MAX, multiple_of=ALIGNMENT_BYTES)
    ]
    label: Annotated[str, msgspec.Meta(max_length=LABEL_CHARS_MAX)]


class RankUsage(Record, frozen=True):
    """A rank's steps so far and its computing time for them, which it states with each sum.

    ``peak_bytes`` is its memory on its device, which then has ``free_bytes``. 0 means unknown.
    """

    steps: Counter = 0
    busy_us: Counter = 0
    peak_bytes: Counter = 0
    free_bytes: Counter = 0
