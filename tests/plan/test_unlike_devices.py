"""The parameter broadcast between unlike devices counts toward the round time."""

import msgspec
import pytest

from greedw_p2p.plan.costs.broadcast import broadcast_ns
from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.explain.snapshot import ClusterSnapshot, plan_status
from greedw_p2p.plan.fold import next_view, preferred_root
from greedw_p2p.plan.view import RoundingSignatures, Signature, View, ViewDelta, Workload
from tests.support.plan.mode_views import (
    NODES,
    STANDBY_TRAFFIC,
    config_of,
    estimates_of,
    reports_of,
    view_on,
)

MS = 1_000_000
PARAMETER_BYTES = 50_000_000
"""Parameters that take 400 ms at 1 Gbit/s, as long as a round on one node."""


def rounding_signatures(*values: int, nbytes: int = PARAMETER_BYTES) -> RoundingSignatures:
    return RoundingSignatures(nbytes, tuple(map(Signature, NODES, values)))


def after(view: View, published: RoundingSignatures | None, members: int = 0) -> View:
    """Return the view after a round that publishes these signatures."""
    config = config_of(members or len(view.members))
    delta = msgspec.structs.replace(reports_of(config.nodes), rounding_signatures=published)
    return next_view(view, config, delta, STANDBY_TRAFFIC)


@pytest.mark.parametrize(
    ("mbits", "values", "expected_ms"),
    [
        ([1000] * 3, (1, 1, 1), 0),
        ([1000] * 3, (1, 1, 2), 400),
        ([1000] * 3, (1, 2, 2), 800),
        ([1000] * 3, (1, 2), 400),
        ([1000, 1000, 100], (1, 1, 2), 4_000),
        ([1000, 1000, 100], (1, 2, 1), 400),
    ],
)
def test_each_member_with_another_signature_fetches_from_the_leader(
    mbits: list[int], values: tuple[int, ...], expected_ms: int
) -> None:
    predicted_ns = broadcast_ns(network_of(view_on(mbits)), NODES[0], rounding_signatures(*values))
    assert predicted_ns == pytest.approx(expected_ms * MS, rel=0.15)


def test_equal_signatures_leave_the_view_unchanged() -> None:
    view = view_on([1000] * 3)
    assert after(view, rounding_signatures(7, 7, 7)) == after(view, None)


def test_unlike_devices_make_single_node_mode_faster() -> None:
    view = view_on([1000] * 3)
    assert view.solo_trainer is None
    assert after(view, rounding_signatures(1, 2, 3)).solo_trainer is not None


def test_two_unlike_devices_use_single_node_mode_instead_of_an_active_set_of_one() -> None:
    view = after(view_on([1000] * 2), rounding_signatures(1, 2))
    assert view.solo_trainer is not None
    assert view.standby == ()


def test_cheap_broadcast_lengthens_rounds_but_keeps_the_mode() -> None:
    view = view_on([1000] * 3)
    alike, unlike = after(view, None), after(view, rounding_signatures(1, 2, 3, nbytes=1_000_000))
    assert (unlike.solo_trainer, unlike.standby, unlike.speeds) == (None, (), alike.speeds)
    added_ns = estimates_of(unlike).all_ns - estimates_of(alike).all_ns
    assert added_ns == pytest.approx(16 * MS, rel=0.15)


@pytest.mark.parametrize("odd", range(4))
def test_the_only_unlike_device_goes_on_standby(odd: int) -> None:
    view = after(
        view_on([1000] * 4), rounding_signatures(*(2 if n == odd else 1 for n in range(4)))
    )
    assert (view.solo_trainer, view.standby) == (None, (NODES[odd],))
    assert preferred_root(view) != NODES[odd]


def test_signatures_last_until_they_are_replaced_or_the_member_or_job_is_gone() -> None:
    view = after(view_on([1000] * 4), rounding_signatures(1, 1, 1, 2))
    assert after(view, None).workload.rounding_signatures == rounding_signatures(1, 1, 1, 2)
    assert after(view, None, members=3).workload.rounding_signatures is None
    assert next_view(view, config_of(4), ViewDelta(), Workload()).workload == Workload()
    alike = after(view, RoundingSignatures())
    assert (alike.workload.rounding_signatures, alike.standby) == (None, ())


def test_explained_round_time_includes_the_broadcast() -> None:
    view = after(view_on([1000] * 3), rounding_signatures(1, 2, 3))
    snapshot = ClusterSnapshot(view, view.root, {n: n[-1] for n in view.members}, {}, units=400)
    plan = plan_status(snapshot, view)
    assert plan.broadcast_ms == pytest.approx(800, rel=0.15)
    assert plan.round_ms == plan.compute_ms + plan.predicted_ms + plan.broadcast_ms
