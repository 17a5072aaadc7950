"""Text jobs: a round updates the embedding rows of its words and leaves the other rows."""

import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from greedw_p2p.compute.jobs.built_in.texts import max_touched_rows
from greedw_p2p.compute.jobs.job import Job, StateBytes
from greedw_p2p.compute.optim.optimizer import Optimizer, Step
from greedw_p2p.data.language.texts import load_texts
from greedw_p2p.data.permutation import epoch_permutation
from greedw_p2p.description.kinds import TEXT_CNN
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.optimizer_settings import OptimizerKind, OptimizerSettings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.text_settings import TextUse
from greedw_p2p.errors import DataSetError, JobError
from greedw_p2p.ids import JobId
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.limits import KIB
from greedw_p2p.loading.inference.prediction import predict
from greedw_p2p.loading.registry import layout_of, open_data, open_job, parameter_arrays
from tests.support import specs
from tests.support.specs import changed_spec

from .conftest import ignore_bucket, initial_state, new_state, share

EPOCHS, BATCH, SEED = 3, 16, 5


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Write texts that contain their class label as a word, and return the file's path."""
    rng, path = np.random.default_rng(1), tmp_path_factory.mktemp("texts") / "texts.tsv"
    words = [f"word{number}" for number in range(300)]
    lines: list[str] = []
    for _ in range(200):
        label = str(rng.choice(["red", "green", "blue"]))
        text = [label, *rng.choice(words, rng.integers(1, 9))]
        lines.append(f"{label}\t{' '.join(text)}")
    path.write_text("\n".join(lines), encoding="utf-8")
    return str(path)


@pytest.fixture
def make_spec(data: str) -> Callable[..., JobSpec]:
    def make(optimizer: OptimizerKind = OptimizerKind.ADAM, **use: Any) -> JobSpec:
        text_use = TextUse(EPOCHS, BATCH, SEED, **use)
        facts = open_data(TEXT_CNN, data, text_use)
        return specs.make_spec(
            JobId("job-1"), TEXT_CNN, data, facts.digest, facts.samples, facts.held_out,
            EPOCHS, BATCH, 0.01, 0.9, SEED,
            optimizer=OptimizerSettings(optimizer), text=facts.text,
        )  # fmt: skip

    return make


def embedding_of(spec: JobSpec, state: StateBytes) -> Floats:
    array = parameter_arrays(spec)[-1]
    assert array.name == "embedding"
    part = state[array.offset : array.offset + array.nbytes]
    return part.view(np.float32).reshape(array.shape)


def test_any_partition_of_round_has_same_sum(make_spec: Callable[..., JobSpec]) -> None:
    spec = make_spec()
    # One job per node, so that the nodes share no scratch memory.
    job, other = open_job(spec), open_job(spec)
    state = initial_state(job)
    for round_number in (0, 7, spec.rounds - 1):
        start, stop = spec.batch_range(round_number)
        whole, expected = share(job, state, round_number, start, stop - start)
        middle = start + (stop - start) // 3
        shares = [(job, start, middle - start), (other, middle, stop - middle), (other, stop, 0)]
        parts = [share(node, state, round_number, *part) for node, *part in shares]
        assert sum(partial.loss_sum for partial, _ in parts) == pytest.approx(whole.loss_sum)
        total = sum(gradient for _, gradient in parts)
        np.testing.assert_allclose(total, expected, atol=3e-6 * float(np.abs(expected).max()))


@pytest.mark.parametrize("optimizer", list(OptimizerKind))
def test_step_applies_optimizer_to_touched_rows_only(
    make_spec: Callable[..., JobSpec], data: str, optimizer: OptimizerKind
) -> None:
    spec, train = make_spec(optimizer), load_texts(data).train
    job = open_job(spec)
    state, after = initial_state(job), new_state(job)
    before = embedding_of(spec, state).copy()
    _, gradient = share(job, state, 0, 0, BATCH)
    gradient /= np.float32(BATCH)
    job.apply(state, 0, gradient, after)

    texts = epoch_permutation(SEED, 0, spec.samples)[:BATCH]
    words = [train.tokens[train.starts[text] : train.starts[text + 1]] for text in texts]
    touched = np.unique(np.concatenate(words))
    own_bucket = gradient[-job.layout.gradient.buckets[-1] :]
    rows = own_bucket[: len(touched) * 100]
    dense_optimizer = Optimizer(spec.rule.optimizer, spec.rule.momentum)
    dense, expected = np.zeros((2, dense_optimizer.rows, len(rows)), np.float32)
    dense[0] = before[touched].ravel()
    dense_optimizer.apply(dense, rows, expected, Step(1, spec.rule.learning_rate))
    found = embedding_of(spec, after)
    assert (found[touched].ravel() == expected[0]).all()
    assert (found[touched] != before[touched]).any()
    untouched = np.setdiff1d(np.arange(len(before)), touched)
    assert (found[untouched] == before[untouched]).all()
    assert np.isfinite(after.view(np.float32)).all()


def trained(job: Job, spec: JobSpec) -> StateBytes:
    state, other = initial_state(job), new_state(job)
    for round_number in range(spec.rounds):
        start, stop = spec.batch_range(round_number)
        partial, gradient = share(job, state, round_number, start, stop - start)
        gradient /= np.float32(partial.samples)
        job.apply(state, round_number, gradient, other)
        state, other = other, state
    return state


@pytest.mark.parametrize("reduction", list(Reduction))
@pytest.mark.parametrize("optimizer", [OptimizerKind.SGD, OptimizerKind.ADAMW])
def test_in_place_update_is_bit_identical(
    make_spec: Callable[..., JobSpec], optimizer: OptimizerKind, reduction: Reduction
) -> None:
    spec = changed_spec(make_spec(optimizer), reduction=reduction)
    job = open_job(spec)
    assert job.layout.applies_in_place
    state, copy = initial_state(job), new_state(job)
    for round_number in range(5):
        start, stop = spec.batch_range(round_number)
        _, gradient = share(job, state, round_number, start, stop - start)
        job.apply(state, round_number, gradient, copy)
        assert state.tobytes() != copy.tobytes()
        job.apply(state, round_number, gradient, state)
        assert state.tobytes() == copy.tobytes()


def test_job_learns_class_word_and_recognizes_it_in_new_texts(
    make_spec: Callable[..., JobSpec], data: str, tmp_path: Path
) -> None:
    spec = make_spec()
    job = open_job(spec)
    state = trained(job, spec)
    score = job.evaluate(state, 0, spec.held_out)
    assert (score.samples, score.correct) == (20, 20)
    assert not embedding_of(spec, state)[0].any()

    new, kept = tmp_path / "new.txt", bytearray(state.data)
    new.write_text("\nword9 a BLUE thing\n \nred" + " word7" * 30 + "\n\n", encoding="utf-8")
    first, last = predict(spec, kept, str(new), "")
    assert (first.label, last.label, first.true_label) == ("blue", "red", None)
    assert first.probability > 0.6
    answers = list(predict(spec, kept, data, ""))
    assert len(answers) == 200
    assert all(answer.label == answer.true_label for answer in answers)
    new.write_text("blue\tword1\npink\tword2", encoding="utf-8")
    with pytest.raises(DataSetError, match="line 2: unknown label 'pink'"):
        list(predict(spec, kept, str(new), ""))


def test_a_round_allocates_nothing_large(make_spec: Callable[..., JobSpec]) -> None:
    spec = make_spec()
    job = open_job(spec)
    state, after = initial_state(job), new_state(job)
    _, gradient = share(job, state, 0, 0, BATCH)
    job.apply(state, 0, gradient, after)
    tracemalloc.start()
    try:
        job.compute(state, 0, 0, BATCH, gradient=gradient, ready=ignore_bucket)
        job.apply(state, 0, gradient, after)
        assert tracemalloc.get_traced_memory()[1] < 8 * KIB
    finally:
        tracemalloc.stop()


def test_gradient_has_as_many_rows_as_any_round_touches_at_most(
    make_spec: Callable[..., JobSpec], data: str
) -> None:
    spec, texts = make_spec(), load_texts(data)
    assert spec.text is not None
    assert spec.text.touched == max_touched_rows(texts.train, SEED, BATCH, EPOCHS)
    assert BATCH < spec.text.touched < texts.tokens / 2
    # If counting would take longer than the job, an upper bound is used instead.
    assert max_touched_rows(texts.train, SEED, BATCH, 10**7) >= spec.text.touched
    assert layout_of(spec).gradient.buckets[-1] >= spec.text.touched * 100
    less = msgspec.structs.replace(spec.text, touched=BATCH)
    job = open_job(changed_spec(spec, text=less))
    with pytest.raises(JobError, match="different words, the job's spec allows 16"):
        share(job, initial_state(job), 0, 0, 1)


def test_given_embeddings_initialize_job_and_stay_fixed_if_static(
    make_spec: Callable[..., JobSpec], data: str, tmp_path: Path
) -> None:
    vectors = tmp_path / "vectors.txt"
    vectors.write_text("red 1 0 0\nblue 0 1 0\n", encoding="utf-8")
    spec = make_spec(embeddings=str(vectors), is_static=True)
    job = open_job(spec)
    state, after = initial_state(job), new_state(job)
    vocabulary = load_texts(data).vocabulary
    assert embedding_of(spec, state)[2 + vocabulary.index("blue")].tolist() == [0, 1, 0]
    _, gradient = share(job, state, 0, 0, BATCH)
    job.apply(state, 0, gradient, after)
    assert (embedding_of(spec, after) == embedding_of(spec, state)).all()
    assert (after != state).any()
    # Other nodes receive the founder's state and do not need the file.
    vectors.unlink()
    assert open_job(spec).layout == job.layout
    with pytest.raises(DataSetError, match=r"vectors.txt: No such file"):
        job.initial_state(state)


def test_mismatched_texts_are_rejected(make_spec: Callable[..., JobSpec], tmp_path: Path) -> None:
    other = tmp_path / "other.tsv"
    other.write_text("a\tb c\nb\tc d\n" * 9, encoding="utf-8")
    with pytest.raises(DataSetError, match=r"other.tsv is not the job's"):
        open_job(msgspec.structs.replace(make_spec(), data_dir=str(other)))
