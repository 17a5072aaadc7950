"""A view that version 0.2 stored during a head start still resumes.

That version trained on the submitting node while the other members loaded the job. It marked the
resulting solo segment with ``lost_percent = 150`` and reported its rounds in the field of
``RoundReport`` that is reserved.
"""

import base64
import zlib

import msgspec
import pytest

from greedw_p2p.config import Address, Config, Member
from greedw_p2p.ids import Incarnation
from greedw_p2p.plan.fold import next_view
from greedw_p2p.plan.followers import SEGMENT_US_MIN, segment_us
from greedw_p2p.plan.mode import RemainingWork
from greedw_p2p.plan.view import RoundReport, View, ViewDelta
from greedw_p2p.record import digest

STORED = (
    "eNqbNI918k0FA/zAkKAKI4IqjGfOooI9hoyMDCBwiBqGGYEM+08lw4yJN8yIOG9SyzAj4sPMiJreNKamN42pGZvGxHkT"
    "FGYzGWFg8hzC/jnHwNi2AKgt5TCEdVa4g4GBsD4jMvUZY+izmsHAMGHC9HMMPKYMSxJLS/IZU1YkpiQWlGSWpZ6ZxjBx"
    "MuPEyUD1YIKw8QcOMJyZNmnC5DsMAoT9bgR2NAgcTgEHHTG6jMjSZXxmGtincG0phwFywBDW"
)
"""A view of three equal members on fast links and the delta before it, from commit 383db2d8."""

VIEW, DELTA = msgspec.msgpack.decode(
    zlib.decompress(base64.b64decode(STORED)), type=tuple[View, ViewDelta]
)
CONFIG = Config(tuple(Member(n, Incarnation(1), n[-1], Address("host", 1)) for n in VIEW.members))
STATE_BYTES = 2**20


def test_stored_fields_keep_their_positions():
    assert (VIEW.solo_trainer, VIEW.switch_progress_percent) == (VIEW.members[2], 150)
    fields = msgspec.structs.astuple(VIEW.workload)
    *stored_workload, rounding_signatures, is_fallen_back = fields[:9]
    speeds = {
        name: [msgspec.structs.astuple(speed)[:12] for speed in getattr(VIEW, name)]
        for name in ("speeds", "share_speeds", "next_share_speeds")
    }
    as_stored = msgspec.structs.replace(VIEW, workload=stored_workload, **speeds)
    assert (
        digest(msgspec.structs.astuple(as_stored)[:14]).hex() == "4e67586dacef205825907306378e59be"
    )
    assert rounding_signatures is DELTA.rounding_signatures is None
    assert not is_fallen_back
    assert (DELTA.reports[2].reserved, DELTA.reports[2].is_origin) == (100, True)


def test_marked_segment_has_the_usual_length():
    assert segment_us(VIEW, CONFIG, VIEW.solo_trainer, STATE_BYTES) == SEGMENT_US_MIN


@pytest.mark.parametrize(("compute_us", "solo"), [(15_000, None), (1_500, VIEW.solo_trainer)])
def test_fastest_mode_follows_the_marked_segment_and_the_mark_is_cleared(compute_us, solo):
    segment = RoundReport(VIEW.solo_trainer, 150, compute_us, 0, 0, 0, 0, solo_rounds=100)
    remaining = RemainingWork(100_000, STATE_BYTES)
    after = next_view(VIEW, CONFIG, ViewDelta((), (segment,)), VIEW.workload, remaining)
    assert (after.solo_trainer, after.switch_progress_percent) == (solo, 0)
