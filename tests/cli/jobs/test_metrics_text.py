"""A program's named metrics appear wherever the commands show the accuracy."""

import json
from collections.abc import Callable
from io import StringIO
from pathlib import Path

import pytest
from rich.console import Console

from greedw_cli import formatting
from greedw_cli.jobs.job_table import job_lines
from greedw_cli.jobs.jobs import result_sentence
from greedw_cli.jobs.progress import Reporter, round_text
from greedw_cli.jobs.throughput import ThroughputMeter
from greedw_cli.observation.event_text import brief_text
from greedw_cli.observation.status import status_lines
from greedw_cli.observation.top import sparkline_rows
from greedw_cli.scale import Scale
from greedw_cli.status_details import JobDetails
from greedw_cli.web.status_text import headline_of
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.history.curves import DIRECTORY, JobCurves
from tests.support.cli.dashboard import answers_of, daemon, node, page_of

MakeJob = Callable[..., JobDetails]

METRICS = {"recall": 0.75, "bleu": None, "perplexity": 12_345.6}
TEXT = "recall 0.75, perplexity 12,346"
LOG = [
    json.dumps(
        {"event": event, "time": 1000.0 + n, "round": n, "samples": 9, "loss": 1 / n}
        | {"metrics": METRICS | {"recall": n / 4}}
    )
    for n in (1, 2, 3)
    for event in ("round", "evaluation")
]


def test_progress_summary_table_and_status_show_known_values(make_job: MakeJob) -> None:
    job = make_job(metrics=METRICS, state="finished")
    assert f"accuracy 94.1 %, {TEXT}, finished" in round_text(job, None)
    assert f"accuracy 94.1 %, {TEXT} on 2,000" in result_sentence(job, 1.0, embedded=False)
    assert job_lines([job])[2] == f"  {TEXT}"
    assert f"(round 31)\n{TEXT}" in dict(status_lines(node(job), None))["job"]
    assert headline_of(node(job)).sentence.endswith(f"accuracy 94.1 %, {TEXT}.")


def test_progress_bar_has_a_row_of_metrics(make_job: MakeJob) -> None:
    screen = StringIO()
    with Reporter(Console(file=screen, force_terminal=True, width=80)) as reporter:
        reporter.show(make_job(metrics=METRICS), ThroughputMeter(), 0.0)
    assert f"\n  {TEXT}" in screen.getvalue()


def test_event_of_a_finished_job_shows_known_values() -> None:
    fields = {f"metric_{name}": value for name, value in METRICS.items()}
    text = brief_text("job finished", {"job": "a-1", "round": 9, **fields})
    assert text == f"job a-1 finished after round 9, {TEXT}"


def test_top_has_a_sparkline_per_metric(make_job: MakeJob) -> None:
    curves = JobCurves()
    for line in LOG:
        curves.add(line.encode())
    rows = dict(sparkline_rows(make_job(metrics=METRICS), [curves], 80))
    assert list(rows) == ["loss", "recall", "perplexity"]
    assert rows["recall"].split()[::2] == ["0.25", "0.75"]


def test_dashboard_has_a_chart_per_metric(make_job: MakeJob, tmp_path: Path) -> None:
    job = make_job(metrics=METRICS)
    (tmp_path / DIRECTORY).mkdir()
    (tmp_path / DIRECTORY / f"{job.id}.jsonl").write_text("\n".join(LOG) + "\n")
    with daemon(tmp_path, answers_of(node(job)), EventFeed()):
        html = page_of(tmp_path)
    assert "recall: from 0.25 to 0.75" in html
    assert "<span>perplexity</span> <b>12,346</b>" in html
    assert "bleu" not in html


def test_ticks_of_negative_values_are_within_the_scale() -> None:
    scale = Scale.of([-9.0, -4.0])
    assert scale.ticks() == [-8, -6, -4]


@pytest.mark.parametrize(
    ("value", "text"),
    [(None, "-"), (0.0, "0"), (0.123456, "0.1235"), (-1234.4, "-1,234"), (3e12, "3e+12")],
)
def test_metric_format(value: float | None, text: str) -> None:
    assert formatting.metric(value) == text
