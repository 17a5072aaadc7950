"""Detection of sites and the cuts between them from pairwise measurements."""

from collections.abc import Iterable

import msgspec
import pytest

from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell, Source
from greedw_p2p.links.scale import cost_ns_per_mib
from greedw_p2p.plan.costs.bounds import bound_ns_per_mib, crossing_ns_per_mib
from greedw_p2p.plan.costs.cuts import Cuts
from greedw_p2p.plan.costs.network import Network
from tests.plan.testbeds import CUT_MBIT, bed, bed_cells, cells_of, code_of, ids

NODES = ids(8)
CUT_NS = cost_ns_per_mib(code_of(CUT_MBIT))


def _changed(
    cells: Iterable[LinkCell],
    source: int,
    target: int,
    code: int,
    measured_by: Source = Source.PROBE,
) -> list[LinkCell]:
    """Return the cells with the cost from ``source`` to ``target`` replaced."""
    return [
        msgspec.structs.replace(cell, cost=code, source=measured_by)
        if (cell.peer, cell.writer) == (NODES[source], NODES[target])
        else cell
        for cell in cells
    ]


def _since(cells: Iterable[LinkCell], source: int, target: int, entry: int) -> list[int]:
    pair = NODES[source], NODES[target]
    return [entry if (cell.peer, cell.writer) == pair else 1 for cell in cells]


def test_two_sites_are_detected_and_their_cut_sets_the_bound() -> None:
    network = bed("two_sites8")
    assert network.cuts.site_of == (0, 0, 0, 0, 1, 1, 1, 1)
    assert network.cuts.costs == ((0, CUT_NS), (CUT_NS, 0))
    assert bound_ns_per_mib(network) == CUT_NS


@pytest.mark.parametrize("name", ["homogeneous8", "one_slow8", "hetero8", "spread16"])
def test_unequal_nodes_are_one_site(name: str) -> None:
    network = bed(name)
    assert network.cuts.count == 1
    assert not network.has_slow_pairs


def test_traffic_measurement_of_one_pair_applies_to_the_whole_cut_in_that_direction() -> None:
    halved = code_of(CUT_MBIT // 2)
    cells = _changed(bed_cells("two_sites8"), 1, 6, halved, Source.TRAFFIC)
    network = Network.of(NODES, cells, _since(cells, 1, 6, 9))
    assert network.cuts.costs == ((0, cost_ns_per_mib(halved)), (CUT_NS, 0))
    assert {int(ns) for ns in network.slow_pair[:4, 4:].flat} == {cost_ns_per_mib(halved)}


def test_probe_across_a_cut_can_raise_its_bandwidth_but_never_lower_it() -> None:
    known = _changed(bed_cells("two_sites8"), 1, 6, code_of(CUT_MBIT), Source.TRAFFIC)
    for mbit, expected in ((CUT_MBIT // 3, CUT_MBIT), (2 * CUT_MBIT, 2 * CUT_MBIT)):
        cells = _changed(known, 2, 5, code_of(mbit))
        network = Network.of(NODES, cells, _since(cells, 2, 5, 9))
        assert network.cuts.costs == ((0, cost_ns_per_mib(code_of(expected))), (CUT_NS, 0))


def test_unmeasured_pairs_between_sites_get_the_cost_of_the_cut() -> None:
    cells = bed_cells("two_sites8")
    for source in range(4):
        for target in range(4, 8):
            if (source, target) != (3, 4):
                cells = tuple(_changed(cells, source, target, CODE_UNKNOWN))
                cells = tuple(_changed(cells, target, source, CODE_UNKNOWN))
    network = Network.of(NODES, cells)
    assert network.cuts.costs == ((0, CUT_NS), (CUT_NS, 0))
    assert bool((network.slow_pair[:4, 4:] == CUT_NS).all())


def test_one_slow_pair_does_not_create_sites() -> None:
    cells = _changed(bed_cells("homogeneous8"), 2, 5, code_of(20))
    network = Network.of(NODES, cells)
    assert network.cuts.count == 1
    assert [(int(a), int(b)) for a, b in zip(*network.slow_pair.nonzero(), strict=True)] == [
        (2, 5),
        (5, 2),
    ]
    assert bound_ns_per_mib(network) == bound_ns_per_mib(bed("homogeneous8"))


def test_cuts_of_a_site_add_up_in_the_bound() -> None:
    network = Network.of(ids(9), cells_of([800] * 9, sites=[0, 0, 0, 1, 1, 1, 2, 2, 2]))
    assert network.cuts.count == 3
    assert crossing_ns_per_mib(network.cuts) == pytest.approx(CUT_NS // 2, rel=1e-6)
    # No cut is known between the first site and the last.
    chain = Cuts((0, 1, 2), ((0, 90, 0), (90, 0, 30), (0, 30, 0)))
    assert crossing_ns_per_mib(chain) == 90 * 30 // (90 + 30)


def test_node_capacity_comes_from_its_node_cell_or_else_its_best_pair() -> None:
    reported = Network.of(NODES, cells_of([200] * 7 + [50], [200] * 8))
    assert reported.upload[7] == cost_ns_per_mib(code_of(50))
    assert reported.download[7] == cost_ns_per_mib(code_of(200))
    pair_cells = [cell for cell in cells_of([200] * 7 + [50], [200] * 8) if not cell.is_node_cell]
    assert Network.of(NODES, pair_cells).upload == reported.upload
    assert Network.of(NODES, pair_cells).download == reported.download


def test_cpu_bound_nodes_all_have_the_same_cost() -> None:
    network = Network.of(NODES, cells_of([3_000, 9_000, 4_000, 3_500, 5_000, 9_000, 8_000, 7_000]))
    assert network.is_cpu_bound
    assert len({*network.upload, *network.download}) == 1
    assert not Network.of(NODES, cells_of([2_000, *[9_000] * 7])).is_cpu_bound
