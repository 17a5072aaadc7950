"""Counts of the changes and state transfers in the daemons' logs, and the rules for them."""

import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import Final, NamedTuple

import msgspec

WARM_UP_STEPS: Final = 20
TREE_CHANGES_MAX: Final = 2

_LINE: Final = re.compile(
    r'^timestamp=(\S+) level=\S+ node=\S+ event="([^"]*)"(?: job=(\S+))?', re.MULTILINE
)
_ROUND: Final = re.compile(r'"event":"round","time":([\d.]+),"round":(\d+),')
_ROUND_NODES: Final = re.compile(r'"event":"round","time":([\d.]+),.*"nodes":(\d+)')
_JOB_ENDS: Final = frozenset({"job finished", "job stopped", "job failed", "job paused"})


class Counts(msgspec.Struct, frozen=True):
    """The events of a cluster after the first steps, until the end of its last job."""

    trees: int = 0
    leaders: int = 0
    shares: int = 0
    modes: int = 0
    state_fetches: int = 0
    link_checks: int = 0

    @property
    def keeps_rules(self) -> bool:
        """Whether the cluster was as steady as it must be under constant conditions."""
        return self.trees <= TREE_CHANGES_MAX and not (
            self.leaders or self.modes or self.state_fetches
        )


class _Event(NamedTuple):
    at_s: float
    name: str
    job: str


def warm_up_end_s(printed: Iterable[tuple[int, float]], metrics: Iterable[str]) -> float | None:
    """Return the Unix time at which the first steps were done; None if they never were.

    ``printed`` has the script's steps with their times. A script can be far behind its job, so the
    rounds in the job's ``metrics`` files count too.
    """
    rounds = ((int(line[2]), float(line[1])) for text in metrics for line in _ROUND.finditer(text))
    return min((at_s for step, at_s in (*printed, *rounds) if step >= WARM_UP_STEPS), default=None)


def count_events(logs: Iterable[str], from_s: float, until_s: float) -> Counts:
    """Count the events between two Unix times, but not after the end of the last job.

    Every daemon logs a change, but not always at the same entry: it may have missed entries, and it
    limits the rate of its events about shares. The daemon with the most events therefore counts.
    """
    daemons = [list(_events(log)) for log in logs]
    until_s = min(until_s, _last_job_end_s(event for events in daemons for event in events))
    counted = [
        Counter(event.name for event in events if from_s < event.at_s <= until_s)
        for events in daemons
    ]

    def changes(name: str) -> int:
        return max((counter[name] for counter in counted), default=0)

    return Counts(
        trees=changes("tree changed"),
        leaders=changes("leader changed"),
        shares=changes("shares changed"),
        modes=changes("mode changed"),
        state_fetches=sum(counter["state installed"] for counter in counted),
        link_checks=sum(counter["links checked"] for counter in counted),
    )


def job_start_s(logs: Iterable[str], job: str) -> float | None:
    """Return the Unix time of the first report of a job's start; None without any."""
    events = (event for log in logs for event in _events(log) if event.job == job)
    return min((event.at_s for event in events if event.name == "job started"), default=None)


def shared_rounds_s(metrics: Iterable[str]) -> list[float]:
    """Return the Unix times of the rounds with several machines in a run's metrics files."""
    rounds = (line for text in metrics for line in _ROUND_NODES.finditer(text))
    return [float(line[1]) for line in rounds if int(line[2]) > 1]


def _events(log: str) -> Iterator[_Event]:
    for line in _LINE.finditer(log):
        yield _Event(datetime.fromisoformat(line[1]).timestamp(), line[2], line[3] or "")


def _last_job_end_s(events: Iterable[_Event]) -> float:
    """Return the time of the first report of the last job's end; infinity if it has not ended."""
    ends_s: dict[str, float] = {}
    for event in sorted(events):
        if event.name == "job started" or event.name in _JOB_ENDS:
            end_s = event.at_s if event.name in _JOB_ENDS else math.inf
            ends_s[event.job] = min(ends_s.get(event.job, math.inf), end_s)
    return next(reversed(ends_s.values()), math.inf)
