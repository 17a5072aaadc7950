"""Five daemons train one model while each of them fails, in every way, and nothing is lost.

All tests share one job, which the last one sees to its end: whatever failed before, every replica
has the same bytes and every sample counted once.
"""

import re
import sys
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from tests.support.commit_log import LoggedCommit, commits_of, parse_commits, round_s, since

from .ordeal import GO_ON_S, Ordeal

NAMES: Final = "abcde"
FOUNDER: Final = "a"
RESUME_S: Final = 3.0
"""With two round times, what survivors may take from a SIGKILL to their next commit."""

Run = Callable[..., Any]


def leader(ordeal: Ordeal, at: str = FOUNDER) -> str:
    return str(ordeal.daemons[at].status()["leader"])


def survive(ordeal: Ordeal, victims: Iterable[str]) -> None:
    """Kill daemons at once and check how soon the others commit again, twice."""
    victims = list(victims)
    survivors = [daemon for name, daemon in ordeal.daemons.items() if name not in victims]
    pace_s = round_s(commits_of(survivors[0]))
    led = leader(ordeal, survivors[0].name)
    # Logs grow long, and are looked at again and again.
    known = {daemon.name: len(daemon.log()) for daemon in survivors}
    killed_s = min(ordeal.daemons[name].kill() for name in victims)
    for daemon in survivors:
        first, second = ordeal.cluster.wait_for(
            partial(two_commits, daemon, known[daemon.name], killed_s),
            2 * pace_s + RESUME_S + 10,
            f"{daemon.name} to commit after {', '.join(victims)} died",
            log_source=daemon,
        )
        told = (
            f"killed {', '.join(victims)} (leader {led}), rounds of {pace_s:.3f} s: "
            f"{daemon.name} committed after {first.at_s - killed_s:.3f} s "
            f"and {second.at_s - killed_s:.3f} s"
        )
        sys.stdout.write(told + "\n")
        assert first.at_s - killed_s <= 2 * pace_s + RESUME_S, told
        # The first may have been decided before; the second one was not.
        assert second.at_s - killed_s <= 3 * pace_s + RESUME_S, told


def two_commits(daemon: DaemonProcess, known: int, after_s: float) -> list[LoggedCommit] | None:
    """Return the first two after a time, once they are in the log beyond what was known of it."""
    commits = since(parse_commits(daemon.log()[known:]), after_s)
    return commits[:2] if len(commits) >= 2 else None


@pytest.fixture(scope="module")
def ordeal(networked: Callable[..., LocalCluster]) -> Ordeal:
    return Ordeal.begin(networked(*NAMES))


@pytest.mark.slow
def test_leader_and_founder_killed_in_turn_are_survived_and_rejoin(ordeal: Ordeal) -> None:
    led = leader(ordeal)
    for victim in (led, FOUNDER if led != FOUNDER else "b"):
        survive(ordeal, [victim])
        ordeal.cluster.start(victim)
        ordeal.trains(NAMES)


@pytest.mark.slow
def test_two_of_five_killed_at_once_are_survived_and_rejoin(ordeal: Ordeal) -> None:
    led = leader(ordeal)
    victims = [led, "b" if led != "b" else "c"]
    survive(ordeal, victims)
    ordeal.cluster.start(*victims)
    ordeal.trains(NAMES)


@pytest.mark.slow
def test_two_of_five_that_are_cut_off_freeze_and_the_others_go_on_until_it_heals(
    ordeal: Ordeal, greedw: Run
) -> None:
    led = leader(ordeal)
    fewer = [led, "b" if led != "b" else "c"]
    more = [name for name in NAMES if name not in fewer]
    ordeal.cluster.network.partition(fewer, more)
    try:
        for name in fewer:
            status = greedw("status", "--check", "--state-dir", ordeal.freezes(name).state_dir)
            assert status.code == 7, status
            assert "2 of 5 members reachable, 3 needed" in status.out
            for missing in more:
                assert re.search(rf"\b{missing} at \S+ \(suspected, ", status.out), status.out
        frozen = {name: ordeal.job.round_at(ordeal.daemons[name]) for name in fewer}
        ordeal.job.wait_for_rounds([ordeal.daemons[name] for name in more], 3, GO_ON_S)
        assert {name: ordeal.job.round_at(ordeal.daemons[name]) for name in fewer} == frozen
    finally:
        ordeal.cluster.network.heal()
    ordeal.trains(NAMES)


@pytest.mark.slow
def test_node_that_stands_still_for_ten_seconds_holds_nobody_up_and_catches_up(
    ordeal: Ordeal,
) -> None:
    victim = ordeal.daemons[leader(ordeal)]
    others = [daemon for daemon in ordeal.daemons.values() if daemon is not victim]
    incarnation = victim.status()["incarnation"]
    end_s = time.time() + 10
    victim.freeze(worker=True)
    ordeal.job.wait_for_rounds(others, 3, GO_ON_S)
    ordeal.cluster.wait_for(lambda: time.time() > end_s, 11, "ten seconds to pass")
    victim.thaw()
    ordeal.trains(NAMES)
    assert victim.status()["incarnation"] == incarnation


@pytest.mark.slow
def test_run_with_all_these_failures_ends_with_equal_replicas_and_every_sample_counted_once(
    ordeal: Ordeal, greedw: Run
) -> None:
    ordeal.ends_whole(greedw)
