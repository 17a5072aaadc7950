"""Jobs whose length is given in optimizer steps."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_daemon.checkpoints import manifest
from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.jobs.local_sgd_request import with_resized_rounds
from greedw_daemon.jobs.resumption import ResumeRequest, resumed_spec
from greedw_p2p.compute.jobs.job import DataSetInfo
from greedw_p2p.compute.optim.schedule import learning_rate_of
from greedw_p2p.description.kinds import PROGRAM, TEXT_CNN
from greedw_p2p.description.program_settings import ProgramOptions
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import NO_CONTENT, NO_STATE, JobId
from greedw_p2p.loading.registry import open_data
from tests.support.jobs.job_states import stored_after

JOB = JobId("job-1")


def spec_of(samples: int = 95, **options: Any) -> JobSpec:
    request = JobRequest.parse({"kind": "mnist-2nn", "batch": 10} | options)
    return request.spec(JOB, DataSetInfo(NO_CONTENT, samples, 10))


@pytest.mark.parametrize(
    ("steps", "epochs", "evaluated"), [(1, 1, [1]), (10, 1, [10]), (23, 3, [10, 20, 23])]
)
def test_job_ends_after_its_steps_with_a_final_evaluation(
    steps: int, epochs: int, evaluated: list[int]
) -> None:
    job, found = JobState.started(spec_of(steps=steps), NO_STATE), []
    assert (job.spec.rounds, job.spec.optimizer_steps, job.spec.epochs) == (steps, steps, epochs)
    while job.phase is JobPhase.RUNNING:
        if job.evaluation_due:
            found.append(job.next_round)
            job = job.after_evaluation(0.5)
        else:
            job = job.after_round(1.0)
    assert (job.next_round, found) == (steps, evaluated)


def test_optimizer_steps_of_whole_epochs_count_a_short_last_batch() -> None:
    assert spec_of(epochs=3).optimizer_steps == 30
    local = spec_of(epochs=3, local_steps=2, members=2)
    assert (local.rounds, local.optimizer_steps) == (9, 30)


@given(st.integers(60, 300), st.integers(1, 200), st.integers(1, 3), st.integers(1, 2))
def test_local_steps_are_rounded_up_to_the_fewest_whole_rounds(
    samples: int, steps: int, local_steps: int, members: int
) -> None:
    spec = spec_of(samples, steps=steps, local_steps=local_steps, members=members)
    per_round = [len(range(*spec.batch_range(number), 10)) for number in range(spec.rounds)]
    assert sum(per_round[:-1]) < steps <= sum(per_round) == spec.optimizer_steps
    assert spec.steps == steps
    assert spec.epochs == spec.epoch_of(spec.rounds - 1) + 1


def test_schedules_span_the_steps() -> None:
    cosine = spec_of(steps=24, schedule="cosine", learning_rate=1.0)
    assert learning_rate_of(cosine, 12) == pytest.approx(0.5)
    step = spec_of(steps=6, schedule="step", learning_rate=1.0, step_factor=0.5)
    assert [learning_rate_of(step, n) for n in range(6)] == [1, 1, 0.5, 0.5, 0.25, 0.25]
    assert spec_of(steps=25, schedule="step", step_epochs=2).schedule.step_rounds == 20


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"steps": 5, "epochs": 1}, "--epochs and --steps both"),
        ({"steps": 0}, "steps"),
        ({"steps": 10_000_001}, "more than 1,000,000 epochs"),
        ({"steps": 5, "warmup_rounds": 5}, "the job has only 5"),
    ],
)
def test_invalid_length_is_rejected(options: dict[str, int], message: str) -> None:
    with pytest.raises(DaemonError, match=message) as refused:
        spec_of(**options)
    assert refused.value.exit_code == Exit.WRONG_USAGE


def test_inspection_of_a_program_gets_the_length() -> None:
    def length(**options: Any) -> tuple[int, int]:
        found = JobRequest(PROGRAM, **options).data_use()
        assert isinstance(found, ProgramOptions)
        return found.epochs, found.steps

    assert length(epochs=3) == (3, 0)
    assert length(steps=7)[1] == 7


@pytest.mark.parametrize("steps", [3, 300])
def test_text_job_has_room_for_the_words_of_every_round(steps: int, tmp_path: Path) -> None:
    path = tmp_path / "texts.tsv"
    texts = (" ".join(f"w{n}x{k}" for k in range(1 + n % 9)) for n in range(40))
    path.write_text("".join(f"c{n % 2}\t{text}\n" for n, text in enumerate(texts)))

    def spec_for(**options: Any) -> JobSpec:
        request = JobRequest(TEXT_CNN, batch=8, **options)
        return request.spec(JOB, open_data(TEXT_CNN, str(path), request.data_use()))

    spec = spec_for(steps=steps)
    counted = spec_for(epochs=spec.epochs).text
    assert spec.text is not None
    assert counted is not None
    assert counted.touched <= spec.text.touched < spec.text.vocabulary


def test_resume_keeps_or_replaces_the_length() -> None:
    def length(spec: JobSpec, **request: Any) -> tuple[int, int, int]:
        resumed = resumed_spec(stored_after(spec, 13), ResumeRequest.parse(request))
        assert resumed.first_round == 13
        return resumed.rounds, resumed.epochs, resumed.steps

    assert length(spec_of(steps=23)) == (23, 3, 23)
    assert length(spec_of(steps=13), steps=41) == (41, 5, 41)
    assert length(spec_of(steps=13), epochs=2) == (20, 2, 0)
    assert length(spec_of(epochs=9), steps=14) == (14, 2, 14)
    with pytest.raises(DaemonError, match="--epochs and --steps both"):
        length(spec_of(epochs=9), steps=14, epochs=3)


@pytest.mark.parametrize("steps", [None, 2, 13])
def test_resume_of_completed_steps_says_how_to_train_further(steps: int | None) -> None:
    spec = msgspec.structs.replace(spec_of(steps=13), first_round=5)
    with pytest.raises(DaemonError, match="has completed 13 steps") as refused:
        resumed_spec(stored_after(spec, 8), ResumeRequest(steps=steps))
    assert refused.value.hint.endswith("--steps N, with N above 13")
    assert refused.value.exit_code == Exit.WRONG_USAGE


def test_resume_with_other_local_steps_rounds_up_once_and_keeps_the_schedule() -> None:
    spec = spec_of(8000, steps=180, local_steps=10, members=2, schedule="step")
    resumed = resumed_spec(stored_after(spec, 2), ResumeRequest(steps=202, local_steps=2))
    resized = with_resized_rounds(resumed, 2, 2)
    assert (resized.first_round, resized.rounds, resized.optimizer_steps) == (10, 51, 204)
    assert resized.steps_before(resized.schedule.step_rounds) == 60


def test_manifest_has_steps_only_if_they_were_given() -> None:
    for spec, steps in ((spec_of(steps=23), 23), (spec_of(epochs=3), None)):
        text = manifest.as_json(stored_after(spec, 13).manifest)
        assert (b'"steps"' in text, b'"metrics"' in text) == (steps is not None, False)
        job = manifest.parse(text)[0].job
        assert job is not None
        assert (job.steps, job.epoch, job.epochs, job.rounds) == (steps, 1, 3, spec.rounds)
