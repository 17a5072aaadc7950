"""Queues jobs on a busy simulated cluster, and waits for their states."""

from greedw_p2p.cluster.node.effects import Reply
from greedw_p2p.cluster.node.status import JobStatus
from greedw_p2p.ids import JobId
from greedw_p2p.testing.cluster import SimCluster

SECOND_US = 1_000_000
LONG = 100_000


def busy(hosts: int, seed: int = 5, *, alone: bool = False) -> tuple[SimCluster, JobId]:
    """Return a cluster with a long job, whose rounds are slow enough to simulate cheaply."""
    cluster = SimCluster.formed(hosts, seed)
    for host in cluster.hosts:
        host.unit_us = 20_000
    job = cluster.submit(0, epochs=LONG, alone=alone)
    wait_for_state(cluster, job, "running")
    return cluster, job


def reply_to(cluster: SimCluster, number: int, job: JobId) -> Reply:
    replies = cluster.hosts[number].replies
    cluster.run_until(lambda: any(r.job == job for r in replies), within_us=30 * SECOND_US)
    return next(reply for reply in replies if reply.job == job)


def queue(cluster: SimCluster, number: int, epochs: int = 1) -> JobId:
    job = cluster.submit(number, epochs=epochs, may_queue=True)
    assert reply_to(cluster, number, job).error == ""
    return job


def status_of(cluster: SimCluster, number: int, job: JobId) -> JobStatus | None:
    return next((status for status in cluster.jobs(number) if status.id == job), None)


def wait_for_state(cluster: SimCluster, job: JobId, state: str, within_s: int = 60) -> JobStatus:
    """Wait until all running hosts report a job in a state, and return one of the reports."""

    def reports() -> list[JobStatus | None]:
        return [status_of(cluster, n, job) for n, host in enumerate(cluster.hosts) if host.is_up]

    cluster.run_until(
        lambda: all(report and report.state == state for report in reports()),
        within_us=within_s * SECOND_US,
    )
    report = reports()[0]
    assert report is not None
    return report
