"""The choice of the rank of gradient compression."""

from msgspec.structs import replace

from greedw_p2p.limits import MATRIX_RANKS
from greedw_p2p.plan.mode_choice import choose_mode
from tests.plan.test_mode_choice import EXACT, HOME, SOLO, WORKLOAD, cluster_of, times_of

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
