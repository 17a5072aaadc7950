from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.ids import NodeId
from greedw_p2p.links.flows import (
    SERIES_PAUSE_US,
    SERIES_WINDOWS,
    WINDOW_US,
    WINDOW_US_MIN,
    WINDOWS_MAX,
    ConnectionReading,
    FlowMeter,
    SeriesMeter,
    Window,
)

PEER, OTHER = (NodeId(f"{number:032x}") for number in range(2))
STEP_US = 20_000
ZERO = ConnectionReading(PEER, 0, 0, 0, 0, 0, 0)


def _advanced(
    reading: ConnectionReading, *, sent: int = 0, received: int = 0, busy_us: int = 0
) -> ConnectionReading:
    return reading._replace(
        acked_bytes=reading.acked_bytes + sent,
        received_bytes=reading.received_bytes + received,
        busy_us=reading.busy_us + busy_us,
    )


def _measured(
    steps: int, *, sent: int, busy_us: int = STEP_US, limited_us: int = 0, waiting: int = 1
) -> tuple[Window, ...]:
    meter, reading = FlowMeter(), ZERO._replace(waiting_bytes=waiting)
    meter.read([reading], 0)
    for step in range(1, steps + 1):
        limited = reading.window_limited_us + limited_us
        reading = _advanced(reading, sent=sent, busy_us=busy_us)._replace(window_limited_us=limited)
        meter.read([reading], step * STEP_US)
    return meter.take(ended=True)


def test_flow_with_data_in_flight_and_more_queued_is_network_limited() -> None:
    windows = _measured(10, sent=5_000)
    assert [(w.elapsed_us, w.sent_bytes, w.limited_us) for w in windows] == [
        (WINDOW_US, 25_000, WINDOW_US)
    ] * 2


def test_partly_idle_flow_is_not_network_limited() -> None:
    assert [w.limited_us for w in _measured(10, sent=5_000, busy_us=17_000)] == [0, 0]


def test_flow_blocked_by_the_receive_window_is_not_network_limited() -> None:
    assert [w.limited_us for w in _measured(10, sent=5_000, limited_us=3_000)] == [0, 0]


def test_flow_with_data_in_flight_but_none_queued_is_not_network_limited() -> None:
    # On a high-latency path, these are the counters of a sender that waits for its children.
    assert [w.limited_us for w in _measured(10, sent=5_000, waiting=0)] == [0, 0]


def test_window_starts_with_traffic_and_ends_when_traffic_stops() -> None:
    meter = FlowMeter()
    reading = ZERO
    for now_us in range(0, 300_000, STEP_US):
        meter.read([reading], now_us)
    for now_us in range(300_000, 300_000 + 3 * STEP_US, STEP_US):
        reading = _advanced(reading, received=700)
        meter.read([reading], now_us)
    meter.read([reading], 360_000)
    (window,) = meter.take(ended=True)
    assert (window.elapsed_us, window.received_bytes) == (3 * STEP_US, 2_100)


def test_remainder_below_the_minimum_duration_makes_no_window() -> None:
    assert _measured((WINDOW_US_MIN - 1) // STEP_US, sent=900) == ()


def test_stripes_are_merged_into_one_flow_per_peer() -> None:
    meter = FlowMeter()
    readings = [ZERO, ZERO._replace(stripe=1), ZERO._replace(peer=OTHER)]
    for step in range(6):
        meter.read(readings, step * STEP_US)
        readings = [_advanced(reading, sent=100 * (n + 1)) for n, reading in enumerate(readings)]
    (window,) = meter.take(ended=True)
    assert [(flow.peer, flow.sent_bytes) for flow in window.flows] == [
        (PEER, 1_500),
        (OTHER, 1_500),
    ]


def test_replacement_connection_is_counted_from_its_own_start() -> None:
    meter = FlowMeter()
    meter.read([_advanced(ZERO, sent=10_000_000, busy_us=9_000_000)], 0)
    reading = ZERO
    for step in range(1, 7):
        reading = _advanced(reading, sent=50)
        meter.read([reading], step * STEP_US)
    assert sum(window.sent_bytes for window in meter.take(ended=True)) == 250


def test_traffic_between_attempts_is_not_counted() -> None:
    meter = FlowMeter()
    meter.read([ZERO], 0)
    meter.take(ended=True)
    reading = _advanced(ZERO, sent=5_000_000)
    for step in range(6):
        meter.read([reading], 1_000_000 + step * STEP_US)
        reading = _advanced(reading, sent=10)
    assert sum(window.sent_bytes for window in meter.take(ended=True)) == 50


def test_number_of_uncollected_windows_is_bounded() -> None:
    meter, reading = FlowMeter(), ZERO
    for step in range(6 * WINDOWS_MAX * WINDOW_US // STEP_US):
        meter.read([reading], step * STEP_US)
        reading = _advanced(reading, sent=10)
    assert meter.is_full
    assert len(meter.take(ended=False)) == WINDOWS_MAX


@given(st.lists(st.tuples(st.integers(0, 9_000), st.integers(1, 60_000)), max_size=80))
def test_every_byte_is_in_one_window_except_for_a_short_remainder(
    moves: list[tuple[int, int]],
) -> None:
    meter, reading, now_us = FlowMeter(), ZERO, 0
    meter.read([reading], now_us)
    for sent, pause_us in moves:
        now_us += pause_us
        reading = _advanced(reading, sent=sent)
        meter.read([reading], now_us)
    counted = sum(window.sent_bytes for window in meter.take(ended=False))
    rest = sum(window.sent_bytes for window in meter.take(ended=True))
    assert counted + rest <= reading.acked_bytes
    lost = reading.acked_bytes - counted - rest
    assert lost <= 9_000 * (WINDOW_US_MIN + 1) or not moves


def _series(meter: SeriesMeter, first: int, stop: int) -> list[tuple[Window, ...]]:
    """Run back-to-back attempts of 20 ms on a busy connection and return the reports."""
    reports: list[tuple[Window, ...]] = []
    for step in range(first, stop):
        reading = _advanced(
            ZERO._replace(waiting_bytes=1), sent=5_000 * step, busy_us=STEP_US * step
        )
        if meter.is_due(step * STEP_US):
            reports.append(meter.read([reading], step * STEP_US))
    return [windows for windows in reports if windows]


def test_short_attempts_are_combined_into_windows_that_are_never_network_limited() -> None:
    reports = _series(SeriesMeter(), 0, 10 * SERIES_WINDOWS + 1)
    found = [[(w.elapsed_us, w.sent_bytes, w.limited_us) for w in windows] for windows in reports]
    assert found == [[(WINDOW_US, 25_000, 0)] * SERIES_WINDOWS] * 2


def test_windows_from_before_a_pause_are_not_reported_after_it() -> None:
    meter, steps = SeriesMeter(), 5 * SERIES_WINDOWS
    assert not _series(meter, 0, steps)
    later = steps + 2 * SERIES_PAUSE_US // STEP_US
    assert not _series(meter, later, later + steps)
