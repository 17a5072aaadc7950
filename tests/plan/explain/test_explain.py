"""A node's explanation of the current plan, and its forecasts for hypothetical changes."""

import dataclasses
from collections.abc import Mapping

import msgspec
import pytest

from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import NodeId
from greedw_p2p.links.cell import Source
from greedw_p2p.links.table import LinkKey
from greedw_p2p.plan.explain.explanation import explain
from greedw_p2p.plan.explain.forecast import find_bottleneck, forecast
from greedw_p2p.plan.explain.link_load import BoundBy, NetworkPart
from greedw_p2p.plan.explain.snapshot import ClusterSnapshot
from greedw_p2p.plan.stripe_selection import IDLE_BYTES
from greedw_p2p.plan.view import ActiveMembers, Speed, View, Workload
from greedw_p2p.testing.cluster import SimCluster
from tests.support.routers import view_behind_routers
from tests.support.views import NBYTES, node_cell, node_id, view_of

SECOND_US = 1_000_000
ONE_SLOW = [(200.0, 200.0)] * 5 + [(20.0, 40.0)]


def names_of(view: View) -> dict[NodeId, str]:
    return {node: f"lab-{int(node, 16)}" for node in view.members}


def snapshot_of(view: View, ages_us: Mapping[LinkKey, int | None] | None = None) -> ClusterSnapshot:
    return ClusterSnapshot(view, view.root, names_of(view), ages_us or {})


# -- explain --------------------------------------------------------------------------------------


def test_explanation_names_the_bottleneck_with_its_bandwidth_and_time() -> None:
    answer = explain(snapshot_of(view_of(ONE_SLOW)), None)
    limit = answer.plan.limit
    assert limit is not None
    assert (limit.part, limit.nodes, limit.both_ways, limit.alike) == (
        NetworkPart.UPLINK,
        ("lab-5",),
        False,
        0,
    )
    assert limit.mbit == pytest.approx(20, rel=0.02)
    assert limit.busy_ms == pytest.approx(NBYTES * 8 / 20e3, rel=0.02)
    assert not limit.is_deep
    assert answer.plan.bound_by is BoundBy.NODE
    assert answer.plan.bound_ms <= answer.plan.predicted_ms


def test_explanation_counts_equally_loaded_nodes() -> None:
    limit = explain(snapshot_of(view_of([(200.0, 200.0)] * 2)), None).plan.limit
    assert limit is not None
    assert (limit.both_ways, limit.alike) == (True, 1)


def test_every_hop_of_the_plan_is_listed_and_loads_add_up() -> None:
    view = view_of(ONE_SLOW)
    answer = explain(snapshot_of(view), None)
    listed = {(hop.sender, hop.receiver) for hop in answer.hops}
    for stripe in answer.plan.stripes:
        assert {(node, parent) for node, parent in stripe.up.items()} <= listed
        assert {(parent, node) for node, parent in stripe.down.items()} <= listed
    assert len(answer.loads) == 6
    for load in answer.loads:
        sent = sum(hop.carries for hop in answer.hops if hop.sender == load.node)
        received = sum(hop.carries for hop in answer.hops if hop.receiver == load.node)
        assert (load.sends, load.receives) == pytest.approx((sent, received))
    assert max(max(load.up_percent, load.down_percent) for load in answer.loads) == 100
    assert {load.node: load.place for load in answer.loads}["lab-5"] == 1


def test_standby_member_is_not_in_the_explained_plan() -> None:
    smaller = view_of(ONE_SLOW[:5])
    active_set = ActiveMembers(smaller.members, smaller.stripes)
    snapshot = snapshot_of(msgspec.structs.replace(view_of(ONE_SLOW), active_set=active_set))
    answer = explain(snapshot, None)
    assert answer.members == 5
    assert answer.plan == explain(snapshot_of(smaller), None).plan == forecast(snapshot, ()).before
    with pytest.raises(DaemonError, match="lab-5 is on standby"):
        explain(snapshot, "lab-5")


def test_explanation_of_one_node_covers_only_that_node() -> None:
    snapshot = snapshot_of(view_of(ONE_SLOW))
    answer = explain(snapshot, "lab-5")
    assert answer.node == "lab-5"
    assert all("lab-5" in (hop.sender, hop.receiver) for hop in answer.hops)
    assert [load.node for load in answer.loads] == ["lab-5"]
    assert answer.places
    assert all("lab-" in place.plan for place in answer.places)
    assert explain(snapshot, node_id(5)).node == "lab-5"
    with pytest.raises(DaemonError, match="no member is named 'pi'") as caught:
        explain(snapshot, "pi")
    assert caught.value.exit_code == 2
    assert "lab-0, lab-1, " in caught.value.hint


def test_alternatives_are_sorted_and_include_the_current_plan() -> None:
    answer = explain(snapshot_of(view_of(ONE_SLOW)), None)
    times = [other.predicted_ms for other in answer.alternatives]
    assert times == sorted(times)
    [current] = [other for other in answer.alternatives if other.is_in_force]
    assert current.predicted_ms == answer.plan.predicted_ms
    assert any("ring" in other.plan for other in answer.alternatives)


def test_bandwidths_have_a_source_and_an_age() -> None:
    view = view_of(ONE_SLOW)
    a, b = view.members[:2]
    ages = {(a, b): 2 * SECOND_US, (b, b): 5 * SECOND_US}
    answer = explain(snapshot_of(view, ages), None)
    load = next(load for load in answer.loads if load.node == "lab-1")
    assert (load.up.source, load.up.age_ms) == ("traffic", 5000)
    assert load.up.mbit == pytest.approx(200, rel=0.02)
    hops = {(hop.sender, hop.receiver): hop for hop in answer.hops}
    if ("lab-1", "lab-0") in hops:
        assert hops["lab-1", "lab-0"].rate.source == "probe"
        assert hops["lab-1", "lab-0"].rate.age_ms == 2000
    assert {hop.rate.source for hop in answer.hops} == {"probe"}


def test_node_without_its_own_measurement_gets_the_bandwidth_of_its_best_pair() -> None:
    answer = explain(snapshot_of(view_of(ONE_SLOW, with_node_cells=False)), None)
    assert {load.up.source for load in answer.loads} == {"best pair"}
    nothing = msgspec.structs.replace(view_of(ONE_SLOW), links=(), link_updated_at=())
    answer = explain(snapshot_of(nothing), None)
    assert {load.up.source for load in answer.loads} <= {"assumed", "processor"}
    assert {hop.rate.source for hop in answer.hops} == {"assumed"}
    assert {hop.latency_ms for hop in answer.hops} == {None}


def test_lower_bounds_and_bandwidths_shared_across_a_cut_are_labeled() -> None:
    slow = {(a, b): 40.0 for a in range(4) for b in range(4) if (a < 2) != (b < 2)}
    view = view_of([(200.0, 200.0)] * 4, pairs=slow)
    lower_bound = node_cell(1, 250, 200, Source.AT_LEAST)
    links = tuple(
        lower_bound if cell.writer == cell.peer == node_id(1) else cell for cell in view.links
    )
    # Only one of the pairs that cross the cut has been measured.
    known = [
        (cell, entry)
        for cell, entry in zip(links, view.link_updated_at, strict=True)
        if (cell.writer, cell.peer) not in _CROSSING
    ]
    view = msgspec.structs.replace(
        view,
        links=tuple(cell for cell, _ in known),
        link_updated_at=tuple(entry for _, entry in known),
    )
    answer = explain(snapshot_of(view, {(node_id(3), node_id(1)): SECOND_US}), None)
    assert next(load for load in answer.loads if load.node == "lab-1").up.source == "at least"
    crossing = [
        hop
        for hop in answer.hops
        if (hop.sender < "lab-2") != (hop.receiver < "lab-2") and hop.sender < "lab-2"
    ]
    assert crossing
    for hop in crossing:
        is_measured = (hop.sender, hop.receiver) == ("lab-1", "lab-3")
        assert hop.rate.source == ("probe" if is_measured else "shared")
        assert hop.rate.mbit == pytest.approx(40, rel=0.02)
        assert hop.rate.age_ms == 1000


_CROSSING = [(node_id(a), node_id(b)) for a in (2, 3) for b in (0, 1) if (a, b) != (3, 1)]


def test_single_node_is_explained_too() -> None:
    answer = explain(snapshot_of(view_of([(200.0, 200.0)])), "lab-0")
    assert answer.plan.limit is None
    assert (answer.plan.predicted_ms, answer.hops, answer.places) == (0, (), ())


# -- forecast -------------------------------------------------------------------------------------


def test_dropping_the_slow_node_is_faster_and_does_not_modify_the_view() -> None:
    view = view_of(ONE_SLOW)
    digest = view.digest()
    answer = forecast(snapshot_of(view), ["drop=lab-5"])
    assert view.digest() == digest
    assert answer.kept_ms is None
    assert not answer.is_kept
    assert answer.after.predicted_ms < answer.before.predicted_ms / 3
    assert answer.after.bound_ms < answer.before.bound_ms / 3
    assert all("lab-5" not in pair for pair in answer.added)
    assert any("lab-5" in pair for pair in answer.removed)


def test_bandwidth_change_affects_both_the_current_and_the_new_plan() -> None:
    view = view_of([(200.0, 200.0)] * 6)
    hub = names_of(view)[view.root]
    answer = forecast(snapshot_of(view), [f"rate={hub}:5"])
    assert answer.kept_ms is not None
    assert answer.kept_ms >= answer.after.predicted_ms > answer.before.predicted_ms
    assert answer.after.limit is not None
    assert answer.after.limit.nodes == (hub,)
    assert answer.after.limit.mbit == pytest.approx(5, rel=0.02)


def test_changes_can_be_combined() -> None:
    answer = forecast(
        snapshot_of(view_of(ONE_SLOW)), ["drop=lab-5", "rate=lab-0:10", "rate=lab-1:9.5"]
    )
    names = {*answer.after.stripes[0].up, answer.after.stripes[0].root}
    assert names == {f"lab-{number}" for number in range(5)}
    assert answer.after.limit is not None
    assert answer.after.limit.nodes[0] in {"lab-0", "lab-1"}


def test_plan_is_kept_if_the_change_makes_no_other_plan_better() -> None:
    answer = forecast(snapshot_of(view_of(ONE_SLOW)), ["rate=lab-5:25"])
    assert (answer.is_kept, answer.added, answer.removed) == (True, (), ())
    assert answer.kept_ms == answer.after.predicted_ms


def test_forecast_without_changes_returns_the_current_plan() -> None:
    snapshot = snapshot_of(view_of(ONE_SLOW))
    answer = forecast(snapshot, [])
    assert answer.before == answer.after == explain(snapshot, None).plan
    assert (answer.is_kept, answer.added, answer.removed) == (True, (), ())


def test_default_payload_is_used_without_a_job() -> None:
    snapshot = snapshot_of(view_of(ONE_SLOW, traffic=Workload()))
    for answer in (explain(snapshot, None), forecast(snapshot, ["drop=lab-1"])):
        assert (answer.is_idle, answer.nbytes) == (True, IDLE_BYTES)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (["drop=pi"], "no member is named 'pi'"),
        (["rate=pi:5"], "no member is named 'pi'"),
        (["rate=lab-1:fast"], "'fast' in --rate lab-1:fast is not a bandwidth"),
        (["rate=lab-1:0"], "is not a bandwidth from 0.001 to 1,000,000 Mbit/s"),
        (["rate=lab-1:-5"], "is not a bandwidth"),
        (["rate=lab-1:nan"], "is not a bandwidth"),
        (["rate=lab-1:inf"], "is not a bandwidth"),
        (["rate=lab-1:"], "is not a bandwidth"),
        (["rate=lab-1"], "must have the form NODE:MBIT"),
        (["slow=lab-1"], "'slow=lab-1' is not a change that can be simulated"),
        (["add=fast:100"], "'fast' in --add fast:100 is not a speed"),
        (["add=0:100"], "is not a speed from 0.001 to 1,000"),
        (["add=1"], "'' in --add 1 is not a bandwidth"),
        (["add=1:5"] * 17, "at most 16 machines"),
        (["drop"], "no member is named ''"),
        (["drop=lab-1", "drop=lab-1"], "given twice"),
        (["rate=lab-1:5", "rate=lab-1:6"], "--rate is given twice for lab-1"),
        (["drop=lab-1", "rate=lab-1:6"], "lab-1 cannot be given to both --without and --rate"),
        ([f"drop=lab-{number}" for number in range(6)], "must leave at least one member"),
    ],
)
def test_invalid_change_is_rejected_with_a_hint(changes: list[str], message: str) -> None:
    with pytest.raises(DaemonError, match=message) as caught:
        forecast(snapshot_of(view_of(ONE_SLOW)), changes)
    assert caught.value.exit_code == 2
    assert caught.value.hint
    assert "drop=" not in f"{caught.value} {caught.value.hint}"  # internal syntax, not CLI


# -- round time forecasts --------------------------------------------------------------------------


def training_on(view: View, *unit_us: int) -> ClusterSnapshot:
    """Return a snapshot of a running job with the given time per sample for each member."""
    speeds = tuple(
        Speed(node, 1_000 * us, 0, 0, 0) for node, us in zip(view.members, unit_us, strict=True)
    )
    view = msgspec.structs.replace(view, speeds=speeds, share_speeds=speeds)
    return dataclasses.replace(snapshot_of(view), units=240)


def test_added_machines_take_a_share_of_the_compute() -> None:
    snapshot = training_on(view_of([(200.0, 200.0)] * 3), 1_000, 1_000, 1_000)
    answer = forecast(snapshot, ["add=1:200", "add=2:200"])
    assert answer.before.compute_ms == 80
    assert answer.after.compute_ms == 40
    assert {"new-1", "new-2"} <= {*answer.after.stripes[0].up, answer.after.stripes[0].root}
    assert snapshot.view.members == tuple(sorted(snapshot.names))


def test_member_with_a_slow_link_and_little_compute_is_reported_with_the_gain() -> None:
    snapshot = training_on(view_of(ONE_SLOW), 100, 100, 100, 100, 100, 400)
    bottleneck = find_bottleneck(snapshot)
    assert bottleneck is not None
    assert bottleneck.node == "lab-5"
    without = forecast(snapshot, ["drop=lab-5"])
    assert (bottleneck.round_ms, bottleneck.without_ms) == (
        without.before.round_ms,
        without.after.round_ms,
    )


def test_member_is_not_a_bottleneck_if_its_compute_outweighs_its_link_cost() -> None:
    assert find_bottleneck(training_on(view_of(ONE_SLOW), *[200_000] * 6)) is None
    assert find_bottleneck(training_on(view_of([(200.0, 200.0)] * 3), 100, 100, 200)) is None
    assert find_bottleneck(snapshot_of(view_of(ONE_SLOW))) is None


# -- outbound-only machines ------------------------------------------------------------------------


def behind_a_router(hosts: int, open_hosts: int = 1) -> ClusterSnapshot:
    view = view_of([(200.0, 200.0)] * hosts)
    return snapshot_of(view_behind_routers(view, range(open_hosts, hosts)))


def test_explanation_offers_no_plan_or_position_that_uses_an_unreachable_pair() -> None:
    answer = explain(behind_a_router(6), "lab-5")
    assert answer.plan.bound_by is BoundBy.FORWARDING
    assert answer.plan.predicted_ms >= answer.plan.bound_ms
    assert {hop.sender for hop in answer.hops} | {h.receiver for h in answer.hops} == {
        "lab-0",
        "lab-5",
    }
    assert answer.places == ()
    assert [other.is_in_force for other in answer.alternatives] == [True]


def test_forecast_without_the_only_reachable_machine_reports_a_partition() -> None:
    with pytest.raises(
        DaemonError, match="no tree connects lab-1, lab-2, lab-3: these groups"
    ) as caught:
        forecast(behind_a_router(4), ["drop=lab-0"])
    assert "greedw doctor" in caught.value.hint


def test_added_machine_links_only_to_machines_that_accept_connections() -> None:
    answer = forecast(behind_a_router(4), ["add=1:200", "add=1:200"])
    (stripe,) = answer.after.stripes
    assert stripe.up == dict.fromkeys(("lab-1", "lab-2", "lab-3", "new-1", "new-2"), "lab-0")
    assert answer.dialling_only == ("lab-1", "lab-2", "lab-3")
    open_to_all = forecast(snapshot_of(view_of([(200.0, 200.0)] * 4)), ["add=1:200"])
    assert open_to_all.dialling_only == ()


def test_only_relay_is_never_reported_as_the_bottleneck() -> None:
    view = view_of([(20.0, 20.0), *[(200.0, 200.0)] * 5])
    speeds = 400, 100, 100, 100, 100, 100
    bottleneck = find_bottleneck(training_on(view, *speeds))
    assert bottleneck is not None
    assert bottleneck.node == "lab-0"
    bottleneck = find_bottleneck(training_on(view_behind_routers(view, range(1, 6)), *speeds))
    assert bottleneck is None or bottleneck.node != "lab-0"


# -- a node's own view ---------------------------------------------------------------------------


def test_snapshot_of_a_simulated_node_has_measured_and_received_bandwidths() -> None:
    cluster = SimCluster.formed(3, seed=41)
    cluster.run_until(
        lambda: (t := cluster.status(0).topology).links_known == t.links_wanted,
        within_us=60 * SECOND_US,
    )
    node = cluster.hosts[0].node
    assert node is not None
    answer = explain(node.survey(cluster.agenda.now_us), None)
    status = cluster.status(0).topology
    assert answer.plan.predicted_ms == pytest.approx(status.predicted_ms)
    assert answer.plan.bound_ms == pytest.approx(status.bound_ms)
    assert answer.plan.stripes[0].root == status.root
    assert {hop.rate.source for hop in answer.hops} <= {"probe", "at least", "traffic"}
    ages = [hop.rate.age_ms for hop in answer.hops]
    assert all(age is not None and 0 <= age < 60_000 for age in ages)


def test_non_member_has_no_plan_to_explain() -> None:
    cluster = SimCluster.formed(2, seed=42)
    cluster.crash(0)
    cluster.crash(1)
    cluster.restart(1)
    cluster.run_for(SECOND_US)
    node = cluster.hosts[1].node
    assert node is not None
    with pytest.raises(DaemonError, match="there is no plan yet"):
        node.survey(cluster.agenda.now_us)
