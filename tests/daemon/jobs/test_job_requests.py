import os
from typing import Any

import pytest

from greedw_daemon.jobs.job_request import AllReduceRequest, JobRequest, PageRankRequest
from greedw_p2p.compute.jobs.job import DataSetInfo
from greedw_p2p.description.mode import PlanStyle, Reduction
from greedw_p2p.description.optimizer_settings import (
    OptimizerKind,
    OptimizerSettings,
    ScheduleKind,
    ScheduleSettings,
)
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.text_settings import TextUse
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import NO_CONTENT, NO_STATE, JobId
from greedw_p2p.loading.registry import layout_of


@pytest.mark.parametrize(
    ("wrong", "named"),
    [
        ({"payload_bytes": 3}, "payload_bytes"),
        ({"payload_bytes": 2**40}, "payload_bytes"),
        ({"payload_bytes": "4"}, "payload_bytes"),
        ({"rounds": 0}, "rounds"),
        ({"plan": "spiral"}, "plan"),
        ({"colour": "red"}, "colour"),
    ],
)
def test_invalid_all_reduce_request_is_rejected_with_the_field_name(
    wrong: dict[str, Any], named: str
) -> None:
    with pytest.raises(DaemonError, match=named) as refused:
        AllReduceRequest.parse({"payload_bytes": 400, "rounds": 3} | wrong)
    assert refused.value.exit_code == Exit.WRONG_USAGE


def test_batch_larger_than_the_data_is_rejected_but_the_default_batch_is_clamped() -> None:
    facts = DataSetInfo(NO_CONTENT, 100, 10)
    assert JobRequest("mnist-2nn").spec(JobId("job-1"), facts).rounds_per_epoch == 1
    assert JobRequest("mnist-2nn", batch=100).spec(JobId("job-1"), facts).batch == 100
    with pytest.raises(
        DaemonError, match="101 samples is too large: the data set has 100"
    ) as refused:
        JobRequest("mnist-2nn", batch=101).spec(JobId("job-1"), facts)
    assert refused.value.exit_code == Exit.WRONG_USAGE


def test_every_round_of_an_all_reduce_is_evaluated_by_every_node() -> None:
    request = AllReduceRequest.parse({"payload_bytes": 401, "rounds": 3, "plan": "sharded-star"})
    spec = request.spec(JobId("allreduce-1"), 5)
    assert (spec.rounds, spec.rounds_per_epoch, spec.mode.plan) == (3, 1, PlanStyle.SHARDED_STAR)
    assert (spec.batch, spec.held_out) == (5, 5)
    assert layout_of(spec).gradient.nbytes == 448
    job = JobState.started(spec, NO_STATE)
    for _ in range(3):
        assert not job.evaluation_due
        job = job.after_round(0.0)
        assert job.evaluation_due
        job = job.after_evaluation(1.0)


@pytest.mark.parametrize(
    ("optimizer", "useless"),
    [
        ("adam", {"momentum": 0.9}),
        ("sgd", {"momentum": 0.0}),
        ("momentum", {"beta1": 0.9}),
    ],
)
def test_setting_that_the_optimizer_does_not_use_is_rejected_by_name(
    optimizer: str, useless: dict[str, float]
) -> None:
    with pytest.raises(DaemonError, match=f"{optimizer} does not use {min(useless)}") as refused:
        JobRequest.parse({"kind": "mnist-2nn", "optimizer": optimizer} | useless)
    assert refused.value.exit_code == Exit.WRONG_USAGE


def test_non_utf8_path_is_rejected_with_a_hint_to_use_a_url() -> None:
    for parse in (JobRequest.parse, PageRankRequest.parse):
        with pytest.raises(DaemonError, match=r"caf\\udce9") as refused:
            parse({"data_dir": os.fsdecode(b"/srv/caf\xe9")})
        assert refused.value.exit_code == Exit.WRONG_USAGE
        assert "file:///" in refused.value.hint


def test_defaults_suit_the_optimizer() -> None:
    facts = DataSetInfo(NO_CONTENT, 100, 10)

    def spec(**options: object) -> JobSpec:
        return JobRequest.parse({"kind": "mnist-2nn"} | options).spec(JobId("job-1"), facts)

    assert (spec().rule.learning_rate, spec().rule.momentum) == (0.15, 0.9)
    assert spec().rule.optimizer == OptimizerSettings()
    adamw = spec(optimizer="adamw", beta1=0.8)
    assert (adamw.rule.learning_rate, adamw.rule.momentum) == (0.001, 0.0)
    assert adamw.rule.optimizer == OptimizerSettings(OptimizerKind.ADAMW, 0.01, beta1=0.8)
    assert spec(optimizer="adamw", weight_decay=0.0).rule.optimizer.weight_decay == 0


def test_work_unit_is_a_micro_batch_for_exact_sums_and_a_sample_otherwise() -> None:
    facts = DataSetInfo(NO_CONTENT, 100, 10)
    request = {"kind": "mnist-2nn", "reduction": "exact", "plan": "ring"}
    spec = JobRequest.parse(request).spec(JobId("job-1"), facts)
    assert (spec.mode.reduction, spec.unit_samples, spec.mode.plan) == (
        Reduction.EXACT,
        16,
        PlanStyle.RING,
    )
    default = JobRequest.parse({"kind": "mnist-2nn"}).spec(JobId("job-1"), facts)
    assert (default.mode.reduction, default.unit_samples, default.mode.plan) == (
        Reduction.FLOAT32,
        1,
        PlanStyle.AUTO,
    )
    assert layout_of(spec).gradient.nbytes == 2 * layout_of(default).gradient.nbytes


def test_work_stealing_is_enabled_only_on_request() -> None:
    facts = DataSetInfo(NO_CONTENT, 100, 10, payload_bytes=80)
    for options in ({}, {"stealing": True}):
        requests = JobRequest.parse({"kind": "mnist-2nn"} | options), PageRankRequest.parse(options)
        found = {request.spec(JobId("job-1"), facts).stealing for request in requests}
        assert found == {bool(options)}


def test_step_schedule_has_three_steps_unless_their_length_is_given() -> None:
    facts = DataSetInfo(NO_CONTENT, 100, 10)
    request = {"kind": "mnist-2nn", "epochs": 10, "batch": 30, "schedule": "step"}
    spec = JobRequest.parse(request).spec(JobId("job-1"), facts)
    assert spec.schedule == ScheduleSettings(ScheduleKind.STEP, 0, step_rounds=4 * 4)
    request |= {"step_epochs": 2, "step_factor": 0.5, "warmup_rounds": 3}
    spec = JobRequest.parse(request).spec(JobId("job-1"), facts)
    assert spec.schedule == ScheduleSettings(ScheduleKind.STEP, 3, 2 * 4, 0.5)
    with pytest.raises(DaemonError, match="cosine does not use step-epochs"):
        JobRequest.parse(request | {"schedule": "cosine"})


def test_warm_up_as_long_as_the_job_is_rejected() -> None:
    request = JobRequest(kind="mnist-2nn", epochs=1, batch=50, warmup_rounds=2)
    with pytest.raises(DaemonError, match="2 rounds is too long: the job has only 2"):
        request.spec(JobId("job-1"), DataSetInfo(NO_CONTENT, 100, 10))


def evaluated_rounds(accuracies: dict[int, float], **options: object) -> list[int]:
    """Return the rounds after which a job of five two-round epochs is evaluated."""
    request = {"kind": "mnist-2nn", "epochs": 5, "batch": 50} | options
    spec = JobRequest.parse(request).spec(JobId("job-1"), DataSetInfo(NO_CONTENT, 100, 10))
    job, found = JobState.started(spec, NO_STATE), list[int]()
    while job.phase is JobPhase.RUNNING:
        if job.evaluation_due:
            found.append(job.next_round)
            job = job.after_evaluation(accuracies.get(job.next_round, 0.5))
        else:
            job = job.after_round(1.0)
    return found


def test_job_is_evaluated_at_the_requested_interval_and_at_the_end() -> None:
    assert evaluated_rounds({}) == [2, 4, 6, 8, 10]
    assert evaluated_rounds({}, evaluate_every=2) == [4, 8, 10]
    assert evaluated_rounds({}, evaluate_every=9) == [10]
    assert evaluated_rounds({}, evaluate_rounds=3) == [3, 6, 9, 10]


def test_a_job_ends_at_the_first_accuracy_that_reaches_its_target() -> None:
    reached = {2: 0.95, 4: 0.9, 6: 0.99}
    assert evaluated_rounds(reached, evaluate_every=2, target_accuracy=0.9) == [4]
    assert evaluated_rounds(reached, target_accuracy=0.96) == [2, 4, 6]
    assert evaluated_rounds(reached, target_accuracy=1.0) == [2, 4, 6, 8, 10]


def test_pagerank_ends_at_convergence_or_at_the_round_limit() -> None:
    facts = DataSetInfo(NO_CONTENT, 7, 0, 8 * 40)

    def rounds_done(changes: list[float], **options: object) -> int:
        spec = PageRankRequest.parse({"rounds": 4} | options).spec(JobId("pagerank-1"), facts)
        assert (spec.batch, spec.rounds_per_epoch, spec.payload_bytes) == (7, 1, 320)
        job = JobState.started(spec, NO_STATE)
        for change in changes:
            assert not job.evaluation_due
            job = job.after_round(change)
            if job.phase is JobPhase.FINISHED:
                break
        return job.next_round

    changes = [2.0, 0.1, 1e-9, 0.0, 0.0]
    assert rounds_done(changes) == 3
    assert rounds_done(changes, tolerance=0.2) == 2
    assert rounds_done(changes, tolerance=0) == 4
    for wrong in ({"damping": 1.0}, {"tolerance": -1}, {"rounds": 0}, {"colour": "red"}):
        with pytest.raises(DaemonError, match=next(iter(wrong))):
            PageRankRequest.parse(wrong)


def test_all_reduce_is_rejected_as_a_training_job() -> None:
    with pytest.raises(DaemonError, match="allreduce") as refused:
        JobRequest.parse({"kind": "allreduce"})
    assert refused.value.exit_code == Exit.WRONG_USAGE
    assert "mnist-2nn" in refused.value.hint


def test_embedding_options_require_a_model_with_an_embedding_layer() -> None:
    for wrong in ({"embeddings": "/vectors.txt"}, {"static": True}):
        with pytest.raises(DaemonError, match="mnist-cnn has no embedding") as refused:
            JobRequest.parse({"kind": "mnist-cnn"} | wrong)
        assert refused.value.exit_code == Exit.WRONG_USAGE
    request = JobRequest.parse({"kind": "text-cnn", "epochs": 3, "static": True})
    assert request.data_use() == TextUse(3, 50, 1, "", is_static=True)
    assert request.effective_optimizer is OptimizerKind.ADAM
    assert JobRequest(kind="mnist-cnn").data_use() is None


def test_infeasible_max_share_is_rejected_with_a_feasible_value() -> None:
    request = JobRequest.parse({"kind": "mnist-2nn", "max_share": 0.25})
    request.check_members(4)
    with pytest.raises(DaemonError, match="needs 4 machines, and 3 can take part") as refused:
        request.check_members(3)
    assert "--max-share 0.34 or more" in refused.value.hint
