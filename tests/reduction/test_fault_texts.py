"""Errors keep their cause apart from their location, and are grouped by cause."""

import pytest

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.reduction.faults import Fault, group_by_cause
from greedw_p2p.reduction.parts import FAULT_CHARS_MAX, MetricSums


@pytest.mark.parametrize(
    ("error", "shown"),
    [
        (ProgramError("f() failed: x").at("samples 3, 7"), "f() failed: x (samples 3, 7; on a)"),
        (
            ProgramError("E: sample 4: x\n  at").at("sample 3").at("round 7"),
            "E: sample 4: x (round 7, sample 3; on a)\n  at",
        ),
        (ProgramError("sample 3: unreadable"), "sample 3: unreadable (on a)"),
    ],
)
def test_fault_shows_its_cause_first(error: ProgramError, shown: str) -> None:
    assert str(Fault.of(error.problem, "a", error.diagnosis)) == shown


def test_equal_causes_are_merged_and_exceptions_come_first() -> None:
    raised = [
        Fault.of("ValueError: x is not finite", f"m{n}", Diagnosis(location=f"sample {n}"))
        for n in range(10)
    ]
    first, second = group_by_cause([Fault.of_round("", "a"), *raised])
    assert str(first).endswith("(sample 0; on m0, m1, m2, m3, m4, m5, m6, m7 and others)")
    assert (first.is_numeric, second.is_numeric) == (False, True)


def test_long_fault_is_truncated_at_a_line_break_unless_it_has_only_one_line() -> None:
    def sent(fault: str) -> str:
        return MetricSums(1, 0.0, 0, fault=fault).with_truncated_fault().fault

    assert sent("E: x\n  at\n" + "y" * FAULT_CHARS_MAX) == "E: x\n  at"
    assert sent("y" * 2 * FAULT_CHARS_MAX + "\n  at") == "y" * FAULT_CHARS_MAX
