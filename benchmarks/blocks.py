"""Measure the cost of computing a share in stealable blocks.

    python benchmarks/blocks.py mnist-cnn mnist-2nn --samples 128,256,384
    python benchmarks/blocks.py pagerank:EDGES --samples 500 --blocks 2,8

One process computes the same share in three alternating variants: in one piece, in blocks whose
gradients are added as in a worker, and in blocks without the additions. Prints the CPU time in one
piece and the extra time of the other variants.
"""

import argparse
import sys
import time
from collections.abc import Callable
from itertools import pairwise
from typing import Final

import numpy as np
from threadpoolctl import threadpool_limits

from greedw_daemon.jobs.job_request import JobRequest, PageRankRequest
from greedw_p2p.description.kinds import PAGERANK
from greedw_p2p.ids import JobId
from greedw_p2p.jobs.job import Job
from greedw_p2p.kernels import summation
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.registry import open_data, open_job
from greedw_p2p.reduction.layout import ElementKind
from report import spread, table

TURNS: Final = 20
HEAD: Final = ("job", "share", "blocks", "in one piece", "extra in blocks", "without additions")


def main() -> int:
    """Run the benchmark and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("jobs", nargs="+", help="built-in models, or pagerank:FILE")
    parser.add_argument("--samples", default="128,256,384", help="share sizes")
    parser.add_argument("--blocks", default="8", help="numbers of blocks per share")
    parser.add_argument("--turns", type=int, default=TURNS)
    options = parser.parse_args()
    threadpool_limits(1)
    shares = [int(samples) for samples in options.samples.split(",")]
    rows: list[list[str]] = []
    for name in options.jobs:
        job = _job(name, max(shares))
        for samples in shares:
            for blocks in map(int, options.blocks.split(",")):
                cells = _timing_cells(_Share(job, samples, blocks), options.turns)
                rows.append([name, f"{samples:,}", f"{blocks}", *cells])
    sys.stdout.write(table(HEAD, rows))
    return 0


class _Share:
    """The first samples of a round, with one method for each variant."""

    def __init__(self, job: Job, samples: int, blocks: int) -> None:
        self.samples, self.blocks = samples, blocks
        self._job = job
        layout = job.layout.gradient
        self._own, self._addend = (aligned_floats(layout.elements) for _ in range(2))
        self._state = aligned_floats(-(-job.layout.state_bytes // 4)).view(np.uint8)
        job.initial_state(self._state)
        is_integer = layout.kind is ElementKind.INT64
        self._sum = summation.sum_integer_parts if is_integer else summation.sum_parts

    def in_one_piece(self) -> None:
        self._compute(0, self.samples, self._own, _ignore_bucket)

    def in_blocks(self) -> None:
        self._compute_blocks(self._add)

    def without_additions(self) -> None:
        self._compute_blocks(_ignore_bucket)

    def _compute_blocks(self, add: Callable[[int], None]) -> None:
        ends = [self.samples * number // self.blocks for number in range(self.blocks + 1)]
        self._compute(0, ends[1], self._own, _ignore_bucket)
        for start, stop in pairwise(ends[1:]):
            self._compute(start, stop - start, self._addend, add)

    def _compute(
        self, start: int, count: int, gradient: np.ndarray, ready: Callable[[int], None]
    ) -> None:
        self._job.compute(self._state, 0, start, count, gradient=gradient, ready=ready)

    def _add(self, bucket: int) -> None:
        where = self._job.layout.gradient.slice_of(bucket)
        self._sum(self._own[where], self._own[where], [self._addend[where]])


def _job(name: str, batch: int) -> Job:
    kind, _, path = name.partition(":")
    order = (
        PageRankRequest(data_dir=path) if kind == PAGERANK else JobRequest(kind=kind, batch=batch)
    )
    job = open_job(order.spec(JobId("job-1"), open_data(kind, path, order.data_use())))
    job.warm()
    summation.warm()
    return job


def _timing_cells(share: _Share, turns: int) -> list[str]:
    variants = share.in_one_piece, share.in_blocks, share.without_additions
    times: list[list[int]] = [[] for _ in variants]
    for turn in range(turns + 1):
        for variant, found in zip(variants, times, strict=True):
            started = time.thread_time_ns()
            variant()
            if turn:  # the first run is a warm-up
                found.append(time.thread_time_ns() - started)
    whole, *others = times
    extras = [
        spread(
            (100 * (ns / whole_ns - 1) for ns, whole_ns in zip(other, whole, strict=True)), "%", 0
        )
        for other in others
    ]
    return [spread((ns / 1e6 for ns in whole), "ms", 1), *extras]


def _ignore_bucket(bucket: int) -> None:
    """Ignore the notification that a bucket is ready."""


if __name__ == "__main__":
    sys.exit(main())
