"""A round that begins on a part of the result before it gives the bits of one that waited."""

from collections.abc import Callable

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.ids import JobId
from greedw_p2p.jobs.job import Gradient, SpeculativeJob, StateBytes
from greedw_p2p.jobs.kinds import MNIST_2NN, MNIST_CNN, TEXT_CNN
from greedw_p2p.jobs.registry import open_data, open_job
from greedw_p2p.jobs.spec import JobSpec, Reduction
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.optim.settings import OptimizerKind, OptimizerSettings

START, COUNT = 64, 9

compiles_at_first = settings(deadline=None, max_examples=15)


class CalledOff(Exception):  # noqa: N818 - a name for the reader of a test
    pass


def spec_of(kind: str, optimizer: OptimizerSettings) -> JobSpec:
    facts = open_data(kind, "")
    return JobSpec(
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


def early_job(kind: str, optimizer: OptimizerKind = OptimizerKind.MOMENTUM) -> SpeculativeJob:
    job = open_job(spec_of(kind, OptimizerSettings(optimizer)))
    assert isinstance(job, SpeculativeJob)
    return job


class Round:
    """A state, the result of round 0, and memory for what comes after it."""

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
        """Apply the whole result, then compute: state, gradient and figures."""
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
    return Round(early_job(request.param))


@compiles_at_first
@given(data=st.data())
def test_a_round_on_buckets_in_any_order_has_the_bits_of_one_that_waited(
    round_: Round, data: st.DataObject
) -> None:
    buckets = range(len(round_.job.layout.gradient.buckets))
    coming = data.draw(st.permutations(buckets))
    round_.new_state.view(np.float32)[:] = np.nan  # whoever reads too early finds no number

    def needs(bucket: int) -> None:
        while bucket in coming:
            round_.apply(coming.pop(0))

    assert round_.found(needs) == round_.expected()
    assert not coming


@pytest.mark.parametrize("optimizer", list(OptimizerKind))
def test_all_buckets_are_the_whole_step(optimizer: OptimizerKind) -> None:
    round_ = Round(early_job(MNIST_2NN, optimizer))
    for bucket in reversed(range(len(round_.job.layout.gradient.buckets))):
        round_.apply(bucket)
    assert round_.new_state.tobytes() == round_.expected()[0]


def test_a_computation_that_was_called_off_anywhere_changes_nothing_later(round_: Round) -> None:
    expected = round_.expected()
    buckets = len(round_.job.layout.gradient.buckets)
    for bucket in range(buckets):
        round_.apply(bucket)
    for last in range(buckets):

        def stop(bucket: int, last: int = last) -> None:
            if bucket == last:
                raise CalledOff

        with pytest.raises(CalledOff):
            round_.found(stop)
        with pytest.raises(CalledOff):
            round_.job.compute(
                round_.new_state, 1, 0, 64, gradient=round_.empty_gradient(), ready=stop
            )
        assert round_.found(lambda _bucket: None) == expected


def test_jobs_whose_step_needs_the_whole_result_do_not_begin_early() -> None:
    plain = spec_of(MNIST_2NN, OptimizerSettings())
    clipped = spec_of(MNIST_2NN, OptimizerSettings(clip_norm=1.0))
    exact = msgspec.structs.replace(plain, reduction=Reduction.EXACT, micro_batch_size=16)
    texts = spec_of(TEXT_CNN, OptimizerSettings())
    assert isinstance(open_job(plain), SpeculativeJob)
    for spec in (clipped, exact, texts):
        assert not isinstance(open_job(spec), SpeculativeJob)
