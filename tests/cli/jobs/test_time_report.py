"""A run's time beside the estimate for the best machine alone."""

from types import SimpleNamespace

import pytest
from msgspec.structs import astuple, replace

from greedw_cli.jobs.time_text import comparison_text, machines_text
from greedw_cli.scripts import script_clock
from greedw_daemon.history.job_timer import JobTimer, timing_of
from greedw_daemon.runs.run_times import read_times, write_times
from greedw_daemon.worker.run_queue import RunQueueWait
from greedw_p2p.cluster.node.status import TimeBudget
from greedw_p2p.description.mode import Reduction
from tests.support.cli.node_details import TIMING
from tests.support.node.solo_training import SECOND_US, training


@pytest.fixture(autouse=True)
def _no_earlier_turns(monkeypatch):
    monkeypatch.setattr(script_clock.DEVICE_TURN, "waited_ns", 0)


@pytest.mark.parametrize(
    ("is_restart", "subject", "alone"),
    [(False, "Time: 76.0", 115), (True, "Training time, without the restarted script: 60.0", 100)],
)
def test_own_work_counts_on_both_sides_and_the_start_up_only_for_greedw(
    monkeypatch, tmp_path, capsys, is_restart, subject, alone
):
    spent_s = [10]  # the script loads
    now = SimpleNamespace(monotonic=lambda: sum(spent_s), monotonic_ns=lambda: sum(spent_s) * 10**9)
    monkeypatch.setattr(script_clock, "time", now)
    monkeypatch.setattr(script_clock, "work_ns", now.monotonic_ns)
    monkeypatch.setattr(script_clock.ProgramRunQueueWait, "total_ns", lambda _: 0)
    clock = script_clock.ScriptClock()
    for waited_s in (30, 10, 50):  # the queue, the start-up and the steps
        clock.pause()
        spent_s.append(waited_s)
    clock.resume()
    spent_s.append(5)  # the script saves
    write_times(
        tmp_path,
        clock.times(
            [SimpleNamespace(id="job", timing=TIMING)], [("job", 100)], is_restart=is_restart
        ),
    )
    script_clock.finish_times(tmp_path, tmp_path, launch_s=1, started_s=0)
    assert capsys.readouterr().err.startswith(
        f"{subject} s, after 30.0 s in the queue. Estimate for desk alone: {alone}.0 s."
    )


@pytest.mark.parametrize(
    ("seconds", "verdict"),
    [(50, "2.0 times as fast"), (102, "about as fast"), (130, "slower, by 30.0 s")],
)
def test_comparison_ends_with_a_verdict(seconds, verdict):
    assert comparison_text(replace(TIMING, seconds=seconds)).endswith(f"greedw was {verdict}.")


@pytest.mark.parametrize(
    ("budget", "ending"),
    [
        ((5, 25, 0, 0, 18, 0, 12), "as fast. State transfers took 18.0 s."),
        ((11, 49, 0, 0, 0, 0, 0), "as fast."),
        ((9, 1, 0, 0, 0, 0, 0), "as fast."),
    ],
)
def test_comparison_names_the_largest_overhead_if_it_is_large(budget, ending):
    timing = replace(TIMING, seconds=sum(budget), budget=TimeBudget(*budget))
    assert comparison_text(timing).endswith(ending)


@pytest.mark.parametrize(
    ("jobs", "followed", "is_restart", "expected"),
    [
        (1, 100, False, (26, 40, 5, 3, 0, 2, 72)),
        (1, 60, False, (26, 110, 5, 3, 0, 2, 2)),
        (2, 100, False, (36, 90, 10, 6, 0, 4, 2)),
        (1, 100, True, (10, 40, 5, 3, 0, 2, 0)),
    ],
)
def test_budget_of_a_run_adds_up_to_its_time(
    monkeypatch, tmp_path, jobs, followed, is_restart, expected
):
    spent_s = [1_000, 10]  # the command starts, and the script loads
    now = SimpleNamespace(monotonic=lambda: sum(spent_s), monotonic_ns=lambda: sum(spent_s) * 10**9)
    monkeypatch.setattr(script_clock, "time", now)
    monkeypatch.setattr(script_clock, "work_ns", now.monotonic_ns)
    monkeypatch.setattr(script_clock.ProgramRunQueueWait, "total_ns", lambda _: 0)
    clock = script_clock.ScriptClock()
    with clock.excluding():
        spent_s.append(15)
    clock.note_start()
    spent_s.append(120)
    timing = replace(TIMING, queued_seconds=0, budget=TimeBudget(10, 40, 5, 3, 0, 2, 0))
    job = SimpleNamespace(id="job", timing=timing, first_round=0, steps=100)
    write_times(tmp_path, clock.times([job] * jobs, [("job", followed)], is_restart=is_restart))
    spent_s.append(2)  # the process exits
    script_clock.finish_times(tmp_path, tmp_path, launch_s=1, started_s=1_000)
    times = read_times(tmp_path)
    assert astuple(TimeBudget.of(times.parts)) == expected
    assert sum(astuple(times.parts)) == times.total_us


def test_compared_times_have_the_same_unit():
    timing = replace(TIMING, seconds=906, alone_seconds=1_272, queued_seconds=0)
    assert comparison_text(timing).startswith("Time: 0:15:06. Estimate for desk alone: 0:21:12.")


@pytest.mark.parametrize(
    ("own_steps", "own_step_s", "estimated_step_s"), [(3, 1.25, 1), (3, 0.5, 0.5), (8, 1.25, 1.25)]
)
def test_few_own_steps_do_not_raise_the_estimate(own_steps, own_step_s, estimated_step_s):
    clock = script_clock.ScriptClock()
    clock.machine = "desk"
    clock.note_own_steps(own_steps, own_step_s, delay_s=0)
    job = SimpleNamespace(id="job", timing=TIMING)
    times = clock.times([job], [("job", 100)], is_restart=False)
    alone_s = times.alone_us / SECOND_US + own_steps * own_step_s
    assert alone_s == (own_steps + 100) * estimated_step_s


@pytest.mark.parametrize(
    ("best", "followed_step_s", "named", "alone_s"),
    [("desk", 1.5, "desk", 150), ("shed", 0.9, "desk", 90), ("shed", 2, "shed", 100 - 8 * 0.25)],
)
def test_steps_of_a_job_count_at_their_own_size(best, followed_step_s, named, alone_s):
    clock = script_clock.ScriptClock()
    clock.machine = "desk"
    clock.note_own_steps(8, 0.5, delay_s=0)
    clock.note_followed_steps(100, followed_step_s)
    job = SimpleNamespace(id="job", timing=replace(TIMING, best=best))
    times = clock.times([job], [("job", 100)], is_restart=False)
    assert (times.best, times.alone_us) == (named, alone_s * SECOND_US)


@pytest.mark.parametrize(
    ("samples", "job", "alone_s"),
    [
        ({"desk": 800, "shed": 0}, {"single_node": True}, 50),
        ({"desk": 800, "shed": 0}, {"regrouped": True}, 50),
        ({"desk": 640, "shed": 160}, {"single_node": True, "regrouped": True}, 62.5),
        ({"desk": 400, "shed": 400}, {}, 100),
        ({"desk": 400, "shed": 400}, {"regrouped": True}, 120),
        ({"desk": 200, "shed": 600}, {}, 120),
    ],
)
def test_slow_own_steps_give_no_speedup_that_the_shares_cannot_explain(
    monkeypatch, samples, job, alone_s
):
    spent_s = [0]
    monkeypatch.setattr(script_clock, "work_ns", lambda: sum(spent_s) * 10**9)
    monkeypatch.setattr(script_clock.ProgramRunQueueWait, "total_ns", lambda _: 0)
    clock = script_clock.ScriptClock()
    clock.machine = "desk"
    clock.note_own_steps(8, 1.2, delay_s=0)  # a load that shows in no wait for a core
    with clock.excluding():
        spent_s.append(TIMING.seconds)
    status = SimpleNamespace(id="job", timing=replace(TIMING, queued_seconds=0, **job))

    times = clock.times([status], [("job", 100)], samples, is_restart=False)

    assert times.alone_us == alone_s * SECOND_US


def test_each_training_of_a_script_counts_with_its_own_time_per_step():
    clock = script_clock.ScriptClock()
    clock.machine = "desk"
    for steps, step_s in ((100, 3), (300, 1)):
        clock.note_own_steps(8, step_s, delay_s=0)
        clock.note_followed_steps(steps, step_s)
    job = SimpleNamespace(id="job", timing=TIMING)
    times = clock.times([job], [("job", 100), ("job", 300)], is_restart=False)
    assert times.alone_us == 600 * SECOND_US


def test_start_up_counts_once_if_the_script_leaves_its_job(monkeypatch, tmp_path, capsys):
    spent_s = [25]  # the set-up, and the job's start of 10 s
    now = SimpleNamespace(monotonic=lambda: sum(spent_s), monotonic_ns=lambda: sum(spent_s) * 10**9)
    monkeypatch.setattr(script_clock, "time", now)
    monkeypatch.setattr(script_clock, "work_ns", now.monotonic_ns)
    clock = script_clock.ScriptClock()
    clock.note_start()
    clock.note_first_job()
    spent_s.append(60)
    clock.note_own_steps(40, 0.5, delay_s=0)
    timing = replace(TIMING, queued_seconds=0, budget=TimeBudget(10, 40, 0, 0, 0, 0, 0))
    job = SimpleNamespace(id="job", timing=timing, first_round=0, steps=100)
    write_times(tmp_path, clock.times([job], [("job", 60)], is_restart=False))
    script_clock.write_alone_reason(tmp_path, "of X.\nDo that")
    script_clock.finish_times(tmp_path, tmp_path, launch_s=0, started_s=0)
    assert capsys.readouterr().err.endswith(
        "Start-up took 25.0 s. The script finished on this machine alone, because of X. Do that\n"
    )


def test_estimate_omits_greedws_start_and_the_waits_for_a_core_and_a_gpu(monkeypatch, tmp_path):
    spent_s = [10, 4, 1]  # the script loads, it waits for a core, and greedw is imported
    now = SimpleNamespace(monotonic=lambda: sum(spent_s), monotonic_ns=lambda: sum(spent_s) * 10**9)
    monkeypatch.setattr(script_clock, "time", now)
    monkeypatch.setattr(script_clock, "work_ns", now.monotonic_ns)
    monkeypatch.setattr(RunQueueWait, "total_ns", lambda _: 4 * 10**9)
    clock = script_clock.ScriptClock()
    clock.machine = "desk"
    clock.add_queued(30)
    clock.exclude_set_up(cpu_s=1)
    with clock.excluding():
        spent_s += 3, 30  # the checks and the queue
    spent_s += 50, 2, 18  # the steps, their delay, and the worker's turn
    clock.note_own_steps(100, 0.5, delay_s=2)
    script_clock.DEVICE_TURN.waited_ns = 18 * 10**9
    write_times(tmp_path, clock.times([], [], is_restart=False))
    script_clock.finish_times(tmp_path, tmp_path, launch_s=0, started_s=0)
    assert astuple(read_times(tmp_path))[:3] == (88 * SECOND_US, 60 * SECOND_US, 30 * SECOND_US)


def test_wait_for_a_core_in_excluded_time_is_not_reported_as_part_of_a_step(monkeypatch):
    run_queue = SimpleNamespace(total_ns=lambda: 0, omitted_ns=10**9)
    monkeypatch.setattr(script_clock, "ProgramRunQueueWait", lambda: run_queue)
    clock = script_clock.ScriptClock()
    with clock.excluding():
        run_queue.omitted_ns += 4 * 10**9
        assert clock.core_wait_s() == 1
    run_queue.omitted_ns += 2 * 10**9
    assert clock.core_wait_s() == 3


def test_compression_is_named_only_while_rounds_use_it():
    mode = {"rank": 8, "reduction": Reduction.FLOAT32, "compression": 51.0, "local_steps": 0}
    assert machines_text(SimpleNamespace(timing=TIMING, **mode)) == (
        "Machines: desk and shed. Mode: all-reduce every step, compressed to rank 8 (51.0 times "
        "fewer bytes)."
    )
    solo = replace(TIMING, machines=("desk",), single_node=True)
    assert machines_text(SimpleNamespace(timing=solo, **mode)) == (
        "Machines: desk. Mode: single-node, after 7 data-parallel rounds."
    )


def test_queued_job_is_timed_without_its_wait_and_against_the_faster_machine():
    size = {"samples": 16 * 10, "epochs": 1, "alone": True}
    cluster = training(90_000, 60_000, **size)
    cluster.run_for(SECOND_US)
    second, ledger = cluster.submit(0, **size, may_queue=True), cluster.hosts[0].node.ledger
    timer, seen = JobTimer(str, lambda _: None), set()
    changes_us = {}

    def has_ended() -> bool:
        if ledger.index not in seen:
            seen.add(ledger.index)
            if ledger.job.spec.id == second:
                changes_us.setdefault("started", cluster.agenda.now_us)
            elif any(one.spec.id == second for one in ledger.entry.queue):
                changes_us.setdefault("queued", cluster.agenda.now_us)
            timer.on_commit(ledger.entry, ledger.view, cluster.agenda.now_us)
        return ledger.job.spec.id == second and ledger.running_job is None

    cluster.run_until(has_ended, within_us=30 * SECOND_US)
    timing = timing_of(*timer.newest(second, cluster.agenda.now_us), 10)
    assert (timing.best, len(timing.machines)) == (cluster.hosts[1].node_id, 2)
    assert timing.alone_seconds == pytest.approx(0.06 * (160 + 8 / 3), rel=0.02)
    assert timing.seconds == pytest.approx(6.3, abs=0.5)
    assert sum(astuple(timing.budget)) == pytest.approx(timing.seconds)
    assert timing.budget.computing > 0.8 * timing.seconds
    queued_s = (changes_us["started"] - changes_us["queued"]) / SECOND_US
    assert timing.queued_seconds == pytest.approx(queued_s, abs=0.1)
    assert queued_s > 4, "the job has waited for most of the first one"


def test_run_whose_job_has_no_timing_gets_a_closing_line_without_an_estimate(tmp_path, capsys):
    write_times(tmp_path, script_clock.ScriptClock().times([], [("job", 60)], is_restart=False))

    script_clock.finish_times(tmp_path, tmp_path, 0, 0)

    line = capsys.readouterr().err
    assert line.startswith("Time: ")
    assert "Estimate" not in line
