"""Measure greedw's overhead beyond computation and communication.

    python benchmarks/overhead.py entry
    python benchmarks/overhead.py lone

``entry``: four daemons repeatedly all-reduce four bytes; prints the CPU time per daemon and log
entry. ``single_member``: one daemon trains, alternating with a plain loop over the same kernels.
"""

import argparse
import sys
import time
from typing import Final

import numpy as np
import psutil

from alone import job_times_s
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.description.kinds import MNIST_2NN
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import JobId
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.registry import open_data, open_job
from report import failed, spread, table
from support import Training

TURNS: Final = 9
TURN_S: Final = 2.0
QUIET_S: Final = 3.0
"""Time for which a job is not polled, because the plain loop is not disturbed either."""

JOB_S: Final = 300.0
JOB_OPTIONS: Final = {"kind": MNIST_2NN, "epochs": 20}
"""The model with the shortest rounds, where overhead is most visible."""


def entry() -> str:
    """Return a table of a daemon's CPU time per log entry."""
    with LocalCluster("abcd") as cluster:
        cluster.start()
        cluster.form()
        answer = cluster.first.call("allreduce", timeout_s=JOB_S, payload_bytes=4, rounds=1_000_000)
        job = Training(cluster, answer["job"])
        daemons = [psutil.Process(daemon.pid) for daemon in cluster.daemons.values()]
        samples: list[tuple[float, int]] = []
        for _ in range(1 + TURNS):
            cluster.pause(TURN_S)
            used_s = sum(sum(daemon.cpu_times()[:2]) for daemon in daemons) / len(daemons)
            samples.append(
                (used_s, 2 * job.round_at(cluster.first))
            )  # an evaluation follows each round
    found = [1000 * used_s / entries for used_s, entries in np.diff(samples, axis=0)]
    row = [str(len(daemons)), spread(found, "ms")]
    return table(["daemons", "CPU time per daemon and log entry"], [row])


def single_member() -> str:
    """Return a table of the training time on a single member and in a plain loop."""
    turns: list[tuple[float, float]] = []
    with LocalCluster("a") as cluster:
        cluster.start()
        cluster.form()
        for _ in range(TURNS):
            job = Training(
                cluster, cluster.first.call("train", timeout_s=JOB_S, **JOB_OPTIONS)["job"]
            )
            cluster.pause(QUIET_S)
            job.wait_for_end([cluster.first], JOB_S)
            started_s, ended_s, _ = job_times_s(cluster.first)
            turns.append((ended_s - started_s, loop_s()))
    times = (spread(side, "s") for side in zip(*turns, strict=True))
    row = [MNIST_2NN, *times, spread(own / plain for own, plain in turns)]
    return table(["model", "single member", "plain loop", "time ratio"], [row])


def loop_s() -> float:
    """Return the time of the same rounds and evaluations in this process."""
    spec = JobRequest.parse(dict(JOB_OPTIONS)).spec(JobId("loop-1"), open_data(MNIST_2NN, ""))
    job = open_job(spec)
    job.warm()
    state, other = aligned_floats(2, job.layout.state_bytes // 4).view(np.uint8)
    gradient = aligned_floats(job.layout.gradient.elements)
    job.initial_state(state)
    started_s = time.perf_counter()
    for number in range(spec.rounds):
        start, stop = spec.batch_range(number)
        job.compute(state, number, start, stop - start, gradient=gradient, ready=lambda _: None)
        gradient /= np.float32(stop - start)
        job.apply(state, number, gradient, other)
        state, other = other, state
        if spec.is_evaluated_after(number + 1):
            job.evaluate(state, 0, spec.held_out)
    return time.perf_counter() - started_s


def main() -> int:
    """Run the benchmark and print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("what", choices=("entry", "lone"))
    try:
        sys.stdout.write(entry() if parser.parse_args().what == "entry" else single_member())
    except DaemonError as error:
        return failed(error)
    return 0


if __name__ == "__main__":
    sys.exit(main())
