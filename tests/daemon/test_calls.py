"""The declared control calls keep the names and JSON keys that other releases rely on."""

import json
import math
import subprocess
import sys
from typing import get_args

import msgspec
import pytest

from greedw_cli.setup.local_start import unfinished_jobs
from greedw_daemon.control import calls, diagnostic_calls, job_calls
from greedw_daemon.control.call import reply_json
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.cluster.node.status import JobStage
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.errors import DaemonError, Exit
from tests.support.statuses import status_with

DECLARED = {
    call.NAME: call
    for module in (calls, diagnostic_calls, job_calls)
    for call in vars(module).values()
    if hasattr(call, "NAME")
}
MEMBERSHIP = "node name cluster cluster_name programs packages"
WIRE_FORMAT = {
    "starting": ({}, "text compiling kernels"),
    "status": (
        {"shows_gpus": True},
        "jobs members totals runs pid version build cut_off prepared concerns",
    ),
    "topology": ({}, "entry root edges shares"),
    "events": ({"feed": "f", "since": 1, "last": 2, "wait_s": 3}, "feed newest dropped events"),
    "settings": ({}, "settings"),
    "environment": ({}, "variables"),
    "consent": ({"programs": True, "packages": False}, "programs packages"),
    "clean": ({"names": ["a"]}, "items"),
    "shutdown": ({}, ""),
    "init": ({"name": "lab", "programs": None, "packages": True}, MEMBERSHIP),
    "join": ({"token": "t", "programs": False, "packages": None}, MEMBERSHIP),
    "leave": ({}, "cluster_name"),
    "invite": ({"ttl_s": 60, "uses": 2}, "token expires uses"),
    "invites": ({}, "invites"),
    "revoke": ({"id": "ab"}, "redeemed_by"),
    "evict": ({"node": "pi"}, "node was_member"),
    "tie_breaker": ({"node": "pi"}, "node"),
    "recover": ({"confirmed": True}, "text"),
    "upgrade": ({"check": True, "leave_out": False}, "after target machines"),
    "jobs": ({}, "jobs"),
    "stop": ({"job": "a", "cause": "c"}, "job"),
    "printed": ({"job": "a", "after": 3}, "newest dropped lines ended"),
    "expect_job": (
        {
            "run": "a",
            "modules": ["m"],
            "variables": {"A": "/w=="},
            "without": [],
            "may_wait": False,
            "named": [],
        },
        "",
    ),
    "open_rank_socket": ({}, ""),
    "refresh_runs": ({}, ""),
    "stop_script": ({"run": "a"}, ""),
    "script_fetch": (
        {"job": "a", "step": 1, "subject": "state", "result_offset": 0},
        "failures waits_for",
    ),
    "script_release": ({"job": "a", "step": 2**40}, ""),
    "claim_gpu": (
        {"claim": {"run": "a", "device": "GPU-1", "pid": 1, "is_undistributed": True}},
        "user",
    ),
    "pending_update": (
        {
            "update": {
                "job": "a",
                "run": "a",
                "without": ("pi",),
                "state_bytes": 1,
                "request": {"kind": "program"},
                "steps_done": 2,
                "step_us": 3,
                "state": {"step": 2, "path": "/w==", "is_published": True},
                "wants_worker": False,
                "replaces": "b",
                "is_observing": True,
                "takes_turns": True,
                "device_bytes": 4,
                "steps_left": 5,
                "device": "GPU-1",
                "named": (),
                "has_thread": True,
                "thread_obstacle": "c",
                "thread_socket": "/w==",
            }
        },
        "has_turn must_wait transfer_us refusal forecast has_worker wants_state has_started",
    ),
    "pending_forecast": ({"job": "a", "waited_us": 0}, "fleets"),
    "pending_start": ({"job": "a", "state": None}, "job about"),
    "pending_withdraw": ({"job": "a"}, ""),
    "pending_outcome": ({"job": "a"}, "first_step"),
    "explain": ({"node": None}, "plan"),
    "foresee": ({"changes": ["drop=pi"]}, "after"),
    "burden": ({}, "burden"),
    "examine": ({"node": "pi"}, "peers"),
    "trace": ({"rounds": 2}, "nodes"),
    "measurements": ({"job": "a", "after": -1}, "rounds"),
    "audit": ({"job": "a"}, "audit"),
    "train": (
        {"kind": "mnist-2nn", "seed": 0, "queue": False},
        "job about local_times local_steps",
    ),
    "pagerank": ({"damping": 0.5}, "job about"),
    "resume": ({"job": "a", "epochs": 2}, "job resumed_from round checkpoint_written warnings"),
    "allreduce": ({"payload_bytes": 4, "rounds": 1, "plan": "ring"}, "job nodes"),
    "credentials": ({"digest": "0" * 32, "values": {"HF_TOKEN": "YQ=="}}, ""),
    "interpreter": ({"digest": "0" * 32, "python": "L3B5"}, ""),
    "upload": ({"digest": "0" * 32, "nbytes": 1, "position": 0, "body": b"\xff"}, "missing"),
}
"""Each call's arguments, and keys of its reply."""


@pytest.mark.parametrize("name", sorted(DECLARED.keys() | WIRE_FORMAT.keys()))
def test_call_keeps_its_wire_format(name):
    call, (arguments, reply_keys) = DECLARED[name], WIRE_FORMAT[name]
    sent = call.parse(arguments).arguments()
    assert {k: list(v) if isinstance(v, tuple) else v for k, v in sent.items()} == arguments
    fields = msgspec.structs.fields(get_args(call.__orig_bases__[0])[-1])
    assert set(reply_keys.split()) <= {field.encode_name for field in fields}


@pytest.mark.parametrize(
    ("name", "arguments", "key"),
    [
        ("invite", {"uses": True}, "uses"),
        ("interpreter", {"digest": "0" * 32, "python": "cHk="}, "python"),
        ("trace", {"rounds": 0}, "rounds"),
        ("recover", {"confirmed": "no"}, "confirmed"),
        ("script_release", {"job": "../a", "step": 1}, "job"),
        ("train", {"kind": "mnist-2nn", "queue": 1}, "queue"),
        ("train", {"kind": "mnist-2nn", "epoch": 1}, "epoch"),
    ],
)
def test_invalid_argument_is_a_usage_error_that_names_it(name, arguments, key):
    with pytest.raises(DaemonError, match=key) as caught:
        DECLARED[name].parse(arguments)
    assert caught.value.exit_code == Exit.WRONG_USAGE


def test_submission_names_no_option_that_the_user_has_not_given():
    call = job_calls.SubmitTraining(JobRequest(kind="mnist-2nn"))
    assert call.arguments() == {"kind": "mnist-2nn"}


def test_reply_may_have_more_keys_but_not_fewer():
    assert calls.Stop.parse_reply({"job": "a", "later": 1}).job == "a"
    with pytest.raises(DaemonError, match="not what this version") as caught:
        calls.Stop.parse_reply({})
    assert caught.value.exit_code == Exit.INCOMPATIBLE


def test_replies_carry_infinite_losses_and_text_that_is_not_utf_8():
    fields = {"path": "/caf\udce9", "name": "12"}
    event = {"sequence": 1, "time": "", "severity": "", "event": "", "fields": fields, "age_ms": 0}
    for call, reply in (
        (calls.GetStatus, status_with(jobs=[{"loss": math.inf}], last_event=event)),
        (calls.GetEnvironment, calls.EnvironmentReply({"\udcff": "\udce9"})),
    ):
        assert call.parse_reply(json.loads(json.dumps(reply_json(reply)))) == reply


def test_job_is_queued_busy_or_ended():
    assert {stage for stage in JobStage if stage.is_busy} == {"preparing", "running", "waiting"}
    assert {JobStage(phase) for phase in JobPhase if not JobStage(phase).has_ended} == {"running"}
    status = status_with(jobs=[{"id": stage.value, "state": stage} for stage in JobStage])
    assert unfinished_jobs(status) == ["queued", "preparing", "running", "waiting"]


@pytest.mark.slow
def test_declarations_load_neither_the_node_nor_a_compiler():
    code = "from greedw_daemon.control import calls, diagnostic_calls, job_calls\n"
    code += "import sys; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-P", "-c", code], text=True, timeout=60)
    assert {"numba", "torch", "greedw_p2p.cluster.node.core"}.isdisjoint(loaded.split())
