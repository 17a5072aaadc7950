"""A slow link or a failed worker on one machine does not stop the other machines."""

import re
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from tests.support.commit_log import commits_of, longest_pause_s, round_s

from .fault_scenario import PROGRESS_S, FaultScenario

pytestmark = pytest.mark.slow

MEMBERS: Final = "abc"
FAST_MBIT: Final = 50.0
"""Low enough that rounds with the joiner are long compared with the jitter of a busy host."""

NOTICE_S: Final = 25.0

Run = Callable[..., Any]


@pytest.fixture(scope="module")
def three(networked: Callable[..., LocalCluster], greedw) -> Iterator[FaultScenario]:
    scenario = FaultScenario.start(
        networked(*MEMBERS, "d", members=MEMBERS), MEMBERS, mbit=FAST_MBIT
    )
    scenario.cluster.network.limit("d", FAST_MBIT / 10)
    yield scenario
    scenario.stop_and_verify(greedw)


def test_joiner_on_a_slow_link_is_admitted_while_another_members_worker_is_stalled(
    three: FaultScenario, greedw: Run
) -> None:
    members = [three.daemons[name] for name in MEMBERS]
    healthy, victim = members[:2], members[2]
    victim.freeze(daemon=False, worker=True)
    frozen_s = time.time()
    three.job.wait_for_rounds(healthy, 5, PROGRESS_S)
    pause_s = longest_pause_s(commits_of(healthy[0]), frozen_s, time.time())
    sys.stdout.write(f"a paused for {pause_s:.1f} s when the worker of c stalled\n")
    assert pause_s < 8.0
    for daemon in healthy:
        assert seen_by(daemon, "c") == ("alive", False)
    check_joining(three, healthy)
    for daemon in healthy:
        # After 30 s the stalled worker may have been replaced.
        assert seen_by(daemon, "c")[0] == "alive"
        assert not re.search(r'event="peer lost" peer=c ', daemon.log())
    victim.thaw()
    three.job.wait_for_rounds(members, 3, PROGRESS_S)
    shares = greedw("topology", "--json", "--state-dir", healthy[0].state_dir).json()["shares"]
    assert set(shares) == {*MEMBERS, "d"}
    assert min(shares.values()) > 0


def seen_by(daemon: DaemonProcess, name: str) -> tuple[str, bool]:
    """Return a member's state and whether it can compute, as a daemon reports them."""
    seen = {member["name"]: member for member in daemon.status()["members"]}
    return seen[name]["state"], seen[name]["can_compute"]


def check_joining(three: FaultScenario, others: list[DaemonProcess]) -> None:
    """Join d, and check that the others pause no longer than d needs for one state transfer."""
    round_time_s = round_s(commits_of(others[0]))
    begin_s = time.time()
    three.cluster.request_join("d", by="a")
    three.cluster.wait_for_members([*MEMBERS, "d"], PROGRESS_S)
    admitted_s = time.time()
    joiner = three.daemons["d"]
    three.job.wait_for_rounds([joiner], 4, PROGRESS_S)
    with_joiner_s = longest_pause_s(commits_of(joiner), admitted_s, time.time())
    for daemon in others:
        pause_s = longest_pause_s(commits_of(daemon), begin_s, admitted_s)
        summary = (
            f"rounds of {round_time_s:.3f} s, with d {with_joiner_s:.3f} s at most; admitted after "
            f"{admitted_s - begin_s:.1f} s; {daemon.name} paused for {pause_s:.3f} s at most"
        )
        sys.stdout.write(summary + "\n")
        # The state is twice as large as a round's result, and d also fetches up to two results.
        assert pause_s <= 4 * with_joiner_s, summary


def test_killed_worker_is_replaced_and_no_member_is_lost(three: FaultScenario) -> None:
    cluster, victim = three.cluster, three.daemons["c"]
    workers = victim.children()
    victim.kill_workers()
    find_loss = partial(re.search, r'event="worker lost".*SIGKILL')
    cluster.wait_for(lambda: find_loss(victim.log()), NOTICE_S, "the worker loss")
    cluster.wait_for(
        lambda: victim.children() not in ([], workers), PROGRESS_S, "c to have a new worker"
    )
    cluster.wait_for(
        lambda: cluster.first.status()["topology"]["shares"].get("c", 0) > 0,
        PROGRESS_S,
        "c's share",
    )
    three.wait_until_training([*MEMBERS, "d"])
