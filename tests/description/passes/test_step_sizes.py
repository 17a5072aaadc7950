"""Dealing a step's samples, and cutting a share into passes."""

from itertools import groupby, pairwise

from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.description.passes.costs import PassCosts, PlannedShare
from greedw_p2p.description.passes.regrouping import StepSizes

CPU, GPU = PassCosts(50, fixed=10), PassCosts(50, fixed=10, saturation=10_000)
SIZES = [100, 10, 12, 11, 9, 40, 10, 42]

costs = st.builds(PassCosts, st.integers(1, 200), st.integers(0, 300), st.integers(0, 1000))


@st.composite
def steps_and_shares(draw):
    sizes = draw(st.lists(st.integers(0, 300), min_size=1, max_size=20))
    step = StepSizes(sizes, draw(st.integers(1, 8)), mixes_batches=draw(st.booleans()))
    ends = sorted({0, len(sizes), *draw(st.lists(st.integers(0, len(sizes)), max_size=4))})
    times = st.integers(0, 10**10)
    return step, tuple(PlannedShare(a, b - a, draw(times), draw(costs)) for a, b in pairwise(ends))


def samples_of(places, share):
    return [at for at, place in enumerate(places) if 0 <= place - share.start < share.units]


def cost_of(step, passes, pass_costs):
    return sum(pass_costs.of_pass(step.size_of(one)) for one in passes)


def in_order(step, share):
    places = range(share.start, share.start + share.units)
    return [list(part) for _, part in groupby(places, lambda at: at // step.batch)]


@settings(max_examples=100)
@given(steps_and_shares())
def test_each_sample_is_in_one_pass_that_is_no_larger_than_a_batch(drawn):
    step, shares = drawn
    places = step.deal(shares)
    cuts = [step.cut(samples_of(places, share), share.costs, 5) for share in shares]
    passes = [one for cut in cuts for one in cut]

    assert all(cuts)
    assert sorted(sample for one in passes for sample in one) == list(range(len(step.sizes)))
    assert all(step.size_of(one) <= step.limit and len(one) <= 5 for one in passes)


@settings(max_examples=100)
@given(steps_and_shares())
def test_round_is_never_predicted_to_end_later_than_in_the_scripts_order(drawn):
    step, shares = drawn
    places = step.deal(shares)

    def time_ns(share, passes):
        planned = share.costs.of_typical(share.units, step.batch)
        return cost_of(step, passes, share.costs) * share.time_ns // planned

    dealt = (time_ns(one, step.cut(samples_of(places, one), one.costs, 99)) for one in shares)
    assert max(dealt) <= max(time_ns(one, in_order(step, one)) for one in shares)


def test_equal_machines_get_equal_work_and_not_equal_numbers():
    step = StepSizes([12, 30, 100, 11, 9, 10, 10, 12], 4, mixes_batches=True)
    places = step.deal((PlannedShare(0, 4, 10**9, CPU), PlannedShare(4, 4, 10**9, CPU)))

    assert [sample for sample, place in enumerate(places) if place < 4] == [2]


def test_faster_machine_gets_the_longest_text_wherever_its_positions_are():
    step = StepSizes(SIZES, 4, mixes_batches=True)
    places = step.deal((PlannedShare(0, 2, 10**9, CPU), PlannedShare(2, 6, 10**9, CPU)))

    assert places[0] >= 2


def test_similar_sizes_share_a_pass_and_the_largest_pass_is_last():
    cut = StepSizes(SIZES, 4, mixes_batches=True).cut(range(8), CPU, 8)

    assert [sorted(one) for one in cut] == [[1, 2, 3, 4, 6], [5, 7], [0]]


def test_pass_has_one_batch_if_batches_must_not_mix():
    cut = StepSizes(SIZES, 4, mixes_batches=False).cut(range(8), CPU, 8)

    assert sorted(map(sorted, cut)) == [[0], [1, 2, 3], [4, 6], [5, 7]]


def test_devices_that_no_batch_saturates_keep_whole_batches():
    step = StepSizes(SIZES, 4, mixes_batches=False)
    places = step.deal((PlannedShare(0, 4, 10**9, GPU), PlannedShare(4, 4, 10**9, GPU)))

    assert places == list(range(8))
    assert len(step.cut(range(8), GPU, 8)) == 2


def test_predicted_saving_depends_on_the_padding_and_the_device():
    step = StepSizes(SIZES, 4, mixes_batches=False)

    assert step.saved_percent(CPU) > 40
    assert step.saved_percent(GPU) == 0
    assert StepSizes([30] * 8, 4, mixes_batches=True).saved_percent(CPU) == 0
    assert StepSizes([30], 4, mixes_batches=True).saved_percent(CPU) == 0
