"""The analysis of a script's start."""

from first_step import Start, load_stages


def test_loads_that_overlap_are_one_stage() -> None:
    assert load_stages([(0, 5), (6, 9), (7, 10)]) == 2
    assert load_stages([(0, 5), (6, 9), (9.5, 12)]) == 3
    assert load_stages([(0, 5), (1, 20), (6, 9), (10, 12)]) == 3


def test_phases_add_up_to_the_time_of_the_first_step() -> None:
    assert Start([(1, 5), (6, 9), (7, 10)], job_s=13, step_s=15).phases_s == [5, 5, 3, 2]
    assert Start([(0, 5)], step_s=6).phases_s == [5, 0, 0, 1]
