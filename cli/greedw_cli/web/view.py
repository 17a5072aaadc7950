"""The dashboard's template context, built from daemon replies and the job's metrics log."""

import contextlib
import re
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from textwrap import shorten
from typing import Any, Final

import msgspec

from greedw_cli import figures
from greedw_cli.daemon import ask_status, convert
from greedw_cli.jobs.job_history import WholeHistory, seconds_left
from greedw_cli.jobs.job_words import words_of
from greedw_cli.observation import event_text
from greedw_cli.observation.status import condition
from greedw_cli.seen import TAKES_PART, JobSeen, NodeSeen, newest_job
from greedw_cli.web import charts, network, sentences
from greedw_cli.web.axis import Axis, Happened
from greedw_cli.web.sentences import NextStep, headline
from greedw_daemon.checkpoints.store import DIRECTORY
from greedw_daemon.control.client import ControlClient
from greedw_daemon.jobs.curves import JobCurves
from greedw_p2p.errors import DaemonError, Exit, GreedwError
from greedw_p2p.explain.responses import BurdenStatus, ExplanationStatus
from greedw_p2p.log.audit_report import AuditReport

_LOSSES: Final = frozenset({"frozen", "job waits", "member removed", "peer left", "peer lost"})
_GAINS: Final = frozenset(
    {"job goes on", "member admitted", "member replaced", "peer heard again", "quorum back"}
)
"""Events that affect the curves and are marked on the charts."""

_THIS_MACHINE: Final = re.compile(r"\bthis (?:machine|node)\b")

EVENTS_KEPT: Final = 1000
EVENTS_SHOWN: Final = 15

EVENT_CHARS_MAX: Final = 200
"""Maximum length of an event's text. The latest job's full error appears higher on the page."""

SLOW_S: Final = 30.0
"""Refresh interval for the expensive calls: plan, audit and bottleneck member."""

SLOW_ROUND_S: Final = 20.0
"""Round times above this are displayed, because the page would otherwise look stalled."""

Call = Callable[..., dict[str, Any]]


class PageView:
    """Queries the daemon for the dashboard, and caches events and expensive results."""

    def __init__(self, state_dir: Path, client: ControlClient) -> None:
        """Start with empty caches, without contacting the daemon."""
        self._state_dir, self._client = state_dir, client
        self._history = WholeHistory(state_dir, "")
        self._events: list[event_text.Event] = []
        self._feed: dict[str, Any] = {"last": EVENTS_KEPT}
        self._plan: ExplanationStatus | None = None
        self._audit: AuditReport | None = None
        self._burden: BurdenStatus | None = None
        self._slow_at_s = float("-inf")
        self._last: dict[str, Any] = {}

    def look(self) -> dict[str, Any]:
        """Return the template context, or the previous one with an error headline on failure."""
        try:
            self._last = self._seen() | {"seen_s": time.time()}
        except GreedwError as error:
            return self._last | {"headline": self._failure(error), "left_s": None, "trouble": ()}
        return self._last

    def _failure(self, error: GreedwError) -> sentences.Headline:
        """Return the headline for a failed call. The error's own text would reveal local paths."""
        if doing := self._client.starting():
            return headline("starting", f"{doing}.")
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

    def _seen(self) -> dict[str, Any]:
        answer = ask_status(self._client)
        if not answer.get("prepared", True):
            steps = [
                NextStep("Create a cluster", "greedw init"),
                NextStep("Or join one, with a token from greedw invite", "greedw join TOKEN"),
            ]
            told = headline("new", "This node is not in a cluster yet.")
            return {"headline": told, "steps": steps, "version": answer["version"]}
        node = convert(answer, NodeSeen)
        job = newest_job(node)
        self._read_events()
        if time.monotonic() - self._slow_at_s >= SLOW_S:
            self._ask_slowly(job)
        shown = [event for event in self._events if event.event not in event_text.DETAILS]
        return {
            "headline": sentences.headline_of(node),
            "trouble": sentences.trouble_of(node, self._burden),
            "steps": sentences.steps_of(node, has_checkpoint=self._has_checkpoint(job)),
            "node": node,
            "alone": "" if job is None or job.ways is None else job.ways.alone,
            "members": self._members(node, job),
            "network": self._network(node, job),
            "events": [_told(event, node.name) for event in shown[: -EVENTS_SHOWN - 1 : -1]],
            "version": answer["version"],
        } | ({} if job is None else self._progress(node, job))

    def _has_checkpoint(self, job: JobSeen | None) -> bool:
        return job is not None and (self._state_dir / DIRECTORY / job.id).exists()

    def _progress(self, node: NodeSeen, job: JobSeen) -> dict[str, Any]:
        """Return the template context for the job's progress and charts."""
        if self._history.job != job.id:
            self._history = WholeHistory(self._state_dir, job.id)
        jobs, left_s = self._history.read_on(node.jobs), seconds_left(self._state_dir, job)
        is_counted = not words_of(job.kind).ends_when_done
        told = {
            "job": job,
            "detail": sentences.detail_of(job),
            "done": job.round / job.rounds if is_counted else None,
            "left_s": left_s,
            "ends_s": None if left_s is None else time.time() + left_s,
        }
        if not jobs:
            return told
        waits = job.state == "waiting" or not node.hears_quorum
        pieces = [(each.rounds.points[0].begin_s, each.end_s) for each in jobs]
        last_s = pieces[-1][1]
        if waits:
            pieces[-1] = pieces[-1][0], max(last_s, time.time())
        axis = Axis(pieces)
        happened = [
            Happened(_time_of(event), _plainly(event, node.name), event.event in _LOSSES)
            for event in self._events
            if event.event in _LOSSES | _GAINS
        ]
        return told | {
            "axis": axis,
            "charts": _charts(job, jobs, axis),
            "marks": axis.marks(happened),
            "took_s": axis.length_s,
            "last_s": last_s,
            "round_s": _slow_round_s(jobs[-1]),
        }

    def _members(self, node: NodeSeen, job: JobSeen | None) -> list[dict[str, Any]]:
        """Return each member's share of the work and the breakdown of its round time."""
        counted = {each.node: each.samples for each in self._audit.nodes} if self._audit else {}
        whole = sum(counted.values())
        shares = _shares(node, job)
        times = [m.compute_ms + m.transfer_ms for m in node.members if m.state in TAKES_PART]
        longest = max(times, default=0) or 1
        return [
            {
                "is": member,
                "here": member.state in TAKES_PART,
                "condition": "" if member.state in TAKES_PART else condition(member),
                "share": shares[member.name],
                "of_job": counted.get(member.id, 0) / whole if whole else None,
                "times": (
                    ("compute", member.compute_ms / longest),
                    # The reported transfer time includes the wait time.
                    ("transfer", (member.transfer_ms - member.wait_ms) / longest),
                    ("wait", member.wait_ms / longest),
                ),
            }
            for member in node.members
        ]

    def _network(self, node: NodeSeen, job: JobSeen | None) -> network.NetworkPicture | None:
        """Return the network diagram, or None with fewer than two members."""
        if len(node.members) < 2:
            return None
        shares = _shares(node, job)
        machines = [
            network.Machine(m.name, shares[m.name], m.state in TAKES_PART) for m in node.members
        ]
        alone = "" if job is None or job.ways is None else job.ways.alone
        if alone:
            others = [member.name for member in node.members if member.name != alone]
            return network.draw(machines, network.links_of_one(self._plan, alone, others))
        return network.draw(machines, network.links_of_plan(self._plan))

    def _ask_slowly(self, job: JobSeen | None) -> None:
        self._slow_at_s = time.monotonic()
        burden = self._client.call("burden")["burden"]
        self._burden = msgspec.convert(burden, BurdenStatus | None)
        self._plan = self._audit = None
        with contextlib.suppress(DaemonError):  # a node that is not a member has no plan
            self._plan = convert(self._client.call("explain"), ExplanationStatus)
        if job is not None and job.state != "preparing":
            with contextlib.suppress(DaemonError):
                self._audit = convert(self._client.call("audit", job=job.id)["audit"], AuditReport)

    def _read_events(self) -> None:
        """Fetch new events, starting over if the daemon has restarted.

        Events from just before a restart are missed unless the dashboard was open at the time.
        """
        while True:
            page = self._client.call("events", **self._feed)
            if page["restarted"]:
                self._events, self._feed = [], {"last": EVENTS_KEPT}
                continue
            new = msgspec.convert(page["events"], list[event_text.Event])
            self._events = [*self._events, *new][-EVENTS_KEPT:]
            since = new[-1].sequence if new else page["newest"]
            self._feed = {"feed": page["feed"], "since": since}
            if since >= page["newest"]:
                return


def _shares(node: NodeSeen, job: JobSeen | None) -> Mapping[str, float]:
    """Return each member's current share of a round, from 0 to 1; all 0 without a job."""
    if job is None or job.state in sentences.ENDED:
        return {member.name: 0.0 for member in node.members}
    if job.ways is not None and job.ways.alone:
        return {member.name: float(member.name == job.ways.alone) for member in node.members}
    whole = sum(member.share for member in node.members) or 1
    return {member.name: member.share / whole for member in node.members}


def _charts(job: JobSeen, jobs: Sequence[JobCurves], axis: Axis) -> list[charts.Chart]:
    words, losses = words_of(job.kind), [each.rounds for each in jobs]
    mean = job.smoothed.mean if job.smoothed is not None else None
    held_out = [each.held_out for each in jobs]
    has_accuracy = any(point.total for each in jobs for point in each.accuracy.points)
    rounds = jobs[-1].rounds.points
    batch = sum(point.samples for point in rounds) / sum(point.count for point in rounds)
    if words.ends_when_done:
        drawn = [
            charts.line_chart("Rank change", losses, axis, figures.loss, newest=job.loss),
            charts.speed_chart("Rounds per second", jobs, axis, 1.0),
        ]
    else:
        score = (
            charts.line_chart(
                "Accuracy",
                [each.accuracy for each in jobs],
                axis,
                charts.accuracy,
                newest=job.accuracy,
                is_fraction=True,
            )
            if has_accuracy
            else charts.line_chart("Held-out loss", held_out, axis, figures.loss)
        )
        drawn = [
            score,
            charts.line_chart("Loss", losses, axis, figures.loss, newest=mean),
            charts.speed_chart("Samples per second", jobs, axis, batch),
        ]
    return [chart for chart in drawn if chart is not None]


def _slow_round_s(curves: JobCurves) -> float | None:
    """Return the recent mean round time if it exceeds ``SLOW_ROUND_S``, else None."""
    points = curves.rounds.points[-10:]
    rounds = points[-1].round - points[0].begun
    took_s = points[-1].end_s - points[0].begin_s
    return took_s / rounds if rounds and took_s / rounds > SLOW_ROUND_S else None


def _told(event: event_text.Event, machine: str) -> tuple[float, str, str]:
    return _time_of(event), event.severity, _plainly(event, machine)


def _time_of(event: event_text.Event) -> float:
    return datetime.fromisoformat(event.time).timestamp()


def _plainly(event: event_text.Event, machine: str) -> str:
    """Return an event's text with "this machine" replaced by its name, for remote viewers."""
    text = event_text.plainly(event.event, event.fields)
    # Fields stay unchanged: a peer's reason may say "this machine" of that peer.
    quoted = [re.escape(f) for f in map(str, event.fields.values()) if _THIS_MACHINE.search(f)]
    pattern = "|".join([*quoted, f"(?P<own>{_THIS_MACHINE.pattern})"])
    named = re.sub(pattern, lambda found: machine if found["own"] else found[0], text)
    return shorten(named, EVENT_CHARS_MAX, placeholder=" ...")
