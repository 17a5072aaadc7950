"""What is slow or broken at one machine is that machine's: a link, a worker."""

import re
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess
from tests.support.commit_log import commits_of, longest_pause_s, round_s

from .ordeal import GO_ON_S, Ordeal

pytestmark = pytest.mark.slow

MEMBERS: Final = "abc"
FAST_MBIT: Final = 50.0
"""So slow that the joiner's rounds are long beside what a busy host adds to a pause."""

NOTICE_S: Final = 5.0

Run = Callable[..., Any]


@pytest.fixture(scope="module")
def three(networked: Callable[..., LocalCluster]) -> Ordeal:
    ordeal = Ordeal.begin(networked(*MEMBERS, "d", members=MEMBERS), MEMBERS, mbit=FAST_MBIT)
    ordeal.cluster.network.limit("d", FAST_MBIT / 10)
    return ordeal


def test_joiner_on_a_link_ten_times_slower_is_admitted_while_the_others_train_without_a_worker(
    three: Ordeal, greedw: Run
) -> None:
    members = [three.daemons[name] for name in MEMBERS]
    able, victim = members[:2], members[2]
    victim.freeze(daemon=False, worker=True)
    frozen_s = time.time()
    three.job.wait_for_rounds(able, 5, GO_ON_S)
    pause_s = longest_pause_s(commits_of(able[0]), frozen_s, time.time())
    sys.stdout.write(f"a paused for {pause_s:.1f} s when the worker of c stood still\n")
    assert pause_s < 8.0
    for daemon in able:
        assert seen_by(daemon, "c") == ("alive", False)
    check_joining(three, able)
    for daemon in able:
        # After 30 s another worker may have taken the place of the one that stands still.
        assert seen_by(daemon, "c")[0] == "alive"
        assert not re.search(r'event="peer lost" peer=c ', daemon.log())
    victim.thaw()
    three.job.wait_for_rounds(members, 3, GO_ON_S)
    shares = greedw("topology", "--json", "--state-dir", able[0].state_dir).json()["shares"]
    assert set(shares) == {*MEMBERS, "d"}
    assert min(shares.values()) > 0


def seen_by(daemon: DaemonProcess, name: str) -> tuple[str, bool]:
    """Return how a member looks from a daemon: its state, and whether it can compute."""
    seen = {member["name"]: member for member in daemon.status()["members"]}
    return seen[name]["state"], seen[name]["can_compute"]


def check_joining(three: Ordeal, others: list[DaemonProcess]) -> None:
    """Let d join; the others may pause for no longer than a round with it takes."""
    pace_s = round_s(commits_of(others[0]))
    begin_s = time.time()
    three.cluster.join("d", by="a")
    three.cluster.wait_for_members([*MEMBERS, "d"], GO_ON_S)
    admitted_s = time.time()
    joiner = three.daemons["d"]
    three.job.wait_for_rounds([joiner], 4, GO_ON_S)
    with_it_s = longest_pause_s(commits_of(joiner), admitted_s, time.time())
    for daemon in others:
        pause_s = longest_pause_s(commits_of(daemon), begin_s, admitted_s)
        told = (
            f"rounds of {pace_s:.3f} s, with d {with_it_s:.3f} s at most; admitted after "
            f"{admitted_s - begin_s:.1f} s; {daemon.name} paused for {pause_s:.3f} s at most"
        )
        sys.stdout.write(told + "\n")
        assert pause_s <= 1.5 * with_it_s, told  # one, on a machine that is busy with other things


def test_worker_that_is_killed_is_replaced_and_nobody_is_lost(three: Ordeal) -> None:
    cluster, victim = three.cluster, three.daemons["c"]
    workers = victim.children()
    victim.kill_workers()
    told = partial(re.search, r'event="worker lost".*SIGKILL')
    cluster.wait_for(lambda: told(victim.log()), NOTICE_S, "the loss")
    cluster.wait_for(
        lambda: victim.children() not in ([], workers), GO_ON_S, "c to have another worker"
    )
    cluster.wait_for(
        lambda: cluster.first.status()["topology"]["shares"].get("c", 0) > 0, GO_ON_S, "c's share"
    )
    three.trains([*MEMBERS, "d"])


def test_run_ends_with_equal_replicas_and_every_sample_counted_once(
    three: Ordeal, greedw: Run
) -> None:
    three.ends_whole(greedw)
