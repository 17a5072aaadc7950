"""Bottleneck attribution for network-limited flows, message by message at both ends."""

from greedw_p2p.ids import NodeId
from greedw_p2p.links.attribution import (
    REPORT_WAIT_US,
    STALE_US,
    BottleneckAttributor,
    BottleneckVerdict,
    FlowBottleneck,
    LimitedFlowReport,
)
from greedw_p2p.links.capacity import Capacity
from greedw_p2p.links.flows import WINDOW_US, FlowWindow, Window
from greedw_p2p.links.fractional_codes import rate_codes
from greedw_p2p.links.traffic_summary import BandwidthLevel, summarize_windows

A, B, C, D = (NodeId(f"{number:032x}") for number in range(4))
FAST = 2_500_000
"""Capacity of every node and link in these tests, in bytes per window."""


class End:
    """One node's capacity estimates and bottleneck attributor."""

    def __init__(self) -> None:
        self.up, self.down = Capacity(), Capacity()
        self.up.best_link_codes = self.down.best_link_codes = _codes(FAST)
        self.pairs_limited: list[NodeId] = []
        self.blamer = BottleneckAttributor(self.up, self.down)

    def sees(
        self, now_us: int = 0, *, windows: int = 5, **flows: tuple[int, int, bool]
    ) -> dict[NodeId, LimitedFlowReport]:
        """Observe windows of (sent, received, limited) per peer and return the reports."""
        by_name = {"a": A, "b": B, "c": C, "d": D}
        window = Window(
            WINDOW_US,
            tuple(
                FlowWindow(by_name[name], sent, received, WINDOW_US if held else 0)
                for name, (sent, received, held) in sorted(flows.items())
            ),
        )
        told = self.blamer.observe(summarize_windows([window] * windows), _pair, now_us)
        return dict(told)

    def hears(self, now_us: int = 0, **held: LimitedFlowReport) -> None:
        by_name = {"a": A, "b": B, "c": C, "d": D}
        for name, word in held.items():
            self.blamer.record_report(by_name[name], word, now_us)

    def judges(self, now_us: int = REPORT_WAIT_US) -> dict[NodeId, FlowBottleneck]:
        def limited(peer: NodeId, level: BandwidthLevel) -> None:
            assert level.codes > _codes(FAST)
            self.pairs_limited.append(peer)

        answers = self.blamer.attribute(_pair, limited, now_us)
        return {peer: judged.bottleneck for peer, judged in answers}

    def is_told(
        self, receiver: NodeId, number: int, blame: FlowBottleneck, now_us: int = 0
    ) -> None:
        self.blamer.record_verdict(receiver, BottleneckVerdict(number, blame), now_us)


def _codes(nbytes: int) -> float:
    return rate_codes(nbytes, WINDOW_US)


def _pair(peer: NodeId) -> float:
    del peer
    return _codes(FAST)


def _held(nbytes: int, *, own: bool = False, alone: bool = False) -> LimitedFlowReport:
    return LimitedFlowReport(1, nbytes, WINDOW_US, 5, own, alone)


# -- the sender ------------------------------------------------------------------------------------


def test_starved_flows_are_not_reported() -> None:
    assert End().sees(b=(FAST // 9, 0, False), c=(FAST // 9, FAST, False)) == {}


def test_sender_at_capacity_reports_itself_as_the_bottleneck_and_keeps_its_estimate() -> None:
    end = End()
    told = end.sees(b=(FAST // 2, 0, True), c=(FAST // 2, 0, True))
    assert all(held.is_sender_limited for held in told.values())
    for peer, held in told.items():
        end.is_told(peer, held.number, FlowBottleneck.SENDER)
    assert end.up.codes == _codes(FAST)


def test_sender_of_several_limited_flows_is_lowered_only_by_sender_verdicts() -> None:
    for blame, lowered in (
        (FlowBottleneck.SENDER, True),
        (FlowBottleneck.RECEIVER, False),
        (FlowBottleneck.PAIR, False),
    ):
        end = End()
        told = end.sees(b=(FAST // 8, 0, True), c=(FAST // 8, 0, True))
        assert all(held.is_sender_limited for held in told.values())
        for peer, held in told.items():
            assert end.up.codes == _codes(FAST), (
                "the estimate must not change before all verdicts arrive"
            )
            end.is_told(peer, held.number, blame)
        assert end.up.codes == (_codes(FAST // 4) if lowered else _codes(FAST))


def test_sender_of_one_limited_flow_does_not_claim_to_be_the_bottleneck() -> None:
    end = End()
    told = end.sees(b=(FAST // 8, 0, True), c=(FAST // 3, 0, False))
    assert {peer: held.is_sender_limited for peer, held in told.items()} == {B: False}
    end.is_told(B, told[B].number, FlowBottleneck.PAIR)
    assert end.up.codes == _codes(FAST)


def test_leaf_with_one_flow_is_lowered_by_a_sender_verdict() -> None:
    end = End()
    told = end.sees(b=(FAST // 8, FAST // 8, True))
    assert told[B].has_single_neighbor
    assert not told[B].is_sender_limited
    end.is_told(B, told[B].number, FlowBottleneck.SENDER)
    assert end.up.codes == _codes(FAST // 8)


def test_verdicts_from_other_peers_or_for_other_reports_are_ignored() -> None:
    end = End()
    told = end.sees(b=(FAST // 8, 0, True))
    end.is_told(C, told[B].number, FlowBottleneck.SENDER)
    end.is_told(B, told[B].number + 7, FlowBottleneck.SENDER)
    assert end.up.codes == _codes(FAST)


def test_windows_of_single_window_attempts_accumulate() -> None:
    end = End()
    for now_us in range(2):
        end.sees(now_us, windows=1, b=(FAST // 8, 0, True))
    told = end.sees(2, windows=1, b=(FAST // 8, 0, True))
    assert end.up.codes == _codes(FAST)
    end.is_told(B, told[B].number, FlowBottleneck.SENDER)
    assert end.up.codes == _codes(FAST // 8)


# -- the receiver ----------------------------------------------------------------------------------


def test_receiver_waits_for_further_reports_and_then_answers_all() -> None:
    end = End()
    end.sees(b=(0, FAST // 2, False), c=(0, FAST // 2, False))
    end.hears(b=_held(FAST // 2))
    assert end.judges(REPORT_WAIT_US - 1) == {}
    end.hears(REPORT_WAIT_US - 1, c=_held(FAST // 2))
    assert end.judges(REPORT_WAIT_US) == {B: FlowBottleneck.RECEIVER, C: FlowBottleneck.RECEIVER}
    assert end.judges(REPORT_WAIT_US) == {}
    assert end.down.codes == _codes(FAST)


def test_receiver_of_several_unexplained_flows_is_the_bottleneck() -> None:
    end = End()
    end.sees(b=(0, FAST // 8, False), c=(0, FAST // 8, False))
    end.hears(b=_held(FAST // 8), c=_held(FAST // 8))
    assert end.judges() == {B: FlowBottleneck.RECEIVER, C: FlowBottleneck.RECEIVER}
    assert end.down.codes == _codes(FAST // 4)


def test_sender_limited_flows_do_not_lower_the_receiver() -> None:
    end = End()
    end.sees(b=(0, FAST // 8, False), c=(0, FAST // 8, False))
    end.hears(b=_held(FAST // 8, own=True), c=_held(FAST // 8, own=True))
    assert end.judges() == {B: FlowBottleneck.SENDER, C: FlowBottleneck.SENDER}
    assert end.down.codes == _codes(FAST)


def test_single_flow_is_attributed_to_the_end_without_another_neighbor() -> None:
    hub = End()
    hub.sees(b=(0, FAST // 8, False), c=(0, FAST // 3, False))
    hub.hears(b=_held(FAST // 8, alone=True))
    assert hub.judges() == {B: FlowBottleneck.SENDER}
    leaf = End()
    leaf.sees(b=(0, FAST // 8, False))
    leaf.hears(b=_held(FAST // 8))
    assert leaf.judges() == {B: FlowBottleneck.RECEIVER}
    assert leaf.down.codes == _codes(FAST // 8)
    assert hub.down.codes == _codes(FAST)


def test_single_flow_between_two_hubs_or_two_leaves_is_attributed_to_the_pair() -> None:
    for hub in (True, False):
        end = End()
        if hub:
            end.sees(b=(0, FAST // 8, False), c=(0, FAST // 3, False))
        else:
            end.sees(b=(0, FAST // 8, False))
        end.hears(b=_held(FAST // 8, alone=not hub))
        assert end.judges() == {B: FlowBottleneck.PAIR}
        assert end.pairs_limited == [B]
        assert end.down.codes == _codes(FAST)


def test_two_flows_limited_at_different_times_do_not_lower_the_receiver() -> None:
    end = End()
    windows = [
        Window(WINDOW_US, (FlowWindow(A, 0, *rates), FlowWindow(B, 0, *others)))
        for rates, others in [((FAST // 8, 0), (0, 0)), ((0, 0), (FAST // 8, 0))] * 4
    ]
    end.blamer.observe(summarize_windows(windows), _pair, 0)
    end.hears(a=_held(FAST // 8), b=_held(FAST // 8))
    assert end.judges() == {A: FlowBottleneck.PAIR, B: FlowBottleneck.PAIR}
    assert end.down.codes == _codes(FAST)


def test_receiver_without_its_own_measurements_never_answers() -> None:
    end = End()
    end.hears(b=_held(FAST // 8))
    assert end.judges(REPORT_WAIT_US) == {}
    assert end.judges(STALE_US) == {}
    end.sees(STALE_US, b=(0, FAST // 8, False))
    assert end.judges(STALE_US + REPORT_WAIT_US) == {}
