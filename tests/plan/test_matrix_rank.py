"""The choice of the rank of gradient compression."""

from msgspec.structs import replace

from greedw_p2p.limits import MATRIX_RANKS, TIMED_MATRIX_RANK
from greedw_p2p.plan.matrix_rank import at_timed_rank, with_compression
from greedw_p2p.plan.mode_choice import choose_mode, first_reports
from greedw_p2p.plan.mode_records import StepTime
from tests.support.plan.mode_choice import EXACT, HOME, SOLO, WORKLOAD, cluster_of, times_of

OPTIONS = replace(
    EXACT,
    int8_bytes=500_000,
    dense_bytes=2_000_000,
    compressed_bytes=tuple(8_000 * rank for rank in MATRIX_RANKS),
)


def mode_of(mbit, compression_us=10_000, **changes):
    times = {n: replace(one, compression_us=compression_us) for n, one in times_of(HOME).items()}
    return choose_mode(*cluster_of([mbit] * 4), WORKLOAD, replace(OPTIONS, **changes), times).mode


def test_rank_falls_with_the_bandwidth_until_one_machine_is_faster():
    assert mode_of(5_000).rank == 0
    assert mode_of(30).rank > mode_of(3).rank == 8  # 31 times fewer values
    assert mode_of(1).name is SOLO


def test_shorter_jobs_are_compressed_less():
    assert 0 < mode_of(12, steps=800).rank < 32 <= mode_of(12, steps=200).rank
    assert mode_of(12, steps=40).rank == 0


def test_slow_compression_is_not_chosen():
    assert mode_of(30, compression_us=500_000).rank == 0


def test_compression_is_chosen_if_copies_of_whole_gradients_make_rounds_slow():
    timing = StepTime(1_900_000, 950_000, solo_us=1_000_000, compression_us=40_000)

    def mode_with(copy_us):
        times = dict.fromkeys(times_of(HOME), replace(timing, copy_us=copy_us))
        return choose_mode(*cluster_of([30] * 4), WORKLOAD, OPTIONS, times).mode

    assert mode_with(0).name is SOLO
    assert mode_with(900_000).rank > 0


def test_job_that_takes_over_with_compression_starts_with_the_times_of_that_mode():
    early, late = StepTime(1_400, 450, compression_us=40, copy_us=350), StepTime(1_090, 140)
    reports = first_reports({"a": early, "b": late}, 32, "a", rank=TIMED_MATRIX_RANK)
    assert [(one.compute_us, one.fixed_us) for one in reports] == [(1_090, 140)] * 2


def test_small_gradient_on_a_fast_link_is_not_compressed_for_its_timed_copies():
    timing = StepTime(300_000, 160_000, solo_us=270_000, compression_us=100, copy_us=70_000)
    options = replace(OPTIONS, int8_bytes=45_000, dense_bytes=180_000, compressed_bytes=(80_000,))
    workload, times = replace(WORKLOAD, nbytes=180_000), dict.fromkeys(times_of(HOME), timing)
    assert choose_mode(*cluster_of([1_000] * 4), workload, options, times).mode.rank == 0


def test_compression_timed_at_a_lower_rank_is_predicted_to_take_that_time():
    timing = StepTime(10_000, compression_us=at_timed_rank(2_200, 6))
    assert with_compression(timing, 6).step_us == 12_200
