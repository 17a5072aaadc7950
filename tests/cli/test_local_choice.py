"""How ``greedw train`` reports the execution mode that it chose, or would choose."""

import msgspec
import pytest

from greedw_cli.jobs.jobs import reply_lines
from greedw_daemon.jobs.mode_choice import ModeChoice
from greedw_daemon.jobs.replies import SubmissionReply
from greedw_p2p.description.mode import Reduction
from greedw_p2p.plan.mode_records import ModeName

LOCAL, PLAIN, SOLO = "9.0 ms with local SGD", "510.0 ms with an all-reduce", "13.0 ms on pi alone"
STEP_MS = {ModeName.LOCAL_SGD: 9.0, ModeName.DATA_PARALLEL: 510.0, ModeName.SOLO: 13.0}


def mode_lines(response, **options):
    return reply_lines(msgspec.convert({"job": "net-1"} | response, SubmissionReply), **options)


def lines_of(best, *, is_auto=False, **fields):
    choice = ModeChoice(best, 31, 502.0, 8.7, STEP_MS, "pi", **fields)
    return mode_lines({"local_steps": msgspec.to_builtins(choice)}, is_auto=is_auto)


def test_local_sgd_is_reported_with_the_alternatives_its_round_and_its_cost_in_loss():
    fields = {"round_ms": 640.0, "reduction": Reduction.INT8}
    comparison, why, round_time, method, loss = lines_of(ModeName.LOCAL_SGD, is_auto=True, **fields)
    assert comparison == f"Estimated time per step: {LOCAL}, {SOLO}, {PLAIN}."
    assert why == "An all-reduce takes 502.0 ms and a step 8.7 ms: using 31 steps per round."
    assert round_time == "A round takes about 640.0 ms, with int8 quantization."
    assert loss == "The final loss may be higher than on one machine."
    assert lines_of(ModeName.LOCAL_SGD, **fields)[-1] == method


@pytest.mark.parametrize("best", [ModeName.SOLO, ModeName.DATA_PARALLEL])
@pytest.mark.parametrize(
    ("obstacle", "reason"), [("why", "why"), ("", "it would not be clearly faster")]
)
def test_auto_says_why_it_does_not_use_local_sgd(best, obstacle, reason):
    last = lines_of(best, is_auto=True, obstacle=obstacle)[-1]
    assert last == f"Local SGD is not used: {reason}."


def test_single_node_mode_is_listed_first_and_says_that_more_machines_do_not_help():
    assert lines_of(ModeName.SOLO) == [
        f"Estimated time per step: {SOLO}, {LOCAL}, {PLAIN}.",
        "No method keeps the loss and gains time on these machines and links, so pi trains alone.",
    ]


def test_choice_for_a_queued_job_is_called_a_forecast():
    assert lines_of(ModeName.SOLO, is_forecast=True)[1].startswith("This is a forecast.")


def test_obstacle_to_local_sgd_is_named():
    assert lines_of(ModeName.SOLO, obstacle="why")[2:] == ["Local SGD is not used: why."]


def test_job_without_the_option_gets_a_hint_only_with_a_speedup():
    assert mode_lines({"job": "net-1"}) == []
    assert mode_lines({"local_times": 1.44}) == [
        "With --fastest, this job would take its steps about 1.4 times as fast."
    ]
