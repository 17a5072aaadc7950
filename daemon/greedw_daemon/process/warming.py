"""Ahead-of-time compilation of the daemon's kernels and those of each job kind."""

from collections.abc import Iterable
from typing import Final

from greedw_daemon.jobs.job_request import AllReduceRequest, JobRequest, PageRankRequest
from greedw_daemon.process.kernels import planner_loops
from greedw_p2p.compute.optim import optimizer
from greedw_p2p.description.kinds import ALLREDUCE, PAGERANK, WEIGHTED_PAGERANK, training_kinds
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId
from greedw_p2p.kernels import elimination, finite, fixed_point, pagerank, quantization, summation
from greedw_p2p.loading.registry import open_data, open_job

_NAME: Final = JobId("warm-1")


def all_kinds() -> tuple[str, ...]:
    """Return every kind of job."""
    return (*training_kinds(), ALLREDUCE, PAGERANK)


def warm(kinds: Iterable[str]) -> None:
    """Compile the uncached kernels of the daemon and of the given job kinds."""
    summation.warm()
    planner_loops()
    finite.warm()
    # The embedded graph has no weights, so a weighted job is prepared as an unweighted one.
    for kind in (PAGERANK if one == WEIGHTED_PAGERANK else one for one in kinds):
        if kind == PAGERANK:
            pagerank.warm()
        elif kind != ALLREDUCE:
            fixed_point.warm()
            quantization.warm()
            elimination.warm()
            optimizer.warm()
        open_job(_spec_of(kind)).warm()


def _spec_of(kind: str) -> JobSpec:
    """Return the spec of a job of this kind that uses the bundled data."""
    if kind == ALLREDUCE:
        return AllReduceRequest(payload_bytes=4, rounds=1).spec(_NAME, 1)
    request = PageRankRequest() if kind == PAGERANK else JobRequest(kind=kind)
    return request.spec(_NAME, open_data(kind, ""))
