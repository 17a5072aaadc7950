"""A token bucket never exceeds its rate and never delays a message longer than necessary."""

from hypothesis import given
from hypothesis import strategies as st

from greedw_daemon.emulation.token_bucket import SECOND_NS, TokenBucket

BURST = 64_000

RATES = st.integers(1_000, 2_000_000_000)
MESSAGES = st.lists(st.tuples(st.integers(0, SECOND_NS), st.integers(1, BURST)), min_size=1)
"""The pause before each message, and its size."""


def schedule(bucket: TokenBucket, messages: list[tuple[int, int]]) -> list[tuple[int, int, int]]:
    """Return each message's request time, send time and size."""
    sent: list[tuple[int, int, int]] = []
    now_ns = full_ns = 0
    for pause_ns, nbytes in messages:
        now_ns += pause_ns
        full_ns, due_ns = bucket.take(full_ns, nbytes, now_ns)
        sent.append((now_ns, due_ns, nbytes))
    return sent


@given(RATES, MESSAGES)
def test_bytes_in_any_interval_never_exceed_the_rate_plus_a_burst(
    rate: int, messages: list[tuple[int, int]]
) -> None:
    sent = schedule(TokenBucket(rate, BURST), messages)
    for first, (_, begin_ns, _) in enumerate(sent):
        total = 0
        for _, due_ns, nbytes in sent[first:]:
            total += nbytes
            assert total * SECOND_NS <= rate * (due_ns - begin_ns) + BURST * SECOND_NS


@given(RATES, MESSAGES)
def test_messages_pass_in_order_and_wait_only_for_earlier_bytes(
    rate: int, messages: list[tuple[int, int]]
) -> None:
    sent = schedule(TokenBucket(rate, BURST), messages)
    assert [due_ns for _, due_ns, _ in sent] == sorted(due_ns for _, due_ns, _ in sent)
    free_ns = 0  # when a link at this rate, without bursts, would be idle again
    for now_ns, due_ns, nbytes in sent:
        free_ns = max(free_ns, now_ns) + -(-nbytes * SECOND_NS // rate)
        assert now_ns <= due_ns <= free_ns


def test_full_bucket_allows_an_immediate_burst_and_then_the_rate() -> None:
    bucket = TokenBucket(1_000_000, 10_000)
    full_ns, due_ns = bucket.take(0, 10_000, 5)
    assert due_ns == 5
    _, due_ns = bucket.take(full_ns, 2_000, 5)
    assert due_ns == 5 + 2_000_000
