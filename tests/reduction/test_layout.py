from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.limits import KIB
from greedw_p2p.reduction.layout import ALIGNMENT, ELEMENT_BYTES, BucketLayout


@st.composite
def any_layout(draw: st.DrawFn) -> BucketLayout:
    buckets = draw(st.lists(st.integers(1, 20).map(lambda n: n * ALIGNMENT), max_size=6))
    return BucketLayout(tuple(buckets))


layouts = any_layout()
weights = st.lists(st.integers(1, 1000), min_size=1, max_size=9)


@given(layout=layouts, weights=weights)
def test_stripes_are_aligned_contiguous_runs_that_cover_every_bucket(
    layout: BucketLayout, weights: list[int]
) -> None:
    parts = layout.split_into_stripes(weights)
    assert len(parts) == len(weights)
    for bucket, elements in enumerate(layout.buckets):
        at = layout.offset_of(bucket)
        end = at + elements
        for part in parts:
            runs = [run for run in part.runs if run.bucket == bucket]
            assert len(runs) <= 1
            for run in runs:
                assert run.start == at < run.stop
                assert run.stop % ALIGNMENT == 0
                at = run.stop
        assert at == end
    assert sum(part.elements for part in parts) == layout.elements


@given(layout=layouts, weights=weights)
def test_runs_are_sent_in_the_send_order_of_their_buckets(
    layout: BucketLayout, weights: list[int]
) -> None:
    for part in layout.split_into_stripes(weights):
        places = [run.bucket for run in part.runs]
        assert places == sorted(places)


@given(layout=layouts, weights=weights)
def test_a_stripe_holds_its_weight_of_every_bucket_to_within_a_cache_line(
    layout: BucketLayout, weights: list[int]
) -> None:
    total = sum(weights)
    for part, weight in zip(layout.split_into_stripes(weights), weights, strict=True):
        sizes = {run.bucket: run.stop - run.start for run in part.runs}
        for bucket, elements in enumerate(layout.buckets):
            assert abs(sizes.get(bucket, 0) - elements * weight / total) < ALIGNMENT


@given(layout=layouts, weights=weights, chunk_bytes=st.integers(4, 700))
def test_chunks_cover_every_run_in_order_and_never_straddle_buckets(
    layout: BucketLayout, weights: list[int], chunk_bytes: int
) -> None:
    for part in layout.split_into_stripes(weights):
        spans = part.chunks(chunk_bytes)
        rest = iter(spans)
        index = 0
        for run in part.runs:
            at, number = run.start, 0
            while at < run.stop:
                span = next(rest)
                assert (span.index, span.bucket, span.number) == (index, run.bucket, number)
                assert span.start == at < span.stop <= run.stop
                assert 0 < span.nbytes <= chunk_bytes
                at, number, index = span.stop, number + 1, index + 1
        assert next(rest, None) is None


@given(layout=layouts, weights=weights, chunk_bytes=st.integers(4, 700))
def test_only_the_last_chunk_of_a_bucket_is_shorter(
    layout: BucketLayout, weights: list[int], chunk_bytes: int
) -> None:
    for part in layout.split_into_stripes(weights):
        for span, following in pairwise(part.chunks(chunk_bytes)):
            if span.bucket == following.bucket:
                assert span.nbytes == chunk_bytes // 4 * 4


def test_stripe_boundaries_match_the_pinned_values() -> None:
    one, two, three = BucketLayout((160, 32)).split_into_stripes((1, 1, 2))
    assert [(run.bucket, run.start, run.stop) for run in one.runs] == [(0, 0, 32)]
    assert [(run.bucket, run.start, run.stop) for run in two.runs] == [(0, 32, 80), (1, 160, 176)]
    assert [(run.bucket, run.start, run.stop) for run in three.runs] == [
        (0, 80, 160),
        (1, 176, 192),
    ]


def test_a_bucket_of_one_cache_line_goes_to_one_stripe_and_the_others_may_be_empty() -> None:
    parts = BucketLayout((16, 16)).split_into_stripes((5, 1, 1, 1))
    assert [part.elements for part in parts] == [0, 0, 0, 32]
    assert parts[0].chunks(16_384) == ()


def test_sizes_beyond_two_and_four_gib_are_exact() -> None:
    elements = 5 * 2**30 // ELEMENT_BYTES + 48
    layout = BucketLayout((elements, 16))
    assert layout.nbytes == 5 * 2**30 + 4 * 64
    parts = layout.split_into_stripes((2**32 - 1, 1, 2**31))
    assert sum(part.elements for part in parts) == layout.elements
    spans = parts[0].chunks(256 * KIB)
    run = parts[0].runs[0]
    assert (spans[0].start, spans[-1].stop) == (run.start, run.stop)
    assert spans[-1].stop * ELEMENT_BYTES > 2**31
    assert all(span.start % ALIGNMENT == 0 for span in spans)


def test_an_empty_layout_has_no_chunks() -> None:
    (part,) = BucketLayout(()).split_into_stripes((1,))
    assert part.chunks(16384) == ()
    assert part.elements == BucketLayout(()).nbytes == 0


@pytest.mark.parametrize("elements", [0, -16, 15, 17])
def test_misaligned_bucket_is_refused(elements: int) -> None:
    with pytest.raises(ValueError, match="bucket 1 has"):
        BucketLayout((16, elements))


def test_a_chunk_without_a_whole_element_is_refused() -> None:
    with pytest.raises(ValueError, match="3 bytes"):
        BucketLayout((16,)).split_into_stripes((1,))[0].chunks(3)
