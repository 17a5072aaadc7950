"""The dashboard's template context, built from daemon replies and the job's metrics log."""

import contextlib
import re
import time
from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path
from textwrap import shorten
from typing import Any, Final

from greedw_cli import formatting
from greedw_cli.daemon import read_status
from greedw_cli.jobs.job_history import CurveHistory, seconds_left
from greedw_cli.jobs.job_text import terms_of
from greedw_cli.jobs.rank_text import DEVICE_TITLES, device_rows, speed_text
from greedw_cli.jobs.run_rows import TITLES, count_text, run_rows
from greedw_cli.jobs.run_text import current_ranks, notable_runs, without_superseded_jobs
from greedw_cli.jobs.time_text import job_comparison_text, machines_text
from greedw_cli.observation import event_text
from greedw_cli.observation.gpu_text import load_text, memory_text, user_text
from greedw_cli.observation.plan_text import bottleneck_text
from greedw_cli.observation.status import unavailable_text
from greedw_cli.observation.topology import plan_heading
from greedw_cli.status_details import PARTICIPATING_STATES, JobDetails, NodeDetails, newest_job
from greedw_cli.web import charts, network, status_text
from greedw_cli.web.axis import Axis, TimelineEvent
from greedw_cli.web.status_text import NextStep, headline
from greedw_daemon.checkpoints.store import DIRECTORY
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.diagnostic_calls import AuditJob, FindBottleneck
from greedw_daemon.history.curves import JobCurves
from greedw_daemon.runs.status import RunStatus
from greedw_p2p.cluster.node.status import JobStage, MemberStatus, ReportedEvent
from greedw_p2p.errors import DaemonError, Exit, GreedwError
from greedw_p2p.ids import NodeId
from greedw_p2p.plan.explain.responses import BottleneckStatus

_DISRUPTION_EVENTS: Final = frozenset(
    {"frozen", "job waits", "member removed", "peer left", "peer lost"}
)
_RECOVERY_EVENTS: Final = frozenset(
    {"job goes on", "member admitted", "member replaced", "peer heard again", "quorum back"}
)
"""Disruptions and recoveries affect the curves, so both are marked on the charts."""


EVENTS_KEPT: Final = 1000
EVENTS_SHOWN: Final = 15
RUNS_SHOWN: Final = 30

EVENT_CHARS_MAX: Final = 200
"""Maximum length of an event's text. The latest job's full error appears higher on the page."""

BOTTLENECK_REFRESH_S: Final = 10.0
"""Refresh interval of a job's bottleneck member, for which the daemon computes several plans."""

SLOW_ROUND_S: Final = 20.0
"""Round times above this are displayed, because the page would otherwise look stalled."""


class DashboardView:
    """Queries the daemon for the dashboard, and caches its events and the bottleneck member."""

    def __init__(self, state_dir: Path, client: ControlClient) -> None:
        """Start with empty caches, without contacting the daemon."""
        self._state_dir, self._client = state_dir, client
        self._history = CurveHistory(state_dir, "")
        self._events: list[ReportedEvent] = []
        self._events_call = calls.GetEvents(last=EVENTS_KEPT)
        self._bottleneck: BottleneckStatus | None = None
        self._bottleneck_period: tuple[str, float] | None = None
        self._last_context: dict[str, Any] = {}

    def template_context(self) -> dict[str, Any]:
        """Return the template context; on failure, the previous one with an error headline."""
        try:
            self._last_context = self._build_context() | {"seen_s": time.time()}
        except GreedwError as error:
            return self._last_context | {
                "headline": self._error_headline(error),
                "is_stale": True,
                "left_s": None,
                "trouble": (),
                "steps": (),
            }
        return self._last_context

    def _error_headline(self, error: GreedwError) -> status_text.Headline:
        """Return the headline for a failed call. The error's own text would reveal local paths."""
        if stage := self._client.startup_progress():
            return headline("starting", f"{stage}.")
        if isinstance(error, DaemonError) and error.exit_code == Exit.NOT_RUNNING:
            return headline(
                "no daemon",
                "greedwd is not running on this machine. The other members continue if they have "
                "a quorum; open the dashboard on one of them.",
            )
        if isinstance(error, DaemonError) and error.exit_code == Exit.INCOMPATIBLE:
            return headline(
                "no answer", "greedwd runs a different version of greedw. Restart greedw web."
            )
        return headline(
            "no answer", "greedwd is not responding. The daemon or this machine may be busy."
        )

    def _build_context(self) -> dict[str, Any]:
        node = read_status(self._client, shows_gpus=True)
        if not node.has_cluster:
            steps = [
                NextStep("Create a cluster", "greedw up"),
                NextStep(
                    "Or join one, with the token that greedw up prints there", "greedw up TOKEN"
                ),
            ]
            no_cluster = headline("new", "This node is not in a cluster yet.")
            return {"headline": no_cluster, "steps": steps, "version": node.version}
        node = without_superseded_jobs(node)
        ranks_run = current_ranks(node)
        job = None if ranks_run else newest_job(node)
        self._read_events()
        shown = [event for event in self._events if event.event not in event_text.DETAIL_EVENTS]
        return {
            "headline": status_text.headline_of(node),
            "trouble": status_text.problems_of(node, self._bottleneck_of(job)),
            "steps": status_text.next_steps(node, has_checkpoint=self._has_checkpoint(job)),
            "runs": _runs(node),
            "gpus": [(gpu, memory_text(gpu), load_text(gpu), user_text(gpu)) for gpu in node.gpus],
            "ranks": ranks_run and _ranks(ranks_run),
            "node": node,
            "alone": _solo_trainer(job),
            "members": self._members(node, job),
            "network": _network(node, job),
            "plan": _plan_texts(node, job),
            "events": [_event_row(event, node.name) for event in shown[: -EVENTS_SHOWN - 1 : -1]],
            "version": node.version,
        } | (self._progress(node, job) if job is not None and job.state.has_started else {})

    def _has_checkpoint(self, job: JobDetails | None) -> bool:
        return job is not None and (self._state_dir / DIRECTORY / job.id).exists()

    def _progress(self, node: NodeDetails, job: JobDetails) -> dict[str, Any]:
        """Return the template context for the progress and charts of a job that has started."""
        if self._history.job != job.id:
            self._history = CurveHistory(self._state_dir, job.id)
        jobs, remaining_s = self._history.update(node.jobs), seconds_left(self._state_dir, job)
        has_fixed_length = not terms_of(job.kind).ends_on_convergence
        context = {
            "job": job,
            "detail": status_text.progress_details(job),
            "report": [*filter(None, (machines_text(job), job_comparison_text(job)))],
            "done": job.newest_round / job.rounds if has_fixed_length else None,
            "left_s": remaining_s,
            "ends_s": None if remaining_s is None else time.time() + remaining_s,
        }
        if not jobs:
            return context
        is_stalled = job.state is JobStage.WAITING or not node.hears_quorum
        pieces = [(each.rounds.points[0].begin_s, each.end_s) for each in jobs]
        last_s = pieces[-1][1]
        if is_stalled:
            pieces[-1] = pieces[-1][0], max(last_s, time.time())
        axis = Axis(pieces)
        timeline = [
            TimelineEvent(
                _time_of(event), _event_text(event, node.name), event.event in _DISRUPTION_EVENTS
            )
            for event in self._events
            if event.event in _DISRUPTION_EVENTS | _RECOVERY_EVENTS
        ]
        return context | {
            "axis": axis,
            "charts": _charts(job, jobs, axis),
            "marks": axis.marks(timeline),
            "took_s": axis.length_s,
            "last_s": last_s,
            "round_s": _slow_round_s(jobs[-1]),
        }

    def _members(self, node: NodeDetails, job: JobDetails | None) -> list[dict[str, Any]]:
        """Return each member's share of the work and the breakdown of its round time."""
        samples_by_node = self._samples_by_node(job)
        total = sum(samples_by_node.values())
        shares = _shares(node, job)
        times = [
            m.compute_ms + m.transfer_ms for m in node.members if m.state in PARTICIPATING_STATES
        ]
        longest = max(times, default=0) or 1
        return [
            {
                "is": member,
                "here": member.state in PARTICIPATING_STATES,
                "condition": ""
                if member.state in PARTICIPATING_STATES
                else unavailable_text(member),
                "activity": status_text.activity_of(node, member.name),
                "share": shares[member.name],
                "of_job": samples_by_node.get(member.id, 0) / total if total else None,
                "times": (
                    ("compute", member.compute_ms / longest),
                    # The reported transfer time includes the wait time.
                    ("transfer", (member.transfer_ms - member.wait_ms) / longest),
                    ("wait", member.wait_ms / longest),
                ),
            }
            for member in _by_name(node.members)
        ]

    def _samples_by_node(self, job: JobDetails | None) -> dict[NodeId, int]:
        """Return the samples that each node has computed in a job."""
        if job is not None and job.state.has_started:
            with contextlib.suppress(DaemonError):  # a node may know a job only from its peers
                audit = self._client.send(AuditJob(job.id, is_partial=True)).audit
                return {each.node: each.samples for each in audit.nodes}
        return {}

    def _bottleneck_of(self, job: JobDetails | None) -> BottleneckStatus | None:
        if job is None or job.state is not JobStage.RUNNING:
            return None
        period = job.id, time.monotonic() // BOTTLENECK_REFRESH_S
        if period != self._bottleneck_period:
            self._bottleneck = self._client.send(FindBottleneck()).bottleneck
            self._bottleneck_period = period
        return self._bottleneck

    def _read_events(self) -> None:
        """Fetch new events, starting over if the daemon has restarted.

        Events from just before a restart are missed unless the dashboard was open at the time.
        """
        while True:
            page = self._client.send(self._events_call)
            if page.restarted:
                self._events, self._events_call = [], calls.GetEvents(last=EVENTS_KEPT)
                continue
            new = page.events
            self._events = [*self._events, *new][-EVENTS_KEPT:]
            since = new[-1].sequence if new else page.newest
            self._events_call = calls.GetEvents(page.feed, since)
            if since >= page.newest:
                return


def _runs(node: NodeDetails) -> dict[str, Any] | None:
    if not (runs := notable_runs(node, RUNS_SHOWN)):
        return None
    return {
        "titles": TITLES,
        "rows": run_rows(node, runs),
        "count": count_text(node.runs),
        "more": len(node.runs) - len(runs),
    }


def _ranks(run: RunStatus) -> dict[str, Any] | None:
    """Return the speed and the devices of a run whose ranks have started."""
    if run.ranks is None or not run.ranks.devices:
        return None
    return {
        "speed": "" if run.waits_for else speed_text(run.ranks),
        "titles": DEVICE_TITLES,
        "rows": list(zip(run.ranks.devices, device_rows(run.ranks), strict=True)),
    }


def _network(node: NodeDetails, job: JobDetails | None) -> network.NetworkDiagram | None:
    """Return the network diagram, or None without a plan or with only one member."""
    tree = node.topology
    if tree.root is None or len(node.members) < 2:
        return None
    shares = _shares(node, job)
    machines = [
        network.Machine(m.name, shares[m.name], m.name not in tree.unreachable)
        for m in _by_name(node.members)
    ]
    if _solo_trainer(job):
        return network.draw(machines, tree.replica_links)
    return network.draw(machines, tree.links, tree.trees, tree.limit)


def _plan_texts(node: NodeDetails, job: JobDetails | None) -> list[str]:
    """Return the sentences below the network diagram."""
    if solo_trainer := _solo_trainer(job):
        return [f"These links replicate the state of {solo_trainer}."]
    limit = node.topology.limit
    return [plan_heading(node), *([] if limit is None else [bottleneck_text(limit)])]


def _solo_trainer(job: JobDetails | None) -> str:
    return "" if job is None or job.mode is None else job.mode.solo_trainer


def _by_name(members: Sequence[MemberStatus]) -> list[MemberStatus]:
    """Sort with "pi-2" before "pi-10". The daemon's order changes when a member restarts."""
    return sorted(members, key=lambda member: re.sub(r"\d+", lambda n: n[0].zfill(20), member.name))


def _shares(node: NodeDetails, job: JobDetails | None) -> Mapping[str, float]:
    """Return each member's current share of a round, from 0 to 1; all 0 without a job."""
    if job is None or not job.state.is_in_progress:
        return {member.name: 0.0 for member in node.members}
    if solo_trainer := _solo_trainer(job):
        return {member.name: float(member.name == solo_trainer) for member in node.members}
    total = sum(member.share for member in node.members) or 1
    return {member.name: member.share / total for member in node.members}


def _charts(job: JobDetails, jobs: Sequence[JobCurves], axis: Axis) -> list[charts.Chart]:
    terms, losses = terms_of(job.kind), [each.rounds for each in jobs]
    mean = job.smoothed.mean if job.smoothed is not None else None
    held_out = [each.held_out for each in jobs]
    has_accuracy = any(point.total for each in jobs for point in each.accuracy.points)
    rounds = jobs[-1].rounds.points
    batch = sum(point.samples for point in rounds) / sum(point.count for point in rounds)
    if terms.ends_on_convergence:
        candidates = [
            charts.line_chart("Rank change", losses, axis, formatting.loss, newest=job.loss),
            charts.throughput_chart("Rounds per second", jobs, axis, 1.0),
        ]
    else:
        score = (
            charts.line_chart(
                "Accuracy",
                [each.accuracy for each in jobs],
                axis,
                charts.format_accuracy,
                newest=job.accuracy,
                is_fraction=True,
            )
            if has_accuracy
            else charts.line_chart("Held-out loss", held_out, axis, formatting.loss)
        )
        candidates = [
            score,
            *(
                charts.line_chart(
                    name,
                    [each.metric(name) for each in jobs],
                    axis,
                    formatting.metric,
                    newest=value,
                )
                for name, value in job.metrics.items()
            ),
            charts.line_chart("Loss", losses, axis, formatting.loss, newest=mean),
            charts.throughput_chart("Samples per second", jobs, axis, batch),
        ]
    return [chart for chart in candidates if chart is not None]


def _slow_round_s(curves: JobCurves) -> float | None:
    """Return the recent mean round time if it exceeds ``SLOW_ROUND_S``, else None."""
    points = curves.rounds.points[-10:]
    rounds = points[-1].round - points[0].begun
    took_s = points[-1].end_s - points[0].begin_s
    return took_s / rounds if rounds and took_s / rounds > SLOW_ROUND_S else None


def _event_row(event: ReportedEvent, machine: str) -> tuple[float, str, str]:
    return _time_of(event), event.severity, _event_text(event, machine)


def _time_of(event: ReportedEvent) -> float:
    return datetime.fromisoformat(event.time).timestamp()


def _event_text(event: ReportedEvent, machine: str) -> str:
    """Return an event's text with "this machine" replaced by its name, for remote viewers."""
    named = event_text.brief_text(event.event, event.fields, machine)
    return shorten(named, EVENT_CHARS_MAX, placeholder=" ...")
