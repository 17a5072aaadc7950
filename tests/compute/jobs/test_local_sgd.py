"""Local SGD: a node's contribution to a round, also if its trajectory is split or lost."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest

from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.compute.jobs.job import Gradient
from greedw_p2p.compute.jobs.local_sgd.flat import LocalSgdFlatReplica
from greedw_p2p.compute.jobs.local_sgd.trajectory import inner_spec
from greedw_p2p.compute.jobs.replica import Replica
from greedw_p2p.compute.snapshot import no_progress
from greedw_p2p.description.kinds import MNIST_2NN
from greedw_p2p.description.mode import LocalSgd, Reduction
from greedw_p2p.description.optimizer_settings import ScheduleKind, ScheduleSettings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import JobError
from greedw_p2p.ids import JobId
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.kernels.compiled import count_kernels
from greedw_p2p.loading.registry import layout_of, open_data, open_job, open_replica
from greedw_p2p.reduction.parts import MetricSums
from tests.compute.programs.rounds import no_step, snapshot_of
from tests.support.specs import changed_spec

from .conftest import ignore_bucket, initial_state, new_state, share

STEP = 20


def spec_of(**given: Any) -> JobSpec:
    request = {
        "kind": MNIST_2NN,
        "batch": STEP,
        "local_steps": 4,
        "members": 2,
        "epochs": 1,
    } | given
    return JobRequest.parse(request).spec(JobId("job-1"), open_data(MNIST_2NN, ""))


def open_local_sgd(spec: JobSpec) -> LocalSgdFlatReplica:
    replica = open_replica(spec)
    assert isinstance(replica, LocalSgdFlatReplica)
    replica.initialize()
    return replica


def piece(
    replica: Replica, round_number: int, start: int, count: int
) -> tuple[MetricSums, Gradient]:
    """Continue a share, and return the sum of all its pieces."""
    total = aligned_floats(replica.layout.gradient.elements)
    return replica.compute(round_number, start, count, gradient=total, ready=ignore_bucket), total


def run_trajectory(replica: Replica, round_number: int, *runs: tuple[int, int]) -> Gradient:
    """Start a new share, compute it in the given runs, and return its partial sum."""
    replica.begin_share(sum(count for _, count in runs), no_step, extends=False)
    for run in runs[:-1]:
        replica.compute(round_number, *run, gradient=None, ready=ignore_bucket)
    return piece(replica, round_number, *runs[-1])[1]


def assert_near(found: Gradient, expected: Gradient) -> None:
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-6 * np.abs(expected).max())


def test_share_split_into_three_computations_has_same_sum() -> None:
    spec = spec_of()
    whole, parts = open_local_sgd(spec), open_local_sgd(spec)
    for round_number in range(2):  # the second round starts with optimizer state
        start = spec.batch_range(round_number)[0]
        expected = run_trajectory(whole, round_number, (start, 5 * STEP))
        cut = (start, STEP), (start + STEP, 3 * STEP), (start + 4 * STEP, STEP)
        assert_near(run_trajectory(parts, round_number, *cut), expected)


def test_stored_overlap_and_fallback_do_not_change_a_trajectory() -> None:
    spec = spec_of()
    stored = spec.with_mode(local=LocalSgd(8, 2, overlap_steps=2, fallback_noise=500))
    expected, found = (run_trajectory(open_local_sgd(s), 0, (0, 8 * STEP)) for s in (spec, stored))
    assert found.tobytes() == expected.tobytes()


@pytest.mark.parametrize(("optimizer", "scale"), [("sgd", 1), ("adam", 2**0.5)])
def test_node_with_half_a_round_takes_all_steps_on_halves_of_its_batches(
    optimizer: str, scale: float
) -> None:
    options = {"optimizer": optimizer, "members": 1}
    split = spec_of(learning_rate=0.01, **options).with_mode(
        local=LocalSgd(4, 2, splits_batches=True)
    )
    halves = spec_of(batch=STEP // 2, learning_rate=0.01 * scale, **options)
    expected, found = (run_trajectory(open_local_sgd(s), 0, (0, 2 * STEP)) for s in (halves, split))
    assert np.linalg.norm(found - expected) < 1e-3 * np.linalg.norm(expected)


def test_node_with_a_whole_round_of_split_batches_follows_the_schedule_of_one_machine() -> None:
    alone = spec_of(optimizer="adam", members=1, schedule="cosine", warmup_rounds=2)
    split = alone.with_mode(local=LocalSgd(4, 3, splits_batches=True))
    expected, found = (run_trajectory(open_local_sgd(s), 0, (0, 4 * STEP)) for s in (alone, split))
    assert found.tobytes() == expected.tobytes()


@pytest.mark.parametrize("optimizer", ["sgd", "adam"])
def test_trajectory_matches_single_node_training_with_one_step_per_round(optimizer: str) -> None:
    spec = spec_of(optimizer=optimizer, learning_rate=0.01, members=1)
    job, single_node = open_local_sgd(spec), open_job(inner_spec(spec))
    here, there = initial_state(single_node), new_state(single_node)
    for step in range(3):
        _, gradient = share(single_node, here, step, step * STEP, STEP)
        gradient /= STEP
        single_node.apply(here, step, gradient, there)
        here, there = there, here
    agreed, reached = (
        memory.view(np.float32)[: job.layout.gradient.elements] for memory in (job.state, here)
    )
    assert_near(run_trajectory(job, 0, (0, 3 * STEP)), 3 * STEP * (agreed - reached))


def test_replacement_worker_starts_new_trajectory_from_agreed_parameters() -> None:
    spec = spec_of()
    first, second, single_node = open_local_sgd(spec), open_local_sgd(spec), open_local_sgd(spec)
    before = run_trajectory(first, 0, (0, 2 * STEP))
    after = run_trajectory(second, 0, (2 * STEP, STEP))  # the replacement worker adds to the sum
    more = run_trajectory(single_node, 0, (2 * STEP, STEP))
    assert_near(before + after, before + more)


def test_calibrated_worker_starts_like_a_joining_one() -> None:
    spec = spec_of()
    timed, joiner = open_local_sgd(spec), open_local_sgd(spec)
    for _ in range(3):
        run_trajectory(timed, 0, (0, 2 * STEP))
    timed.load(snapshot_of(joiner), no_progress)
    run = spec.batch_range(5)[0], 2 * STEP
    assert run_trajectory(timed, 5, run).tobytes() == run_trajectory(joiner, 5, run).tobytes()


@pytest.mark.parametrize(
    ("optimizer", "times"), [("adam", 2), ("adamw", 2), ("sgd", 1), ("momentum", 1)]
)
def test_adam_step_size_scales_with_square_root_of_member_count(optimizer: str, times: int) -> None:
    options = {"optimizer": optimizer, "weight_decay": 0, "local_steps": 1}
    of_one, of_four = (open_local_sgd(spec_of(**options, members=members)) for members in (1, 4))
    expected = times * run_trajectory(of_one, 0, (0, STEP))
    limit = 1e-5 * np.abs(expected).max()  # parameters are rounded before they are subtracted
    np.testing.assert_allclose(run_trajectory(of_four, 0, (0, STEP)), expected, rtol=0, atol=limit)


def test_scaled_step_size_does_not_increase_weight_decay() -> None:
    options = {"optimizer": "adamw", "local_steps": 1, "learning_rate": 0.01, "members": 4}
    decayed, undecayed = (
        open_local_sgd(spec_of(**options, weight_decay=decay)) for decay in (0.5, 0)
    )
    more = (run_trajectory(decayed, 0, (0, STEP)) - run_trajectory(undecayed, 0, (0, STEP))) / STEP
    expected = 0.01 * 0.5 * decayed.state.view(np.float32)
    np.testing.assert_allclose(more, expected, rtol=0, atol=1e-6)


def test_parameter_deltas_are_weighted_by_samples_and_mean_is_applied() -> None:
    spec = spec_of()
    near, far = open_local_sgd(spec), open_local_sgd(spec)
    before = near.state.copy()
    total = run_trajectory(near, 0, (0, STEP)) + run_trajectory(far, 0, (STEP, 7 * STEP))
    deltas = [
        run_trajectory(open_local_sgd(spec), 0, run) / run[1]
        for run in ((0, STEP), (STEP, 7 * STEP))
    ]
    mean = total / spec.round_size
    assert_near(mean, (deltas[0] + 7 * deltas[1]) / 8)
    near.apply(0, mean)
    assert_near(before.view(np.float32) - near.state.view(np.float32), mean)


def test_learning_rate_warms_up_within_round_with_share_progress() -> None:
    """Four steps in a one-round warm-up use 1/4, 2/4, 3/4 and 4/4 of the learning rate."""
    usual = spec_of(optimizer="sgd", learning_rate=1e-4)  # tiny, so steps are independent
    warming = spec_of(optimizer="sgd", learning_rate=1e-4, warmup_rounds=1)
    runs = [(step * STEP, STEP) for step in range(4)]
    steps = [run_trajectory(open_local_sgd(usual), 0, run) / STEP for run in runs]
    expected = sum((step * (n + 1) / 4 for n, step in enumerate(steps)), start=0 * steps[0])
    found = run_trajectory(open_local_sgd(warming), 0, (0, 4 * STEP)) / (4 * STEP)
    np.testing.assert_allclose(found, expected, rtol=0, atol=5e-3 * np.abs(expected).max())


def test_cosine_learning_rate_decreases_every_step_until_job_ends() -> None:
    spec = changed_spec(
        spec_of(optimizer="sgd", learning_rate=0.1), schedule=ScheduleSettings(ScheduleKind.COSINE)
    )
    job = open_local_sgd(spec)
    last = spec.rounds - 1
    start = spec.batch_range(last)[0]
    job.begin_share(4 * STEP, no_step, extends=False)
    lengths = list[float]()
    there = np.zeros(job.layout.gradient.elements, np.float32)
    for step in range(4):
        _, total = piece(job, last, start + step * STEP, STEP)
        before, there = there, total / ((step + 1) * STEP)
        lengths.append(float(np.linalg.norm(there - before)))
    assert lengths == sorted(lengths, reverse=True)
    assert lengths[3] < lengths[0] / 4


def test_each_step_is_reported_and_buckets_are_announced_after_last_step() -> None:
    job = open_local_sgd(spec_of())
    events = list[int | str]()
    job.begin_share(3 * STEP, lambda: events.append("step"), extends=False)
    gradient = aligned_floats(job.layout.gradient.elements)
    done = job.compute(0, 0, 3 * STEP - 1, gradient=gradient, ready=events.append)
    assert events == ["step"] * 3 + list(range(len(job.layout.gradient.buckets)))
    assert done.samples == 3 * STEP - 1
    job.begin_share(0, no_step, extends=True)
    none, zeros = piece(job, 0, 0, 0)
    assert (none.samples, none.loss_sum) == (0, 0)
    assert not zeros[np.isfinite(zeros)].any()


def test_non_finite_step_makes_the_round_unusable() -> None:
    job = open_local_sgd(spec_of(optimizer="sgd", learning_rate=1e5))
    job.apply(0, job.state.view(np.float32) * np.float32(-1e30))
    job.begin_share(2 * STEP, no_step, extends=False)
    metric_sums, delta = piece(job, 0, 0, 2 * STEP)
    assert (metric_sums.samples, metric_sums.is_usable) == (2 * STEP, False)
    assert not delta.any()


def test_held_out_samples_are_scored_with_the_agreed_parameters() -> None:
    spec = spec_of()
    job, single_node = open_local_sgd(spec), open_job(inner_spec(spec))
    same = initial_state(single_node)
    run_trajectory(job, 0, (0, 4 * STEP))
    assert job.evaluate(10, 100) == single_node.evaluate(same, 10, 100)


def test_nothing_compiles_after_warm_up() -> None:
    spec = spec_of()
    job = open_local_sgd(spec)
    job.warm()
    compiled = count_kernels()
    job.apply(0, run_trajectory(job, 0, (0, STEP), (STEP, 5)))
    job.evaluate(0, 40)
    assert count_kernels() == compiled


def test_layout_matches_spec_and_state_holds_only_parameters() -> None:
    spec = spec_of(optimizer="adam")
    job = open_local_sgd(spec)
    assert layout_of(spec) == job.layout
    assert job.layout.state_bytes == job.layout.gradient.nbytes


def test_open_job_rejects_local_steps_with_exact_sums() -> None:
    with pytest.raises(JobError, match="local steps are not supported with exact sums"):
        open_job(changed_spec(spec_of(), reduction=Reduction.EXACT))


# -- convergence -----------------------------------------------------------------------------------


def held_out_loss(spec: JobSpec, speeds: Sequence[int]) -> float:
    """Return the final held-out loss of a job trained by nodes with the given speeds."""
    jobs = [open_replica(spec) for _ in speeds]
    job = jobs[0]
    for node in jobs:
        node.initialize()
    total = aligned_floats(job.layout.gradient.elements)
    for number in range(spec.rounds):
        start, stop = spec.batch_range(number)
        steps = -(-(stop - start) // spec.unit_samples)
        total[...] = 0
        done = 0
        for node, speed in zip(jobs, speeds, strict=True):
            first, done = done, done + speed
            begin, end = (
                min(start + steps * part // sum(speeds) * spec.unit_samples, stop)
                for part in (first, done)
            )
            total += run_trajectory(node, number, (begin, end - begin))
        total /= np.float32(stop - start)
        for node in jobs:
            node.apply(number, total)
    return job.evaluate(0, spec.held_out).loss_sum / spec.held_out


@pytest.mark.slow
def test_local_sgd_on_unequal_nodes_converges_as_well_on_same_samples() -> None:
    plain, local = list[float](), list[float]()
    for seed in (1, 2, 3):
        options = {"optimizer": "adamw", "epochs": 3, "seed": seed}
        plain.append(held_out_loss(spec_of(**options, batch=64, local_steps=None), [1]))
        local.append(held_out_loss(spec_of(**options, batch=16, local_steps=16), [4, 4, 2, 1]))
    assert sum(local) < 1.03 * sum(plain)
