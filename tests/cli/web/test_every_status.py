"""The dashboard and ``greedw topology`` can describe every state of a daemon."""

import re
from collections import defaultdict
from datetime import UTC, datetime
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import asdict, replace

from greedw_cli.observation.topology import topology_lines
from greedw_cli.web import command
from greedw_cli.web.command import DashboardPage
from greedw_cli.web.view import DashboardView
from greedw_daemon.control import calls
from greedw_daemon.control.call import reply_json
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.diagnostic_calls import BottleneckReply, FindBottleneck
from greedw_daemon.control.status import DaemonStatus
from greedw_daemon.runs.status import OwnProgress, RankDetails, RunStatus, WholeRunDetails
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.node import effects
from greedw_p2p.cluster.node.status import JobStage, NodeState, NodeStatus, ReportedEvent
from greedw_p2p.errors import DaemonError
from greedw_p2p.testing.campaign import CampaignSpec
from greedw_p2p.testing.memoization import memoized_plans
from greedw_p2p.testing.profiles import PROFILES
from greedw_p2p.testing.run_plan import RunPlan
from greedw_p2p.testing.runner import Run
from tests.support.cli.dashboard import node
from tests.support.statuses import job_with

# pyright: reportPrivateUsage=false

PROTOCOL_TERMS = re.compile(r"\b(ballot|entry \d|incarnation|lineage)")


class Dashboard(ControlClient):
    """A page whose daemon is replaced by a status and events."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 0)
        self.events: list[ReportedEvent] = []
        self._status: DaemonStatus = node()
        self._page = DashboardPage(DashboardView(directory, self))

    def render(self, status: NodeStatus) -> str:
        self._status = DaemonStatus(**asdict(status) | {"build": "1"})
        html = self._page().decode()
        assert "No answer" not in html
        return html

    def send(self, call: Any) -> Any:
        match call:
            case calls.GetStatus():
                return call.parse_reply(reply_json(self._status))
            case calls.GetEvents():
                events, self.events = self.events, []
                page = {"feed": "1", "newest": 0, "dropped": 0, "restarted": False}
                return call.parse_reply(page | {"events": list(map(asdict, events))})
            case FindBottleneck():
                return BottleneckReply(None)
            case _:
                raise DaemonError("this node does not know the job")


@pytest.fixture
def dashboard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Dashboard:
    monkeypatch.setattr(command, "CACHE_S", -1.0)
    return Dashboard(tmp_path)


class WatchedRun(Run):
    """A simulation that renders each host's status after every step, unless it is unchanged."""

    def __init__(self, plan: RunPlan, dashboard: Dashboard) -> None:
        super().__init__(plan)
        self.words: set[str] = set()
        self._dashboard = dashboard
        self._seen: set[object] = set()
        self._notes = defaultdict[str, list[ReportedEvent]](list)
        observe = self.cluster.observe

        def record(host: Any, effect: effects.Effect, lineage: Any) -> None:
            if isinstance(effect, effects.Note) and effect.severity >= effects.Severity.INFO:
                time, severity = datetime.now(UTC).isoformat(), effect.severity.name.lower()
                event = ReportedEvent(1, time, severity, effect.event, effect.fields)
                self._notes[host.name].append(event)
            observe(host, effect, lineage)

        self.cluster.observe = record  # type: ignore[method-assign]

    def _advance(self) -> None:
        super()._advance()
        for number, host in enumerate(self.cluster.hosts):
            if host.is_up:
                self._render(self.cluster.status(number), self._notes.pop(host.name, []))

    def _render(self, status: NodeStatus, events: list[ReportedEvent]) -> None:
        key = _without_counters(status)
        if key in self._seen and not events:
            return
        self._seen.add(key)
        self._dashboard.events = events
        html = self._dashboard.render(status)
        self.words.update(re.findall("<h1>(.*)</h1>", html))
        assert not PROTOCOL_TERMS.findall(html.partition('<section id="events">')[2])
        if status.topology.root is not None:
            assert not set(status.topology.unreachable) & set(status.topology.shares)
            assert max(map(len, topology_lines(status, 80))) <= 80


def _without_counters(status: NodeStatus) -> str:
    """Return a key that is equal for statuses that differ only in their positive numbers."""
    return re.sub(r"(?<![\w.-])(?:[1-9][\d.]*|0\.\d*[1-9]\d*)|[0-9a-f]{16,}", "1", repr(status))


def watch(plan: RunPlan, dashboard: Dashboard) -> set[str]:
    """Render the statuses of a run, and return their headlines."""
    run = WatchedRun(plan, dashboard)
    with memoized_plans():
        assert run.go().fault == ""
    return run.words


def test_page_shows_every_status_of_a_small_simulation(dashboard: Dashboard) -> None:
    plan = CampaignSpec(0, 1, nodes=2, kinds=frozenset({"crashes"})).run_plan(0)
    assert {"Joining", "Healthy"} <= watch(plan, dashboard)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2 * len(PROFILES)))
def test_page_shows_every_status_of_a_seed(dashboard: Dashboard, seed: int) -> None:
    assert "Healthy" in watch(CampaignSpec(seed, seed + 1).run_plan(seed), dashboard)


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["gpus", "exclusions", "tie-breaker"])
def test_page_shows_every_status_of_a_named_profile(dashboard: Dashboard, profile: str) -> None:
    assert "Healthy" in watch(CampaignSpec(1, 2, profile).run_plan(1), dashboard)


@pytest.mark.slow_variants
@pytest.mark.parametrize("state", sorted(NodeState, key=NodeState.MEMBER.__ne__))
def test_page_shows_every_job_and_run_that_the_daemon_adds(
    dashboard: Dashboard, state: NodeState
) -> None:
    """The simulator has neither runs nor a history, and its jobs always have their sizes."""
    sizes = dict.fromkeys(("rounds", "epochs", "batch", "samples"), 2)
    jobs = [(job_with(state=stage, **sizes),) for stage in JobStage]
    jobs += [(), (job_with(state="preparing"),)]
    kinds: list[dict[str, Any]] = [
        {},
        {"job": "job-1"},
        {"own_steps": OwnProgress(0, 0)},
        {"ranks": RankDetails((), (), 0)},
        {"whole": WholeRunDetails("")},
    ]
    plain = RunStatus("train-1", RunState.RUNNING, "", "desk", True, 0)  # type: ignore[arg-type]
    runs = [(replace(plain, state=one, **kind),) for one in RunState for kind in kinds]
    for job, run in product(jobs, [(), *runs]):
        assert "</html>" in dashboard.render(node(*job, runs=run, state=state))
