"""Computes gradients and single-node segments in the test's process."""

import numpy as np

from greedw_daemon.worker.messages import Report, TrainSegment
from greedw_p2p.compute.jobs.job import Gradient, Job, StateBytes
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.reduction.parts import MetricSums
from tests.daemon.worker.conftest import InProcessJob

LONG_US = 3_600_000_000


def train(opened: InProcessJob, request: TrainSegment | None = None) -> list[Report]:
    """Request the segment, if one is given, and step the worker until it is idle."""
    reports = opened.send(request) if request is not None else []
    while opened.runner.has_background_work:
        opened.runner.step_background()
    return reports + opened.send()


def new_state(job: Job) -> StateBytes:
    return aligned_floats(job.layout.state_bytes // 4).view(np.uint8)


def gradient_of(job: Job, state: StateBytes, *share: int) -> tuple[Gradient, MetricSums]:
    gradient = aligned_floats(job.layout.gradient.elements)
    round_number, start, count = share
    partial = job.compute(
        state, round_number, start, count, gradient=gradient, ready=lambda _: None
    )
    return gradient, partial
