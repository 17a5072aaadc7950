"""Overlapped local steps in a worker, compared with a plain PyTorch loop."""

import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from threadpoolctl import threadpool_limits

from greedw_daemon.worker.messages import (
    Apply,
    CancelComputation,
    Computed,
    Evaluate,
    Report,
    Request,
    SaveSnapshot,
    ShareBlocks,
    SpeculationReport,
)
from greedw_p2p.data.permutation import EpochOrders
from greedw_p2p.ids import EntryId, EntryIndex
from greedw_p2p.loading.main_file import open_program
from greedw_p2p.reduction.parts import UnitRun
from greedw_p2p.snapshot import Snapshot
from tests.programs.conftest import unload_program
from tests.programs.optimizers import source_of
from tests.programs.rounds import examine_program

from .conftest import BALLOT, InProcessJob, only, share

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
torch.set_num_threads(1)

from greedw_p2p.pytorch.state.program_optimizer import OPTIMIZER  # noqa: E402
from greedw_p2p.pytorch.state.state_tree import decode_tree  # noqa: E402

STEP, STEPS, OVERLAP_STEPS, RATE = 5, 4, 2, 0.2
SHARE = STEPS * STEP
ROUND = 2 * SHARE
NEXT_SHARE = UnitRun(ROUND, SHARE)
APPLY = Apply(EntryId(b"1" * 16), 0, 0)
EVALUATE = Evaluate(EntryIndex(8), BALLOT, (UnitRun(0, 40),))
SGD = f"sgd = optim.SGD(parameters, {RATE})\n    return sgd, schedules.LambdaLR(sgd, lambda _: 1)"


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[InProcessJob, Snapshot]]:
    """Yield the first of two members, and its initial state."""
    path = tmp_path_factory.mktemp("overlap") / "train_it.py"
    path.write_text(source_of(SGD, has_batch_norm=False))
    options = {"batch": STEP, "local_steps": STEPS, "overlap_steps": OVERLAP_STEPS, "members": 2}
    with pytest.MonkeyPatch.context() as patch, threadpool_limits(1):
        patch.chdir(path.parent)  # loading a program changes all three
        patch.setattr(sys, "path", sys.path[:])
        patch.setattr(sys, "argv", sys.argv[:])
        with closing(InProcessJob(examine_program(path, **options)[0])) as job:
            job.send(SaveSnapshot(0))
            yield job, job.snapshots[-1]
    unload_program()


@pytest.fixture
def job(started: tuple[InProcessJob, Snapshot]) -> InProcessJob:
    job, initial = started
    job.adopt(initial)
    return job


class PlainLoop:
    """SGD on flat parameter vectors, with the job's samples."""

    def __init__(self, job: InProcessJob) -> None:
        self._job, self._program = job, open_program(Path(job.spec.data_dir))
        self._program.read_data()
        self._model = self._program.model(job.spec.seed)
        self._order = EpochOrders.of_program(job.spec.seed, job.spec.samples)
        self.initial = torch.nn.utils.parameters_to_vector(self._model.parameters()).detach()
        self.sent = self.train(self.initial, 0, SHARE)
        self.agreed = self.initial - (self.initial - self.sent) * SHARE / ROUND
        """The state after a round in which the other member's delta is zero."""

    def train(self, vector: Any, start: int, count: int) -> Any:
        for first in range(start, start + count, STEP):
            samples = [
                self._program.train[i] for i in self._order.at(0, range(first, first + STEP))
            ]
            gradients = torch.autograd.grad(self.loss(vector, samples), self._model.parameters())
            vector = vector - RATE * torch.nn.utils.parameters_to_vector(gradients)
        return vector

    def loss(self, vector: Any, samples: Any) -> Any:
        torch.nn.utils.vector_to_parameters(vector.clone(), self._model.parameters())
        return self._program.loss(self._model, torch.utils.data.default_collate(list(samples)))

    def held_out_loss(self, vector: Any) -> float:
        return self.loss(vector, self._program.held_out).item()

    def assert_sum(self, expected: Any) -> None:
        locations = self._job.replica.trainer.state.locations[::-1]  # in the model's order
        found = np.concatenate([self._job.memory.sums[0][at.start : at.stop] for at in locations])
        np.testing.assert_allclose(found, expected.numpy(), rtol=0, atol=2e-5)


def first_round(job: InProcessJob, steps: int) -> None:
    """Compute a share, take overlapped steps, and provide the round's result."""
    job.send(share((0, SHARE), round_number=0, next_share=NEXT_SHARE))
    job.memory.results[0][:] = job.memory.sums[0] / ROUND
    for _ in range(steps):
        job.runner.step_background()


def kept(reports: list[Report]) -> list[bool]:
    return [report.is_kept for report in only(reports, SpeculationReport)]


@pytest.mark.parametrize("before_result", [1, 2])
@pytest.mark.parametrize("blocks", [None, ShareBlocks(1, STEP, STEP)])
def test_next_share_continues_from_the_mean_of_local_and_agreed_parameters(
    job: InProcessJob, before_result: int, blocks: ShareBlocks | None
) -> None:
    loop = PlainLoop(job)
    first_round(job, before_result)
    job.send(APPLY)
    while job.runner.has_background_work:
        job.runner.step_background()
    reports = job.send(share((ROUND, SHARE + STEP), blocks=blocks))

    done = before_result * STEP
    merged = (loop.train(loop.sent, ROUND, done) + loop.agreed) / 2
    local = loop.train(merged, ROUND + done, SHARE + STEP - done)
    loop.assert_sum((loop.agreed - local) * (SHARE + STEP))
    assert kept(reports) == [True]
    assert only(reports, Computed)[0].metric_sums.samples == SHARE + STEP


def test_evaluation_and_snapshot_see_the_agreed_state_and_keep_the_steps(job: InProcessJob) -> None:
    loop, initial = PlainLoop(job), job.state()
    first_round(job, OVERLAP_STEPS)
    job.send(APPLY)
    agreed = initial.view(np.float32) - job.memory.results[0]
    assert job.state().tobytes() == agreed.tobytes()
    (evaluated,) = only(job.send(EVALUATE), Computed)
    assert evaluated.metric_sums.mean_loss == pytest.approx(loop.held_out_loss(loop.agreed))
    assert kept(job.send(share((ROUND, SHARE)))) == [True]

    done = OVERLAP_STEPS * STEP
    merged = (loop.train(loop.sent, ROUND, done) + loop.agreed) / 2
    loop.assert_sum((loop.agreed - loop.train(merged, ROUND + done, SHARE - done)) * SHARE)


@pytest.mark.parametrize(
    ("steps", "requests", "run"),
    [
        (2, [APPLY], (ROUND + STEP, SHARE)),
        (2, [APPLY], (ROUND, STEP)),
        (2, [CancelComputation(), APPLY], (ROUND, SHARE)),
        (2, [APPLY, share((ROUND, SHARE))], (ROUND, SHARE)),
        (2, [], (ROUND, SHARE)),
        (0, [APPLY], (ROUND, SHARE)),
    ],
    ids=["moved share", "small share", "excluded", "recomputed", "skipped round", "no step yet"],
)
def test_unexpected_share_starts_at_the_agreed_parameters(
    job: InProcessJob, steps: int, requests: list[Request], run: tuple[int, int]
) -> None:
    loop = PlainLoop(job)
    first_round(job, steps)
    job.send(*requests)
    reports = job.send(share(run))
    agreed = loop.agreed if APPLY in requests else loop.initial
    loop.assert_sum((agreed - loop.train(agreed, *run)) * run[1])
    assert only(reports, Computed)[0].metric_sums.samples == run[1]
    assert True not in kept(reports)


def test_retry_adds_a_dead_members_samples_without_the_overlapped_steps(job: InProcessJob) -> None:
    loop = PlainLoop(job)
    first_round(job, OVERLAP_STEPS)
    assert kept(job.send(share((SHARE, SHARE), round_number=0, extends=True))) == [False]
    other = loop.train(loop.initial, SHARE, SHARE)
    loop.assert_sum((2 * loop.initial - loop.sent - other) * SHARE)


@pytest.mark.parametrize(("share_steps", "expected"), [(4, 2), (7, 4), (2, 1), (1, 0)])
def test_limit_is_proportional_to_the_share_and_never_all_of_it(
    job: InProcessJob, share_steps: int, expected: int
) -> None:
    job.send(share((0, SHARE), round_number=0, next_share=UnitRun(ROUND, share_steps * STEP)))
    for _ in range(expected):
        assert job.runner.has_background_work
        job.runner.step_background()
    assert not job.runner.has_background_work


def test_snapshot_has_the_schedulers_at_the_end_of_its_round(job: InProcessJob) -> None:
    first_round(job, 1)
    job.send(APPLY)
    job.runner.step_background()
    job.send(SaveSnapshot(1))
    assert decode_tree(job.snapshots[-1].metadata[OPTIMIZER], torch.empty)["steps"] == 2 * STEPS
