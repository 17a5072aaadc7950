from dataclasses import dataclass
from itertools import pairwise

import pytest

from greedw_p2p.ids import Incarnation, NodeId
from greedw_p2p.limits import CONTROL_BODY_BYTES_MAX, KIB, MIB
from greedw_p2p.links.cell import LinkCell, Source
from greedw_p2p.links.estimate import LinkEstimator
from greedw_p2p.links.probe import (
    BAD_REPROBE_AFTER_US,
    BUDGET_BYTES_PER_S,
    CHECK_SLOT_US,
    INCONCLUSIVE_PROBES_MAX,
    PAIR_INTERVAL_US,
    PROBE_BYTES_FIRST,
    PROBE_BYTES_MAX,
    PROBE_INTERVAL_US,
    PROBES_OF_LAST_SIZE,
    REPROBE_AFTER_US,
    STALE_AFTER_US,
    THROTTLED_IDLE_FACTOR,
    THROTTLED_INTERVAL_US,
    CapacityChecks,
    Probe,
    ProbeReceiver,
    ProbeSchedule,
    Sample,
    combine_with_kernel_rate,
)
from greedw_p2p.links.scale import code_of_cost, cost_ns_per_mib
from greedw_p2p.links.table import LinkTable

NODES = tuple(NodeId(f"{number:032x}") for number in range(4))
ME, PEER = NODES[0], NODES[1]
TICK_US = 250_000


@dataclass(frozen=True)
class Piece:
    probe: int
    number: int
    count: int
    size: int


def _pieces(probe: Probe) -> list[Piece]:
    return [Piece(probe.number, n, probe.pieces, probe.size) for n in range(probe.pieces)]


def _cell(writer: NodeId, peer: NodeId, cost: int, version: int = 1) -> LinkCell:
    return LinkCell(writer, peer, Incarnation(1), version, 0, cost)


# -- the schedule ------------------------------------------------------------------------------


def test_at_most_one_probe_is_scheduled_per_interval_and_pair() -> None:
    schedule, table = ProbeSchedule(ME), LinkTable()
    sent: list[tuple[int, NodeId]] = []
    for now_us in range(0, 20_000_000, 50_000):
        probe = schedule.next_probe(NODES, table, now_us)
        if probe is not None:
            sent.append((now_us, probe.peer))
    times = [at_us for at_us, _ in sent]
    assert min(b - a for a, b in pairwise(times)) >= PROBE_INTERVAL_US
    for peer in NODES[1:]:
        own = [at_us for at_us, to in sent if to == peer]
        assert min(b - a for a, b in pairwise(own)) >= PAIR_INTERVAL_US
    assert ME not in {to for _, to in sent}


def test_nodes_that_start_together_probe_different_receivers() -> None:
    schedules = [ProbeSchedule(node) for node in NODES]
    for step in range(3):
        probes = [s.next_probe(NODES, LinkTable(), step * TICK_US) for s in schedules]
        receivers = [probe.peer for probe in probes if probe is not None]
        assert sorted(receivers) == sorted(NODES)


def test_probe_order_does_not_depend_on_the_order_of_the_peer_list() -> None:
    turns: list[list[NodeId]] = []
    for peers in (NODES, tuple(reversed(NODES))):
        schedule = ProbeSchedule(NODES[1])
        probes = [schedule.next_probe(peers, LinkTable(), step * TICK_US) for step in range(3)]
        turns.append([probe.peer for probe in probes if probe is not None])
    assert turns[0] == turns[1] == [NODES[2], NODES[3], NODES[0]]


def test_unknown_link_is_probed_before_one_that_only_needs_a_larger_probe() -> None:
    schedule, table = ProbeSchedule(ME), LinkTable()
    schedule.next_probe([PEER], table, 0)
    table.merge([_cell(PEER, ME, 0)])
    probe = schedule.next_probe(NODES[:3], table, PAIR_INTERVAL_US)
    assert probe is not None
    assert probe.peer == NODES[2]


def _sizes(schedule: ProbeSchedule, table: LinkTable, start_us: int = 0) -> list[int]:
    """Return the sizes of the probes sent to ``PEER`` within one reprobe interval."""
    sizes: list[int] = []
    for now_us in range(start_us, start_us + REPROBE_AFTER_US, TICK_US):
        probe = schedule.next_probe([PEER], table, now_us)
        if probe is not None:
            assert probe.size <= CONTROL_BODY_BYTES_MAX
            sizes.append(probe.pieces * probe.size)
    return sizes


def test_probes_of_a_fast_link_double_up_to_the_largest_and_then_stop() -> None:
    table = LinkTable([_cell(PEER, ME, 0)])
    expected = [128 * KIB, 256 * KIB, 512 * KIB, *[MIB] * PROBES_OF_LAST_SIZE]
    assert _sizes(ProbeSchedule(ME), table) == expected


def test_probes_of_a_slow_link_stay_small() -> None:
    table = LinkTable([_cell(PEER, ME, code_of_cost(10**9 // 6))])
    assert _sizes(ProbeSchedule(ME), table) == [PROBE_BYTES_FIRST] * PROBES_OF_LAST_SIZE


@pytest.mark.parametrize(("cost", "probes"), [(0, 6), (code_of_cost(10**9 // 6), 3)])
def test_link_is_provisional_until_its_last_initial_probe_can_be_reported(cost, probes) -> None:
    schedule, table = ProbeSchedule(ME), LinkTable([_cell(PEER, ME, cost)])
    provisional_times: list[int] = []
    for now_us in range(0, 4 * STALE_AFTER_US, TICK_US):
        schedule.next_probe([PEER], table, now_us)
        if schedule.is_provisional(PEER, table, now_us):
            provisional_times.append(now_us)
    assert provisional_times == list(range(0, probes * PAIR_INTERVAL_US, TICK_US))
    schedule.discard(PEER)
    assert schedule.is_provisional(PEER, table, now_us)


def test_probes_of_an_unknown_link_grow_only_after_one_that_proved_too_short() -> None:
    schedule, table = ProbeSchedule(ME), LinkTable()
    sizes: list[int] = []
    for turn in range(4):
        probe = schedule.next_probe([PEER], table, turn * PAIR_INTERVAL_US)
        assert probe is not None
        sizes.append(probe.pieces * probe.size)
        if turn == 1:
            schedule.record_too_short(PEER)
    assert sizes == [128 * KIB, 128 * KIB, 256 * KIB, 256 * KIB]
    assert schedule.is_provisional(PEER, table, STALE_AFTER_US)


def test_a_stale_link_is_probed_again_at_its_last_size() -> None:
    schedule, table = ProbeSchedule(ME), LinkTable([_cell(PEER, ME, 0)])
    _sizes(schedule, table)
    again = _sizes(schedule, table, STALE_AFTER_US + 10_000_000)
    assert again == [PROBE_BYTES_MAX] * PROBES_OF_LAST_SIZE


def test_a_peer_that_was_lost_is_probed_from_the_start() -> None:
    schedule, table = ProbeSchedule(ME), LinkTable([_cell(PEER, ME, 0)])
    _sizes(schedule, table)
    schedule.discard(PEER)
    assert _sizes(schedule, table, 300_000_000)[0] == PROBE_BYTES_FIRST


# -- the receiver ------------------------------------------------------------------------------


def _receive(receiver: ProbeReceiver, pieces: list[Piece], gap_us: int) -> list[Sample]:
    found = (receiver.record_piece(PEER, p, n * gap_us) for n, p in enumerate(pieces))
    return [sample for sample in found if sample is not None]


@pytest.mark.parametrize("count", [2, 3, 4, 7, 32])
def test_only_the_second_half_of_a_probe_is_timed(count: int) -> None:
    pieces = _pieces(Probe(PEER, 9, count, 1_000))
    (sample,) = _receive(ProbeReceiver(), pieces, 10)
    assert sample == Sample((count // 2) * 1_000, (count // 2) * 10)


def test_pieces_that_arrive_simultaneously_count_as_one_microsecond() -> None:
    (sample,) = _receive(ProbeReceiver(), _pieces(Probe(PEER, 1, 4, 1_000)), 0)
    assert sample.elapsed_us == 1


def test_a_probe_with_a_missing_repeated_or_contradicting_piece_gives_no_sample() -> None:
    whole = _pieces(Probe(PEER, 1, 4, 1_000))
    inconsistent = Piece(1, 2, 4, 60_000)
    for broken in (
        [whole[0], whole[2], whole[3]],
        [whole[0], whole[1], whole[1], whole[2], whole[3]],
        [whole[0], whole[1], inconsistent, whole[3]],
        whole[1:],
    ):
        receiver = ProbeReceiver()
        assert _receive(receiver, broken, 10) == []
        assert len(_receive(receiver, whole, 10)) == 1


def test_a_new_probe_of_a_peer_replaces_the_one_in_progress() -> None:
    receiver = ProbeReceiver()
    first, second = _pieces(Probe(PEER, 1, 4, 1_000)), _pieces(Probe(PEER, 2, 4, 1_000))
    assert len(_receive(receiver, [*first[:3], *second], 10)) == 1
    receiver.record_piece(PEER, first[0], 0)
    receiver.discard(PEER)
    assert _receive(receiver, first[1:], 10) == []


def test_second_half_that_was_read_late_is_not_faster_than_the_whole_probe() -> None:
    # The receiver was descheduled after the first piece until all others had arrived.
    receiver, pieces = ProbeReceiver(), _pieces(Probe(PEER, 1, 5, 1_000))
    times = [0, 40_000, 40_010, 40_020, 40_030]
    found = [receiver.record_piece(PEER, p, at) for p, at in zip(pieces, times, strict=True)]
    assert found[-1] == Sample(2_000, 20_015)


def test_slower_of_sample_and_kernel_rate_is_used_unless_they_nearly_agree() -> None:
    sample = Sample(500_000, 20_000)  # 25 MB/s
    assert combine_with_kernel_rate(sample, 24_000_000) == Sample(500_000, 20_833)
    assert combine_with_kernel_rate(sample, 28_000_000) == Sample(500_000, 17_857)
    assert combine_with_kernel_rate(sample, 40_000_000) == sample
    assert combine_with_kernel_rate(sample, 6_000_000) == Sample(500_000, 83_333)
    assert combine_with_kernel_rate(sample, 1).elapsed_us < 2**32, (
        "the elapsed time must fit into a message"
    )


def test_long_probe_keeps_its_timing_although_the_kernel_has_seen_losses() -> None:
    sample = Sample(65_536, 62_000)
    assert combine_with_kernel_rate(sample, 600_000) == sample


def test_inconclusive_probes_grow_and_are_eventually_accepted() -> None:
    schedule, table = ProbeSchedule(ME), LinkTable([_cell(PEER, ME, code_of_cost(10**9 // 6))])
    sizes: list[int] = []
    for now_us in range(0, 18_000_000, PAIR_INTERVAL_US):
        probe = schedule.next_probe([PEER], table, now_us)
        if probe is not None:
            sizes.append(probe.pieces * probe.size)
            schedule.record_inconclusive(PEER)
    assert sizes[:4] == [128 * KIB, 256 * KIB, 512 * KIB, MIB]
    assert len(sizes) == INCONCLUSIVE_PROBES_MAX + PROBES_OF_LAST_SIZE


def test_inconclusive_probes_of_a_slow_link_grow_only_to_256_kib() -> None:
    table = LinkTable([_cell(PEER, ME, code_of_cost(838_860_800))])  # 10 Mbit/s
    schedule, sizes = ProbeSchedule(ME), list[int]()
    for now_us in range(0, 18_000_000, TICK_US):
        if (probe := schedule.next_probe([PEER], table, now_us)) is not None:
            sizes.append(probe.pieces * probe.size)
            schedule.record_inconclusive(PEER)
    assert len(sizes) == INCONCLUSIVE_PROBES_MAX + PROBES_OF_LAST_SIZE
    assert max(sizes) == 256 * KIB


def test_probes_use_a_small_fraction_of_a_slow_nodes_link_during_rounds() -> None:
    slow, mib_ns = NODES[0], 838_860_800
    cells = _all_at(100)
    cells += [_cell(slow, node, code_of_cost(mib_ns), version=2) for node in NODES[1:]]
    schedules = [ProbeSchedule(node) for node in NODES[1:]]
    times, taken_ns = range(0, 60_000_000, TICK_US), 0
    for now_us in times:
        for schedule in schedules:
            probe = schedule.next_probe(
                NODES, LinkTable(cells), now_us, CapacityChecks(is_throttled=True)
            )
            if probe is not None and probe.peer == slow:
                taken_ns += mib_ns * probe.pieces * probe.size // MIB
                schedule.record_inconclusive(slow)
    assert 0 < taken_ns // 1000 <= len(times) * TICK_US // (THROTTLED_IDLE_FACTOR // 2)


# -- checks ------------------------------------------------------------------------------------


def _settled_schedule(table: LinkTable, me: NodeId = ME) -> ProbeSchedule:
    """Return a schedule that has run for two minutes and has no probes pending."""
    schedule = ProbeSchedule(me)
    for now_us in range(0, 120_000_000, TICK_US):
        schedule.next_probe(NODES, table, now_us)
    return schedule


def _node_cell(node: NodeId, cost: int, version: int = 9) -> LinkCell:
    return LinkCell(
        node, node, Incarnation(1), version, -1, cost, 100, Source.TRAFFIC, Source.PROBE
    )


def _all_at(cost: int) -> list[LinkCell]:
    return [_cell(a, b, cost) for a in NODES for b in NODES if a != b]


LATER_US = 125_000_000


def test_sender_limit_is_checked_with_an_uninvolved_peer() -> None:
    schedule, table = _settled_schedule(LinkTable(_all_at(100))), LinkTable(_all_at(100))
    assert schedule.next_probe(NODES, table, LATER_US) is None
    probe = schedule.next_probe(
        NODES, table, LATER_US, CapacityChecks(sender=True, avoid=NODES[1:3])
    )
    assert probe is not None
    assert (probe.peer, probe.is_check_of_sender) == (NODES[3], True)


def test_nodes_take_turns_to_check_the_download_capacity_of_a_peer() -> None:
    table = LinkTable([*_all_at(100), _node_cell(NODES[0], 200)])
    schedules = {node: _settled_schedule(LinkTable(_all_at(100)), node) for node in NODES[1:]}
    checked: list[NodeId] = []
    for now_us in range(LATER_US, LATER_US + 6 * CHECK_SLOT_US, TICK_US):
        simultaneous = [
            (node, probe.peer)
            for node, schedule in schedules.items()
            if (probe := schedule.next_probe(NODES, table, now_us)) is not None
        ]
        assert len(simultaneous) <= 1
        checked += [node for node, peer in simultaneous if peer == NODES[0]]
    assert sorted(checked) == list(NODES[1:])


def test_node_cell_is_checked_only_if_its_links_were_clearly_faster() -> None:
    for cost, due in ((110, False), (200, True)):
        table = LinkTable([*_all_at(100), _node_cell(NODES[0], cost)])
        schedule = _settled_schedule(LinkTable(_all_at(100)), NODES[1])
        times = range(LATER_US, LATER_US + 6 * CHECK_SLOT_US, TICK_US)
        assert any(schedule.next_probe(NODES, table, now_us) for now_us in times) is due


def test_probes_other_than_checks_are_throttled_during_rounds() -> None:
    throttled = CapacityChecks(is_throttled=True)
    times = range(STALE_AFTER_US + 120_000_000, STALE_AFTER_US + 180_000_000, TICK_US)
    for cells, count in ((_all_at(100), 0), ([], 60_000_000 // THROTTLED_INTERVAL_US)):
        schedule = _settled_schedule(LinkTable(_all_at(100)))
        sent = [
            t
            for t in times
            if schedule.next_probe(NODES, LinkTable(cells), t, throttled) is not None
        ]
        assert len(sent) == count
    schedule = _settled_schedule(LinkTable(_all_at(100)))
    assert schedule.next_probe(
        NODES, LinkTable(_all_at(100)), times[0], CapacityChecks(sender=True, is_throttled=True)
    )


def test_pair_slower_than_both_endpoints_is_reprobed_with_backoff() -> None:
    cells = [*_all_at(100), *(_node_cell(node, 100) for node in NODES)]
    table = LinkTable([cell for cell in cells if (cell.writer, cell.peer) != (PEER, ME)])
    table.merge([_cell(PEER, ME, 200)])
    schedule = _settled_schedule(LinkTable(_all_at(100)))
    probed = [
        now_us
        for now_us in range(LATER_US, LATER_US + STALE_AFTER_US, TICK_US)
        if schedule.next_probe([PEER], table, now_us) is not None
    ]
    pauses = [b - a for a, b in pairwise(probed)]
    assert len(pauses) >= 3
    assert pauses == sorted(pauses)
    assert pauses[-1] >= 4 * pauses[0]


def test_pair_that_became_slow_is_reprobed_soon_regardless_of_earlier_backoff() -> None:
    known = LinkTable([*_all_at(100), *(_node_cell(node, 100) for node in NODES)])
    schedule = ProbeSchedule(ME)
    before = [
        t for t in range(0, 2 * STALE_AFTER_US, TICK_US) if schedule.next_probe([PEER], known, t)
    ]
    assert before[-1] - before[-2] > 60_000_000
    slow = LinkTable([*_all_at(200), *(_node_cell(node, 100) for node in NODES)])
    times = range(before[-1], before[-1] + 60_000_000, TICK_US)
    after = [t for t in times if schedule.next_probe([PEER], slow, t)]
    assert after[0] - before[-1] <= BAD_REPROBE_AFTER_US + TICK_US


# -- idle clusters -----------------------------------------------------------------------------

PEERS = tuple(NodeId(f"{number:032x}") for number in range(1, 16))
HOUR_US = 3_600_000_000


def _idle_probes(schedule: ProbeSchedule, table: LinkTable, times: range) -> list[Probe]:
    peers = sorted(table.nodes() - {ME})
    return [probe for now_us in times if (probe := schedule.next_probe(peers, table, now_us))]


def _sixteen_nodes() -> tuple[ProbeSchedule, LinkTable]:
    """Return the schedule and the table of a node with gigabit links after two minutes."""
    table = LinkTable(_cell(peer, ME, 64) for peer in PEERS)
    table.merge(_node_cell(node, 64) for node in (ME, *PEERS))
    schedule = ProbeSchedule(ME)
    _idle_probes(schedule, table, range(0, LATER_US, TICK_US))
    assert not any(schedule.is_provisional(peer, table, LATER_US) for peer in PEERS)
    return schedule, table


def test_probes_of_a_stale_link_do_not_restart_the_backoff() -> None:
    schedule, table = ProbeSchedule(ME), LinkTable([_cell(PEER, ME, 200)])
    _idle_probes(schedule, table, range(0, HOUR_US, PAIR_INTERVAL_US))
    probes = _idle_probes(schedule, table, range(HOUR_US, 2 * HOUR_US, PAIR_INTERVAL_US))
    assert len(probes) == PROBES_OF_LAST_SIZE * HOUR_US // STALE_AFTER_US


def test_repeat_probes_stay_within_the_budget_and_reach_every_peer() -> None:
    schedule, table = _sixteen_nodes()
    probes = _idle_probes(schedule, table, range(LATER_US, 3 * HOUR_US, REPROBE_AFTER_US))
    sent_bytes = sum(probe.pieces * probe.size for probe in probes)
    assert sent_bytes <= 3 * 3600 * BUDGET_BYTES_PER_S
    assert {probe.peer for probe in probes} == set(PEERS)


@pytest.mark.parametrize("peer", [PEER, NodeId("f" * 32)], ids=["bad link", "new peer"])
def test_urgent_probes_do_not_wait_for_routine_ones_to_refill_the_budget(peer: NodeId) -> None:
    schedule, table = _sixteen_nodes()
    table.merge([_cell(peer, ME, 200, version=2)])
    probes = _idle_probes(schedule, table, range(LATER_US, LATER_US + 12_000_000, TICK_US))
    assert [probe.peer for probe in probes][:2] == [peer, peer]


# -- both ends over a shaped link --------------------------------------------------------------


@dataclass
class ShapedLink:
    """A token bucket: a burst passes immediately and the rest at the configured rate."""

    bytes_per_s: float
    burst: int

    def arrivals(self, pieces: list[Piece], start_us: int) -> list[int]:
        """Return the time at which each piece has fully arrived at the receiver."""
        sent, times = 0, list[int]()
        for piece in pieces:
            sent += piece.size
            waiting = max(sent - self.burst, 0)
            times.append(start_us + round(waiting / self.bytes_per_s * 1e6))
        return times


class ProbedLink:
    """The sender, receiver and link table of one link, advanced tick by tick."""

    def __init__(self) -> None:
        self.table = LinkTable()
        self.probes = 0
        self._schedule, self._receiver = ProbeSchedule(ME), ProbeReceiver()
        self._estimator = LinkEstimator(PEER, Incarnation(1))

    def run(self, link: ShapedLink, start_us: int, stop_us: int) -> None:
        for now_us in range(start_us, stop_us, TICK_US):
            probe = self._schedule.next_probe([PEER], self.table, now_us)
            if probe is None:
                continue
            self.probes += 1
            pieces = _pieces(probe)
            for piece, at_us in zip(pieces, link.arrivals(pieces, now_us), strict=True):
                sample = self._receiver.record_piece(ME, piece, at_us)
                if sample is not None:
                    self._estimator.add_transfer(ME, sample.nbytes, sample.elapsed_us)
            self.table.merge(self._estimator.cells(self.table))

    def cell(self) -> LinkCell:
        cell = self.table.get(writer=PEER, peer=ME)
        assert cell is not None
        return cell

    def rate(self) -> float:
        return MIB / cost_ns_per_mib(self.cell().cost) * 1e9


@pytest.mark.parametrize("mbit", [10, 50, 100, 200, 400, 800])
def test_probes_measure_a_shaped_links_bandwidth_within_fifteen_percent(mbit: int) -> None:
    measured = ProbedLink()
    measured.run(ShapedLink(mbit * 125_000.0, burst=50_000), 0, 30_000_000)
    assert measured.rate() == pytest.approx(mbit * 125_000.0, rel=0.15)


def test_initially_slow_link_is_soon_measured_as_fast() -> None:
    measured = ProbedLink()
    slow, fast = (ShapedLink(mbit * 125_000.0, burst=50_000) for mbit in (10, 200))
    measured.run(slow, 0, REPROBE_AFTER_US)
    assert measured.rate() == pytest.approx(10 * 125_000.0, rel=0.15)
    measured.run(fast, REPROBE_AFTER_US, 12 * REPROBE_AFTER_US)
    assert measured.rate() == pytest.approx(200 * 125_000.0, rel=0.15)


def test_next_probe_corrects_initial_probes_that_were_all_a_third_too_slow() -> None:
    measured = ProbedLink()
    delayed, free = (ShapedLink(mbit * 125_000.0, burst=50_000) for mbit in (6.9, 9.5))
    measured.run(delayed, 0, REPROBE_AFTER_US)
    measured.run(free, REPROBE_AFTER_US, 2 * REPROBE_AFTER_US)
    assert measured.probes == PROBES_OF_LAST_SIZE + 1
    assert measured.rate() == pytest.approx(9.5 * 125_000.0, rel=0.05)


def test_persistently_slow_link_is_reprobed_with_backoff() -> None:
    measured = ProbedLink()
    slow = ShapedLink(10 * 125_000.0, burst=50_000)
    measured.run(slow, 0, REPROBE_AFTER_US)
    before, probes = measured.cell(), measured.probes
    measured.run(slow, REPROBE_AFTER_US, STALE_AFTER_US)
    assert measured.cell() == before
    assert 3 <= measured.probes - probes <= 6
