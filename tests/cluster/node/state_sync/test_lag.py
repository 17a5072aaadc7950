"""A lagging member requests a hold only if catching up beside the rounds costs more."""

import pytest

from greedw_p2p.cluster.node.state_sync.lag import Lag


@pytest.mark.parametrize(("per_entry", "needs_hold"), [(2.0, False), (1.25, True), (0.5, True)])
def test_member_needs_a_hold_if_it_gains_too_slowly(per_entry, needs_hold):
    lag = Lag()
    for entries in range(12):
        lag.update(int(per_entry * entries), 30 + entries, retained=100, members=4)
    assert lag.needs_hold == needs_hold


def test_hold_for_expiring_results_lasts_until_the_member_has_the_newest_entry():
    lag, needed = Lag(), []
    for own in (10, 60, 99, 100):
        lag.update(own, 100, retained=100, members=4)
        needed.append(lag.needs_hold)
    assert needed == [True, True, True, False]
