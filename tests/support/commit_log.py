"""Commit times from a daemon's log, and the round times and pauses that follow from them."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise
from statistics import median
from typing import Final

from greedw_daemon.harness.process import DaemonProcess

# All daemons use this machine's clock, so their timestamps are comparable.
RECENT_ROUNDS: Final = 20
"""Number of most recent rounds from which the round time is estimated."""

_COMMITTED: Final = re.compile(
    r'timestamp=(\S+) level=debug .*event="entry committed" entry=(\d+) kind=(\w+)'
)


@dataclass(frozen=True, slots=True, order=True)
class LoggedCommit:
    """A logged commit of an entry. ``at_s`` is on the ``time.time`` scale."""

    at_s: float
    entry: int
    kind: str


def parse_commits(log: str) -> list[LoggedCommit]:
    """Return the commits of all incarnations in a daemon's log. Requires level debug."""
    return [
        LoggedCommit(datetime.fromisoformat(at).timestamp(), int(entry), kind)
        for at, entry, kind in _COMMITTED.findall(log)
    ]


def commits_of(daemon: DaemonProcess) -> list[LoggedCommit]:
    """Return the commits of all incarnations of a daemon that logs at level debug."""
    return parse_commits(daemon.log())


def round_s(commits: Iterable[LoggedCommit]) -> float:
    """Return the median interval between recent rounds. The median ignores isolated pauses.

    Raises:
        ValueError: fewer than two rounds were committed.
    """
    times = [commit.at_s for commit in commits if commit.kind == "round"][-RECENT_ROUNDS:]
    if len(times) < 2:
        raise ValueError("fewer than two rounds were committed")
    return median(later - earlier for earlier, later in pairwise(times))


def since(commits: Iterable[LoggedCommit], at_s: float) -> list[LoggedCommit]:
    """Return the commits after ``at_s``."""
    return [commit for commit in commits if commit.at_s > at_s]


def longest_pause_s(commits: Sequence[LoggedCommit], begin_s: float, end_s: float) -> float:
    """Return the longest interval without a commit between ``begin_s`` and ``end_s``."""
    times = [commit.at_s for commit in commits if begin_s < commit.at_s < end_s]
    return max(later - earlier for earlier, later in pairwise([begin_s, *times, end_s]))
