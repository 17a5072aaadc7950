"""``--on any`` avoids occupied GPUs and failing hosts, and says so."""

import ast
from pathlib import Path

import pytest
from msgspec.structs import replace

from greedw_daemon.configuration.sources import ROLE_VARIABLE
from greedw_daemon.control.whole_run_calls import ChooseHosts
from greedw_daemon.system.gpus import GPUS_VARIABLE
from greedw_p2p.cluster.whole_runs.failing_hosts import MEMORY_S
from greedw_p2p.cluster.whole_runs.origin import OriginFacts, advance_runs
from greedw_p2p.cluster.whole_runs.placement import KnownHost
from greedw_p2p.cluster.whole_runs.records import (
    GIB,
    AttemptId,
    AttemptOutcome,
    Ending,
    Goal,
    GpuUsage,
    HostDevice,
    HostedAttempt,
    HostPhase,
    HostReport,
    RunOrder,
    StoredBytes,
    Submission,
)
from greedw_p2p.cluster.whole_runs.sent_run import HostChoice, HostTrial, SentPhase, SentRun
from tests.support.nvidia_driver import NvidiaDriver, slot_in

SMALL = HostDevice(has_gpu=True, memory_bytes=12 * GIB)
LARGE = HostDevice(has_gpu=True, memory_bytes=24 * GIB, name="RTX")
OCCUPIED = replace(LARGE, usage=GpuUsage(22 * GIB, 0, 22 * GIB))


def run_of(position=100, *, named=None, started_s=0, script=b"train", **fields):
    submission = Submission(StoredBytes(), StoredBytes(), "train.py", "laptop", started_s)
    order = RunOrder(AttemptId("laptop", f"run-{position}", 1), submission)
    return SentRun(order, position, HostChoice(named), script=script, **fields)


def history(text, *, was_occupied=False):
    """Return ended runs: ``desk-`` has failed at once on that host, and ``desk+`` has worked."""
    trials = (HostTrial(word[:-1], 0, word[-1] == "-", was_occupied) for word in text.split())
    return [run_of(n, phase=SentPhase.ENDED, trials=(one,)) for n, one in enumerate(trials)]


def advance(*runs, ended=(), desk=LARGE, shed=SMALL, attempts=()):
    reports = {"desk": HostReport(desk, attempts), "shed": HostReport(shed)}
    hosts = {name: KnownHost(name, report) for name, report in reports.items()}
    return advance_runs(runs, OriginFacts(hosts, (), (), (), ended))


def test_occupied_gpu_gets_no_run_of_a_sweep_and_a_note_says_why():
    runs = advance(*map(run_of, range(3)), desk=OCCUPIED)
    assert [run.host for run in runs] == ["shed"] * 3
    assert runs[0].placement.device == "GPU, 12 GB"
    (note,) = runs[0].placement.notes
    assert note == (
        "skipped desk: it has another program on its GPU, which uses 22 of 24 GB. "
        "To use it anyway: --on desk"
    )


@pytest.mark.parametrize(
    ("run", "shed"),
    [
        (run_of(named="desk"), SMALL),
        (run_of(home="desk"), SMALL),
        (run_of(refusals=(("shed", "no torch"),)), SMALL),
        (run_of(), replace(SMALL, is_limited=True)),
        (run_of(), replace(SMALL, usage=GpuUsage(11 * GIB, 0, 11 * GIB))),
    ],
)
def test_occupied_gpu_gets_a_run_without_a_better_choice(run, shed):
    (placed,) = advance(run, desk=OCCUPIED, shed=shed)
    assert (placed.host, placed.placement.notes) == ("desk", ())
    assert advance(placed, desk=OCCUPIED, shed=shed) == [placed]


@pytest.mark.parametrize("facts", [{"desk": OCCUPIED}, {"ended": history("desk- desk-")}])
def test_waiting_run_leaves_a_bad_host_for_a_busy_one_and_never_moves_to_it(facts):
    places = [("shed", SentPhase.RUNNING), ("shed", SentPhase.QUEUED), ("desk", SentPhase.QUEUED)]
    runs = [run_of(10 + n, host=host, phase=phase) for n, (host, phase) in enumerate(places)]
    assert [run.order.goal for run in advance(*runs, **facts)][1:] == [Goal.RUN, Goal.WITHDRAW]
    assert advance(*runs[:2], **facts) == runs[:2]


@pytest.mark.parametrize(
    ("text", "host"),
    [
        ("desk-", "desk"),
        ("desk- desk-", "shed"),
        ("desk- desk+ desk-", "desk"),
        ("desk- desk- shed+", "shed"),
        ("desk- desk- shed+ shed- shed+", "shed"),
        ("desk- desk- shed+ desk+", "desk"),
        ("desk- desk- shed- shed-", "desk"),
        ("desk- desk- shed- shed+", "desk"),
        ("shed+ desk- desk- shed- shed- shed+", "desk"),
    ],
)
def test_host_is_avoided_only_for_failures_that_others_do_not_share(text, host):
    (run,) = advance(run_of(), ended=history(text))
    assert run.host == host
    assert [note[:12] for note in run.placement.notes] == ["skipped desk"] * (host == "shed")
    assert not run.warnings


@pytest.mark.parametrize(
    ("run", "host"),
    [
        (run_of(script=b"edited"), "desk"),
        (run_of(started_s=MEMORY_S), "shed"),
        (run_of(started_s=MEMORY_S + 1), "desk"),
    ],
)
def test_failures_count_only_for_the_same_source_and_for_a_limited_time(run, host):
    assert advance(run, ended=history("desk- desk- shed+"))[0].host == host


def test_failures_on_an_occupied_gpu_end_with_its_occupation():
    ended = history("desk- desk-", was_occupied=True)
    shed = replace(SMALL, usage=GpuUsage(11 * GIB, 0, 11 * GIB))
    assert advance(run_of(), ended=ended, desk=OCCUPIED, shed=shed)[0].host == "shed"
    assert advance(run_of(), ended=ended)[0].host == "desk"


@pytest.mark.parametrize(
    ("text", "count"),
    [("desk- desk-", 0), ("desk- desk- shed+", 1), ("shed+ desk- desk- shed-", 0)],
)
def test_named_failing_host_gets_a_warning_only_if_the_script_works_elsewhere(text, count):
    (run,) = advance(run_of(named="desk"), ended=history(text))
    assert (run.host, len(run.warnings)) == ("desk", count)


@pytest.mark.parametrize(
    ("ending", "code", "duration_s", "failures"),
    [
        (Ending.EXITED, 1, 3, [True]),
        (Ending.LOST, 137, 3, [True]),
        (Ending.EXITED, 1, 60, [False]),
        (Ending.EXITED, 0, None, [False]),
        (Ending.EXITED, 1, None, []),
        (Ending.STOPPED, None, 3, []),
    ],
)
def test_outcome_counts_once_and_the_warnings_of_the_host_stay(ending, code, duration_s, failures):
    run = run_of(host="desk", host_name="desk", phase=SentPhase.RUNNING)
    order = replace(run.order, goal=Goal.STOP if ending is Ending.STOPPED else Goal.RUN)
    outcome = AttemptOutcome(ending, "", code, StoredBytes(), duration_s=duration_s)
    attempts = (HostedAttempt(order, HostPhase.ENDED, outcome, ("has numpy 2",)),)
    for _ in range(2):
        (run,) = advance(run, attempts=attempts)
    assert [one.is_quick_failure for one in run.trials] == failures
    assert run.warnings == ("desk has numpy 2",)


def give_gpu(office, name, directory, total_mib):
    """Restart a daemon with a free GPU, and return its driver."""
    driver = NvidiaDriver(directory / name, ("RTX", total_mib))
    daemon = office.cluster.daemons[name]
    daemon.environment |= driver.variables | {GPUS_VARIABLE: "0"}
    daemon.environment |= {"HOST_NAME": name}
    office.restart(daemon)
    office.wait(lambda: gpu_of(office, name), f"the GPU of {name}")
    return driver


def gpu_of(office, name):
    gpus = office.laptop.call("status", shows_gpus=True)["gpus"]
    return next((one for one in gpus if one["node"] == name), {})


@pytest.mark.slow
def test_occupied_gpu_is_skipped_shown_and_used_by_name_with_one_warning(own_office, tmp_path):
    office = own_office()
    give_gpu(office, "laptop", tmp_path, 12288)
    give_gpu(office, "desk", tmp_path, 24576).use(22528)
    office.wait(lambda: gpu_of(office, "desk").get("other_program_bytes"), "the other program")
    assert "desk (RTX): 22 of 24 GB, load 100 %, another program" in office.greedw("status").out

    done = office.run("pass", on="any")
    assert done.err.count("note: skipped desk: it has another program on its GPU") == 1
    assert "has started on laptop (RTX, 12 GB).\n" in done.err

    warning = "desk has another program on its GPU, which uses 22 of 24 GB, so the run may lack"
    first, second = (office.run("gate('go')", "--detach") for _ in range(2))
    run = first.out.strip()
    assert first.err.count(f"warning: {warning}") == 1
    assert warning not in second.err
    assert f"warning: the same as for {run}" in second.err
    office.wait_for(run, "running")
    assert gpu_of(office, "desk")["user"] == run
    office.open("go")
    assert office.wait_for(run, "finished")["whole"]["warnings"] == [f"{warning} memory"]
    assert office.greedw("jobs").out.count(warning) == 1

    done = office.run("pass")
    assert (done.code, done.err.count(warning)) == (0, 1)


@pytest.mark.slow
def test_failing_host_is_skipped_until_the_script_works_there(own_office, tmp_path):
    office = own_office()
    give_gpu(office, "laptop", tmp_path, 12288)
    give_gpu(office, "desk", tmp_path, 24576)
    code = "sys.exit(os.environ['HOST_NAME'] == 'desk')"
    runs = [office.run(code, on="any") for _ in range(3)]
    assert [done.code for done in runs] == [1, 1, 0]
    assert "note: skipped desk: it has had several runs of this script fail" in runs[2].err

    source = Path("train.py").read_text()
    Path("train.py").write_text(f"{source}\n")
    assert "has started on desk" in office.run("pass", on="any").err
    Path("train.py").write_text(source)

    assert office.run("pass").err.count("warning: desk has had several runs") == 1
    done = office.run("pass", on="any")
    assert "has started on desk (RTX, 24 GB)." in done.err
    assert "skipped" not in done.err


def devices_of(office):
    """Return the hosts' reported devices. This requests no reading."""
    return {host.name: host.device for host in office.laptop.send(ChooseHosts()).hosts}


@pytest.mark.slow
def test_idle_hosts_query_no_gpu_but_a_status_and_a_run_see_current_values(own_office, tmp_path):
    office = own_office()
    laptop = give_gpu(office, "laptop", tmp_path, 12288)
    desk = give_gpu(office, "desk", tmp_path, 24576)

    def stay_idle():
        office.wait(
            lambda: [one.is_outdated for one in devices_of(office).values()] == [True] * 2,
            "both readings to age",
        )

    stay_idle()
    desk.use(22528)
    assert "22 of 24 GB, load 100 %, another program" in office.greedw("status").out
    queries = laptop.queries(), desk.queries()
    stay_idle()
    assert (laptop.queries(), desk.queries()) == queries
    desk.use(0)
    done = office.run("pass", on="any")
    assert "has started on desk" in done.err
    assert "another program" not in done.err


@pytest.mark.slow
@pytest.mark.parametrize("has_cuda", [True, False])
def test_run_gets_the_announced_one_of_two_unlike_gpus(own_office, tmp_path, has_cuda):
    driver = NvidiaDriver(tmp_path / "driver", ("RTX 3060", 12288), ("RTX 3090", 24576))
    driver.use(23000, slot=1)
    if has_cuda:
        driver.add_cuda([1, 0])
    office = own_office()
    office.desk.environment |= driver.variables | {ROLE_VARIABLE: "", GPUS_VARIABLE: "0,1"}
    office.restart(office.desk)
    office.wait(lambda: gpu_of(office, "desk:gpu1"), "the second GPU")
    show = "print({name: one for name, one in os.environ.items() if name.startswith('CUDA_')})"
    for code in show, f"os.environ['CUDA_DEVICE_ORDER'] = 'PCI_BUS_ID'; {show}":
        for host, text, slot in ("any", "desk:gpu1 (RTX 3060", 0), ("desk", "desk (RTX 3090", 1):
            done = office.run(code, on=host)
            assert f"has started on {text}" in done.err
            assert slot_in(ast.literal_eval(done.out), [1, 0]) == slot
