"""Buffering and sanitizing the output of programs, which commands display."""

import pytest

from greedw_daemon.programs.output_buffer import JOBS_KEPT, LINES_KEPT, OutputBuffer
from greedw_daemon.system.terminal_text import plain
from greedw_p2p.ids import JobId

JOB = JobId("tiny-1")


def test_each_line_is_returned_once_and_in_order() -> None:
    printed = OutputBuffer()
    assert printed.lines_after(JOB, 0) == {"newest": 0, "dropped": 0, "lines": []}
    for text in ("one", "two", "three"):
        printed.add(JOB, text)
    assert printed.lines_after(JOB, 0)["lines"] == ["one", "two", "three"]
    assert printed.lines_after(JOB, 2) == {"newest": 3, "dropped": 0, "lines": ["three"]}
    assert printed.lines_after(JOB, 3)["lines"] == printed.lines_after(JOB, 9)["lines"] == []


def test_old_lines_and_jobs_are_evicted_and_dropped_lines_are_counted() -> None:
    printed = OutputBuffer()
    for number in range(LINES_KEPT + 7):
        printed.add(JOB, str(number))
    found = printed.lines_after(JOB, 2)
    assert (found["dropped"], found["lines"][0], len(found["lines"])) == (5, "7", LINES_KEPT)
    for number in range(JOBS_KEPT):
        printed.add(JobId(f"other-{number}"), "x")
    assert printed.lines_after(JOB, 0)["newest"] == 0
    assert printed.lines_after(JobId("other-0"), 0)["lines"] == ["x"]


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("loss\t0.5 ✓", "loss\t0.5 ✓"),
        ("\x1b[31mred\x1b[0m \x1b[2Kline\x1b(B", "red line"),
        ("\x1b]0;a title\x07done\x1b", "done"),
        (" 10 %\r 20 %\r 30 %\r", " 30 %"),
        ("a\x07b\x9b2Jc", "a?b?2Jc"),
    ],
)
def test_terminal_control_sequences_are_removed(line: str, shown: str) -> None:
    assert plain(line) == shown
