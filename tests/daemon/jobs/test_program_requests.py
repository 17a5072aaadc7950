"""Job requests for programs that define ``optimizer()``, or can choose their micro-batch size."""

import math
from typing import Any

import pytest

from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.jobs.resumption import ResumeRequest, resumed_spec
from greedw_p2p.compute.jobs.job import DataSetInfo
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.mode import LocalSgd, Reduction
from greedw_p2p.description.mode_change import with_chosen_mode
from greedw_p2p.description.program_settings import ProgramFindings
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.tasks import OwnUpdates
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import NO_CONTENT, NO_STATE, JobId
from greedw_p2p.reduction.faults import Fault
from tests.support.jobs.job_states import stored_after

WITH_OPTIMIZER = ProgramFindings(has_optimizer=True)


def request_of(**options: Any) -> JobRequest:
    return JobRequest.parse(
        {"kind": PROGRAM, "program": "0" * 32, "program_name": "a.py"} | options
    )


def spec_of(request: JobRequest, findings: ProgramFindings = WITH_OPTIMIZER) -> JobSpec:
    data_info = DataSetInfo(NO_CONTENT, 1000, 10, payload_bytes=64, findings=findings)
    return request.spec(JobId("a-1"), data_info)


@pytest.mark.parametrize(
    ("field", "value", "option"),
    [
        ("optimizer", "adamw", "--optimizer"),
        ("learning_rate", 0.1, "--lr"),
        ("momentum", 0.0, "--momentum"),
        ("weight_decay", 0.0, "--weight-decay"),
        ("beta1", 0.9, "--beta1"),
        ("beta2", 0.9, "--beta2"),
        ("epsilon", 1e-8, "--epsilon"),
        ("schedule", "constant", "--schedule"),
        ("warmup_rounds", 0, "--warmup-rounds"),
        ("step_epochs", 1, "--step-epochs"),
        ("step_factor", 0.5, "--step-factor"),
    ],
)
def test_option_that_optimizer_replaces_is_rejected(field: str, value: object, option: str) -> None:
    with pytest.raises(DaemonError) as refused:
        spec_of(request_of(**{field: value}))
    assert str(refused.value) == f"a.py defines optimizer(), which replaces {option}"
    assert refused.value.hint.endswith("in optimizer()")
    assert refused.value.exit_code == Exit.WRONG_USAGE


@pytest.mark.parametrize("field", ["momentum", "step_factor"])
def test_program_without_optimizer_rejects_unused_options(field: str) -> None:
    with pytest.raises(DaemonError, match="does not use"):
        spec_of(request_of(**{field: 0.5}), ProgramFindings())


@pytest.mark.parametrize("is_local", [False, True])
def test_own_optimizer_keeps_its_clipping_in_every_mode(is_local) -> None:
    plain = spec_of(request_of(clip_norm=2.0, local_steps=0))
    spec = with_chosen_mode(plain, Reduction.INT8, LocalSgd(2, 2), is_local=is_local)
    assert (spec.task.updates, spec.state_slots) == (OwnUpdates(clip_norm=2.0), ())


def test_resume_rejects_a_learning_rate() -> None:
    stored = stored_after(spec_of(request_of()), 3)
    assert resumed_spec(stored, ResumeRequest()).has_optimizer
    with pytest.raises(DaemonError, match=r"defines optimizer\(\)") as refused:
        resumed_spec(stored, ResumeRequest(learning_rate=0.1))
    assert refused.value.exit_code == Exit.WRONG_USAGE


def test_paused_job_advises_optimizer_instead_of_the_lr_option() -> None:
    job = JobState.started(spec_of(request_of()), NO_STATE)
    job = job.after_failed_round([Fault.of_round()])
    assert job.phase is JobPhase.PAUSED
    assert "learning rate in optimizer()" in job.reason
    assert "--lr" not in job.reason


@pytest.mark.parametrize("options", [{}, {"local_steps": 2}])
def test_manifest_claims_no_optimizer_or_learning_rate(options: dict[str, int]) -> None:
    job = stored_after(spec_of(request_of(clip_norm=math.pi, **options)), 3).manifest.job
    assert job is not None
    assert job.options is not None
    assert (job.learning_rate, job.momentum) == (None, None)
    assert job.options["optimizer"] == {"kind": "program", "clip_norm": math.pi}
    assert "sgd" not in str(job.options)


def test_manifest_keeps_the_key_order_that_stored_checksums_cover() -> None:
    job = stored_after(spec_of(request_of(reduction="int8", evaluate_rounds=2)), 3).manifest.job
    assert list(job.options) == ["optimizer", "evaluation", "reduction"]


@pytest.mark.parametrize(
    ("options", "is_free"),
    [({}, True), ({"micro_batch": 4}, False), ({"reduction": "exact"}, False)],
)
def test_micro_batch_size_is_fixed_if_given_or_with_exact_sums(
    options: dict[str, Any], *, is_free: bool
) -> None:
    program = spec_of(request_of(**options), ProgramFindings(has_flexible_micro_batch=True)).program
    assert program is not None
    assert program.findings == ProgramFindings(has_flexible_micro_batch=is_free)
