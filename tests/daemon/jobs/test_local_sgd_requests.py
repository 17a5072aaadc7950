"""Job requests for local SGD."""

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.jobs.local_sgd_request import LOCAL_BATCH, with_resized_rounds
from greedw_p2p.compute.jobs.job import DataSetInfo
from greedw_p2p.description.optimizer_settings import OptimizerKind, ScheduleKind
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import NO_CONTENT, JobId


def spec_of(samples: int = 8000, **options: Any) -> JobSpec:
    fields = {"kind": "mnist-2nn", "local_steps": 8, "members": 3} | options
    return JobRequest.parse(fields).spec(JobId("job-1"), DataSetInfo(NO_CONTENT, samples, 10))


def test_round_has_local_steps_batches_for_each_member() -> None:
    spec = spec_of(batch=20, optimizer="momentum", momentum=0.8)
    assert (spec.round_size, spec.unit_samples) == (8 * 20 * 3, 20)
    assert spec.mode.local is not None
    assert (spec.rule.optimizer.kind, spec.rule.momentum) == (
        OptimizerKind.MOMENTUM,
        0.8,
    )
    assert spec.state_slots == ()
    assert not spec.streams_buckets


def test_defaults_are_small_batches_adamw_and_work_stealing() -> None:
    spec = spec_of()
    assert spec.unit_samples == LOCAL_BATCH
    assert spec.mode.local is not None
    assert spec.rule.optimizer.kind is OptimizerKind.ADAMW
    assert spec.rule.learning_rate == 0.001
    assert spec.stealing
    assert not spec_of(stealing=False).stealing


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"kind": "text-cnn"}, "text-cnn sends only a few of its word vectors"),
        ({"reduction": "exact"}, "cannot be combined with exact sums"),
        ({"reduction": "exact", "fastest": True}, "--fastest allows a different result"),
        ({"local_steps": -1}, "local_steps"),
    ],
)
def test_options_incompatible_with_local_steps_are_rejected_with_a_reason(
    options: dict[str, Any], named: str
) -> None:
    with pytest.raises(DaemonError, match=named) as refused:
        spec_of(**options)
    assert refused.value.exit_code == Exit.WRONG_USAGE


def test_round_larger_than_the_data_set_is_rejected_with_the_maximum_step_count() -> None:
    with pytest.raises(DaemonError, match="there are only 8,000") as refused:
        spec_of(batch=100, local_steps=27)
    assert refused.value.hint == "use --local-steps 26 or fewer"
    assert spec_of(batch=100, local_steps=26).rounds_per_epoch == 2
    with pytest.raises(DaemonError) as refused:
        spec_of(batch=4000)
    assert refused.value.hint == "use a smaller --batch"


@given(
    done=st.integers(0, 20), before=st.integers(1, 30), after=st.integers(1, 30), members=st.just(3)
)
def test_job_resumes_at_the_same_sample_when_its_step_count_changes(
    done: int, before: int, after: int, members: int
) -> None:
    spec = spec_of(local_steps=before, epochs=4)
    spec = msgspec.structs.replace(spec, first_round=min(done, spec.rounds))
    other = with_resized_rounds(spec, after, members)
    assert other.epoch_of(other.first_round) == spec.epoch_of(spec.first_round)
    assert other.batch_range(other.first_round)[0] == spec.batch_range(spec.first_round)[0]
    assert other.round_size % other.batch == 0
    if spec.first_round % spec.rounds_per_epoch == 0:
        assert other.round_size == after * members * spec.unit_samples


def test_schedule_is_rescaled_when_rounds_become_longer() -> None:
    order = {"schedule": "step", "step_epochs": 2, "warmup_rounds": 12, "epochs": 8}
    spec = spec_of(local_steps=5, **order)
    other = with_resized_rounds(spec, 15, 3)
    assert other.schedule.kind is ScheduleKind.STEP
    assert other.schedule.warmup_rounds == 4
    assert other.schedule.step_rounds == 2 * other.rounds_per_epoch


def test_job_with_plain_rounds_cannot_switch_to_local_steps() -> None:
    plain = JobRequest("mnist-2nn").spec(JobId("job-1"), DataSetInfo(NO_CONTENT, 8000, 10))
    with pytest.raises(DaemonError, match="does not use local steps"):
        with_resized_rounds(plain, 3, 2)
