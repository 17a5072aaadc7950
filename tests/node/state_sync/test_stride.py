"""What a node that catches up takes from one round to the next."""

from greedw_p2p.ids import EntryIndex
from greedw_p2p.node.state_sync.catch_up import STEADY_LAG_ROUNDS_MAX, FollowTime


def followed(*steps: tuple[int, int, int, bool]) -> int:
    """Return the stride after steps, each an entry, the newest one, a time and if it is a round."""
    stride = FollowTime()
    for index, newest, now_us, has_result in steps:
        stride.step(EntryIndex(index), EntryIndex(newest), now_us, has_result=has_result)
    return stride.mean_us


def test_it_is_the_mean_of_the_rounds_that_were_there_to_be_followed() -> None:
    assert followed((5, 9, 1000, True)) == 0
    assert followed((5, 9, 1000, True), (6, 9, 1700, True), (7, 9, 2000, True)) == 500


def test_neither_a_wait_for_the_others_nor_an_entry_without_a_result_counts() -> None:
    begun = ((5, 7, 1000, True), (6, 7, 1600, True), (7, 7, 2200, True))
    assert followed(*begun) == 600
    assert followed(*begun, (8, 9, 99_000, True)) == 600, "7 was the newest: it had to wait"
    assert followed(*begun, (8, 10, 99_000, True), (9, 10, 99_001, False)) == 600


def test_news_of_newer_entries_alone_is_no_step() -> None:
    assert followed((5, 6, 1000, True), (5, 7, 1500, True), (6, 7, 2000, True)) == 1000


def test_who_is_always_just_late_asks_for_more_time_though_no_round_was_measured() -> None:
    stride = FollowTime()
    stride.expected_us = 400_000
    first_us = stride.round_interval_us
    for number in range(1, 2 * STEADY_LAG_ROUNDS_MAX):
        index = EntryIndex(number)
        stride.step(index, EntryIndex(index + 1), number * 440_000, has_result=True)
    assert stride.round_interval_us > 1.4 * first_us
