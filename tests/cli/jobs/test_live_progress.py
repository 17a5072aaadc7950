"""The solo trainer's uncommitted progress and the members' devices, in the commands' texts."""

from collections.abc import Callable
from io import StringIO
from pathlib import Path

from rich.console import Console

from greedw_cli.jobs.job_text import work_text
from greedw_cli.jobs.progress import DeviceLines, round_bar, round_text
from greedw_cli.observation.status import status_lines
from greedw_cli.status_details import JobDetails
from greedw_cli.web.status_text import problems_of
from greedw_daemon.events.feed import EventFeed
from greedw_p2p.cluster.node.status import LiveStatus, ModeStatus
from tests.support.cli.dashboard import answers_of, daemon, member, node, page_of

MakeJob = Callable[..., JobDetails]

GPU = "cuda:0 (RTX 4090)"
MEMBERS = member("desk", device=GPU), member("attic", device="cpu"), member("pi", device="cpu")


def test_progress_shows_the_live_round_and_loss(make_job: MakeJob) -> None:
    first = make_job(round=0, loss=None, accuracy=None, live=LiveStatus(7, 2.5))
    assert round_text(first, None) == "round 7 of 12,500, newest loss 2.50"
    screen = StringIO()
    Console(file=screen, width=100).print(round_bar(first, None, 100))
    assert "round 7/12,500" in screen.getvalue()
    assert "newest loss 2.50" in screen.getvalue()
    later = make_job(live=LiveStatus(1250, 0.04))
    assert round_text(later, None).startswith(
        "round 1,250 of 12,500, loss 0.0430, newest loss 0.04"
    )


def test_status_and_dashboard_show_live_progress_and_devices(
    make_job: MakeJob, tmp_path: Path
) -> None:
    seen = node(make_job(live=LiveStatus(1250, 0.5)), members=MEMBERS)
    lines = dict(status_lines(seen, None))
    assert lines["healthy"].endswith("round 1,250 of 12,500 (10 %)")
    assert "newest loss 0.500" in lines["job"]
    assert lines["devices"] == f"{GPU} on desk\ncpu on attic and pi"
    assert problems_of(seen, None) == []
    with daemon(tmp_path, answers_of(seen), EventFeed()):
        html = page_of(tmp_path)
    assert "round 1,250 of 12,500 · newest loss 0.500" in html
    assert f"<small>{GPU}</small>" in html


def test_train_names_each_device_once_when_all_are_known() -> None:
    lines = DeviceLines()
    assert lines.due((MEMBERS[0], member("attic")), has_trained=False) == []
    known = (*MEMBERS[:2], member("pi", left_out=True))
    assert lines.due(known, has_trained=False) == [f"Devices: {GPU} on desk; cpu on attic."]
    assert lines.due(known, has_trained=False) == []
    late = (*MEMBERS, member("tv"))
    assert lines.due(late, has_trained=True) == ["Devices: cpu on pi."]


def test_excluded_member_does_not_count_as_training() -> None:
    members = member("desk"), member("pi", left_out=True)
    assert work_text(ModeStatus("", "desk", 1.0, 2.0), members) == "1 of 2 members is training"
