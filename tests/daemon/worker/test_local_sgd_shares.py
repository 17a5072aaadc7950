"""How a worker computes the shares of a local SGD job."""

import time
from collections.abc import Iterator
from contextlib import closing

import numpy as np
import pytest
from threadpoolctl import threadpool_limits

from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.worker.messages import (
    Apply,
    CancelComputation,
    Computed,
    Request,
    ShareBlocks,
    StageReached,
)
from greedw_p2p.compute.jobs.job import Gradient
from greedw_p2p.description.mode import LocalSgd
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import EntryId
from greedw_p2p.loading.registry import open_data, open_replica

from .conftest import JOB, InProcessJob, only, share

STEP = 20
WHOLE = 0, 8 * STEP
ENTRY = EntryId(b"1" * 16)


@pytest.fixture(scope="module")
def spec() -> JobSpec:
    """Return a job with a stateless optimizer, so that shares are independent."""
    request = {"kind": "mnist-2nn", "batch": STEP, "local_steps": 4, "members": 2, "epochs": 1}
    request |= {"optimizer": "sgd", "learning_rate": 0.1}
    return JobRequest.parse(request).spec(JOB, open_data("mnist-2nn", ""))


@pytest.fixture(scope="module")
def whole(opened: InProcessJob) -> Iterator[Gradient]:
    """Yield the sum of a share that is computed in one piece."""
    with threadpool_limits(1):
        opened.reset()
        opened.send(share(WHOLE, round_number=0))
        yield opened.memory.own_sum.copy()


def assert_near(found: Gradient, expected: Gradient) -> None:
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-6 * np.abs(expected).max())


@pytest.mark.slow
def test_blocks_ranges_and_extensions_form_one_trajectory(
    opened: InProcessJob, whole: Gradient
) -> None:
    half = 4 * STEP
    for requests in (
        [share(WHOLE, round_number=0, blocks=ShareBlocks(1, 3 * STEP, STEP))],
        [share((0, half), (half, half), round_number=0)],
        [share((0, half), round_number=0), share((half, half), round_number=0, extends=True)],
    ):
        opened.reset()
        opened.send(*requests)
        assert_near(opened.memory.own_sum, whole)


def test_recomputed_share_starts_from_agreed_parameters(
    opened: InProcessJob, whole: Gradient
) -> None:
    opened.reset()
    opened.send(share((8 * STEP, 2 * STEP), round_number=0), share(WHOLE, round_number=0))
    assert_near(opened.memory.own_sum, whole)


@pytest.mark.slow
def test_throttled_worker_sleeps_between_steps_of_long_share(
    opened: InProcessJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    slept_s: list[float] = []
    real_sleep = time.sleep

    def sleep(seconds: float) -> None:
        slept_s.append(seconds)
        real_sleep(seconds)

    opened.reset()
    monkeypatch.setattr(time, "sleep", sleep)
    started_s = time.perf_counter()
    reports = opened.send(share((0, 400 * STEP), round_number=0, allowed_percent=20))
    elapsed_s = time.perf_counter() - started_s
    (throttled,) = only(reports, Computed)
    assert only(reports, StageReached)
    assert slept_s
    # Sleep and compute time are disjoint parts of the elapsed time, under any load.
    assert throttled.compute_us / 1e6 + sum(slept_s) <= elapsed_s


@pytest.mark.parametrize(
    "later",
    [
        [CancelComputation(), share(WHOLE, round_number=0)],
        [Apply(ENTRY, 0, 0), CancelComputation()],
    ],
    ids=["another-share", "a-commit"],
)
def test_canceled_long_share_is_abandoned_after_a_step(
    opened: InProcessJob, later: list[Request]
) -> None:
    opened.reset()
    opened.memory.results[0][:] = 0
    abandoned, *others = only(opened.send(share((0, 8000), round_number=0), *later), Computed)
    assert (abandoned.metric_sums.samples, abandoned.compute_us) == (0, 0)
    assert [one.metric_sums.samples for one in others] == [WHOLE[1]] * (
        later[0] == CancelComputation()
    )


def test_pending_extension_does_not_cancel_share(opened: InProcessJob, whole: Gradient) -> None:
    opened.reset()
    half = 4 * STEP
    opened.send(share((0, half), round_number=0), share((half, half), round_number=0, extends=True))
    assert_near(opened.memory.own_sum, whole)


@pytest.mark.parametrize("splits_batches", [False, True])
def test_timing_a_job_leaves_no_trace_in_its_local_optimizer(splits_batches: bool) -> None:
    request = {"kind": "mnist-2nn", "batch": STEP, "local_steps": 4, "optimizer": "adam"}
    spec = JobRequest.parse(request).spec(JOB, open_data("mnist-2nn", ""))
    if splits_batches:
        spec = spec.with_mode(local=LocalSgd(16, 2, splits_batches=True))
    with threadpool_limits(1), closing(InProcessJob(spec)) as calibrated:
        calibrated.send(share(WHOLE, round_number=0))
        fresh, expected = open_replica(spec), np.zeros_like(calibrated.memory.own_sum)
        fresh.initialize()
        fresh.begin_share(WHOLE[1], lambda: None, extends=False)
        fresh.compute(0, *WHOLE, gradient=expected, ready=lambda _: None)
        assert_near(calibrated.memory.own_sum, expected)
