"""The choice of hosts for ``--on any``."""

import pytest

from greedw_p2p.cluster.whole_runs.origin import OriginFacts, advance_runs
from greedw_p2p.cluster.whole_runs.placement import KnownHost
from greedw_p2p.cluster.whole_runs.records import (
    AttemptId,
    AttemptOutcome,
    Ending,
    Goal,
    HostDevice,
    HostedAttempt,
    HostPhase,
    HostReport,
    RunOrder,
    StoredBytes,
    Submission,
)
from greedw_p2p.cluster.whole_runs.sent_run import HostChoice, SentPhase, SentRun

SUBMISSION = Submission(StoredBytes(), StoredBytes(), "train.py", "laptop", 0)


def hosts_of(count, choice, **devices):
    hosts = {n: KnownHost(n, HostReport(one), n == "laptop") for n, one in devices.items()}
    orders = (RunOrder(AttemptId("laptop", f"run-{n}", 1), SUBMISSION) for n in range(count))
    runs = [SentRun(order, n, choice) for n, order in enumerate(orders)]
    return [run.host for run in advance_runs(runs, OriginFacts(hosts, (), (), ()))]


def test_each_gpu_gets_a_run_before_any_gets_two_and_the_largest_comes_first():
    gpus = {name: HostDevice(has_gpu=True, memory_bytes=n) for name, n in (("a", 8), ("b", 24))}
    laptop = HostDevice(memory_bytes=64)
    assert hosts_of(4, HostChoice(needs_gpu=True), laptop=laptop, **gpus) == ["b", "a", "b", "a"]


def test_forbidding_limited_and_excluded_hosts_are_passed_over():
    closed = HostDevice(allows_members=False)
    others = {"a": closed, "b": HostDevice(is_limited=True), "c": HostDevice()}
    assert hosts_of(2, HostChoice(without=("c",)), laptop=closed, **others) == ["laptop"] * 2


def test_device_with_a_job_comes_after_a_free_one():
    desk = HostDevice(memory_bytes=64, user="job")
    assert hosts_of(2, HostChoice(), laptop=HostDevice(), desk=desk) == ["laptop", "desk"]


def test_moved_run_that_its_new_host_refuses_waits_for_its_first_host():
    order = RunOrder(AttemptId("laptop", "run", 3), SUBMISSION)
    run = SentRun(order, 0, HostChoice(), refusals=(("laptop", "no torch"),), left_host="desk")
    hosts = {"laptop": KnownHost("laptop", HostReport(HostDevice()))}
    assert advance_runs([run], OriginFacts(hosts, (), (), ())) == [run]
    assert advance_runs([run], OriginFacts(hosts, ["desk"], (), ()))[0].outcome.reason == "no torch"


def test_only_the_later_one_of_two_origins_moves_its_run():
    orders = [RunOrder(AttemptId(origin, "run", 1), SUBMISSION) for origin in "ab"]
    shared = HostReport(HostDevice(), tuple(map(HostedAttempt, orders)))
    hosts = {"desk": KnownHost("desk", shared), "idle": KnownHost("idle", HostReport(HostDevice()))}
    runs = [SentRun(one, 0, HostChoice(), phase=SentPhase.OFFERED, host="desk") for one in orders]
    goals = [advance_runs([run], OriginFacts(hosts, (), (), ()))[0].order.goal for run in runs]
    assert goals == [Goal.RUN, Goal.WITHDRAW]


@pytest.mark.parametrize(
    ("broken", "expected"),
    [("a", ["a", "b"]), ("ab", ["a", "b", "laptop"])],
    ids=["another GPU", "no other GPU"],
)
def test_gpu_that_the_run_cannot_use_counts_as_a_cpu(broken, expected):
    devices = dict.fromkeys("ab", HostDevice(has_gpu=True)) | {"laptop": HostDevice(cores=8)}
    hosts = {name: KnownHost(name, HostReport(one)) for name, one in devices.items()}
    order = RunOrder(AttemptId("laptop", "run", 1), SUBMISSION)
    run, offered = SentRun(order, 0, HostChoice(needs_gpu=True)), []
    for _ in range(8):
        (run,) = advance_runs([run], OriginFacts(hosts, (), (), ()))
        if run.phase is SentPhase.OFFERED and run.host not in offered:
            offered.append(run.host)
        if run.order.needs_gpu and run.host in broken:
            outcome = AttemptOutcome(Ending.NO_GPU, "cannot use its GPU")
            ended = HostedAttempt(run.order, HostPhase.ENDED, outcome)
            hosts[run.host] = KnownHost(run.host, HostReport(devices[run.host], (ended,)))
    assert (offered, run.order.needs_gpu) == (expected, broken == "a")
    assert run.placement.notes[0] == "skipped a: it cannot use its GPU"


def test_run_waits_while_its_named_host_is_absent():
    assert hosts_of(1, HostChoice("desk"), laptop=HostDevice()) == [None]
