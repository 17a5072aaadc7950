"""A result has the same digest whether hashed at once or stripe by stripe in any order."""

import random

import numpy as np
import pytest
import xxhash
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.ids import NO_CONTENT
from greedw_p2p.reduction.content import BLOCK_BYTES, ContentHash, blocks_of, content_digest
from greedw_p2p.reduction.layout import ELEMENT_BYTES, BucketLayout

BLOCK = BLOCK_BYTES // ELEMENT_BYTES


def bytes_for(layout: BucketLayout) -> memoryview:
    rng = np.random.default_rng(layout.elements)
    return memoryview(rng.bytes(layout.nbytes))


def test_digest_is_the_hash_of_the_block_hashes_and_empty_for_no_content() -> None:
    content = bytes_for(BucketLayout((BLOCK + 16,)))
    parts = bytes(content[:BLOCK_BYTES]), bytes(content[BLOCK_BYTES:])
    hashes = b"".join(xxhash.xxh3_128_digest(part) for part in parts)
    assert content_digest(content) == xxhash.xxh3_128_digest(hashes)
    assert b"".join(blocks_of(content)) == content
    assert content_digest(memoryview(b"")) == NO_CONTENT


@settings(deadline=None, max_examples=60)
@given(
    sizes=st.lists(st.integers(1, 3 * BLOCK // 16).map(lambda n: n * 16), max_size=4),
    weights=st.lists(st.integers(1, 9), min_size=1, max_size=5),
    chunk_bytes=st.sampled_from([40_000, 65_536, BLOCK_BYTES]),
    rng=st.randoms(use_true_random=False),
)
def test_digest_does_not_depend_on_the_stripes_or_their_arrival_order(
    sizes: list[int], weights: list[int], chunk_bytes: int, rng: random.Random
) -> None:
    layout = BucketLayout(tuple(sizes))
    content = bytes_for(layout)
    parts = layout.split_into_stripes(weights)
    hashed = ContentHash(content, parts)
    chunks = [
        (stripe, span) for stripe, part in enumerate(parts) for span in part.chunks(chunk_bytes)
    ]
    order = [stripe for stripe, _ in chunks]
    rng.shuffle(order)
    queues = [[span for at, span in chunks if at == stripe] for stripe in range(len(parts))]
    for stripe in order:
        hashed.stripes[stripe].advance(queues[stripe].pop(0).nbytes)
    assert hashed.digest() == content_digest(content)
    # A stripe's digest does not depend on how it is interleaved with other stripes.
    for stripe, part in enumerate(parts):
        isolated = ContentHash(content, parts)
        for span in part.chunks(chunk_bytes):
            isolated.stripes[stripe].advance(span.nbytes)
        assert isolated.stripes[stripe].digest() == hashed.stripes[stripe].digest()


def test_stripe_digest_detects_a_flipped_bit_in_its_own_stripe_only() -> None:
    layout = BucketLayout((4 * BLOCK, 16))
    parts = layout.split_into_stripes((1, 2))
    content = bytearray(bytes_for(layout))

    def digests() -> list[bytes]:
        hashed = ContentHash(memoryview(content), parts)
        for stripe in (1, 0):
            hashed.stripes[stripe].advance(parts[stripe].elements * ELEMENT_BYTES)
        return [hashed.stripes[0].digest(), hashed.stripes[1].digest(), hashed.digest()]

    before = digests()
    content[parts[1].runs[0].start * ELEMENT_BYTES] ^= 1
    after = digests()
    assert before[0] == after[0]
    assert before[1] != after[1]
    assert before[2] != after[2]


def test_the_digest_of_the_only_stripe_is_that_of_the_result() -> None:
    layout = BucketLayout((BLOCK - 16, BLOCK, 32))
    hashed = ContentHash(bytes_for(layout), layout.split_into_stripes((3,)))
    hashed.stripes[0].advance(layout.nbytes)
    assert hashed.stripes[0].digest() == hashed.digest() == content_digest(bytes_for(layout))


def test_digest_of_an_incomplete_result_or_stripe_is_refused() -> None:
    layout = BucketLayout((2 * BLOCK,))
    hashed = ContentHash(bytes_for(layout), layout.split_into_stripes((1, 1)))
    hashed.stripes[0].advance(BLOCK_BYTES)
    assert hashed.stripes[0].digest()
    with pytest.raises(AssertionError, match="the result is incomplete"):
        hashed.digest()
    with pytest.raises(AssertionError, match="the stripe is incomplete"):
        hashed.stripes[1].digest()
