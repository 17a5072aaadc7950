"""Five daemons train one model through crashes, partitions and stalls without losing work.

All tests share one job. Its fixture finally stops it, and checks that all replicas are identical
and that every sample was counted once.
"""

import re
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from tests.support.commit_log import LoggedCommit, commits_of, parse_commits, round_s, since

from .fault_scenario import PROGRESS_S, FaultScenario

NAMES: Final = "abcde"
FOUNDER: Final = "a"

Run = Callable[..., Any]


def leader(scenario: FaultScenario, at: str = FOUNDER) -> str:
    return str(scenario.daemons[at].status()["leader"])


def kill_and_check_recovery(scenario: FaultScenario, victims: Iterable[str]) -> None:
    """Kill daemons simultaneously and wait for two commits, as the first may precede the kill.

    ``benchmarks/recovery.py`` measures their latency, and the simulator bounds it.
    """
    victims = list(victims)
    survivors = [daemon for name, daemon in scenario.daemons.items() if name not in victims]
    round_time_s = round_s(commits_of(survivors[0]))
    leader_name = leader(scenario, survivors[0].name)
    # The logs are long and are polled repeatedly, so parse only the new part.
    known = {daemon.name: len(daemon.log()) for daemon in survivors}
    killed_s = min(scenario.daemons[name].kill() for name in victims)
    for daemon in survivors:
        first, second = scenario.cluster.wait_for(
            partial(two_commits, daemon, known[daemon.name], killed_s),
            PROGRESS_S,
            f"{daemon.name} to commit after {', '.join(victims)} died",
            log_source=daemon,
        )
        summary = (
            f"killed {', '.join(victims)} (leader {leader_name}), rounds of {round_time_s:.3f} s: "
            f"{daemon.name} committed after {first.at_s - killed_s:.3f} s "
            f"and {second.at_s - killed_s:.3f} s"
        )
        sys.stdout.write(summary + "\n")


def two_commits(daemon: DaemonProcess, known: int, after_s: float) -> list[LoggedCommit] | None:
    """Return the first two commits after ``after_s`` and log offset ``known``, or None."""
    commits = since(parse_commits(daemon.log()[known:]), after_s)
    return commits[:2] if len(commits) >= 2 else None


@pytest.fixture(scope="module")
def scenario(networked: Callable[..., LocalCluster], greedw) -> Iterator[FaultScenario]:
    scenario = FaultScenario.start(networked(*NAMES))
    yield scenario
    scenario.stop_and_verify(greedw)


@pytest.mark.boundary
@pytest.mark.slow
def test_training_survives_killing_the_leader_and_the_founder_in_turn(
    scenario: FaultScenario,
) -> None:
    leader_name = leader(scenario)
    for victim in (leader_name, FOUNDER if leader_name != FOUNDER else "b"):
        kill_and_check_recovery(scenario, [victim])
        scenario.cluster.start(victim)
        scenario.wait_until_training(NAMES)


@pytest.mark.slow
def test_training_survives_killing_two_of_five_simultaneously(scenario: FaultScenario) -> None:
    leader_name = leader(scenario)
    victims = [leader_name, "b" if leader_name != "b" else "c"]
    kill_and_check_recovery(scenario, victims)
    scenario.cluster.start(*victims)
    scenario.wait_until_training(NAMES)


@pytest.mark.slow
def test_partitioned_minority_freezes_while_the_majority_keeps_training(
    scenario: FaultScenario, greedw: Run
) -> None:
    leader_name = leader(scenario)
    minority = [leader_name, "b" if leader_name != "b" else "c"]
    majority = [name for name in NAMES if name not in minority]
    scenario.cluster.network.partition(minority, majority)
    try:
        for name in minority:
            status = greedw(
                "status", "--check", "--state-dir", scenario.wait_until_frozen(name).state_dir
            )
            assert status.code == 7, status
            assert "2 of 5 members reachable, 3 needed" in status.out
            for missing in majority:
                assert re.search(rf"\b{missing} at \S+ \(suspected, ", status.out), status.out
        frozen = {name: scenario.job.round_at(scenario.daemons[name]) for name in minority}
        scenario.job.wait_for_rounds([scenario.daemons[name] for name in majority], 3, PROGRESS_S)
        assert {name: scenario.job.round_at(scenario.daemons[name]) for name in minority} == frozen
    finally:
        scenario.cluster.network.heal()
    scenario.wait_until_training(NAMES)


@pytest.mark.slow
def test_node_stalled_for_ten_seconds_does_not_block_training_and_catches_up(
    scenario: FaultScenario,
) -> None:
    victim = scenario.daemons[leader(scenario)]
    others = [daemon for daemon in scenario.daemons.values() if daemon is not victim]
    incarnation = victim.status()["incarnation"]
    end_s = time.time() + 10
    victim.freeze(worker=True)
    scenario.job.wait_for_rounds(others, 3, PROGRESS_S)
    scenario.cluster.wait_for(lambda: time.time() > end_s, 11, "ten seconds to pass")
    victim.thaw()
    scenario.wait_until_training(NAMES)
    assert victim.status()["incarnation"] == incarnation
