"""The dashboard page and its texts, without a browser; tests/shell uses one."""

import re
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

from greedw_cli.scale import Scale
from greedw_cli.status_details import JobDetails
from greedw_cli.web import status_text
from greedw_cli.web.axis import Axis, TimelineEvent
from greedw_cli.web.charts import format_accuracy, line_chart, throughput_chart
from greedw_cli.web.view import DashboardView
from greedw_daemon.control.client import ControlClient
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.history.curves import JobCurves
from greedw_daemon.system.durations import format_duration
from greedw_p2p.cluster.node.effects import Severity
from greedw_p2p.cluster.node.status import (
    AdviceStatus,
    JobStage,
    ModeStatus,
    NodeState,
    SkipStatus,
)
from tests.support.cli.dashboard import LIMIT_S, answers_of, daemon, member, node, page_of

MakeJob = Callable[..., JobDetails]


# -- status texts ----------------------------------------------------------------------------------


def test_headline_is_a_verdict_and_one_sentence(make_job: MakeJob) -> None:
    def headline(*jobs: JobDetails, **changes: Any) -> tuple[str, str, str]:
        return tuple(status_text.headline_of(node(*jobs, **changes)))  # type: ignore[return-value]

    assert headline() == ("ready", "good", "3 machines are ready. No job is running.")
    assert headline(make_job()) == ("healthy", "good", "mnist-2nn is training on 3 machines.")
    ways = ModeStatus(solo_trainer="attic", fastest="attic", solo_ms=13.0, active_ms=180.0)
    assert headline(make_job(mode=ways))[2] == (
        "mnist-2nn is training in single-node mode on attic, which is faster. The other machines "
        "replicate its state."
    )
    ways = ModeStatus("", "attic", 400.0, 118.0, standby=("pi",), all_ms=1500.0)
    assert headline(make_job(mode=ways))[2] == (
        "mnist-2nn is training on 2 machines. pi is on standby, which is faster."
    )
    away = (member("desk"), member("attic"), member("pi", state="failed"))
    assert headline(make_job(), members=away) == (
        "degraded",
        "warn",
        "mnist-2nn is training on 2 of 3 machines.",
    )
    own = make_job(id="cifar-3f09ac", kind="program", accuracy=0.0, held_out_loss=1.5)
    assert headline(own)[2] == "cifar is training on 3 machines."
    done = msgspec.structs.replace(own, state=JobStage.FINISHED)
    assert headline(done) == ("finished", "good", "cifar finished: held-out loss 1.50.")
    ranks = make_job(id="pagerank-3f09ac", kind="pagerank", accuracy=None)
    assert headline(ranks)[2] == "pagerank is running on 3 machines."
    assert headline(make_job(state="waiting", reason="no quorum"))[::2] == ("waiting", "No quorum")


@pytest.mark.parametrize(
    ("changes", "sentence", "commands"),
    [
        (
            {"state": "finished"},
            "mnist-2nn finished: accuracy 94.1 %.",
            ["greedw export mnist-2nn-3f09ac -o model.safetensors", "greedw predict FILE"],
        ),
        (
            {"state": "finished", "kind": "pagerank", "id": "pagerank-1", "accuracy": None},
            "pagerank finished: change 0.0430.",
            ["greedw export pagerank-1 -o ranks.tsv"],
        ),
        (
            {"state": "failed", "reason": "its worker died"},
            "mnist-2nn failed after round 1,062: its worker died",
            ["greedw logs", "greedw resume mnist-2nn-3f09ac"],
        ),
        (
            {
                "state": "paused",
                "reason": "the gradients of pi were not finite. To continue from the newest"
                " checkpoint with a smaller learning rate: greedw resume J --lr 0.01",
                "advice": AdviceStatus(
                    "the gradients of pi were not finite", "Continue", "greedw resume J --lr 0.01"
                ),
            },
            "mnist-2nn is paused after round 1,062: the gradients of pi were not finite",
            ["greedw resume J --lr 0.01", "greedw export mnist-2nn-3f09ac -o model.safetensors"],
        ),
        ({"state": "running"}, "mnist-2nn is training on 3 machines.", []),
    ],
)
def test_ended_job_shows_its_outcome_and_next_steps(
    make_job: MakeJob, changes: dict[str, Any], sentence: str, commands: list[str]
) -> None:
    seen = node(make_job(**changes))
    assert status_text.headline_of(seen).sentence == sentence
    assert [step.command for step in status_text.next_steps(seen)] == commands


def test_next_step_without_a_checkpoint_is_to_start_the_job_again(make_job: MakeJob) -> None:
    def commands(*, has_checkpoint: bool, **changes: Any) -> list[str]:
        steps = status_text.next_steps(node(make_job(**changes)), has_checkpoint=has_checkpoint)
        return [step.command for step in steps]

    assert commands(state="paused", has_checkpoint=False) == ["greedw train mnist-2nn"]
    own = {"state": "failed", "kind": "program", "id": "cifar-1"}
    assert commands(**own, has_checkpoint=False) == ["greedw logs", "greedw train FILE"]
    assert commands(**own, has_checkpoint=True)[2:] == ["greedw resume cifar-1"]
    ranks = {"state": "stopped", "kind": "pagerank"}
    assert commands(**ranks, has_checkpoint=False) == ["greedw pagerank FILE"]


def test_multiline_error_is_not_part_of_the_headline(make_job: MakeJob) -> None:
    seen = node(make_job(state="failed", reason='pi: TypeError\n  File "cifar.py", line 9'))
    assert status_text.headline_of(seen).sentence == "mnist-2nn failed after round 1,062."
    assert ("reason", 'pi: TypeError\n  File "cifar.py", line 9') in status_text.problems_of(
        seen, None
    )


@pytest.mark.parametrize(("state", "tone"), [("running", "good"), ("finished", "warn")])
def test_skipped_work_is_shown_once(make_job: MakeJob, state: str, tone: str) -> None:
    skip = SkipStatus("E: boom", "round 5 was skipped: E: boom (on pi)", state == "running")
    reason = skip.text if state == "running" else ""
    job = make_job(state=state, round=9, reason=reason, skips=(skip,), skipped_rounds=2)
    assert status_text.headline_of(node(job)).tone == tone
    assert status_text.problems_of(node(job), None) == [
        ("warning", skip.text),
        ("warning", f"skipped 2 of 9 rounds; see greedw jobs audit {job.id}"),
    ]


def test_error_is_quoted_exactly_and_supplies_no_command(make_job: MakeJob) -> None:
    error = "E: a; b (sample 3; on pi)"
    advice = AdviceStatus(error, "Or continue", "greedw resume J")
    paused = node(make_job(state="paused", advice=advice))
    assert status_text.headline_of(paused).sentence.endswith(error)
    assert status_text.next_steps(paused)[0] == ("Or continue", "greedw resume J")
    failed = make_job(state="failed", reason="E: try greedw resume J --lr 9")
    assert status_text.next_steps(node(failed))[-1].command == f"greedw resume {failed.id}"


def test_job_that_learned_nothing_is_shown_as_a_warning(make_job: MakeJob) -> None:
    seen = node(
        make_job(state="finished", accuracy=0.098, learning_warning="The model learned nothing")
    )
    assert status_text.headline_of(seen) == (
        "finished",
        "warn",
        "mnist-2nn finished, but the model did not learn: accuracy 9.8 %.",
    )
    assert status_text.problems_of(seen, None) == [("result", "The model learned nothing")]


def test_cluster_without_a_job_says_how_to_add_a_machine_and_to_train() -> None:
    for members in (node().members, (member("desk"),)):
        steps = status_text.next_steps(node(members=members))
        assert [step.command.split()[1] for step in steps] == ["up", "run", "train"]
    assert status_text.next_steps(node(state=NodeState.JOINING, members=())) == []


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.2, "1 s"), (89, "89 s"), (100, "2 min"), (3540, "59 min"), (3580, "1 h"),
        (12_000, "3 h 20 min"), (86_399, "1 d"), (200_000, "2 d 8 h"),
    ],
)  # fmt: skip
def test_times_have_two_units_at_most(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text


# -- charts ----------------------------------------------------------------------------------------


def curves_of(begin_s: int, rounds: range) -> JobCurves:
    curves = JobCurves()
    for number in rounds:
        curves.rounds.add(begin_s + number, number, 10, 1 / number)
    return curves


def test_time_axis_has_a_segment_per_job_and_skips_the_gaps() -> None:
    axis = Axis([(1_000, 4_600), (90_000, 93_600)])
    assert [axis.position(at) for at in (0, 1_000, 2_800, 50_000, 93_600, 99_000)] == [
        0, 0, 25, 50, 100, 100,
    ]  # fmt: skip
    assert axis.resume_positions() == [50]
    assert all(1_000 <= at <= 4_600 or 90_000 <= at <= 93_600 for _, at in axis.ticks())
    marks = axis.marks([
        TimelineEvent(2_800, "lost a", is_loss=True),
        TimelineEvent(2_810, "a is back", is_loss=False),
        TimelineEvent(50_000, "between", is_loss=True),
        TimelineEvent(93_600, "b came", is_loss=False),
    ])  # fmt: skip
    assert [(mark.place, mark.tooltip, mark.is_loss) for mark in marks] == [
        (25, "lost a; a is back", True),
        (100, "b came", False),
    ]


def test_time_axis_has_one_to_five_ticks_for_any_job_length() -> None:
    lengths = [1.1**power for power in range(8, 169)]  # 2 s to three months
    for length_s in lengths:
        for begin_s in range(0, int(length_s), max(1, int(length_s) // 10)):
            assert 1 <= len(Axis([(begin_s, begin_s + length_s)]).ticks()) <= 5
    resolutions = [Axis([(0, length_s)]).resolution for length_s in (100, 30_000, 2_500_000)]
    assert resolutions == ["second", "minute", "day"]


def test_curves_stay_within_the_chart_and_have_few_ticks() -> None:
    jobs = [curves_of(1_000, range(1, 400)), curves_of(90_000, range(300, 900))]
    axis = Axis([(each.rounds.points[0].begin_s, each.end_s) for each in jobs])
    loss = line_chart("Loss", [each.rounds for each in jobs], axis, lambda value: f"{value:.3g}")
    speed = throughput_chart("Samples per second", jobs, axis, 10)
    assert loss is not None
    assert speed is not None
    for chart in (loss, speed):
        numbers = [float(text) for text in re.findall(r"[\d.]+", chart.path)]
        assert 0 <= min(numbers) <= max(numbers) <= 1000
        assert 1 <= len(chart.ticks) <= 4
        assert "nan" not in chart.path
    assert loss.path.count("M") == 2
    assert speed.newest == "10"


@pytest.mark.parametrize("values", [(0.5, 0.9, 1.0), (1.0,), (0.0,), (0.1, 0.99), (0.0, 1.0)])
def test_accuracy_axis_stays_between_0_and_100_percent(values: tuple[float, ...]) -> None:
    curves = JobCurves()
    for number, value in enumerate(values, 1):
        curves.accuracy.add(100 * number, number, 10, value)
    chart = line_chart(
        "Accuracy", [curves.accuracy], Axis([(0, 400)]), format_accuracy, is_fraction=True
    )
    assert chart is not None
    assert 0 <= chart.scale.low <= min(values) <= max(values) <= chart.scale.high <= 1
    assert chart.ticks


def test_single_value_is_drawn_as_a_dash() -> None:
    only = curves_of(1_000, range(2, 3))
    chart = line_chart(
        "Accuracy", [only.rounds], Axis([(1_000, 1_004)]), format_accuracy, newest=0.5
    )
    assert chart is not None
    assert chart.path == "M494.0 50.0L506.0 50.0"
    assert chart.alt_text == "Accuracy: 50.0 %"
    assert line_chart("Accuracy", [JobCurves().rounds], Axis([(0, 1)]), format_accuracy) is None


def test_throughput_is_zero_during_waits_but_not_during_evaluations() -> None:
    curves = JobCurves()
    for number in range(1, 101):
        waited, measured = (100 * (number > 50), 100 * (number > 70))
        curves.rounds.add(number + waited + measured, number, 10, 1.0, float(measured))
    axis = Axis([(1, 300)])
    chart = throughput_chart("Samples per second", [curves], axis, 10)
    assert chart is not None
    steps = [(float(x), float(y)) for x, y in re.findall(r"L([\d.]+) ([\d.]+)", chart.path)]

    def height(at_s: float) -> float:
        return next(y for x, y in steps if x >= 10 * axis.position(at_s))

    top = min(y for _, y in steps)
    assert min(height(99), height(139)) > 99  # the bottom of the chart is at 100
    assert max(height(30), height(220), height(290)) - top < 1
    assert chart.newest == "10"


@pytest.mark.parametrize("values", [[1.0], [0.0, 0.0], [-1.0, 2.0], [1e-13, 2.0], [0.97, 0.971]])
def test_any_values_have_a_scale_with_ticks_inside(values: list[float]) -> None:
    scale = Scale.of(values)
    assert all(0 < scale.position(value) < 100 for value in values)
    assert scale.ticks()
    assert all(-1 <= scale.position(tick) <= 101 for tick in scale.ticks())


# -- the page -------------------------------------------------------------------------------------


HOSTILE = "<img src=x onerror=alert(1)>\"'&"


@contextmanager
def hostile_daemon(directory: Path) -> Generator[None]:
    """Serve a status in which every peer-supplied string contains HTML markup."""
    job = JobDetails(
        id=f"{HOSTILE}-1",  # type: ignore[arg-type]
        kind="program", state=JobStage.FAILED, round=1, rounds=2, epochs=1, batch=1, samples=1,
        held_out=1, loss=1.0, accuracy=None, accuracy_round=0, digests={}, reason=HOSTILE,
    )  # fmt: skip
    members = (member("desk"), member(HOSTILE, state="failed"))
    seen = node(job, name=HOSTILE, cluster=HOSTILE, members=members)
    feed = EventFeed()
    feed.record(Severity.WARNING, "peer lost", peer=HOSTILE, reason=HOSTILE)
    with daemon(directory, answers_of(seen, HOSTILE), feed):
        yield


def test_names_and_reasons_from_peers_are_escaped(tmp_path: Path) -> None:
    with hostile_daemon(tmp_path):
        html = page_of(tmp_path)
    assert "<img" not in html
    assert html.count("&lt;img src=x onerror=alert(1)&gt;&#34;&#39;&amp;") > 5


def test_events_name_the_machine_and_leave_reasons_of_peers_unchanged(tmp_path: Path) -> None:
    feed = EventFeed()
    feed.record(Severity.INFO, "caught up", entry=3)
    feed.record(Severity.WARNING, "member cannot compute", peer="pi", reason="this machine is full")
    with daemon(tmp_path, answers_of(node()), feed):
        seen = DashboardView(
            tmp_path, ControlClient(tmp_path, LIMIT_S, starting_s=0)
        ).template_context()
    assert [text for _, _, text in seen["events"]] == [
        "pi cannot compute: this machine is full",
        "desk caught up",
    ]


def test_events_not_fetched_before_a_restart_are_shown_after_it(
    tmp_path: Path,
) -> None:
    view = DashboardView(tmp_path, ControlClient(tmp_path, LIMIT_S, starting_s=0))
    for peers in (
        ["attic", "pi"],
        ["tv"],
    ):  # the page polls only after each incarnation's first event
        feed = EventFeed(tmp_path)
        with closing(feed), daemon(tmp_path, answers_of(node()), feed):
            for peer in peers:
                feed.record(Severity.WARNING, "peer heard again", peer=peer)
                seen = view.template_context() if peer != "pi" else {}
    texts = [text for _, _, text in seen["events"]]
    assert [name for text in texts for name in ("attic", "pi", "tv") if name in text] == [
        "tv",
        "pi",
        "attic",
    ]


def test_page_without_a_daemon_says_so_and_hides_the_directory(tmp_path: Path) -> None:
    html = page_of(tmp_path)
    assert "No daemon" in html
    assert str(tmp_path) not in html
