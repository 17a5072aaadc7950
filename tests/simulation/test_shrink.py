"""Shrinking a list of faults to a minimal set that reproduces a failure."""

from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.testing.campaign import shrink

numbers = st.integers(min_value=1, max_value=24).map(lambda count: tuple(range(count)))


@given(everything=numbers, data=st.data())
def test_shrinking_finds_exactly_the_faults_that_are_needed(
    everything: tuple[int, ...], data: st.DataObject
) -> None:
    needed = data.draw(st.sets(st.sampled_from(everything)))
    found = shrink(everything, lambda part: needed <= set(part), tries=10_000)
    assert set(found) == needed


@given(everything=numbers, data=st.data())
def test_shrunk_set_still_fails_and_is_minimal(
    everything: tuple[int, ...], data: st.DataObject
) -> None:
    causes = data.draw(st.lists(st.sets(st.sampled_from(everything), min_size=1), min_size=1))

    def fails(part: tuple[int, ...]) -> bool:
        return any(cause <= set(part) for cause in causes)

    found = shrink(everything, fails, tries=10_000)
    assert fails(found)
    assert not any(fails(tuple(n for n in found if n != out)) for out in found)


@given(everything=numbers, tries=st.integers(min_value=0, max_value=20))
def test_shrinking_respects_run_limit_and_result_still_fails(
    everything: tuple[int, ...], tries: int
) -> None:
    asked: list[tuple[int, ...]] = []
    needed = {everything[0], everything[-1]}

    def fails(part: tuple[int, ...]) -> bool:
        asked.append(part)
        return needed <= set(part)

    found = shrink(everything, fails, tries=tries)
    assert len(asked) <= tries
    assert needed <= set(found)
