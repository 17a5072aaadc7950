from greedw_p2p.links.capacity import (
    EXPIRE_AFTER_US,
    Capacity,
    code_to_publish,
)
from greedw_p2p.links.cell import CODE_UNKNOWN, Source
from greedw_p2p.links.fractional_codes import rate_codes
from greedw_p2p.links.probe import CHECK_AFTER_US
from greedw_p2p.links.traffic_summary import BandwidthLevel


def _at(mbit: float, windows: int = 5) -> BandwidthLevel:
    return BandwidthLevel(rate_codes(round(mbit * 125_000), 1_000_000), windows)


def _probed(mbit: float) -> Capacity:
    capacity = Capacity()
    capacity.best_link_codes = _at(mbit).codes
    return capacity


def test_capacity_is_unknown_before_any_measurement() -> None:
    assert (Capacity().codes, Capacity().source) == (None, Source.NONE)


def test_best_link_is_the_estimate_until_more_bandwidth_is_observed() -> None:
    capacity = _probed(100)
    assert (capacity.codes, capacity.source) == (_at(100).codes, Source.PROBE)
    capacity.record_lower_bound(_at(60), 0)
    assert capacity.codes == _at(100).codes
    capacity.record_lower_bound(_at(180), 0)
    assert (capacity.codes, capacity.source) == (_at(180).codes, Source.AT_LEAST)


def test_single_window_is_ignored_as_a_burst_and_the_slower_of_two_counts() -> None:
    capacity = _probed(100)
    capacity.record_lower_bound(_at(300, windows=1), 0)
    assert capacity.codes == _at(100).codes
    capacity.record_lower_bound(_at(200, windows=1), 0)
    assert capacity.codes == _at(200).codes


def test_much_higher_bandwidth_withdraws_a_limit_and_restores_the_earlier_estimate() -> None:
    capacity = _probed(200)
    capacity.record_limit(_at(20).codes, 0)
    capacity.record_lower_bound(_at(80), 60_000_000)
    assert (capacity.codes, capacity.source) == (_at(200).codes, Source.PROBE)


def test_slightly_higher_bandwidth_raises_the_limit() -> None:
    capacity = _probed(200)
    capacity.record_limit(_at(20).codes, 0)
    capacity.record_lower_bound(_at(21), 0)
    assert capacity.codes == _at(20).codes
    capacity.record_lower_bound(_at(24), 0)
    assert (capacity.codes, capacity.source) == (_at(24).codes, Source.TRAFFIC)


def test_limit_far_below_the_best_link_is_checked_periodically() -> None:
    capacity = _probed(200)
    assert not capacity.needs_check(0)
    capacity.record_limit(_at(150).codes, 0)
    assert not capacity.needs_check(CHECK_AFTER_US)
    capacity.record_limit(_at(20).codes, 0)
    assert capacity.needs_check(0)
    capacity.record_check(CHECK_AFTER_US)
    assert not capacity.needs_check(2 * CHECK_AFTER_US - 1)
    assert capacity.needs_check(2 * CHECK_AFTER_US)


def test_unconfirmed_lower_bound_expires() -> None:
    capacity = _probed(100)
    capacity.record_lower_bound(_at(200), 0)
    capacity.record_lower_bound(_at(190), EXPIRE_AFTER_US - 1)
    capacity.expire(EXPIRE_AFTER_US)
    assert capacity.codes == _at(200).codes
    capacity.expire(2 * EXPIRE_AFTER_US)
    assert capacity.codes == _at(100).codes


def test_limit_expires_only_once_the_links_themselves_are_slower() -> None:
    capacity = _probed(200)
    capacity.record_limit(_at(20).codes, 0)
    capacity.expire(2 * EXPIRE_AFTER_US)
    assert capacity.codes == _at(20).codes
    capacity.best_link_codes = _at(5).codes
    capacity.expire(2 * EXPIRE_AFTER_US)
    assert capacity.codes == _at(5).codes


def test_a_published_code_stays_within_the_dead_band() -> None:
    assert code_to_publish(CODE_UNKNOWN, None, 3) == CODE_UNKNOWN
    assert code_to_publish(CODE_UNKNOWN, 50.4, 3) == 50
    assert code_to_publish(50, 52.9, 3) == 50
    assert code_to_publish(50, 53.1, 3) == 53
    assert code_to_publish(50, None, 3) == 50
