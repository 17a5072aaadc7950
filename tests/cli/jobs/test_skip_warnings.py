"""What train and jobs print about skipped rounds, local steps and held-out samples."""

from collections.abc import Callable

from greedw_cli.jobs.job_table import job_lines
from greedw_cli.jobs.jobs import result_sentence
from greedw_cli.jobs.progress import WARNING_DELAY_S, SkipWarnings, round_text
from greedw_cli.status_details import JobDetails
from greedw_p2p.cluster.node.status import SkipStatus

Make = Callable[..., JobDetails]
SKIP = SkipStatus("ValueError: boom", "round 5 was skipped: ValueError: boom (on a)")
QUOTED = SkipStatus(SKIP.cause, SKIP.text, is_in_reason=True)


def test_each_cause_is_printed_once_and_the_totals_at_the_end(make_job: Make) -> None:
    job = make_job(state="running", round=9, reason=SKIP.text, skips=(QUOTED,), skipped_rounds=2)
    warnings = SkipWarnings()
    printed = [warnings.due(job, n * WARNING_DELAY_S, has_ended=n == 3) for n in range(4)]
    totals = f"skipped 2 of 9 rounds; see greedw jobs audit {job.id}"
    assert printed == [[], [SKIP.text], [], [totals]]
    assert "boom" not in round_text(job, None)


def test_cause_that_ends_the_job_is_printed_only_as_the_error(make_job: Make) -> None:
    job = make_job(state="failed", reason="ValueError: boom (on a, b)", skips=(QUOTED,))
    assert SkipWarnings().due(job, 0.0, has_ended=True) == []
    assert "boom" not in round_text(job, None)
    assert "".join(job_lines([job])).count("boom") == 1


def test_table_shows_the_warnings_of_a_finished_job(make_job: Make) -> None:
    job = make_job(state="finished", skips=(SKIP,), skipped_samples=16)
    assert job_lines([job])[-2:] == [
        f"  warning: {SKIP.text}",
        f"  warning: skipped local steps with 16 samples; see greedw jobs audit {job.id}",
    ]


def test_last_line_counts_the_held_out_samples_that_the_loss_covers(make_job: Make) -> None:
    scored = {"kind": "program", "held_out": 64, "held_out_skipped": 1, "held_out_loss": 0.5}
    line = result_sentence(make_job(accuracy=0.0, **scored), 1.0, embedded=False)
    assert " on 63 of 64 held-out samples, " in line
    line = result_sentence(make_job(accuracy=0.5, **scored), 1.0, embedded=False)
    assert "50.0 % on 64 held-out samples (loss on 63 of 64 held-out samples)" in line
