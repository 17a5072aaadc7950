"""Reuse of a computed share in a later attempt."""

from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.cluster.executor.reports import Computed
from greedw_p2p.cluster.executor.shares import Runs, Share, ShareMetrics, missing_runs
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.ids import Ballot, EntryIndex, NodeId
from greedw_p2p.reduction.parts import MetricSums, UnitRun

samples = st.frozensets(st.integers(0, 30))


@st.composite
def cut(draw: st.DrawFn, chosen: frozenset[int]) -> Runs:
    """Draw a random split of the chosen samples into runs."""
    runs: list[UnitRun] = []
    for sample in sorted(chosen):
        if runs and runs[-1].start + runs[-1].units == sample and draw(st.booleans()):
            runs[-1] = UnitRun(runs[-1].start, runs[-1].units + 1)
        else:
            runs.append(UnitRun(sample, 1))
    return tuple(runs)


def samples_of(runs: Runs) -> list[int]:
    return [sample for run in runs for sample in range(run.start, run.start + run.units)]


@given(data=st.data(), held=samples, more=samples)
def test_missing_runs_are_the_set_difference_for_any_split(
    data: st.DataObject, held: frozenset[int], more: frozenset[int]
) -> None:
    found = missing_runs(data.draw(cut(held)), data.draw(cut(held | more)))
    if held:
        assert found is not None
        assert samples_of(found) == sorted(more - held)
        assert all(run.units > 0 for run in found)


@given(data=st.data(), held=samples, requested=samples)
def test_share_is_recomputed_unless_it_contains_all_held_samples(
    data: st.DataObject, held: frozenset[int], requested: frozenset[int]
) -> None:
    found = missing_runs(data.draw(cut(held)), data.draw(cut(requested)))
    assert (found is None) == (not held <= requested or (not held and bool(requested)))


def test_empty_share_extends_an_empty_share() -> None:
    assert missing_runs((), ()) == ()


def computed(*values: float) -> Computed:
    samples_, loss_sum, correct, compute_us, apply_us = values
    sizes = int(correct), int(compute_us), int(apply_us)
    where = EntryIndex(1), Ballot(0, NodeId("0" * 32))
    return Computed(*where, MetricSums(int(samples_), loss_sum, sizes[0]), *sizes[1:])


def test_extended_share_sums_the_metrics_of_its_parts_and_resets_its_buckets() -> None:
    share = Share((0, EntryKind.ROUND, 0), (UnitRun(0, 4),))
    assert share.is_final
    share.buckets.append(0)
    share.extend((UnitRun(0, 4), UnitRun(6, 1)))
    assert not share.is_final, "the first part's buckets will still be added to"
    assert not share.buckets
    share.replies.append(computed(4, 0.5, 2, 100, 20))
    assert share.is_final
    assert not share.is_complete
    share.replies.append(computed(1, 0.25, 1, 30, 0))
    assert share.is_complete
    metric_sums = MetricSums(5, 0.75, 3)
    assert share.metrics == ShareMetrics(
        metric_sums, 130, 20, 0, computations=2, is_representative=False
    )
