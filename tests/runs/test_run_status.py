"""A run's state follows from its script and its newest job."""

from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from greedw_cli.jobs.run_rows import run_rows
from greedw_cli.jobs.run_text import notable_runs, queue_note, run_lines
from greedw_cli.status_details import NodeDetails
from greedw_daemon.runs.status import RunStatus, run_statuses
from greedw_p2p.cluster.log.history import OwnSteps, RunState
from tests.support.daemon.history_records import NODE, RUN
from tests.support.statuses import job_with, status_with


def status_of(script, followed, *states, me=NODE):
    jobs = [
        job_with(id=job, state=state, run="a") for job, state in zip("ab", states, strict=False)
    ]
    (found,) = run_statuses([replace(RUN, state=RunState(script), job=followed)], jobs, me, ())
    return found


@pytest.mark.parametrize(
    ("script", "followed", "jobs", "expected"),
    [
        ("running", None, [], ("starting", None, True)),
        ("running", "a", ["finished"], ("finishing", "a", False)),
        ("running", "b", ["stopped", "running"], ("running", "b", False)),
        ("running", "b", ["stopped"], ("starting", None, True)),  # the daemon has just restarted
        ("stopped", "a", ["stopped"], ("stopped", "a", True)),
        ("stopped", "a", ["finished"], ("stopped", "a", False)),
        ("stopped", "a", ["stopped", "finished"], ("interrupted", "b", False)),  # resumed elsewhere
        ("failed", "a", ["failed"], ("failed", "a", True)),
    ],
)
def test_state_job_and_need_for_a_new_job(script, followed, jobs, expected):
    found = status_of(script, followed, *jobs)
    assert (found.state, found.job, found.needs_job) == expected


def test_other_member_says_that_the_scripts_machine_is_away():
    found = status_of("running", "a", "finished", me="desk")
    assert run_lines(found)[1] == "waits for laptop, which is not connected"


def test_script_moves_on_to_a_later_job_but_never_back_to_an_earlier_one():
    first, second = (SimpleNamespace(id=job, run="a") for job in "ab")
    empty = NodeDetails.of(status_with())
    resumed = replace(
        empty, jobs=(first, second), runs=(status_of("running", "a", "stopped", "running"),)
    )
    restarted = replace(empty, jobs=(first,), runs=(status_of("stopped", "a", "stopped"),))
    assert (resumed.continuation_of("a"), restarted.continuation_of("b")) == (second, None)


def test_queued_jobs_name_the_script_that_trains_alone_ahead_of_them():
    ahead = replace(RUN, origin=bytes(len(NODE)), own_steps=OwnSteps(1, 9))
    waiting = replace(RUN, id="b", job="b", started_s=1)
    behind = replace(ahead, id="c", origin=NODE, started_s=2)
    jobs = [job_with(id="b", state="queued", run="b", position=1)]

    runs = run_statuses([ahead, waiting, behind], jobs, NODE, [ahead.origin])

    assert runs[1].waits_for == "a (train.py), which is ahead of it in the queue"
    node = SimpleNamespace(runs=runs[:2], run_named=lambda _: None)
    assert queue_note(node, "program") == "It waits for a (train.py) on laptop."


def untrained(name, started_s, state=RunState.FAILED):
    return replace(RUN, id=name, started_s=started_s, state=state, is_closed=True, exit_code=3)


def node_with(runs, jobs=()):
    node = NodeDetails.of(status_with(jobs=jobs))
    return replace(node, runs=tuple(run_statuses(runs, node.jobs, NODE, ())))


def test_run_that_has_not_trained_is_listed_in_order_and_makes_no_prefix_ambiguous():
    trained = replace(RUN, id="train-b", job="train-b", started_s=2, state=RunState.STOPPED)
    job = {"id": "train-b", "run": "train-b", "state": "stopped"}
    node = node_with([untrained("train-a", 1), trained, untrained("train-c", 3)], [job])

    rows = [row.run.id for row in run_rows(node, node.runs)]

    assert rows == ["train-a", "train-b", "train-c"]
    assert [run.id for run in notable_runs(node, 6)] == ["train-b", "train-c"]
    assert (node.run_named("train").id, node.run_named("train-c").exit_code) == ("train-b", 3)


def test_run_that_has_died_before_its_training_has_failed():
    (run,) = node_with([untrained("a", 1, RunState.INTERRUPTED)]).runs
    assert run.state == "failed"


def test_whole_run_of_an_older_daemon_has_its_exit_code():
    fields = {"id": "a", "state": "failed", "command": "", "machine": "", "is_local": True}
    fields |= {"started": 0, "whole": {"host": "desk", "exit_code": 3}}
    assert msgspec.convert(fields, RunStatus).exit_code == 3
