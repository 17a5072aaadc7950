"""Exact reduction on real daemons matches a single process bit for bit, despite two failures."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import xxhash

from greedw_daemon.emulation.conditions import NodeConditions
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.lab import set_conditions
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.ids import JobId
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.registry import open_data
from tests.support.replica_job import ReplicaJob
from tests.support.training import Training

REQUEST: dict[str, Any] = {
    "kind": "mnist-2nn",
    "epochs": 1000,
    "batch": 200,
    "learning_rate": 0.1,
    "momentum": 0.9,
    "seed": 7,
    "reduction": "exact",
    "plan": "ring",
}
ROUNDS_S = 30.0
SLOWDOWN = 50.0
"""Worker slowdown. Without it, hundreds of rounds would pass before a failure is detected."""


def compute_reference(rounds: int) -> tuple[str, float]:
    """Compute ``rounds`` rounds in this process; return the state digest and last mean loss."""
    spec = JobRequest.parse(REQUEST).spec(JobId("alone-1"), open_data(REQUEST["kind"], ""))
    job = ReplicaJob(spec)
    gradient = aligned_floats(job.layout.gradient.elements)
    state, other = (aligned_floats(job.layout.state_bytes // 4).view(np.uint8) for _ in range(2))
    job.initial_state(state)
    loss = 0.0
    for number in range(rounds):
        start, stop = spec.batch_range(number)
        whole = job.compute(
            state, number, start, stop - start, gradient=gradient, ready=lambda _bucket: None
        )
        job.apply(state, number, gradient, other)
        state, other = other, state
        loss = whole.loss_sum / whole.samples
    return xxhash.xxh3_128_hexdigest(state.data), loss


@pytest.mark.slow
def test_five_daemons_match_a_single_process_although_two_die(
    prepare: Callable[..., LocalCluster],
) -> None:
    cluster = prepare(*"abcde")
    set_conditions(cluster, dict.fromkeys("abcde", NodeConditions(slowdown=SLOWDOWN)))
    cluster.start()
    cluster.form()
    job = Training.start(cluster, cluster.first, **REQUEST)
    alive = dict(cluster.daemons)
    for victim in "cb":
        job.wait_for_rounds(alive.values(), 4, ROUNDS_S)
        alive.pop(victim).kill()
    job.wait_for_rounds(alive.values(), 4, ROUNDS_S)
    cluster.first.call("stop", job=job.id)
    ended = job.wait_for_end(alive.values(), ROUNDS_S)
    digest, loss = compute_reference(ended["a"]["round"])
    for name, report in ended.items():
        assert (report["digests"][name], report["loss"]) == (digest, loss), name
