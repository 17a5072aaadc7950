"""The output of users' programs reaches the daemon's log but cannot flood it."""

import structlog

from greedw_daemon.worker.hosting.output import LINE_BYTES_MAX, LINES_MAX, WorkerOutput
from greedw_p2p.ids import JobId


def test_lines_are_logged_whole_and_overlong_line_is_truncated() -> None:
    with structlog.testing.capture_logs() as logged:
        output = WorkerOutput(JobId("tiny-1"))
        for part in (b"epoch 1\nlo", b"ss 0.5\n\n", b"x" * 2 * LINE_BYTES_MAX, b"y\nthe end"):
            output.feed(part)
        output.flush()
    texts = [line["text"] for line in logged]
    assert texts == ["epoch 1", "loss 0.5", "x" * LINE_BYTES_MAX, "the end"]


def test_lines_over_rate_limit_are_only_counted() -> None:
    now_s = 0.0
    with structlog.testing.capture_logs() as logged:
        forwarded: list[str] = []
        output = WorkerOutput(JobId("tiny-1"), lambda: now_s, on_line=forwarded.append)
        output.feed(b"more\n" * (LINES_MAX + 5))
        now_s = 60.0
        output.feed(b"again\n" * (LINES_MAX + 3))
        output.flush()
    assert len(logged) == len(forwarded) == 2 * LINES_MAX + 2
    dropped_counts = [line["lines"] for line in logged if "lines" in line]
    assert dropped_counts == [5, 3]
    assert forwarded[LINES_MAX : LINES_MAX + 2] == ["(5 more lines)", "again"]
    assert forwarded[-1] == "(3 more lines)"
