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


class FlowEndpoint:
    """One node's capacity estimates and bottleneck attributor."""

    def __init__(self) -> None:
        self.up, self.down = Capacity(), Capacity()
        self.up.best_link_codes = self.down.best_link_codes = _codes(FAST)
        self.pairs_limited: list[NodeId] = []
        self.attributor = BottleneckAttributor(self.up, self.down)

    def observe(
        self, now_us: int = 0, *, windows: int = 5, **flows: tuple[int, int, bool]
    ) -> dict[NodeId, LimitedFlowReport]:
        """Observe windows of (sent, received, limited) per peer and return the reports."""
        by_name = {"a": A, "b": B, "c": C, "d": D}
        window = Window(
            WINDOW_US,
            tuple(
                FlowWindow(by_name[name], sent, received, WINDOW_US if limited_flow else 0)
                for name, (sent, received, limited_flow) in sorted(flows.items())
            ),
        )
        reports = self.attributor.observe(summarize_windows([window] * windows), _pair, now_us)
        return dict(reports)

    def receive_reports(self, now_us: int = 0, **limited_flow: LimitedFlowReport) -> None:
        by_name = {"a": A, "b": B, "c": C, "d": D}
        for name, report in limited_flow.items():
            self.attributor.record_report(by_name[name], report, now_us)

    def verdicts(self, now_us: int = REPORT_WAIT_US) -> dict[NodeId, FlowBottleneck]:
        def limited(peer: NodeId, level: BandwidthLevel) -> None:
            assert level.codes > _codes(FAST)
            self.pairs_limited.append(peer)

        answers = self.attributor.attribute(_pair, limited, now_us)
        return {peer: verdict.bottleneck for peer, verdict in answers}

    def receive_verdict(
        self, receiver: NodeId, number: int, bottleneck: FlowBottleneck, now_us: int = 0
    ) -> None:
        self.attributor.record_verdict(receiver, BottleneckVerdict(number, bottleneck), now_us)


def _codes(nbytes: int) -> float:
    return rate_codes(nbytes, WINDOW_US)


def _pair(peer: NodeId) -> float:
    del peer
    return _codes(FAST)


def _limited_report(
    nbytes: int, *, sender_limited: bool = False, single_neighbor: bool = False
) -> LimitedFlowReport:
    return LimitedFlowReport(1, nbytes, WINDOW_US, 5, sender_limited, single_neighbor)


# -- the sender ------------------------------------------------------------------------------------


def test_starved_flows_are_not_reported() -> None:
    assert FlowEndpoint().observe(b=(FAST // 9, 0, False), c=(FAST // 9, FAST, False)) == {}


def test_sender_at_capacity_reports_itself_as_the_bottleneck_and_keeps_its_estimate() -> None:
    end = FlowEndpoint()
    reports = end.observe(b=(FAST // 2, 0, True), c=(FAST // 2, 0, True))
    assert all(limited_flow.is_sender_limited for limited_flow in reports.values())
    for peer, limited_flow in reports.items():
        end.receive_verdict(peer, limited_flow.number, FlowBottleneck.SENDER)
    assert end.up.codes == _codes(FAST)


def test_sender_of_several_limited_flows_is_lowered_only_by_sender_verdicts() -> None:
    for bottleneck, lowered in (
        (FlowBottleneck.SENDER, True),
        (FlowBottleneck.RECEIVER, False),
        (FlowBottleneck.PAIR, False),
    ):
        end = FlowEndpoint()
        reports = end.observe(b=(FAST // 8, 0, True), c=(FAST // 8, 0, True))
        assert all(limited_flow.is_sender_limited for limited_flow in reports.values())
        for peer, limited_flow in reports.items():
            assert end.up.codes == _codes(FAST), (
                "the estimate must not change before all verdicts arrive"
            )
            end.receive_verdict(peer, limited_flow.number, bottleneck)
        assert end.up.codes == (_codes(FAST // 4) if lowered else _codes(FAST))


def test_sender_of_one_limited_flow_does_not_claim_to_be_the_bottleneck() -> None:
    end = FlowEndpoint()
    reports = end.observe(b=(FAST // 8, 0, True), c=(FAST // 3, 0, False))
    assert {peer: limited_flow.is_sender_limited for peer, limited_flow in reports.items()} == {
        B: False
    }
    end.receive_verdict(B, reports[B].number, FlowBottleneck.PAIR)
    assert end.up.codes == _codes(FAST)


def test_leaf_with_one_flow_is_lowered_by_a_sender_verdict() -> None:
    end = FlowEndpoint()
    reports = end.observe(b=(FAST // 8, FAST // 8, True))
    assert reports[B].has_single_neighbor
    assert not reports[B].is_sender_limited
    end.receive_verdict(B, reports[B].number, FlowBottleneck.SENDER)
    assert end.up.codes == _codes(FAST // 8)


def test_verdicts_from_other_peers_or_for_other_reports_are_ignored() -> None:
    end = FlowEndpoint()
    reports = end.observe(b=(FAST // 8, 0, True))
    end.receive_verdict(C, reports[B].number, FlowBottleneck.SENDER)
    end.receive_verdict(B, reports[B].number + 7, FlowBottleneck.SENDER)
    assert end.up.codes == _codes(FAST)


def test_windows_of_single_window_attempts_accumulate() -> None:
    end = FlowEndpoint()
    for now_us in range(2):
        end.observe(now_us, windows=1, b=(FAST // 8, 0, True))
    reports = end.observe(2, windows=1, b=(FAST // 8, 0, True))
    assert end.up.codes == _codes(FAST)
    end.receive_verdict(B, reports[B].number, FlowBottleneck.SENDER)
    assert end.up.codes == _codes(FAST // 8)


# -- the receiver ----------------------------------------------------------------------------------


def test_receiver_waits_for_further_reports_and_then_answers_all() -> None:
    end = FlowEndpoint()
    end.observe(b=(0, FAST // 2, False), c=(0, FAST // 2, False))
    end.receive_reports(b=_limited_report(FAST // 2))
    assert end.verdicts(REPORT_WAIT_US - 1) == {}
    end.receive_reports(REPORT_WAIT_US - 1, c=_limited_report(FAST // 2))
    assert end.verdicts(REPORT_WAIT_US) == {B: FlowBottleneck.RECEIVER, C: FlowBottleneck.RECEIVER}
    assert end.verdicts(REPORT_WAIT_US) == {}
    assert end.down.codes == _codes(FAST)


def test_receiver_of_several_unexplained_flows_is_the_bottleneck() -> None:
    end = FlowEndpoint()
    end.observe(b=(0, FAST // 8, False), c=(0, FAST // 8, False))
    end.receive_reports(b=_limited_report(FAST // 8), c=_limited_report(FAST // 8))
    assert end.verdicts() == {B: FlowBottleneck.RECEIVER, C: FlowBottleneck.RECEIVER}
    assert end.down.codes == _codes(FAST // 4)


def test_sender_limited_flows_do_not_lower_the_receiver() -> None:
    end = FlowEndpoint()
    end.observe(b=(0, FAST // 8, False), c=(0, FAST // 8, False))
    end.receive_reports(
        b=_limited_report(FAST // 8, sender_limited=True),
        c=_limited_report(FAST // 8, sender_limited=True),
    )
    assert end.verdicts() == {B: FlowBottleneck.SENDER, C: FlowBottleneck.SENDER}
    assert end.down.codes == _codes(FAST)


def test_single_flow_is_attributed_to_the_end_without_another_neighbor() -> None:
    hub = FlowEndpoint()
    hub.observe(b=(0, FAST // 8, False), c=(0, FAST // 3, False))
    hub.receive_reports(b=_limited_report(FAST // 8, single_neighbor=True))
    assert hub.verdicts() == {B: FlowBottleneck.SENDER}
    leaf = FlowEndpoint()
    leaf.observe(b=(0, FAST // 8, False))
    leaf.receive_reports(b=_limited_report(FAST // 8))
    assert leaf.verdicts() == {B: FlowBottleneck.RECEIVER}
    assert leaf.down.codes == _codes(FAST // 8)
    assert hub.down.codes == _codes(FAST)


def test_single_flow_between_two_hubs_or_two_leaves_is_attributed_to_the_pair() -> None:
    for hub in (True, False):
        end = FlowEndpoint()
        if hub:
            end.observe(b=(0, FAST // 8, False), c=(0, FAST // 3, False))
        else:
            end.observe(b=(0, FAST // 8, False))
        end.receive_reports(b=_limited_report(FAST // 8, single_neighbor=not hub))
        assert end.verdicts() == {B: FlowBottleneck.PAIR}
        assert end.pairs_limited == [B]
        assert end.down.codes == _codes(FAST)


def test_two_flows_limited_at_different_times_do_not_lower_the_receiver() -> None:
    end = FlowEndpoint()
    windows = [
        Window(WINDOW_US, (FlowWindow(A, 0, *rates), FlowWindow(B, 0, *others)))
        for rates, others in [((FAST // 8, 0), (0, 0)), ((0, 0), (FAST // 8, 0))] * 4
    ]
    end.attributor.observe(summarize_windows(windows), _pair, 0)
    end.receive_reports(a=_limited_report(FAST // 8), b=_limited_report(FAST // 8))
    assert end.verdicts() == {A: FlowBottleneck.PAIR, B: FlowBottleneck.PAIR}
    assert end.down.codes == _codes(FAST)


def test_receiver_without_its_own_measurements_never_answers() -> None:
    end = FlowEndpoint()
    end.receive_reports(b=_limited_report(FAST // 8))
    assert end.verdicts(REPORT_WAIT_US) == {}
    assert end.verdicts(STALE_US) == {}
    end.observe(STALE_US, b=(0, FAST // 8, False))
    assert end.verdicts(STALE_US + REPORT_WAIT_US) == {}
