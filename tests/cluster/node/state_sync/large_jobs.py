"""Simulated jobs whose spec describes a large model. Their transfers keep the usual sizes."""

from greedw_p2p.cluster.node import events
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.ids import ContentDigest, JobId
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.links.scale import code_of_cost
from greedw_p2p.testing.cluster import INITIAL_STATE, SimCluster
from greedw_p2p.testing.worker import measured_step_time
from greedw_p2p.wire.messages import Gossip
from tests.support.node.catching_up import SECOND_US
from tests.support.specs import make_spec

STATE_BYTES = 300_000_000
INTERVAL_US = 60 * SECOND_US
"""The time in which 5 MB/s write ``STATE_BYTES``."""


def report_slow_links(cluster: SimCluster, number: int) -> None:
    """Let all other hosts learn that a host has measured 10 Mbit/s to every node."""
    slow, cost = cluster.hosts[number], code_of_cost(2**20 * 800)
    cells = tuple(
        LinkCell(
            slow.node_id,
            h.node_id,
            slow.member.incarnation,
            10**6,
            0,
            cost,
            cost if h is slow else -1,
        )
        for h in cluster.hosts
    )
    gossip = Gossip((), cells, requests_reply=False)
    for host in cluster.hosts:
        if host is not slow and host.is_up:
            host.deliver(events.MessageReceived(slow.member.id, host.node.lineage, gossip))


def large_job(
    members: int,
    hosts: int,
    *,
    alone: bool = False,
    unit_us: int = SECOND_US // 10,
    slow: int | None = None,
    state_bytes: int = STATE_BYTES,
) -> SimCluster:
    """Return a cluster with a large job of four rounds per epoch.

    ``slow`` is a host with slow links.
    """
    cluster = SimCluster(hosts, seed=5)
    cluster.found()
    for number in range(1, members):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(*range(members)), within_us=30 * SECOND_US)
    if slow is not None:
        report_slow_links(cluster, slow)
    cluster.run_for(2 * SECOND_US)
    for host in cluster.hosts:
        host.unit_us = unit_us
    spec = make_spec(
        id=JobId("large"),
        kind=PROGRAM,
        data_dir="",
        data_digest=ContentDigest(b"data"),
        samples=64,
        held_out=8,
        epochs=100_000,
        batch=16,
        learning_rate=0.1,
        momentum=0.9,
        seed=5,
        payload_bytes=state_bytes // 2,
        solo_enabled=alone,
    )
    origin = cluster.hosts[0]
    origin.load_for_submission(spec, INITIAL_STATE)
    step_time = measured_step_time(spec, origin.unit_us)
    origin.deliver(events.SubmitJob(1_000, spec, INITIAL_STATE, step_time))
    cluster.run_until(lambda: cluster.job_state(members - 1) == "running", within_us=20 * SECOND_US)
    return cluster
