"""Bandwidth limit, queue and delay of one direction of the relay."""

import pytest

import relay
from relay import VNET_HEADER, DelayQueue, wire_bytes

FRAME = VNET_HEADER.pack(0, 0, 0, 0, 0, 0) + bytes(1500)


def arrival_times(line: DelayQueue, count: int, now_s: float) -> list[float]:
    """Enqueue ``count`` frames at the same time and return their arrival times."""
    for _ in range(count):
        line.enqueue(FRAME, now_s)
    times: list[float] = []
    while (at_s := line.next_s()) is not None:
        assert line.pop_arrived(at_s - 1e-9) is None
        assert line.pop_arrived(at_s) == FRAME
        times.append(at_s)
    return times


def test_frames_have_equal_delay_without_bandwidth_limit() -> None:
    assert arrival_times(DelayQueue(0.0, 0.05, 0.02), 3, 1.0) == pytest.approx([1.02] * 3)


def test_delay_is_added_to_serialization_time() -> None:
    line = DelayQueue(1_500_000.0, 0.05, 0.02)
    assert arrival_times(line, 3, 1.0) == pytest.approx([1.021, 1.022, 1.023])


def test_frame_is_dropped_when_queue_is_full() -> None:
    line = DelayQueue(1_500_000.0, 0.005, 0.0)
    assert len(arrival_times(line, 100, 1.0)) == 6
    assert line.dropped == 94


def test_idle_link_accumulates_no_burst_credit() -> None:
    line = DelayQueue(1_500_000.0, 0.05, 0.0)
    arrival_times(line, 1, 1.0)
    assert arrival_times(line, 2, 9.0) == pytest.approx([9.001, 9.002])


def test_segmented_packet_counts_headers_of_each_frame() -> None:
    packet = VNET_HEADER.pack(1, 1, 66, 1448, 34, 16) + bytes(66 + 3 * 1448 + 10)
    assert wire_bytes(packet) == 4 * 66 + 3 * 1448 + 10
    assert wire_bytes(FRAME) == 1500
    assert len(packet) < relay.FRAME_BYTES_MAX
