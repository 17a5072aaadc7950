"""Job requests for local SGD, and the choice of the execution mode."""

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.jobs.local_sgd_request import (
    LOCAL_BATCH,
    ROUNDS_MIN,
    ModeChoice,
    ModeName,
    choose_local_steps,
    compare_modes,
    with_resized_rounds,
)
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import NO_CONTENT, JobId
from greedw_p2p.jobs.job import DataSetInfo
from greedw_p2p.jobs.spec import OUTER_OPTIMIZER, JobSpec
from greedw_p2p.optim.settings import OptimizerKind, ScheduleKind

MS = 1_000_000


def spec_of(samples: int = 8000, **options: Any) -> JobSpec:
    fields = {"kind": "mnist-2nn", "local_steps": 8, "members": 3} | options
    return JobRequest.parse(fields).spec(JobId("job-1"), DataSetInfo(NO_CONTENT, samples, 10))


def test_round_has_local_steps_batches_for_each_member() -> None:
    spec = spec_of(batch=20, optimizer="momentum", momentum=0.8)
    assert (spec.batch, spec.micro_batch_size) == (8 * 20 * 3, 20)
    assert spec.local is not None
    assert (spec.local.optimizer.kind, spec.local.momentum) == (OptimizerKind.MOMENTUM, 0.8)
    assert spec.optimizer == OUTER_OPTIMIZER
    assert not spec.streams_buckets


def test_defaults_are_small_batches_adamw_and_work_stealing() -> None:
    spec = spec_of()
    assert spec.micro_batch_size == LOCAL_BATCH
    assert spec.local is not None
    assert spec.local.optimizer.kind is OptimizerKind.ADAMW
    assert spec.learning_rate == 0.001
    assert spec.stealing
    assert not spec_of(stealing=False).stealing


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"kind": "text-cnn"}, "text-cnn sends only a few of its word vectors"),
        ({"reduction": "exact"}, "cannot be combined with exact sums"),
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


@pytest.mark.parametrize(
    ("sending_ms", "step_ms", "epochs", "steps"),
    [
        (6600, 2000, 100, 17),  # communication takes a sixth of the time
        (6600, 20, 10, 27),  # three rounds per epoch
        (6600, 20, 100, 83),  # one round per epoch
        (1, 20, 10, 1),
    ],
)
def test_chosen_steps_amortize_communication_and_leave_thirty_rounds(
    sending_ms: int, step_ms: int, epochs: int, steps: int
) -> None:
    spec = spec_of(local_steps=0, epochs=epochs)
    assert spec.batch == 3 * LOCAL_BATCH
    chosen = choose_local_steps(spec, 3, all_reduce_ns=sending_ms * MS, step_ns=step_ms * MS)
    assert (chosen.steps, chosen.sending_ms, chosen.step_ms) == (steps, sending_ms, step_ms)
    assert spec_of(local_steps=steps, epochs=epochs).rounds >= ROUNDS_MIN


def choice_of(
    sending_ms: int, step_ms: int, *, allow_solo: bool = True, **speeds: float
) -> ModeChoice:
    """Compare the execution modes for 100 epochs, by default on three equal machines."""
    return compare_modes(
        spec_of(local_steps=0, epochs=100),
        speeds or {"a": 1, "b": 1, "c": 1},
        all_reduce_ns=sending_ms * MS,
        step_ns=step_ms * MS,
        batch=3 * LOCAL_BATCH,
        allow_solo=allow_solo,
    )


@pytest.mark.parametrize(
    ("sending_ms", "step_ms", "best", "takes_ms"),
    [
        (
            6600,
            2000,
            ModeName.LOCAL_SGD,
            796,
        ),  # three members take 17 steps of 2 s each, plus 6.6 s of communication
        (6600, 20, ModeName.SOLO, 20),  # local SGD with the 83 steps of an epoch takes 33 ms
        (1, 300, ModeName.DATA_PARALLEL, 100),  # less communication gains nothing
    ],
)
def test_fastest_mode_is_chosen(
    sending_ms: int, step_ms: int, best: ModeName, takes_ms: int
) -> None:
    found = choice_of(sending_ms, step_ms)
    assert found.best is best
    assert found.takes_ms[best] == pytest.approx(takes_ms, rel=0.01)


def test_fastest_machine_is_compared_with_the_combined_throughput() -> None:
    found = choice_of(500, 10, pi=0.25, desk=2, here=1)
    assert (found.best, found.fastest, found.takes_ms[ModeName.SOLO]) == (ModeName.SOLO, "desk", 5)
    assert found.step_ms == pytest.approx(3 * 10 / 3.25)


def test_solo_mode_is_not_considered_if_it_is_disallowed() -> None:
    found = choice_of(6600, 20, allow_solo=False)
    assert found.best is ModeName.LOCAL_SGD
    assert ModeName.SOLO not in found.takes_ms


def test_single_machine_does_not_use_local_sgd() -> None:
    assert choice_of(0, 20, here=1).best is not ModeName.LOCAL_SGD


def test_local_sgd_speedup_is_reported_only_if_at_least_twofold() -> None:
    assert choice_of(6600, 2000).local_sgd_speedup == pytest.approx(2000 / 796, rel=0.01)
    assert not choice_of(6600, 100).local_sgd_speedup


def test_fallback_to_plain_rounds_keeps_the_requested_settings() -> None:
    fields = {"kind": "mnist-2nn", "local_steps": 0, "members": 3, "epochs": 5}
    order = JobRequest.parse(fields | {"warmup_rounds": 2, "evaluate_rounds": 1, "batch": 16})
    for per_member, batch in ((False, 16), (True, 48)):
        plain = order.without_local_steps(10, 16, per_member=per_member)
        spec = plain.spec(JobId("job-1"), DataSetInfo(NO_CONTENT, 8000, 10))
        assert (spec.local, spec.batch) == (None, batch)
        assert (spec.optimizer.kind, spec.learning_rate) == (OptimizerKind.ADAMW, 0.001)
        assert spec.evaluate_rounds * batch == 10 * 3 * 16  # the samples of one local SGD round
        assert spec.schedule.warmup_rounds == 2 * spec.evaluate_rounds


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
    assert other.batch % other.micro_batch_size == 0
    if spec.first_round % spec.rounds_per_epoch == 0:
        assert other.batch == after * members * spec.micro_batch_size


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
