"""A flat replica behind the ``Job`` interface, for tests that supply the state of each call."""

from collections.abc import Callable
from typing import Any

from greedw_p2p.compute.jobs.job import Gradient, JobLayout, StateBytes
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.loading.registry import open_replica
from greedw_p2p.reduction.parts import MetricSums


class ReplicaJob:
    """Unlike the job of ``open_job``, this one has the spec's number format."""

    def __init__(self, spec: JobSpec) -> None:
        self.replica: Any = open_replica(spec)
        self.layout: JobLayout = self.replica.layout

    def warm(self) -> None:
        self.replica.warm()

    def initial_state(self, state: StateBytes) -> None:
        self.replica.initialize()
        state[:] = self.replica.state

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
    ) -> MetricSums:
        self.replica.state[:] = state
        metrics: MetricSums = self.replica.compute(
            round_number, start, count, gradient=gradient, ready=ready
        )
        return metrics

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        self.replica.state[:] = state
        self.replica.apply(round_number, result)
        new_state[:] = self.replica.state

    def evaluate(self, state: StateBytes, start: int, count: int) -> MetricSums:
        self.replica.state[:] = state
        metrics: MetricSums = self.replica.evaluate(start, count)
        return metrics
