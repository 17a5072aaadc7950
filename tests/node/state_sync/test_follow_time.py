"""The time per round of a node that is catching up."""

from greedw_p2p.ids import EntryIndex
from greedw_p2p.node.state_sync.catch_up import STEADY_LAG_ROUNDS_MAX, FollowTime


def followed(*steps: tuple[int, int, int, bool]) -> int:
    """Return the mean time per round after steps of (index, newest, time, has result)."""
    follow_time = FollowTime()
    for index, newest, now_us, has_result in steps:
        follow_time.step(EntryIndex(index), EntryIndex(newest), now_us, has_result=has_result)
    return follow_time.mean_us


def test_follow_time_is_mean_over_rounds_that_were_already_available() -> None:
    assert followed((5, 9, 1000, True)) == 0
    assert followed((5, 9, 1000, True), (6, 9, 1700, True), (7, 9, 2000, True)) == 500


def test_waits_for_new_entries_and_entries_without_result_are_not_counted() -> None:
    first_steps = ((5, 7, 1000, True), (6, 7, 1600, True), (7, 7, 2200, True))
    assert followed(*first_steps) == 600
    assert followed(*first_steps, (8, 9, 99_000, True)) == 600, "the node had to wait after entry 7"
    assert followed(*first_steps, (8, 10, 99_000, True), (9, 10, 99_001, False)) == 600


def test_learning_of_newer_entries_does_not_count_as_a_step() -> None:
    assert followed((5, 6, 1000, True), (5, 7, 1500, True), (6, 7, 2000, True)) == 1000


def test_node_with_steady_lag_requests_longer_interval_without_measurements() -> None:
    follow_time = FollowTime()
    follow_time.expected_us = 400_000
    first_us = follow_time.round_interval_us
    for number in range(1, 2 * STEADY_LAG_ROUNDS_MAX):
        index = EntryIndex(number)
        follow_time.step(index, EntryIndex(index + 1), number * 440_000, has_result=True)
    assert follow_time.round_interval_us > 1.4 * first_us
