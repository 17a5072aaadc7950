"""The placement of ranks on unequal devices, the measurements behind it, and the advice."""

# ruff: noqa: S311 - seeded, to be reproducible

import random
from collections import Counter
from itertools import product

import pytest

from greedw_cli.jobs.rank_text import recommendation
from greedw_daemon.runs.status import RankDetails
from greedw_p2p.cluster.log.history import DeviceLoad, RankPace, RankStatus
from greedw_p2p.cluster.ranks.load_meter import STEPS_MIN, LoadMeter
from greedw_p2p.cluster.ranks.pace import pace_of
from greedw_p2p.cluster.ranks.placement import (
    DeviceEstimate,
    devices_of,
    fits,
    fitting_option,
    place,
    step_us,
)
from greedw_p2p.cluster.ranks.placer import Placer
from greedw_p2p.cluster.ranks.records import RankOptions
from greedw_p2p.cluster.ranks.sums import RankUsage

GB = 10**9


def launch(machines, busy=(), *, communication=0, peak=0, memory=(), full=""):
    """Return a launch on nodes with one-letter names; the lists have a value per node."""
    names = list(dict.fromkeys(machines))
    step = max(busy, default=0) + communication
    columns = names, busy or [0] * len(names), memory or [0] * len(names)
    loads = (
        DeviceLoad(step, us, 0, peak * GB, size * GB, name in full)
        for name, us, size in zip(*columns, strict=True)
    )
    return RankStatus(machines=tuple(machines), loads=tuple(loads))


def random_devices(rng):
    return [DeviceEstimate(rng.randint(1, 50), rng.randrange(4)) for _ in range(rng.randint(1, 4))]


@pytest.mark.parametrize(
    ("count", "devices", "expected"),
    [
        (3, [(100, 0), (200, 0)], [2, 1]),
        (3, [(200, 0), (100, 0)], [1, 2]),
        (6, [(100, 0), (100, 0), (200, 0), (200, 0)], [2, 2, 1, 1]),
        (2, [(100, 0), (210, 0)], [1, 1]),
        (2, [(100, 0), (300, 0)], [2, 0]),
        (2, [(900, 0), (100, 0)], [1, 1]),
        (4, [(100, 2), (300, 2)], [2, 2]),
        (6, [(100, 2), (100, 1)], [4, 2]),
        (5, [(0, 0), (0, 0), (0, 0)], [2, 2, 1]),
        (3, [(0, 1), (0, 0)], [1, 2]),
    ],
)
def test_devices_finish_together_as_far_as_their_memory_allows(count, devices, expected):
    assert place(count, [DeviceEstimate(*one) for one in devices]) == expected


def test_a_placement_is_within_a_tenth_of_the_best_one_that_fits():
    for seed in range(300):
        rng = random.Random(seed)
        devices, count = random_devices(rng), rng.randint(1, 6)
        every = product(range(count + 1), repeat=len(devices))
        allowed = [one for one in every if sum(one) == count and one[0] and fits(one, devices)]

        counts = place(count, devices)

        assert (sum(counts), counts[0] > 0) == (count, True), seed
        if allowed:
            assert fits(counts, devices), seed
            best_us = min(step_us(one, devices) for one in allowed)
            assert 10 * step_us(counts, devices) <= 11 * best_us, seed


def test_speeds_come_from_the_newest_launch_that_has_measured_all_devices():
    launches = [launch("a", [7]), launch("ab"), launch("aab", [200, 300]), launch("ab", [1, 1])]

    assert [one.rank_us for one in devices_of("ab", launches)] == [100, 300]
    assert [one.rank_us for one in devices_of("abc", launches)] == [0, 0, 0]


@pytest.mark.parametrize(
    ("launches", "expected"),
    [
        ([launch("ab", [1, 1], peak=10, memory=[24, 12])], [2, 1]),
        ([launch("ab", [1, 1], peak=11, memory=[24, 12])], [1, 1]),
        ([launch("aab", [1, 1], peak=11, memory=[24, 12])], [2, 1]),
        ([launch("a", [1], peak=5, memory=[24]), launch("ab", [1, 1], memory=[24, 12])], [4, 2]),
        ([launch("abb", peak=1, memory=[30, 12], full="b")], [2, 1]),
        ([launch("aaab", full="a")], [2, 0]),
        ([launch("ab", [1, 1], memory=[24, 12])], [0, 0]),
    ],
)
def test_memory_limits_follow_from_peaks_and_from_failures(launches, expected):
    assert [one.ranks_max for one in devices_of("ab", launches)] == expected


@pytest.mark.parametrize(
    ("failed", "option"),
    [
        (launch("abb", peak=1, memory=[30, 12], full="b"), "--ranks a=2,b=1"),
        (launch("aab", peak=1, memory=[24, 12], full="a"), "--ranks a=1,b=1"),
        (launch("aaab", full="a"), "--ranks a=2,b=1"),
    ],
)
def test_the_advice_after_a_lack_of_memory_moves_a_rank_only_to_known_room(failed, option):
    assert fitting_option([failed]) == option


@pytest.mark.parametrize(
    ("measured", "expected"),
    [
        (launch("ab", [100, 200]), RankPace(1, 50, 0, (), 150, (("a", 2), ("b", 1)))),
        (launch("aba", [200, 200], communication=50), RankPace(0, 0, 20, (), 100)),
        (launch("ab", [100, 100], communication=90), RankPace(0, 0, 47, (), 100)),
        (launch("ab", [100, 100], communication=300), RankPace(0, 0, 75, ("b",), 200, (("a", 1),))),
        (launch("ab", [900, 100]), RankPace(0, 88, 0, ("a",), 450, (("b", 1),))),
        (launch("ab", [100, 200], peak=11, memory=[12, 12]), RankPace(1, 50, 0, (), 100)),
        (launch("ab", [100, 0]), None),
        (launch("aa", [100]), None),
    ],
)
def test_the_pace_recommends_only_a_clearly_faster_placement(measured, expected):
    assert pace_of(measured) == expected


def test_following_a_recommendation_gives_its_gain_and_no_further_advice():
    for seed in range(300):
        rng = random.Random(seed)
        times = {name: rng.randint(1000, 5000) for name in "abcd"[: rng.randint(2, 4)]}

        def run(counts, times=times):
            busy = [times[name] * count for name, count in counts.items()]
            return launch(list(Counter(counts).elements()), busy), sum(counts.values()) / max(busy)

        first, speed = run({name: rng.randint(1, 3) for name in times})
        if not (pace := pace_of(first)).recommended:
            continue
        second, new_speed = run(dict(pace.recommended))

        assert pace.speed_percent == pytest.approx(100 * new_speed / speed, abs=1.1), seed
        assert pace.speed_percent >= 110, seed
        assert (again := pace_of(second)) is None or not again.recommended, seed


@pytest.mark.parametrize(
    ("machines", "pace", "start"),
    [
        ("ab", RankPace(0, 0, 0, ("a",), 450, (("b", 1),)), "--ranks b=1, started on b, would"),
        ("ab", RankPace(0, 0, 0, ("b",), 450), "--ranks a=1 would"),
        (("a", "a:gpu1"), RankPace(0, 0, 0, ("a",), 450, (("a:gpu1", 1),)), "a run on only a:gpu1"),
    ],
)
def test_a_recommendation_says_how_to_leave_out_a_device(machines, pace, start):
    details = RankDetails.of(RankStatus(machines=tuple(machines), pace=pace))

    assert recommendation(details).startswith(start)


def test_a_device_is_as_busy_as_its_busiest_rank_in_a_typical_step():
    meter, busy, now_us = LoadMeter(), [0, 0], 0
    for step in range(1, STEPS_MIN + 2):
        assert not meter.load(lacks_memory=False).busy_us
        pause_us = 5000 * (step == 3)
        busy = [us + 100 * (1 + (step + rank) % 2) + pause_us for rank, us in enumerate(busy)]
        now_us += 300 + pause_us
        for bucket in range(3):
            meter.record([RankUsage(step, us, 4, 9) for us in busy], now_us + bucket, 70 * step)

    assert meter.load(lacks_memory=False) == DeviceLoad(300, 200, 70, 4, 17)


def test_a_benchmark_is_needed_only_to_share_devices_of_unknown_speeds():
    def needs(options, *earlier):
        return Placer("", options, (), earlier).needs_benchmark("ab")

    assert needs(RankOptions(3))
    assert needs(RankOptions(3), launch("a", [1]))
    assert not needs(RankOptions(3), launch("ab", [1, 2]))
    assert not needs(RankOptions(3, counts=(("a", 2), ("b", 1))))
    assert not needs(RankOptions(2))
    assert not needs(RankOptions(0))


def test_the_benchmark_gives_the_speeds_and_an_earlier_run_the_peak():
    placer = Placer("", RankOptions(4), (), [launch("a", [1], peak=10, memory=[24])])

    placer.add_benchmark(launch("ab", [100, 300], memory=[24, 12]).loads_by_name)

    assert placer.counts("ab") == [3, 1]
    assert "a gets 3 ranks, but" in placer.warning("ab")


@pytest.mark.parametrize("counts", [(), (("a", 1), ("b", 1), ("c", 1))])
def test_a_restart_keeps_its_placement_or_else_the_number_of_ranks(counts):
    placer = Placer("", RankOptions(len(counts), counts=counts), (), ())

    placer.add_launch(launch("abc", [300, 100, 300]))

    assert (placer.counts("abc"), placer.counts("ab")) == ([1, 1, 1], [1, 2])
