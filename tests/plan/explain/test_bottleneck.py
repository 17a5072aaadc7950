"""A member is reported as the bottleneck only if it is one consistently."""

import msgspec
import pytest

from greedw_p2p.errors import DaemonError
from greedw_p2p.plan.explain.forecast import (
    SNAPSHOT_INTERVAL_S,
    SNAPSHOTS_REQUIRED,
    BottleneckDetector,
)
from greedw_p2p.plan.explain.snapshot import ClusterSnapshot
from greedw_p2p.plan.view import Speed
from tests.support.views import view_of

FAST, SLOW = (200.0, 200.0), (20.0, 40.0)


def snapshot(slow_node: int | None) -> ClusterSnapshot:
    """Return a snapshot of six training nodes, of which at most one is slow."""
    view = view_of([SLOW if number == slow_node else FAST for number in range(6)])
    speeds = tuple(
        Speed(node, 400_000 if number == slow_node else 100_000, 0, 0, 0)
        for number, node in enumerate(view.members)
    )
    names = {node: f"lab-{number}" for number, node in enumerate(view.members)}
    view = msgspec.structs.replace(view, speeds=speeds, share_speeds=speeds)
    return ClusterSnapshot(view, view.root, names, {}, units=240)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("seen", "named"),
    [
        ([5] * SNAPSHOTS_REQUIRED, "lab-5"),
        ([5] * (SNAPSHOTS_REQUIRED - 1), None),
        ([4, *[5] * SNAPSHOTS_REQUIRED], "lab-5"),
        ([5, 4, 5], None),
        ([5, 5, None], None),
        ([5, 5, "no member", 5], None),
        ([], None),
    ],
)
def test_bottleneck_must_be_the_same_in_all_recent_snapshots(
    seen: list[int | str | None], named: str | None
) -> None:
    pending, now_s = iter(seen), 0.0

    def take_snapshot() -> ClusterSnapshot:
        slow_node = next(pending)
        if isinstance(slow_node, str):
            raise DaemonError(slow_node)
        return snapshot(slow_node)

    detector = BottleneckDetector(take_snapshot)
    for _ in seen:
        detector.sample(now_s)
        detector.sample(now_s)  # too early: no snapshot is taken
        now_s += SNAPSHOT_INTERVAL_S
    found = detector.find()
    assert (found and found.node) == named
