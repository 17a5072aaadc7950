"""Prediction of a machine's next micro-batches, which the loaders prefetch."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.compute.programs.rounds.share_tracker import ShareTracker
from greedw_p2p.description.spec import JobSpec

from .conftest import MakeProgram
from .rounds import spec_of
from .tiny import TINY


@pytest.fixture
def spec(make_program: MakeProgram) -> JobSpec:
    """A job of 300 samples: rounds of 128, 128 and 44, in micro-batches of 16."""
    path: Path = make_program(TINY)
    return spec_of(path, batch=128, micro_batch_size=16, epochs=2)


def starts(share: ShareTracker) -> list[tuple[int, int, int]]:
    return [tuple(part) for part in share.upcoming(16)]


def test_prediction_is_the_same_range_of_the_next_rounds_clipped_to_their_size(
    spec: JobSpec,
) -> None:
    share = ShareTracker(spec)
    second_epoch = [(1, 32, 48), (1, 48, 64), (1, 160, 176), (1, 176, 192), (1, 288, 300)]
    share.record(0, range(32, 64))
    assert starts(share) == [(0, 160, 176), (0, 176, 192), (0, 288, 300), *second_epoch]
    share.record(1, range(160, 192))
    assert starts(share) == [(0, 288, 300), *second_epoch], "the epoch's last round is shorter"
    share.record(2, range(288, 300))
    assert starts(share) == second_epoch
    share.record(5, range(288, 300))
    assert starts(share) == [], "no round follows"


def test_share_computed_in_parts_is_predicted_to_end_where_the_previous_share_did(
    spec: JobSpec,
) -> None:
    share = ShareTracker(spec)
    for start in (0, 16, 32):
        share.record(0, range(start, start + 16))
    share.record(1, range(128, 144))
    assert starts(share)[:6] == [
        (0, 144, 160),
        (0, 160, 176),
        (0, 256, 272),
        (0, 272, 288),
        (0, 288, 300),
        (1, 0, 16),
    ]


@given(st.integers(2, 9), st.integers(0, 40), st.integers(1, 40), st.integers(1, 15))
def test_joined_pass_keeps_to_two_batches_and_to_its_limits(batch, start, count, size_limit):
    spec = SimpleNamespace(
        has_flexible_micro_batch=True,
        part_samples=1,
        pass_samples_min=0,
        joined_samples=3 * (batch // 2),
        epoch_of=lambda _: 0,
        batch_range=lambda _: (0, 80),
    )
    share = range(start, start + count)
    passes = ShareTracker(spec, batch).split(0, share, size_limit)
    assert [n for one in passes for n in range(one.start, one.stop)] == list(share)
    for _, first, stop in passes:
        assert (stop - 1) // batch - first // batch <= 1
        assert stop - first <= min(size_limit, max(batch, spec.joined_samples))
