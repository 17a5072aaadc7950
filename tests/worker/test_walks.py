"""How a worker computes shares of a job whose nodes take steps of their own."""

from collections.abc import Iterator

import numpy as np
import pytest
from threadpoolctl import threadpool_limits

from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.worker.messages import (
    Apply,
    CancelComputation,
    Computed,
    Flip,
    Request,
    ShareBlocks,
    StageReached,
)
from greedw_p2p.ids import EntryId
from greedw_p2p.jobs.job import Gradient
from greedw_p2p.jobs.registry import open_data
from greedw_p2p.jobs.spec import JobSpec

from .conftest import JOB, Handled, only, share

STEP = 20
WHOLE = 0, 8 * STEP
ENTRY = EntryId(b"1" * 16)


@pytest.fixture(scope="module")
def spec() -> JobSpec:
    """Return a job whose steps leave nothing behind that the next share would begin with."""
    order = {"kind": "mnist-2nn", "batch": STEP, "local_steps": 4, "members": 2, "epochs": 1}
    order |= {"optimizer": "sgd", "learning_rate": 0.1}
    return JobRequest.parse(order).spec(JOB, open_data("mnist-2nn", ""))


@pytest.fixture(scope="module")
def whole(opened: Handled) -> Iterator[Gradient]:
    """Return the sum over a share that is computed at once."""
    with threadpool_limits(1):
        opened.begin_anew()
        opened.ask(share(WHOLE, round_number=0))
        yield opened.memory.sums[0].copy()


def assert_near(found: Gradient, expected: Gradient) -> None:
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-6 * np.abs(expected).max())


def test_blocks_ranges_and_later_additions_are_parts_of_one_walk(
    opened: Handled, whole: Gradient
) -> None:
    half = 4 * STEP
    for requests in (
        [share(WHOLE, round_number=0, blocks=ShareBlocks(1, 3 * STEP, STEP))],
        [share((0, half), (half, half), round_number=0)],
        [share((0, half), round_number=0), share((half, half), round_number=0, extends=True)],
    ):
        opened.begin_anew()
        opened.ask(*requests)
        assert_near(opened.memory.sums[0], whole)


def test_a_share_that_is_computed_anew_begins_at_the_agreed_parameters(
    opened: Handled, whole: Gradient
) -> None:
    opened.begin_anew()
    opened.ask(share((8 * STEP, 2 * STEP), round_number=0), share(WHOLE, round_number=0))
    assert_near(opened.memory.sums[0], whole)


def test_a_host_that_gives_half_of_its_speed_rests_between_the_steps_of_a_long_share(
    opened: Handled,
) -> None:
    opened.begin_anew()
    run = 0, 400 * STEP
    (free,) = only(opened.ask(share(run, round_number=0)), Computed)
    reports = opened.ask(share(run, round_number=0, allowed_percent=20))
    (polite,) = only(reports, Computed)
    assert only(reports, StageReached)
    assert polite.compute_us < 3 * free.compute_us  # rests are no work


@pytest.mark.parametrize(
    "later",
    [
        [CancelComputation(), share(WHOLE, round_number=0)],
        [Apply(ENTRY, 0, 0), Flip(ENTRY), CancelComputation()],
    ],
    ids=["another-share", "a-commit"],
)
def test_a_long_share_that_nobody_wants_any_more_is_given_up_after_a_step(
    opened: Handled, later: list[Request]
) -> None:
    opened.begin_anew()
    opened.memory.results[0][:] = 0
    given_up, *others = only(opened.ask(share((0, 8000), round_number=0), *later), Computed)
    assert (given_up.samples, given_up.compute_us) == (0, 0)
    assert [one.samples for one in others] == [WHOLE[1]] * (len(later) == 2)


def test_a_share_goes_on_while_more_is_to_be_added_to_it(opened: Handled, whole: Gradient) -> None:
    opened.begin_anew()
    half = 4 * STEP
    opened.ask(share((0, half), round_number=0), share((half, half), round_number=0, extends=True))
    assert_near(opened.memory.sums[0], whole)
