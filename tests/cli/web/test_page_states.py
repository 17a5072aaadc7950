"""The dashboard's choice of the work to show, and its network diagram."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from greedw_cli.jobs.run_text import without_superseded_jobs
from greedw_cli.status_details import JobDetails
from greedw_cli.web import network
from greedw_cli.web.command import CACHE_S
from greedw_cli.web.status_text import headline_of
from greedw_cli.web.view import DashboardView
from greedw_daemon.control.client import ControlClient
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.history.curves import DIRECTORY, SUFFIX
from greedw_daemon.runs.status import OwnProgress, RankDetails, RunStatus, WholeRunDetails
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.node.status import ModeStatus, NodeState
from greedw_p2p.plan.explain.link_load import NetworkPart
from greedw_p2p.plan.explain.responses import LimitStatus, LinkStatus, StripeStatus
from tests.support.cli.dashboard import LIMIT_S, answers_of, daemon, member, node, page_of

MakeJob = Callable[..., JobDetails]
WHOLE = WholeRunDetails("attic")


def run(state: str, **fields: Any) -> RunStatus:
    default = RunStatus("train-1", RunState(state), "train.py", "desk", True, 50)  # type: ignore[arg-type]
    return replace(default, **fields)


def link(one: str, other: str, mbit: float | None = 200, percent: float = 10) -> LinkStatus:
    return LinkStatus(one, other, mbit, 200, 0.2, percent)


def limit(part: NetworkPart, nodes: str, beyond: str = "", alike: int = 0) -> LimitStatus:
    return LimitStatus(part, tuple(nodes), tuple(beyond), True, alike, 20, 1, 300, False)


@pytest.mark.parametrize(
    ("fields", "word"),
    [
        ({"whole": WHOLE, "started": 101}, "failed"),
        ({"whole": WHOLE, "ended": 101}, "failed"),
        ({"whole": WHOLE, "ended": 99}, "finished"),
        ({"own_steps": OwnProgress(1, 9), "started": 101}, "failed"),
        ({"ranks": RankDetails(("desk",), (), 0), "started": 101}, "failed"),
        ({"ranks": RankDetails(("desk",), (), 0)}, "finished"),
        ({"is_closed": True, "started": 101}, "failed"),
    ],
)
def test_failed_run_replaces_a_job_that_ended_before_it(
    make_job: MakeJob, fields: dict[str, Any], word: str
) -> None:
    seen = node(make_job(state="finished", ended=100), runs=(run("failed", **fields),))
    assert headline_of(without_superseded_jobs(seen)).word == word


@pytest.mark.parametrize(
    ("state", "started", "word"),
    [("stopped", 90, "finished"), ("stopped", 100, "stopped"), ("failed", 90, "failed")],
)
def test_run_that_ends_in_the_same_second_as_a_job_replaces_it_only_if_it_is_new_or_failed(
    make_job: MakeJob, state: str, started: int, word: str
) -> None:
    last = run(state, whole=WHOLE, started=started, ended=100)
    seen = node(make_job(state="finished", ended=100), runs=(last,))
    assert headline_of(without_superseded_jobs(seen)).word == word


def test_job_is_kept_while_its_end_is_provisional_or_a_run_only_printed(make_job: MakeJob) -> None:
    provisional = node(make_job(state="finished"), runs=(run("failed", whole=WHOLE),))
    printed = run("finished", is_closed=True, started=101)
    for seen in (provisional, node(make_job(state="finished", ended=100), runs=(printed,))):
        assert without_superseded_jobs(seen).jobs == seen.jobs


def test_queued_job_is_shown_instead_of_an_ended_one(make_job: MakeJob) -> None:
    queued = make_job(id="cifar-1", state="queued", reason="position 1 in the queue")
    seen = without_superseded_jobs(node(queued, make_job(state="finished")))
    assert headline_of(seen) == ("queued", "calm", "cifar has position 1 in the queue.")


@pytest.mark.parametrize(("state", "word"), [("finishing", "Finishing"), ("queued", "Starting")])
def test_open_run_is_no_last_known_state(tmp_path: Path, state: str, word: str) -> None:
    with daemon(tmp_path, answers_of(node(runs=(run(state, whole=WHOLE),))), EventFeed()):
        html = page_of(tmp_path)
    assert f"<h1>{word}</h1>" in html
    assert "Last known state" not in html


def write_rounds(directory: Path, job: JobDetails) -> None:
    (directory / DIRECTORY).mkdir()
    lines = (
        f'{{"event":"round","time":{n},"round":{n},"samples":9,"loss":1}}\n' for n in range(1, 9)
    )
    (directory / DIRECTORY / f"{job.id}{SUFFIX}").write_text("".join(lines))


def test_job_has_not_ended_because_this_daemon_has_restarted(
    tmp_path: Path, make_job: MakeJob
) -> None:
    job = make_job(state="interrupted")
    write_rounds(tmp_path, job)
    with daemon(tmp_path, answers_of(node(job, state=NodeState.JOINING)), EventFeed()):
        html = page_of(tmp_path)
    assert "last round seen here" in html
    assert "ended at" not in html


def test_charts_precede_the_runs(tmp_path: Path, make_job: MakeJob) -> None:
    write_rounds(tmp_path, make_job())
    seen = node(make_job(), runs=(run("finished", whole=WHOLE),))
    with daemon(tmp_path, answers_of(seen), EventFeed()):
        sections = re.findall(r'<section id="(charts|runs)"', page_of(tmp_path))
    assert sections == ["charts", "runs"]


def test_next_request_shows_a_new_plan_and_machines_keep_their_places(
    tmp_path: Path, make_job: MakeJob
) -> None:
    view = DashboardView(tmp_path, ControlClient(tmp_path, LIMIT_S, starting_s=0))
    members = [member(name) for name in ("pi-10", "desk", "pi-2")]
    answers: dict[str, Any] = {}
    with daemon(tmp_path, answers, EventFeed()):
        for other in ("pi-2", "pi-10"):
            members.reverse()
            tree = replace(node().topology, root="desk", links=(link("desk", other),))
            answers |= answers_of(node(make_job(), members=tuple(members), topology=tree))
            diagram = view.template_context()["network"]
            assert [one.b.name for one in diagram.links] == [other]
            assert [one.name for one in diagram.markers] == ["desk", "pi-2", "pi-10"]


def test_poll_and_cache_delay_a_change_by_less_than_five_seconds() -> None:
    script = Path(network.__file__).with_name("page.js").read_text()
    [poll_ms] = re.findall(r"const POLL_MS = (\d+);", script)
    assert int(poll_ms) / 1000 + CACHE_S < 5


def test_single_node_mode_shows_the_links_of_the_replicas(
    tmp_path: Path, make_job: MakeJob
) -> None:
    star = link("attic", "desk"), link("attic", "pi")
    tree = replace(node().topology, root="desk", links=(link("desk", "pi"),), replica_links=star)
    seen = node(make_job(mode=ModeStatus("attic", "attic", 1, 2)), topology=tree)
    with daemon(tmp_path, answers_of(seen), EventFeed()):
        view = DashboardView(tmp_path, ControlClient(tmp_path, LIMIT_S, starting_s=0))
        diagram = view.template_context()["network"]
    assert {one.a.name + one.b.name for one in diagram.links} == {"atticdesk", "atticpi"}
    assert {one.name: one.radius for one in diagram.markers} == {"attic": 22, "desk": 6, "pi": 6}


MACHINES = [network.Machine(name, 0.25, is_available=True) for name in "abcd"]


@pytest.mark.parametrize(
    ("bottleneck", "marked"),
    [
        (limit(NetworkPart.UPLINK, "d"), {"cd"}),
        (limit(NetworkPart.DOWNLINK, "b"), {"ab", "bc"}),
        (limit(NetworkPart.PAIR, "ba"), {"ab"}),
        (limit(NetworkPart.CUT, "ab", "cd"), {"bc"}),
        (limit(NetworkPart.PAIR, "cd", alike=1), {"cd"}),
    ],
)
def test_links_through_the_bottleneck_are_marked(bottleneck: LimitStatus, marked: set[str]) -> None:
    links = [link("c", "d", 20, 100), link("a", "b"), link("b", "c")]
    lines = network.draw(MACHINES, links, (), bottleneck).links
    assert {one.a.name + one.b.name for one in lines if one.is_bottleneck} == marked
    assert [(one.label, one.width) for one in lines] == [("200", 1.9), ("200", 1.9), ("20", 5.5)]


def test_no_link_of_a_balanced_plan_is_marked() -> None:
    ring = [link(*pair, 200, 100) for pair in ("ab", "bc", "cd", "ad")]
    lines = network.draw(MACHINES, ring, (), limit(NetworkPart.UPLINK, "b", alike=3)).links
    assert not any(one.is_bottleneck for one in lines)


def test_each_of_several_stripes_has_a_diagram() -> None:
    star, chain = dict.fromkeys("bcd", "a"), {"b": "a", "c": "b", "d": "c"}
    stripes = [StripeStatus(75, "a", star, star), StripeStatus(25, "a", chain, star)]
    assert network.draw(MACHINES, [], stripes[:1]).stripes == []
    drawn = network.draw(MACHINES, [], stripes).stripes
    assert [(one.percent, one.text, one.broadcast_path.count("M")) for one in drawn] == [
        (75, "a > b, c, d", 0),
        (25, "a > b > c > d", 2),
    ]


def test_page_has_the_machines_phases_before_a_hand_over(tmp_path: Path) -> None:
    phases = "sending 2.0 GB to attic, 40 % done; checking the model and the data on shed"
    seen = node(runs=(run("running", own_steps=OwnProgress(3, 900), preparation=phases),))
    with daemon(tmp_path, answers_of(seen), EventFeed()):
        assert f"(3 of 900); meanwhile: {phases}" in page_of(tmp_path)
