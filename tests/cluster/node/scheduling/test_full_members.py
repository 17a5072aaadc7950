"""Members without disk space hold a job back only if too few others remain."""

import pytest

from greedw_p2p.cluster.node.events import StorageReported
from greedw_p2p.errors import NO_ROOM, Cause
from greedw_p2p.testing.cluster import SimCluster
from tests.support.node.job_queue import SECOND_US, busy, reply_to, status_of, wait_for_state


@pytest.mark.slow_variants
@pytest.mark.parametrize("full", range(3))
def test_job_starts_without_one_full_member_but_not_without_two(full: int) -> None:
    cluster, origin = SimCluster.formed(3, seed=11), (full + 1) % 3
    cluster.hosts[full].data.refusal_cause = Cause.NO_ROOM
    cluster.hosts[full].refusal_reason = f"it {NO_ROOM}"
    job = cluster.submit(origin)
    wait_for_state(cluster, job, "finished")
    assert f"host-{full} is left out: it {NO_ROOM}" in status_of(cluster, origin, job).warnings
    cluster.hosts[full - 1].data.refusal_cause = Cause.NO_ROOM
    cluster.hosts[full - 1].refusal_reason = f"it {NO_ROOM}"
    assert NO_ROOM in reply_to(cluster, origin, cluster.submit(origin)).error


@pytest.mark.slow
def test_job_waits_while_most_members_have_no_room_for_its_final_checkpoint() -> None:
    cluster, job = busy(3)

    def advances_after(host: int, limit: int | None) -> bool:
        cluster.hosts[host].deliver(StorageReported(job, limit, 0 if limit is None else 1_500_000))
        cluster.run_for(2 * SECOND_US)
        before = status_of(cluster, 2, job).round
        cluster.run_for(SECOND_US)
        return status_of(cluster, 2, job).round > before

    assert advances_after(0, 0)
    assert not advances_after(1, 0)
    expected = "disk space on host-0 (2 MB more) and host-1 (2 MB more)"
    assert status_of(cluster, 2, job).waits_for == expected
    assert advances_after(1, None)
