"""The order in which a host starts its runs, and the placement behind a long run."""

import pytest
from msgspec.structs import replace

from greedw_p2p.cluster.whole_runs.host import HostQueue, QueueFacts, advance_queue
from greedw_p2p.cluster.whole_runs.origin import OriginFacts, advance_runs
from greedw_p2p.cluster.whole_runs.placement import KnownHost
from greedw_p2p.cluster.whole_runs.records import (
    AttemptId,
    AttemptOutcome,
    Ending,
    HostDevice,
    HostedAttempt,
    HostPhase,
    HostReport,
    RunOrder,
    StoredBytes,
    Submission,
)
from greedw_p2p.cluster.whole_runs.sent_run import HostChoice, SentPhase, SentRun

SUCCESS = AttemptOutcome(Ending.EXITED, exit_code=0)
NOW_S = 10**6


def order_of(name):
    """The first letter is the origin, and a capital one means that a terminal waits."""
    submission = Submission(StoredBytes(), StoredBytes(), "", "laptop", 0, name[0].isupper())
    return RunOrder(AttemptId(name[0].lower(), name, 1), submission)


def starts_of(events):
    """Return the order of the starts. Each ``.`` ends the running command, and all end at last."""
    queue, orders, outcomes, starts = HostQueue(), [], {}, []
    for event in (*events.split(), *"." * 30):
        if event != ".":
            orders.append(order_of(event))
        elif queue.running is not None:
            outcomes[queue.running.id] = SUCCESS
        facts = QueueFacts(orders, (), [one.attempt for one in orders], outcomes, (), True)
        queue = advance_queue(advance_queue(queue, facts), facts)
        if queue.running is not None and queue.running.id.run not in starts:
            starts.append(queue.running.id.run)
    return " ".join(starts)


@pytest.mark.parametrize(
    ("events", "starts"),
    [
        ("a1 a2 a3 b1", "a1 b1 a2 a3"),
        ("a1 a2 a3 b1 b2 c1", "a1 b1 c1 a2 b2 a3"),
        ("a1 a2 a3 A4 A5", "a1 A4 A5 a2 a3"),
        ("a1 a2 b1 A3", "a1 b1 A3 a2"),
        ("b1 b2 b3 A1 . A2 . . A3", "b1 A1 b2 A2 b3 A3"),
        ("a0 a1 a2 A1 A2 A3 A4 A5 A6 A7", "a0 A1 A2 A3 a1 A4 A5 A6 a2 A7"),
    ],
)
def test_origins_take_turns_and_attached_runs_pass_their_own_sweep(events, starts):
    assert starts_of(events) == starts


@pytest.mark.parametrize(
    ("series", "inherits", "first"), [(b"p", True, None), (b"p", False, "a2"), (b"q", True, "a2")]
)
def test_run_that_inherits_waits_for_an_unprepared_one_of_its_project(series, inherits, first):
    early, late = order_of("a1"), order_of("a2")
    early = replace(early, submission=replace(early.submission, series=b"p"))
    late = replace(late, submission=replace(late.submission, series=series, inherits=inherits))
    facts = QueueFacts((early, late), (), [late.attempt], {}, (), True)

    assert advance_queue(HostQueue(), facts).device_holder == first


def shared_order(name):
    order = order_of(name)
    return replace(order, submission=replace(order.submission, is_shared=True))


def queue_after(orders, *, is_free, with_jobs=()):
    prepared = [one.attempt for one in orders]
    facts = QueueFacts(orders, (), prepared, {}, (), is_free, runs_with_jobs=with_jobs)
    return advance_queue(advance_queue(HostQueue(), facts), facts)


def test_shared_training_waits_for_the_device_then_releases_it_and_keeps_its_place():
    orders = [shared_order("a1"), order_of("a2")]
    assert queue_after(orders, is_free=False).running is None
    queue = queue_after(orders, is_free=True)
    assert [one.phase for one in queue.attempts] == [HostPhase.RUNNING, HostPhase.QUEUED]
    assert queue.device_holder is None
    assert queue_after(orders[1:], is_free=True).device_holder == "a2"


def test_resumed_training_passes_the_runs_that_wait_for_its_own_job():
    queue = queue_after([order_of("b1"), shared_order("a1")], is_free=False, with_jobs=["a1"])
    assert queue.running.id.run == "a1"


@pytest.mark.parametrize(
    ("age_s", "known_s", "behind"),
    [(60, None, 4), (4 * 3600, None, 2), (9 * 3600, None, 0), (600, 30, 0), (600, 3600, 4)],
)
def test_long_run_counts_for_as_many_runs_as_fit_into_its_age(age_s, known_s, behind):
    long = HostedAttempt(order_of("b0"), HostPhase.RUNNING, started_s=NOW_S - age_s)
    reports = {"desk": HostReport(HostDevice(cores=8), (long,)), "shed": HostReport(HostDevice())}
    hosts = {name: KnownHost(name, report) for name, report in reports.items()}
    earlier, *runs = (SentRun(order_of(f"a{n}"), n, HostChoice(), script=b"s") for n in range(9))
    earlier = replace(earlier, phase=SentPhase.ENDED, outcome=replace(SUCCESS, duration_s=known_s))
    placed = advance_runs(runs, OriginFacts(hosts, (), (), (), [earlier], NOW_S))
    assert [run.host for run in placed].count("desk") == behind


@pytest.mark.parametrize(("has_quorum", "first"), [(True, "a-ranks"), (False, "a-plain")])
def test_plain_run_passes_a_training_only_while_that_lacks_its_quorum(has_quorum, first):
    ranks, plain = order_of("a-ranks"), order_of("a-plain")
    ranks = replace(ranks, submission=replace(ranks.submission, is_shared=True, needs_quorum=True))
    prepared = ranks.attempt, plain.attempt
    facts = QueueFacts((ranks, plain), (), prepared, {}, (), True, has_quorum=has_quorum)

    assert advance_queue(HostQueue(), facts).running.id.run == first
