"""What of a share is there, and what is missing for another attempt."""

from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.executor.requests import Computed
from greedw_p2p.executor.shares import Runs, Share, ShareMetrics, missing_runs
from greedw_p2p.ids import Ballot, EntryIndex, NodeId
from greedw_p2p.log.entry import EntryKind
from greedw_p2p.reduction.parts import Tally, UnitRun

samples = st.frozensets(st.integers(0, 30))


@st.composite
def cut(draw: st.DrawFn, chosen: frozenset[int]) -> Runs:
    """Runs of samples that hold exactly those chosen, cut at random."""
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
def test_missing_samples_are_those_of_the_larger_share_alone_however_it_is_cut(
    data: st.DataObject, held: frozenset[int], more: frozenset[int]
) -> None:
    found = missing_runs(data.draw(cut(held)), data.draw(cut(held | more)))
    if held:
        assert found is not None
        assert samples_of(found) == sorted(more - held)
        assert all(run.units > 0 for run in found)


@given(data=st.data(), held=samples, wanted=samples)
def test_a_share_without_all_the_samples_that_are_held_is_computed_anew(
    data: st.DataObject, held: frozenset[int], wanted: frozenset[int]
) -> None:
    found = missing_runs(data.draw(cut(held)), data.draw(cut(wanted)))
    assert (found is None) == (not held <= wanted or (not held and bool(wanted)))


def test_no_samples_extend_no_samples() -> None:
    assert missing_runs((), ()) == ()


def computed(*figures: float) -> Computed:
    samples_, loss_sum, correct, compute_us, apply_us = figures
    sizes = int(correct), int(compute_us), int(apply_us)
    where = EntryIndex(1), Ballot(0, NodeId("0" * 32))
    return Computed(*where, int(samples_), loss_sum, *sizes)


def test_an_extended_share_has_the_figures_of_all_its_parts_and_new_buckets() -> None:
    share = Share((0, EntryKind.ROUND, 0), (UnitRun(0, 4),))
    assert share.is_final
    share.buckets.append(0)
    share.extend((UnitRun(0, 4), UnitRun(6, 1)))
    assert not share.is_final, "the first part's buckets are added to"
    assert not share.buckets
    share.replies.append(computed(4, 0.5, 2, 100, 20))
    assert share.is_final
    assert not share.is_complete
    share.replies.append(computed(1, 0.25, 1, 30, 0))
    assert share.is_complete
    tally = Tally(5, 0.75, 3)
    assert share.metrics == ShareMetrics(tally, 130, 20, 0, computations=2, is_representative=False)
