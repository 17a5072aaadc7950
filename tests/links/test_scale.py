from fractions import Fraction

from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.links.cell import CODE_UNKNOWN, COST_CODE_MAX, LATENCY_CODE_MAX
from greedw_p2p.links.scale import (
    COST_CODE_DEFAULT,
    COST_CODES_PER_DOUBLING,
    COST_NS_PER_MIB_FASTEST,
    LATENCY_CODE_DEFAULT,
    LATENCY_CODES_PER_DOUBLING,
    LATENCY_US_SHORTEST,
    code_of_cost,
    code_of_latency,
    cost_ns_per_mib,
    latency_us,
)

COSTS = range(COST_CODE_MAX + 1)
LATENCIES = range(LATENCY_CODE_MAX + 1)


def test_every_code_round_trips_through_its_value() -> None:
    assert [code_of_cost(cost_ns_per_mib(code)) for code in COSTS] == list(COSTS)
    assert [code_of_latency(latency_us(code)) for code in LATENCIES] == list(LATENCIES)


def test_values_increase_with_codes_and_double_at_a_fixed_interval() -> None:
    for value, codes, step in (
        (cost_ns_per_mib, COSTS, COST_CODES_PER_DOUBLING),
        (latency_us, LATENCIES, LATENCY_CODES_PER_DOUBLING),
    ):
        values = [value(code) for code in codes]
        assert values == sorted(set(values))
        for code in range(0, len(codes) - step, step):
            assert values[code + step] == 2 * values[code]


def test_a_code_is_the_exact_root_of_two_rounded_once() -> None:
    # x is base x 2**(c/n) rounded if and only if (x - 1/2)**n <= base**n x 2**c <= (x + 1/2)**n.
    for base, value, n in (
        (COST_NS_PER_MIB_FASTEST, cost_ns_per_mib, COST_CODES_PER_DOUBLING),
        (LATENCY_US_SHORTEST, latency_us, LATENCY_CODES_PER_DOUBLING),
    ):
        for code in range(10 * n):
            power = base**n * 2**code
            below, above = Fraction(2 * value(code) - 1, 2), Fraction(2 * value(code) + 1, 2)
            assert below**n <= power <= above**n


@given(st.integers(0, 2**70))
def test_a_cost_gets_the_code_whose_value_is_nearest_by_ratio(cost: int) -> None:
    code = code_of_cost(cost)
    clamped = min(max(cost, cost_ns_per_mib(0)), cost_ns_per_mib(COST_CODE_MAX))
    ratio = Fraction(clamped, cost_ns_per_mib(code))
    # Half a step is 2**(1/64) = 1.01089; rounding of the bounds adds less than a millionth.
    assert Fraction(1, 1_010_891) * 10**6 < ratio < Fraction(1_010_891, 10**6)


@given(st.integers(0, 2**40), st.integers(0, 2**40))
def test_codes_keep_the_order_of_costs_and_latencies(one: int, other: int) -> None:
    low, high = sorted((one, other))
    assert code_of_cost(low) <= code_of_cost(high)
    assert code_of_latency(low) <= code_of_latency(high)


def test_an_unknown_code_means_the_optimistic_default() -> None:
    assert cost_ns_per_mib(CODE_UNKNOWN) == cost_ns_per_mib(COST_CODE_DEFAULT)
    assert latency_us(CODE_UNKNOWN) == latency_us(LATENCY_CODE_DEFAULT)
