"""Errors are split into cause and location, and grouped by cause."""

import pytest

from greedw_p2p.reduction.faults import Fault, group_by_cause
from greedw_p2p.reduction.parts import FAULT_CHARS_MAX, MetricSums


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("samples 3, 7: f() failed: E: x", "f() failed: E: x (samples 3, 7; on a)"),
        (
            "round 7: sample 3: E: sample 4: x\n  at",
            "E: sample 4: x (round 7, sample 3; on a)\n  at",
        ),
        ("sample 3 cannot be read", "sample 3 cannot be read (on a)"),
        ("worker died: signal 9", "worker died: signal 9 (on a)"),
    ],
)
def test_fault_shows_its_cause_first(text: str, shown: str) -> None:
    assert str(Fault.parse(text, "a")) == shown


def test_equal_causes_are_merged_and_exceptions_come_first() -> None:
    raised = [Fault.parse(f"sample {n}: ValueError: x is not finite", f"m{n}") for n in range(10)]
    first, second = group_by_cause([Fault.of_round("", "a"), *raised])
    assert str(first).endswith("(sample 0; on m0, m1, m2, m3, m4, m5, m6, m7 and others)")
    assert (first.is_numeric, second.is_numeric) == (False, True)


def test_long_fault_is_truncated_at_a_line_break_unless_it_has_only_one_line() -> None:
    def sent(fault: str) -> str:
        return MetricSums(1, 0.0, 0, fault=fault).with_truncated_fault().fault

    assert sent("E: x\n  at\n" + "y" * FAULT_CHARS_MAX) == "E: x\n  at"
    assert sent("y" * 2 * FAULT_CHARS_MAX + "\n  at") == "y" * FAULT_CHARS_MAX
