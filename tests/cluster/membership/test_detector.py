"""The failure detector under arbitrary mixes of activity, silence, responses and stalls."""

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.cluster.membership.detector import (
    CONFIRMATIONS,
    HEALTH_DECAY_US,
    MULTIPLIER_MAX,
    SILENCE_US_MAX,
    SUSPECT_US_MIN,
    FailureDetector,
    LocalHealth,
    SmoothedRoundTrip,
)
from greedw_p2p.cluster.membership.heartbeat import spacing_ticks
from greedw_p2p.ids import Incarnation, MemberId, NodeId
from greedw_p2p.limits import HEARTBEATS_PER_TICK, MEMBERS_MAX, SUSPECT_AFTER_TICKS, TICK_US

PEERS = tuple(MemberId(NodeId(f"{n:032x}"), Incarnation(1)) for n in range(4))
A, B, C, D = PEERS
SUSPECT_US = SUSPECT_AFTER_TICKS * TICK_US

activity_per_tick = st.lists(st.sets(st.sampled_from((B, C, D))), min_size=1, max_size=120)
lags = st.lists(st.integers(0, 12 * TICK_US), min_size=1, max_size=120)


def detect_and_ping(
    detector: FailureDetector, now_us: int, **confirmed: int
) -> tuple[MemberId, ...]:
    """Run detection, ping the late peers as a node does, and return the suspected peers."""
    found = detector.detect(now_us, {A: confirmed.get("by", 0)})
    for peer in found.late:
        detector.record_ping(peer, now_us)
    return found.suspected


def silent_until_suspected(detector: FailureDetector, *, by: int = 0, from_us: int = 0) -> int:
    """Return the microseconds of silence, from ``from_us``, until A is suspected."""
    for now_us in range(from_us, from_us + SILENCE_US_MAX + 20 * TICK_US, TICK_US):
        if A in detect_and_ping(detector, now_us, by=by):
            return now_us - from_us
    raise AssertionError("a silent peer was never suspected")


@given(active_peers=activity_per_tick, lag_us=lags, answer_us=st.integers(0, TICK_US))
def test_peer_that_responds_to_pings_is_never_suspected(
    active_peers: list[set[MemberId]], lag_us: list[int], answer_us: int
) -> None:
    """A only responds to pings, while other peers are intermittent and the loop lags."""
    detector = FailureDetector()
    for peer in PEERS:
        detector.watch(peer, 0)
    now_us = 0
    for number, active in enumerate(active_peers):
        lag = lag_us[number % len(lag_us)]
        now_us += TICK_US + lag
        detector.record_stall(now_us, lag)
        for peer in sorted(active):
            detector.record_activity(peer, now_us)
        found = detector.detect(now_us, dict.fromkeys(PEERS, number % 5))
        assert A not in found.suspected
        for peer in found.late:
            detector.record_ping(peer, now_us)
        if A in found.late:
            detector.record_activity(A, now_us + answer_us, request_sent_us=now_us)


@given(
    active_peers=st.lists(st.sets(st.sampled_from((B, C, D))), min_size=1, max_size=20),
    rtts=st.lists(st.integers(0, 60_000_000), max_size=20),
    penalty=st.integers(0, 20),
    confirmations=st.integers(0, 9),
)
def test_silent_peer_is_always_suspected_within_the_bound(
    active_peers: list[set[MemberId]], rtts: list[int], penalty: int, confirmations: int
) -> None:
    detector = FailureDetector()
    for peer in PEERS:
        detector.watch(peer, 0)
    for rtt_us in rtts:
        detector.record_rtt(A, rtt_us, 0)
    detector.health.penalize(0, penalty)
    for now_us in range(0, SILENCE_US_MAX + 8 * TICK_US, TICK_US):
        for peer in sorted(active_peers[now_us // TICK_US % len(active_peers)]):
            detector.record_activity(peer, now_us)
        if A in detect_and_ping(detector, now_us, by=confirmations):
            return
    raise AssertionError("a silent peer was never suspected")


@given(
    steps=st.lists(
        st.tuples(
            st.sampled_from(("activity", "measured", "reached", "doubt", "sleep", "judge")),
            st.sampled_from(PEERS),
            st.integers(0, 3 * TICK_US),
        ),
        max_size=60,
    ),
    order=st.permutations(PEERS),
)
def test_detection_does_not_depend_on_the_order_in_which_peers_are_watched(
    steps: list[tuple[str, MemberId, int]], order: Sequence[MemberId]
) -> None:
    one, other = FailureDetector(), FailureDetector()
    for peers, detector in ((PEERS, one), (tuple(order), other)):
        for peer in peers:
            detector.watch(peer, 0)
    now_us = 0
    for action, peer, value in steps:
        now_us += value
        found: list[object] = []
        for detector in (one, other):
            match action:
                case "activity":
                    found.append(detector.record_activity(peer, now_us))
                case "measured":
                    detector.record_rtt(peer, value, now_us - value)
                case "reached":
                    detector.record_indirect_ack(peer, B, now_us)
                case "doubt":
                    detector.mark_replaced(peer, now_us)
                case "sleep":
                    detector.record_stall(now_us, value)
                    detector.mark_all_unverified(now_us)
                case _:
                    found.append(detect_and_ping(detector, now_us, by=value % 4))
        assert found[:1] == found[1:]


def test_healthy_node_suspects_after_eight_ticks_and_sooner_with_each_confirmation() -> None:
    times: list[int] = []
    for confirmations in range(CONFIRMATIONS + 2):
        detector = FailureDetector()
        detector.watch(A, 0)
        times.append(silent_until_suspected(detector, by=confirmations))
    assert times[0] == SUSPECT_US
    assert times == sorted(times, reverse=True)
    assert times[1] < times[0]
    assert times[CONFIRMATIONS] == times[-1] == SUSPECT_US_MIN


def test_indirectly_reachable_peer_gets_the_shortest_timeout_and_is_reported_separately() -> None:
    detector = FailureDetector()
    detector.watch(A, 0)
    for now_us in range(0, SUSPECT_US_MIN, TICK_US):
        assert detect_and_ping(detector, now_us) == ()
    detector.record_indirect_ack(A, B, SUSPECT_US_MIN)
    assert detect_and_ping(detector, SUSPECT_US_MIN) == (A,)
    assert detector.reachable_via(A, SUSPECT_US_MIN) == (B,)
    assert detector.reachable_via(A, SUSPECT_US_MIN + 60_000_000) == ()


def test_peer_is_not_suspected_before_it_was_pinged_and_had_time_to_respond() -> None:
    detector = FailureDetector()
    detector.watch(A, 0)
    detector.record_rtt(A, 100_000, 0)
    later_us = 10 * SUSPECT_US
    assert detect_and_ping(detector, later_us) == ()
    assert detect_and_ping(detector, later_us + TICK_US) == ()
    assert detect_and_ping(detector, later_us + 3 * TICK_US) == (A,)


def test_only_long_round_trips_extend_the_suspicion_timeout() -> None:
    quick, slow = FailureDetector(), FailureDetector()
    for detector, rtt_us in ((quick, 200), (slow, 2_000_000)):
        detector.watch(A, 0)
        for _ in range(30):
            detector.record_rtt(A, rtt_us, 0)
    assert silent_until_suspected(quick) == SUSPECT_US
    assert SUSPECT_US < silent_until_suspected(slow) < 5 * SUSPECT_US


def test_messages_delayed_by_a_link_outage_do_not_extend_the_next_suspicion_timeout() -> None:
    detector = FailureDetector()
    detector.watch(A, 0)
    detector.record_rtt(A, 200, 0)
    cut_us = silent_until_suspected(detector)
    for sent_us in range(0, cut_us, TICK_US):
        detector.record_activity(A, cut_us, sent_us)
        detector.record_rtt(A, cut_us - sent_us, sent_us)
    assert silent_until_suspected(detector, from_us=cut_us) == SUSPECT_US


def test_jitter_extends_the_deadline_for_a_heartbeat() -> None:
    steady, jittery = FailureDetector(), FailureDetector()
    for number in range(30):
        steady.record_rtt(A, 50_000, 0)
        for detector, rtt_us in ((steady, 50_000), (jittery, 50_000 + 200_000 * (number % 2))):
            if not number:
                detector.watch(A, 0)
            detector.record_rtt(A, rtt_us, 0)
    at_us = 3 * TICK_US
    assert steady.detect(at_us, {}).late == (A,)
    assert jittery.detect(at_us, {}).late == ()


def test_local_stall_does_not_count_as_silence_of_peers() -> None:
    detector = FailureDetector()
    detector.watch(A, 0)
    detector.record_stall(60_000_000, 60_000_000 - TICK_US)
    assert detector.detect(60_000_000, {}).late == ()


def test_local_lag_extends_the_suspicion_timeout_within_bounds_and_decays() -> None:
    times: list[int] = []
    for lags in ((), (100 * TICK_US,), (2 * TICK_US, 2 * TICK_US)):
        detector = FailureDetector()
        detector.watch(A, 0)
        now_us = 0
        for lag_us in lags:
            now_us += lag_us
            detector.record_stall(now_us, lag_us)
        times.append(silent_until_suspected(detector, from_us=now_us))
    assert times[0] == SUSPECT_US < times[1] < times[2] < MULTIPLIER_MAX * SUSPECT_US
    healed = FailureDetector()
    healed.watch(A, 0)
    healed.record_stall(0, 100 * TICK_US)
    later_us = MULTIPLIER_MAX * HEALTH_DECAY_US
    healed.detect(later_us, {})
    healed.record_activity(A, later_us)
    assert silent_until_suspected(healed, from_us=later_us) == SUSPECT_US


def test_missed_response_of_a_live_peer_raises_the_local_health_multiplier() -> None:
    detector = FailureDetector()
    detector.watch(A, 0)
    detector.record_ping(A, 2 * TICK_US)
    assert not detector.record_activity(A, SUSPECT_US - 1)
    assert detector.health.multiplier == 2
    # A peer that was suspected was partitioned or down, so the local node is not penalized.
    returned = FailureDetector()
    returned.watch(A, 0)
    assert silent_until_suspected(returned) == SUSPECT_US
    assert returned.record_activity(A, SUSPECT_US + 1)
    assert returned.health.multiplier == 1
    # Permanent silence is no evidence about the local node's health.
    silent = FailureDetector()
    silent.watch(A, 0)
    silent_until_suspected(silent)
    assert silent.health.multiplier == 1


def test_after_a_sleep_only_responses_to_newer_requests_verify_a_peer() -> None:
    detector = FailureDetector()
    detector.watch(A, 0)
    detector.mark_all_unverified(1000)
    assert detector.is_unverified(A)
    assert not detector.record_activity(A, 1100)
    assert not detector.record_activity(A, 1200, request_sent_us=999)
    assert detector.is_unverified(A)
    assert detector.record_activity(A, 1300, request_sent_us=1000)
    assert not detector.is_unverified(A)


def test_replaced_incarnation_is_suspected_after_one_tick_unless_it_responds() -> None:
    detector = FailureDetector()
    for peer in (A, B):
        detector.watch(peer, 0)
        detector.mark_replaced(peer, 0)
        detector.record_ping(peer, 0)
        assert detector.is_unverified(peer)
    detector.record_activity(B, 100, request_sent_us=0)
    assert detect_and_ping(detector, TICK_US - 1) == ()
    assert detect_and_ping(detector, TICK_US) == (A,)
    assert not detector.is_unverified(B)


@given(
    steps=st.lists(st.tuples(st.integers(0, 4), st.integers(0, 10 * HEALTH_DECAY_US)), max_size=50)
)
def test_health_multiplier_stays_within_bounds_and_decays_to_one(
    steps: list[tuple[int, int]],
) -> None:
    health, now_us = LocalHealth(), 0
    for penalty, pause_us in steps:
        health.penalize(now_us, penalty)
        assert 1 <= health.multiplier <= MULTIPLIER_MAX
        now_us += pause_us
        health.decay(now_us)
        assert 1 <= health.multiplier <= MULTIPLIER_MAX
    health.decay(now_us + MULTIPLIER_MAX * HEALTH_DECAY_US)
    assert health.multiplier == 1


@given(samples=st.lists(st.integers(0, 10**9), min_size=1, max_size=50))
def test_smoothed_round_trip_stays_between_the_minimum_and_maximum_sample(
    samples: list[int],
) -> None:
    round_trip = SmoothedRoundTrip()
    for sample in samples:
        round_trip.add(sample)
    assert min(samples) - 8 <= round_trip.mean_us <= max(samples)
    assert 0 <= round_trip.deviation_us <= max(samples)


@pytest.mark.parametrize("rtt_us", [0, 300, 250_000])
def test_limit_of_a_steady_round_trip_settles_close_to_it(rtt_us: int) -> None:
    round_trip = SmoothedRoundTrip()
    for _ in range(60):
        round_trip.add(rtt_us)
    assert rtt_us - 8 <= round_trip.limit_us <= rtt_us + 20


@given(peers=st.integers(HEARTBEATS_PER_TICK + 1, MEMBERS_MAX - 1))
def test_heartbeats_that_are_far_apart_in_a_large_cluster_are_not_late(peers: int) -> None:
    detector = FailureDetector()
    for number in range(peers):
        detector.watch(MemberId(NodeId(f"{number:032x}"), Incarnation(1)), 0)
    spacing = spacing_ticks(peers)
    assert spacing > 1
    on_time = detector.detect(spacing * TICK_US, {})
    assert not on_time.late
    overdue = detector.detect((spacing + 3) * TICK_US, {})
    assert len(overdue.late) == peers
