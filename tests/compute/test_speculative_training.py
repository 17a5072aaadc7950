"""A speculative round, started on a partial result, is bit-identical to a normal round."""

from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.description.kinds import MNIST_2NN, MNIST_CNN, TEXT_CNN
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.optimizer_settings import OptimizerKind, OptimizerSettings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId
from greedw_p2p.jobs.job import Gradient, SpeculativeJob, StateBytes
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.registry import open_data, open_job
from tests.support.specs import changed_spec, make_spec

START, COUNT = 64, 9

no_deadline = settings(deadline=None, max_examples=15)


class Canceled(Exception):  # noqa: N818 - a cancellation, not an error
    pass


def spec_of(kind: str, optimizer: OptimizerSettings) -> JobSpec:
    facts = open_data(kind, "")
    return make_spec(
        id=JobId("job-1"),
        kind=kind,
        data_dir="",
        data_digest=facts.digest,
        samples=facts.samples,
        held_out=facts.held_out,
        epochs=1,
        batch=64,
        learning_rate=0.1,
        momentum=0.9,
        seed=3,
        optimizer=optimizer,
        text=facts.text,
    )


def speculative_job(kind: str, optimizer: OptimizerKind = OptimizerKind.MOMENTUM) -> SpeculativeJob:
    job = open_job(spec_of(kind, OptimizerSettings(optimizer)))
    assert isinstance(job, SpeculativeJob)
    return job


class Round:
    """A state, the result of round 0, and a buffer for the next state."""

    def __init__(self, job: SpeculativeJob) -> None:
        self.job = job
        self.state, self.new_state = self.empty_state(), self.empty_state()
        job.initial_state(self.state)
        self.result = self.empty_gradient()
        random = np.random.default_rng(5)
        self.result[:] = random.normal(0, 0.01, self.result.size)

    def empty_state(self) -> StateBytes:
        state = aligned_floats(self.job.layout.state_bytes // 4)
        state[:] = np.nan
        return state.view(np.uint8)

    def empty_gradient(self) -> Gradient:
        return aligned_floats(self.job.layout.gradient.elements)

    def expected(self) -> tuple[bytes, bytes, object]:
        """Apply the whole result, then compute. Return the state, gradient and metric_sums."""
        after, gradient = self.empty_state(), self.empty_gradient()
        self.job.apply(self.state, 0, self.result, after)
        partial = self.job.compute(
            after, 1, START, COUNT, gradient=gradient, ready=lambda _bucket: None
        )
        return after.tobytes(), gradient.tobytes(), partial

    def apply(self, bucket: int) -> None:
        self.job.apply_bucket(self.state, 0, self.result, self.new_state, bucket)

    def found(self, needs: Callable[[int], None]) -> tuple[bytes, bytes, object]:
        gradient = self.empty_gradient()
        partial = self.job.compute(
            self.new_state,
            1,
            START,
            COUNT,
            gradient=gradient,
            ready=lambda _bucket: None,
            needs=needs,
        )
        return self.new_state.tobytes(), gradient.tobytes(), partial


@pytest.fixture(scope="module", params=[MNIST_2NN, MNIST_CNN])
def round_(request: pytest.FixtureRequest) -> Round:
    return Round(speculative_job(request.param))


@no_deadline
@given(data=st.data())
def test_speculative_round_is_bit_identical_for_any_bucket_order(
    round_: Round, data: st.DataObject
) -> None:
    buckets = range(len(round_.job.layout.gradient.buckets))
    pending = data.draw(st.permutations(buckets))
    round_.new_state.view(np.float32)[:] = np.nan  # a premature read yields NaN

    def needs(bucket: int) -> None:
        while bucket in pending:
            round_.apply(pending.pop(0))

    assert round_.found(needs) == round_.expected()
    assert not pending


@pytest.mark.parametrize("optimizer", list(OptimizerKind))
def test_applying_all_buckets_equals_whole_step(optimizer: OptimizerKind) -> None:
    round_ = Round(speculative_job(MNIST_2NN, optimizer))
    for bucket in reversed(range(len(round_.job.layout.gradient.buckets))):
        round_.apply(bucket)
    assert round_.new_state.tobytes() == round_.expected()[0]


def test_computation_canceled_at_any_bucket_does_not_affect_later_ones(round_: Round) -> None:
    expected = round_.expected()
    buckets = len(round_.job.layout.gradient.buckets)
    for bucket in range(buckets):
        round_.apply(bucket)
    for last in range(buckets):

        def stop(bucket: int, last: int = last) -> None:
            if bucket == last:
                raise Canceled

        with pytest.raises(Canceled):
            round_.found(stop)
        with pytest.raises(Canceled):
            round_.job.compute(
                round_.new_state, 1, 0, 64, gradient=round_.empty_gradient(), ready=stop
            )
        assert round_.found(lambda _bucket: None) == expected


def test_jobs_that_need_whole_result_are_not_speculative() -> None:
    plain = spec_of(MNIST_2NN, OptimizerSettings())
    clipped = spec_of(MNIST_2NN, OptimizerSettings(clip_norm=1.0))
    exact = changed_spec(plain, reduction=Reduction.EXACT, micro_batch_size=16)
    texts = spec_of(TEXT_CNN, OptimizerSettings())
    assert isinstance(open_job(plain), SpeculativeJob)
    for spec in (clipped, exact, texts):
        assert not isinstance(open_job(spec), SpeculativeJob)
