import random

import pytest

from greedw_p2p.ids import Incarnation, NodeId
from greedw_p2p.limits import KIB, MIB
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell, Source
from greedw_p2p.links.estimate import RTT_SAMPLES_MIN, RTT_WINDOW_US, LinkEstimator
from greedw_p2p.links.fractional_codes import rate_codes
from greedw_p2p.links.scale import code_of_cost, code_of_latency, cost_ns_per_mib, latency_us
from greedw_p2p.links.table import LinkTable

ME, PEER, OTHER = (NodeId(f"{number:032x}") for number in range(3))


def _estimator() -> LinkEstimator:
    return LinkEstimator(ME, Incarnation(4))


def _only(estimator: LinkEstimator) -> LinkCell:
    (cell,) = [cell for cell in estimator.cells(LinkTable()) if not cell.is_node_cell]
    return cell


def _add_rate(
    estimator: LinkEstimator, mib_per_s: float, nbytes: int = MIB, *, at_least: bool = False
) -> int:
    elapsed_us = round(nbytes / MIB / mib_per_s * 1e6)
    if at_least:
        estimator.record_lower_bound(PEER, rate_codes(nbytes, elapsed_us))
    else:
        estimator.add_transfer(PEER, nbytes, elapsed_us)
    return _only(estimator).cost


def _code(mib_per_s: float) -> int:
    return code_of_cost(round(1e9 / mib_per_s))


def test_nothing_is_published_before_anything_is_measured() -> None:
    assert _estimator().cells(LinkTable()) == ()


def test_published_latency_is_half_the_minimum_round_trip_time() -> None:
    estimator = _estimator()
    for rtt_us in (9_000, 2_000, 40_000, 2_500):
        estimator.add_rtt(PEER, rtt_us, 0)
    cell = _only(estimator)
    assert (cell.writer, cell.peer, cell.incarnation) == (ME, PEER, 4)
    assert cell.latency == code_of_latency(1_000)
    assert cell.cost == CODE_UNKNOWN


def test_a_latency_is_not_published_from_too_few_round_trips() -> None:
    estimator = _estimator()
    for count in range(RTT_SAMPLES_MIN):
        assert estimator.cells(LinkTable()) == ()
        estimator.add_rtt(PEER, 1_000 + count, count)
    assert _only(estimator).latency == code_of_latency(500)


def test_a_latency_that_has_risen_is_published_after_two_windows() -> None:
    estimator = _estimator()
    for now_us in range(0, RTT_WINDOW_US, 1_000_000):
        estimator.add_rtt(PEER, 1_000, now_us)
    for now_us in range(RTT_WINDOW_US, 2 * RTT_WINDOW_US, 1_000_000):
        estimator.add_rtt(PEER, 30_000, now_us)
        assert _only(estimator).latency == code_of_latency(500)
    estimator.add_rtt(PEER, 30_000, 2 * RTT_WINDOW_US)
    assert latency_us(_only(estimator).latency) == pytest.approx(15_000, rel=0.05)


def test_published_latency_changes_only_by_a_factor_of_1_4_or_more() -> None:
    estimator = _estimator()
    for rtt_us in [1_000] * RTT_SAMPLES_MIN + [730]:
        estimator.add_rtt(PEER, rtt_us, 0)
        estimator.cells(LinkTable())
    assert _only(estimator).latency == code_of_latency(500)
    estimator.add_rtt(PEER, 690, 0)
    assert _only(estimator).latency == code_of_latency(345)


def test_kernel_rtt_is_used_if_heartbeats_add_only_wakeup_latency() -> None:
    estimator = _estimator()
    estimator.record_kernel_rtt(PEER, 50)
    assert estimator.cells(LinkTable()) == ()
    for now_us in range(RTT_SAMPLES_MIN):
        estimator.add_rtt(PEER, 1_050, now_us)
    estimator.record_kernel_rtt(PEER, 50)
    assert _only(estimator).latency == code_of_latency(25)
    for now_us in (RTT_WINDOW_US, 2 * RTT_WINDOW_US, 3 * RTT_WINDOW_US):
        estimator.add_rtt(PEER, 9_000, now_us)
        assert _only(estimator).latency == code_of_latency(25), (
            "CPU load must not raise the latency"
        )


def test_kernel_rtt_to_an_intermediate_proxy_is_ignored() -> None:
    estimator = _estimator()
    for now_us in range(RTT_SAMPLES_MIN):
        estimator.add_rtt(PEER, 20_300, now_us)
    estimator.record_kernel_rtt(PEER, 50)
    assert _only(estimator).latency == code_of_latency(10_150)


def test_firm_bandwidth_is_published_within_half_a_code_step() -> None:
    estimator = _estimator()
    assert _add_rate(estimator, 6.0) == _code(6.0)
    assert cost_ns_per_mib(_only(estimator).cost) == pytest.approx(1e9 / 6, rel=0.011)


def test_noise_within_eight_percent_does_not_change_the_published_cell() -> None:
    rng = random.Random(1)  # noqa: S311 - seeded, not secret
    estimator = _estimator()
    for _ in range(4):
        _add_rate(estimator, 24.0)
    for _ in range(RTT_SAMPLES_MIN):
        estimator.add_rtt(PEER, 1_000, 0)
    before = _only(estimator)
    for now_us in range(0, 200 * RTT_WINDOW_US, RTT_WINDOW_US):
        _add_rate(estimator, 24.0 * rng.uniform(0.92, 1.08))
        estimator.add_rtt(PEER, rng.randrange(1_000, 1_100), now_us)
        assert _only(estimator) == before


def test_versions_rise_only_when_a_code_moves_and_never_fall() -> None:
    rng = random.Random(2)  # noqa: S311 - seeded, not secret
    estimator = _estimator()
    seen: dict[NodeId, LinkCell] = {}
    for _ in range(400):
        peer = rng.choice((PEER, OTHER))
        estimator.add_transfer(peer, MIB, rng.randrange(6_000, 300_000))
        for cell in estimator.cells(LinkTable()):
            before = seen.get(cell.peer)
            if before is not None and cell != before:
                assert cell.version > before.version
                codes = (cell.latency, cell.cost, cell.sent_cost)
                assert codes != (before.latency, before.cost, before.sent_cost)
            seen[cell.peer] = cell


def test_one_stalled_sample_among_the_first_does_not_count() -> None:
    for stalled in range(3):
        estimator = _estimator()
        for sample in range(3):
            _add_rate(estimator, 12.0 if sample == stalled else 24.0)
        assert _only(estimator).cost == _code(24.0)


def test_one_outlier_is_ignored_and_a_second_one_makes_the_estimate_jump() -> None:
    estimator = _estimator()
    for _ in range(4):
        _add_rate(estimator, 24.0)
    assert _add_rate(estimator, 6.0) == _code(24.0)
    assert _add_rate(estimator, 24.0) == _code(24.0)
    assert _add_rate(estimator, 6.0) == _code(24.0)
    assert _add_rate(estimator, 6.0) == _code(6.0)


def test_outliers_on_both_sides_do_not_make_the_estimate_jump() -> None:
    estimator = _estimator()
    for _ in range(4):
        _add_rate(estimator, 24.0)
    for _ in range(6):
        assert _add_rate(estimator, 6.0) == _code(24.0)
        assert _add_rate(estimator, 96.0) == _code(24.0)


def test_larger_probe_replaces_a_burst_sample() -> None:
    estimator = _estimator()
    assert _add_rate(estimator, 400.0, 64 * KIB) < _code(100.0)
    assert _add_rate(estimator, 48.0, 256 * KIB) == _code(48.0)


def test_short_sample_does_not_override_a_firm_estimate_from_a_larger_one() -> None:
    estimator = _estimator()
    for _ in range(3):
        _add_rate(estimator, 48.0, 256 * KIB)
    for _ in range(5):
        assert _add_rate(estimator, 400.0, 64 * KIB) == _code(48.0)


def test_a_link_that_became_faster_is_noticed_by_short_samples_of_the_same_size() -> None:
    estimator = _estimator()
    for _ in range(3):
        _add_rate(estimator, 6.0, 64 * KIB)
    assert _add_rate(estimator, 100.0, 64 * KIB) == _code(6.0)
    assert _add_rate(estimator, 100.0, 64 * KIB) == _code(100.0)


def test_passive_sample_can_only_raise_the_bandwidth() -> None:
    estimator = _estimator()
    assert _add_rate(estimator, 5.0, 10 * MIB, at_least=True) == _code(5.0)
    assert _add_rate(estimator, 20.0, 128 * KIB) == _code(20.0)
    for _ in range(9):
        assert _add_rate(estimator, 4.0, 10 * MIB, at_least=True) == _code(20.0)
    for _ in range(2):
        _add_rate(estimator, 40.0, 10 * MIB, at_least=True)
    assert _only(estimator).cost == _code(40.0)


def test_pieces_in_the_same_microsecond_give_the_fastest_code() -> None:
    estimator = _estimator()
    estimator.add_transfer(PEER, 64 * KIB, 0)
    assert _only(estimator).cost == 0


def test_discarded_link_returns_with_a_higher_version() -> None:
    estimator = _estimator()
    _add_rate(estimator, 24.0)
    before = _only(estimator)
    estimator.discard(PEER)
    assert [cell for cell in estimator.cells(LinkTable()) if not cell.is_node_cell] == []
    _add_rate(estimator, 24.0)
    assert _only(estimator).version > before.version


def test_link_check_lowers_the_estimate() -> None:
    estimator = _estimator()
    for _ in range(3):
        _add_rate(estimator, 24.0)
    estimator.record_limit(PEER, rate_codes(6 * MIB, 1_000_000))
    assert _only(estimator).cost == _code(6.0)
    assert _only(estimator).source is Source.TRAFFIC
    # Slightly faster traffic adjusts the limit, which still outdates the cut's older measurements.
    assert _add_rate(estimator, 8.0, at_least=True) == _code(8.0)
    assert _only(estimator).source is Source.TRAFFIC
    # A burst does not override the limit, but a trusted probe does.
    assert _add_rate(estimator, 400.0, 64 * KIB) == _code(8.0)
    assert _add_rate(estimator, 24.0, 128 * KIB) == _code(24.0)


def test_link_that_has_recovered_from_a_limit_stays_settled() -> None:
    estimator = _estimator()
    estimator.record_limit(PEER, rate_codes(2 * MIB, 1_000_000))
    assert _add_rate(estimator, 24.0, at_least=True) == _code(24.0)
    estimator.record_preliminary(PEER, rate_codes(MIB, 1_000_000))
    assert (estimator.is_settled(PEER), _only(estimator).cost) == (True, _code(24.0))


def test_preliminary_estimate_holds_until_a_firm_sample_arrives() -> None:
    estimator = _estimator()
    for mib_per_s in (4_000, 300):
        estimator.record_preliminary(PEER, rate_codes(mib_per_s * MIB, 1_000_000))
        assert _only(estimator).cost == _code(mib_per_s)
    assert _add_rate(estimator, 24.0, 128 * KIB) == _code(24.0)
    estimator.record_preliminary(PEER, rate_codes(4_000 * MIB, 1_000_000))
    assert _only(estimator).cost == _code(24.0)


def test_node_cell_publishes_the_best_link_in_each_direction() -> None:
    estimator = _estimator()
    assert _add_rate(estimator, 12.0) == _code(12.0)
    peer_cell = LinkCell(OTHER, ME, Incarnation(1), 1, 0, _code(48.0), source=Source.PROBE)
    table = LinkTable([peer_cell, LinkCell(PEER, ME, Incarnation(1), 1, 0, _code(24.0))])
    estimator.add_rtt(OTHER, 1_000, 0)
    (node_cell,) = [cell for cell in estimator.cells(table) if cell.is_node_cell]
    assert (node_cell.cost, node_cell.sent_cost) == (_code(12.0), _code(48.0))
    assert (node_cell.source, node_cell.sent_source) == (Source.PROBE, Source.PROBE)
    assert node_cell.latency == CODE_UNKNOWN
