from greedw_p2p.cluster.node.stats.ages import MeasurementAges
from greedw_p2p.ids import Incarnation, NodeId
from greedw_p2p.links.cell import LinkCell

A, B = (NodeId(letter * 32) for letter in "ab")


def cell(version: int, incarnation: int = 1) -> LinkCell:
    return LinkCell(A, B, Incarnation(incarnation), version, 3, 40)


def test_measurement_age_counts_from_first_receipt_of_newest_version() -> None:
    ages = MeasurementAges()
    assert ages.age_us(cell(1), 100) is None
    ages.record_received([cell(1)], 100)
    ages.record_received([cell(1)], 250)
    assert ages.age_us(cell(1), 300) == 200
    ages.record_received([cell(2)], 400)
    assert ages.age_us(cell(2), 450) == 50
    ages.record_received([cell(1)], 500)
    assert ages.age_us(cell(2), 550) == 150
    ages.record_received([cell(0, incarnation=2)], 600)
    assert ages.age_us(cell(0, incarnation=2), 650) == 50


def test_age_of_own_measurement_counts_from_last_sample() -> None:
    ages = MeasurementAges()
    ages.record_received([cell(1)], 100)
    ages.record_sample(A, B, 900)
    assert ages.age_us(cell(1), 1000) == 100


def test_ages_of_departed_nodes_are_discarded() -> None:
    ages = MeasurementAges()
    ages.record_received([cell(1)], 100)
    ages.record_sample(A, B, 900)
    ages.discard([B])
    assert ages.age_us(cell(1), 1000) is None
    ages.record_received([cell(1)], 950)
    assert ages.age_us(cell(1), 1000) == 50
