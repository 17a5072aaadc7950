import io
from typing import Any

import msgspec
import pytest
from rich.console import Console

from greedw_cli.cluster.members import admission_lines
from greedw_cli.observation.node_table import node_table
from greedw_cli.observation.status import health_of, status_lines
from greedw_cli.status_details import JobDetails, NodeDetails
from greedw_daemon.history.totals import RoundTotals, SmoothedLoss, TimeBreakdown
from greedw_p2p.cluster.node.status import (
    CheckpointStatus,
    EventStatus,
    HealthWarning,
    JobStage,
    ModeStatus,
    NewcomerStatus,
    NodeState,
    SkipStatus,
)
from greedw_p2p.description.mode import Reduction
from greedw_p2p.ids import JobId, NodeId
from tests.support.cli.node_details import member, node
from tests.support.statuses import changed


def job(**changes: Any) -> JobDetails:
    default = JobDetails(
        id="job-1",  # type: ignore[arg-type]
        kind="mnist-2nn",
        state=JobStage.RUNNING,
        round=62,
        rounds=124,
        epochs=4,
        batch=256,
        samples=8000,
        held_out=2000,
        loss=0.043,
        accuracy=0.9412,
        accuracy_round=31,
        digests={},
        reason="",
    )
    return changed(default, **changes)


def text_of(status: NodeDetails, left_s: float | None = None) -> dict[str, str]:
    return dict(status_lines(status, left_s))


def test_running_job_shows_progress_time_left_balance_and_tree() -> None:
    lines = text_of(node(jobs=(job(),)), 9.7)
    assert lines["healthy"] == ("3 of 3 members, quorum 2, round 62 of 124 (50 %), 0:00:10 left")
    assert lines["job"] == (
        "mnist-2nn (job-1) running, loss 0.0430 in the last round, accuracy 94.1 % (round 31)"
    )
    exact = text_of(node(jobs=(job(reduction=Reduction.EXACT),)))
    assert exact["job"].startswith("mnist-2nn (job-1) running, exact all-reduce, loss 0.0430")
    quantized = text_of(node(jobs=(job(reduction=Reduction.INT8),)))
    assert quantized["job"].startswith("mnist-2nn (job-1) running, int8 all-reduce, loss 0.0430")
    assert lines["balance"] == "longest compute time: pi-2 (13.0 ms, share 9 of 256)"
    assert lines["tree"].startswith("attic > pi-1, pi-2")


def test_loss_is_smoothed_and_shows_its_trend() -> None:
    smoothed = SmoothedLoss(0.0512, "falling", 32)
    assert (
        "running, loss 0.0512 (falling), " in text_of(node(jobs=(job(smoothed=smoothed),)))["job"]
    )


def test_balance_separates_computing_communicating_and_waiting() -> None:
    totals = RoundTotals(work=TimeBreakdown(computing=0.21, transferring=0.69, waiting=0.1))
    lines = text_of(node(jobs=(job(),), totals=totals))
    assert lines["balance"].splitlines()[0] == (
        "21 % computing, 69 % communicating, 10 % waiting for stragglers"
    )


def test_outbound_only_member_is_listed_and_the_cluster_is_healthy() -> None:
    members = (member("attic"), member("pi-1", dials_only=True))
    status = node(members=members)
    assert text_of(status)["outbound"].startswith("pi-1 accepts no inbound connections")
    assert health_of(status) == "healthy"
    assert "outbound" not in text_of(node())
    screen = io.StringIO()
    Console(file=screen, width=200).print(node_table(members))
    assert "alive, outbound only" in screen.getvalue()


def test_time_left_is_omitted_without_a_throughput_estimate() -> None:
    assert "left" not in text_of(node(jobs=(job(),)))["healthy"]


def test_waiting_job_shows_the_reason_and_the_member_to_check() -> None:
    reason = "pi-2 died: link attic-pi-2, reduce: waiting for chunk 3 of pi-2"
    members = (member("attic"), member("pi-1"), member("pi-2", state="failed", heard_ms=3000))
    lines = text_of(node(jobs=(job(state="waiting", reason=reason),), members=members))
    assert reason in lines["waiting"]
    assert "pi-2 at 192.0.2.1:4 (failed, last seen 3.0 s ago)" in lines["missing"]
    assert "pi-2" in lines["next"]


def test_advice_for_a_missing_member_depends_on_whether_the_cluster_can_continue() -> None:
    members = (member("attic"), member("pi-1"), member("pi-2", state="failed", heard_ms=3000))
    degraded = text_of(node(members=members))
    assert "pi-2 at 192.0.2.1:4 (failed, last seen 3.0 s ago)" in degraded["missing"]
    assert "check that pi-2 is up and can reach 192.0.2.14:7946" in degraded["next"]
    assert "The cluster continues without it" in degraded["next"]
    assert "greedw evict pi-2" in degraded["next"]
    assert "greedw up pi-2 restarts" in degraded["next"]
    assert "python SCRIPT" not in degraded["next"]
    assert "python SCRIPT trains" in text_of(node(members=members, hears_quorum=False))["next"]
    waiting = text_of(node(jobs=(job(state="waiting", reason="pi-2 is gone"),), members=members))
    assert "If it cannot return: greedw evict pi-2" in waiting["next"]
    assert "continues without" not in waiting["next"]
    frozen = text_of(node(jobs=(job(state="waiting"),), members=members, hears_quorum=False))
    assert "greedw evict" not in frozen["next"]


def test_restarted_member_rejoins_automatically() -> None:
    members = (member("attic"), member("pi-1"), member("pi-2", state="restarted"))
    lines = text_of(node(members=members))
    assert "pi-2 at 192.0.2.1:4 (restarted; rejoining)" in lines["missing"]
    assert lines["next"] == "pi-2 will rejoin automatically after catching up"


def test_indirectly_reachable_member_is_up_and_its_link_needs_repair() -> None:
    indirect = member("pi-2", state="indirect", through=("pi-1", "lab"), heard_ms=5000)
    lines = text_of(node(members=(member("attic"), member("pi-1"), member("lab"), indirect)))
    assert "up and reachable through pi-1 and lab; the direct link is down" in lines["missing"]
    assert lines["next"] == "repair the network between this machine and pi-2"


def test_members_that_are_catching_up_are_shown_with_their_lag() -> None:
    reactivated = member("pi-2", can_compute=False, behind=0)
    members = (member("attic"), member("pi-1", can_compute=False, behind=37), reactivated)
    pi_3 = NewcomerStatus(NodeId("pi-3"), "pi-3", 1, "192.0.2.9:7946", 60, 1240, 0.0)
    lines = text_of(node(members=members, newcomers=(pi_3,), catching_up="its state is 40 % here"))
    assert lines["behind"].splitlines() == [
        "this machine: its state is 40 % here",
        "pi-1 is not participating yet, 37 entries behind",
        "pi-2 is not participating yet, waiting for the job's state",
    ]
    assert lines["newcomers"] == "pi-3 at 192.0.2.9:7946, 1,240 entries behind"
    assert health_of(node(catching_up="it waits for a state")) == "degraded"


def test_identity_conflict_is_shown_first_and_is_not_healthy() -> None:
    reason = "two processes run as node attic"
    lines = list(status_lines(node(identity_conflict=reason), None))
    assert lines[0][0] == "degraded"
    assert lines[1] == ("refused", reason)
    refused = node(
        state=NodeState.JOINING, identity_conflict=reason, advice="greedw recover --force"
    )
    assert "recover" not in text_of(refused)["next"]


def test_last_event_and_checkpoint_are_shown_with_their_age() -> None:
    fields: dict[str, str | int | float | None] = {"peer": "pi-2", "address": "192.0.2.3:7946"}
    event = EventStatus(7, "2026-01-01T00:00:00+00:00", "info", "peer connected", fields, 240_000)
    saved = CheckpointStatus(JobId("job-1"), 500, 12_000, "")
    lines = text_of(node(last_event=event, checkpoint=saved))
    assert lines["last event"] == "4 min ago: connected to pi-2 at 192.0.2.3:7946"
    assert lines["checkpoint"] == "round 500 of job-1, 12 s ago"
    full = msgspec.structs.replace(saved, error="no space left on device")
    assert "latest write failed: no space left" in text_of(node(checkpoint=full))["checkpoint"]
    assert health_of(node(checkpoint=full)) == "degraded"


@pytest.mark.parametrize(
    ("states", "quorum", "expected"),
    [
        (("failed", "alive"), 2, "when m-0 returns."),
        (("alive", "failed", "failed"), 2, "when one more member returns."),
        (("alive", "failed", "failed", "failed", "failed"), 3, "when enough members return."),
        (("failed", "alive", "failed", "failed"), 3, "when m-0 returns, or any 2."),
    ],
)
def test_frozen_status_says_which_members_must_return(
    states: tuple[str, ...], quorum: int, expected: str
) -> None:
    members = tuple(member(f"m-{n}", state=state) for n, state in enumerate(states))
    lines = text_of(node(state=NodeState.FROZEN, members=members, quorum=quorum))
    assert lines["frozen"].endswith(expected)
    alive = states.count("alive")
    assert lines["frozen"].startswith(
        f"{alive} of {len(states)} members reachable, {quorum} needed"
    )


def test_frozen_status_says_how_to_restore_the_quorum_and_then_how_to_force_recovery() -> None:
    members = (member("attic", state="failed"), member("pi-1"))
    advice = (
        "the cluster resumes automatically when attic is back. If that is not possible: greedw "
        "recover --force"
    )
    lines = text_of(node(members=members, hears_quorum=False, advice=advice))
    assert "check that attic is up" in lines["next"]
    assert lines["next"].endswith(advice)


def test_joining_node_shows_the_daemon_advice() -> None:
    lines = text_of(
        node(state=NodeState.JOINING, pause="no member is reachable", advice="start attic")
    )
    assert lines["next"] == "start attic"


def test_member_list_marks_the_leader() -> None:
    lines = text_of(node(members=(member("attic"), member("pi-1"))))
    assert lines["members"] == "attic (leader), pi-1"


def test_joining_node_shows_its_full_wait_reason_and_no_next_step() -> None:
    reason = "waiting to be admitted: that happens when job mnist-2nn-3f09ac has ended"
    lines = text_of(node(state=NodeState.JOINING, pause=reason, jobs=(job(),)))
    assert lines["joining"] == f'not yet a member of "lab"\n{reason}'
    assert "next" not in lines


def test_join_says_whether_the_machine_is_a_member_yet() -> None:
    assert admission_lines("lab", node())[0] == 'This machine is now a member of "lab" (3 members).'
    reason = "waiting to be admitted; no node has responded yet (known: a at 192.0.2.1:7946)"
    first, _ = admission_lines("lab", node(state=NodeState.JOINING, pause=reason))
    assert first == f'This machine has been accepted by "lab": {reason}.'


def test_frozen_status_does_not_count_suspended_votes() -> None:
    members = (member("attic", is_vote_suspended=True), member("desk", state="failed"))
    lines = text_of(node(hears_quorum=False, members=members, quorum=1))
    assert lines["frozen"].startswith("0 of 1 voters reachable, 1 needed")


def test_frozen_status_shows_the_quorum_size() -> None:
    members = (member("attic"), member("pi-1", state="failed"), member("pi-2", state="failed"))
    lines = text_of(node(hears_quorum=False, members=members))
    assert lines["frozen"].startswith("1 of 3 members reachable, 2 needed")


@pytest.mark.parametrize(
    ("changes", "verdict"),
    [
        ({}, "healthy"),
        ({"pause": "pi-1 is silent"}, "waiting"),
        ({"state": NodeState.FROZEN}, "frozen"),
        ({"state": NodeState.JOINING}, "joining"),
        ({"state": NodeState.LEAVING}, "leaving"),
        ({"members": (member("attic"), member("pi-1", state="suspected"))}, "degraded"),
        ({"jobs": (job(state="finished"),)}, "healthy"),
        ({"jobs": (job(state="stopped"),)}, "healthy"),
        ({"jobs": (job(state="failed"),)}, "failed"),
        ({"jobs": (job(state="paused"),)}, "paused"),
        ({"jobs": (job(state="failed"), job())}, "healthy"),
    ],
)
def test_verdict_is_one_word(changes: dict[str, Any], verdict: str) -> None:
    assert health_of(node(**changes)) == verdict
    assert status_lines(node(**changes), None)[0][0] == verdict


def test_only_member_is_advised_to_add_a_machine() -> None:
    assert "greedw up HOST" in text_of(node(members=(member("attic"),)))["next"]


def test_diverged_histories_are_reported_and_are_not_healthy() -> None:
    members = (member("attic"), member("pi-1"), member("pi-2", state="apart"))
    why = "an operator forced a recovery on the other side"
    status = node(members=members, apart=("pi-2", "pi-3"), why_apart=why)
    lines = text_of(status)
    assert health_of(status) == "degraded"
    assert lines["degraded"].startswith("2 of 3 members")
    assert lines["diverged"] == f"pi-2, pi-3 have a different history ({why})"
    assert "greedw leave, then greedw up TOKEN" in lines["next"]
    assert "up, but has a different history" in lines["missing"]
    alone = node(apart=("pi-2",), why_apart=why)
    assert health_of(alone) == "degraded"


def test_frozen_status_counts_restarted_members_as_reachable() -> None:
    states = ("restarted", "restarted", "failed", "failed", "failed")
    members = tuple(member(f"m-{n}", state=state, is_self=False) for n, state in enumerate(states))
    advice = (
        "the cluster resumes automatically when at least 1 of m-2, m-3, m-4 is back, restarted or "
        "not"
    )
    lines = text_of(node(state=NodeState.FROZEN, members=members, quorum=3, advice=advice))
    assert lines["frozen"] == "2 of 5 members reachable, 3 needed. No work is lost."
    assert [line.split()[0] for line in lines["missing"].splitlines()] == ["m-2", "m-3", "m-4"]
    assert lines["next"].endswith(advice)


def test_unreachable_member_is_excluded_from_the_balance() -> None:
    members = (member("attic"), member("pi-1"), member("pi-2", state="failed", compute_ms=900.0))
    lines = text_of(node(members=members, jobs=(job(),)))
    assert "pi-2" not in lines["balance"]


def test_job_that_ended_early_can_be_resumed() -> None:
    assert "greedw resume job-1" in text_of(node(jobs=(job(state="stopped"),)))["next"]
    assert "resume" not in text_of(node(jobs=(job(state="finished"),)))["next"]


def test_paused_job_shows_the_reason_and_how_to_resume() -> None:
    reason = "the gradients of pi-1 were not finite; greedw resume job-1 --lr 0.01"
    lines = text_of(node(jobs=(job(state="paused", reason=reason),)))
    assert lines["paused"] == "3 of 3 members, quorum 2"
    assert lines["job"].endswith(f"in the last round, accuracy 94.1 % (round 31)\n{reason}")
    assert "greedw train starts another job" in lines["next"]


def test_health_warning_is_shown_with_its_remedy_and_degrades_the_cluster():
    late = HealthWarning("slow", "rounds take 50 times as long as they should", "restart greedwd")
    status = node(health_warnings=(late,))
    assert health_of(status) == "degraded"
    lines = status_lines(status, None)
    assert ("slow", late.text) in lines
    assert dict(lines)["next"] == "restart greedwd"
    clock = HealthWarning("clock", "word " * 40, "set the clock")
    lines = text_of(node(health_warnings=(late, clock)))
    assert lines["next"] == "slow: restart greedwd\nclock: set the clock"
    assert max(map(len, lines["clock"].splitlines())) < 90
    assert (
        "restart greedwd" in text_of(node(state=NodeState.LEAVING, health_warnings=(late,)))["next"]
    )


@pytest.mark.parametrize(
    ("third", "mode", "expected"),
    [
        ({}, {}, "Data-parallel mode. Round time: 9.0 ms on all 3"),
        ({"state": "failed"}, {}, "2 of 3 members are training"),
        ({"left_out": True}, {}, "2 of 3 members are training"),
        ({"can_compute": False}, {}, "2 of 3 members are training"),
        ({"state": "failed"}, {"standby": ("pi-2",)}, "2 of 3 members are training"),
        (
            {"state": "failed"},
            {"standby": ("pi-1",)},
            "1 of 3 members is training; pi-1 is on standby",
        ),
        (
            {"state": "failed"},
            {"solo_trainer": "attic"},
            "Single-node mode on attic. Round time: 5.0 ms",
        ),
        (
            {"state": "failed"},
            {"solo_trainer": "pi-2"},
            "pi-2 was training in single-node mode and is unavailable",
        ),
    ],
)
def test_work_line_counts_only_members_that_train(
    third: dict[str, Any], mode: dict[str, Any], expected: str
) -> None:
    members = member("attic"), member("pi-1"), member("pi-2", **third)
    running = job(mode=msgspec.structs.replace(ModeStatus("", "", 5.0, 9.0), **mode))
    assert text_of(node(members=members, jobs=(running,)))["work"] == expected


def test_status_says_why_a_member_has_no_share_and_how_to_train_without_the_quorum() -> None:
    members = member("attic"), member("pi-1"), member("old pi", no_share="it is slow")
    running = job(id="job-1", mode=ModeStatus("", "", 5.0, 9.0, worth_excluding=("old pi",)))
    lines = text_of(node(members=members, jobs=(running,)))
    assert "healthy" in lines
    assert lines["no share"] == "old pi: it is slow"
    assert lines["quorum"].endswith("\ngreedw stop job-1 && greedw resume job-1 --without 'old pi'")


def test_job_of_a_program_is_named_after_its_file() -> None:
    lines = text_of(node(jobs=(job(kind="program", id="my-net-1a2b3c"),)))
    assert lines["job"].startswith("my-net (my-net-1a2b3c) running")


def test_last_event_keeps_a_cause_at_the_end_of_a_long_line() -> None:
    fields = {"job": "job-1", "round": 3, "reason": "a long way " * 20 + "ValueError: cause\n  at"}
    event = msgspec.convert(
        {"sequence": 1, "time": "", "severity": "error", "event": "job failed", "age_ms": 5}
        | {"fields": fields},
        EventStatus,
    )
    assert text_of(node(last_event=event))["last event"].split()[-2:] == ["ValueError:", "cause"]


def test_skipped_work_is_shown_below_the_job() -> None:
    skips = (SkipStatus("E: boom", "round 5 was skipped: E: boom (on attic)"),)
    seen = job(state="finished", round=9, skips=skips, skipped_rounds=2)
    assert [text for word, text in status_lines(node(jobs=(seen,)), None) if word == "warning"] == [
        skips[0].text,
        f"skipped 2 of 9 rounds; see greedw jobs audit {seen.id}",
    ]


def test_stopped_job_has_no_time_left_while_its_checkpoint_is_written() -> None:
    assert " left" in status_lines(node(jobs=(job(),)), 600.0)[0][1]
    assert " left" not in status_lines(node(jobs=(job(saving=True),)), 600.0)[0][1]
