"""A solo trainer's uncommitted progress and each member's device reach every member's status."""

from collections.abc import Callable

import msgspec
import pytest

from greedw_p2p.cluster.membership.heartbeat import DEVICE_CHARS_MAX, LiveProgress
from greedw_p2p.cluster.node import events
from greedw_p2p.cluster.node.status import LiveStatus
from greedw_p2p.ids import JobId
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost

SECOND_US = 1_000_000


def with_details(host: SimHost, live: Callable[[], LiveProgress | None]) -> None:
    """Add to a host's events what only a real daemon knows."""
    deliver = host.deliver

    def deliver_with_details(event: events.Event) -> None:
        if isinstance(event, events.Ticked):
            event = msgspec.structs.replace(event, live=live())
        elif isinstance(event, events.JobLoaded | events.SubmitJob):
            event = msgspec.structs.replace(event, device=f"cuda on {host.name}".ljust(200, "."))
        deliver(event)

    host.deliver = deliver_with_details  # type: ignore[method-assign]


@pytest.mark.slow
def test_every_member_shows_the_devices_and_progress_that_is_ahead_of_the_log() -> None:
    cluster, live = SimCluster.formed(3, seed=5), list[LiveProgress]()
    for host in cluster.hosts:
        host.unit_us = 5_000
        with_details(host, lambda: live[-1] if live else None)
    job = cluster.submit(0, epochs=1000, alone=True)

    def shown(progress: LiveProgress) -> list[LiveStatus | None]:
        live.append(progress)
        cluster.run_for(2 * SECOND_US)
        return [cluster.jobs(number)[-1].live for number in range(3)]

    assert shown(LiveProgress(job, 3000, 0.5)) == [LiveStatus(3000, 0.5)] * 3
    assert shown(LiveProgress(JobId("other-1"), 3000, 0.5)) == [None] * 3
    assert shown(LiveProgress(job, 0, 0.5)) == [None] * 3
    for status in cluster.statuses():
        for member in status.members:
            assert member.device == f"cuda on {member.name}".ljust(DEVICE_CHARS_MAX, ".")
