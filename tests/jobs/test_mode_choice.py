"""The choice of the execution mode by time to the same loss, and the job that results from it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.jobs.local_sgd_request import with_resized_rounds
from greedw_daemon.jobs.mode_choice import (
    ROUNDS_MIN,
    JobTimings,
    ModeName,
    compare_modes,
    compare_splits,
)
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.optimizer_settings import OptimizerKind
from greedw_p2p.description.program_settings import ProgramFindings
from greedw_p2p.ids import NO_CONTENT, JobId
from greedw_p2p.jobs.goodput import samples_factor
from greedw_p2p.jobs.job import DataSetInfo
from greedw_p2p.jobs.wrappers.local_sgd import Trajectory

MS = 1_000_000
HOME = {"desk": 300, "tower": 300, "laptop": 600, "pi": 600}
"""Step times in milliseconds. Together, the machines have three times the best throughput."""

PROGRAM = {"kind": "program", "program": "0" * 32}


def request_of(**options):
    return JobRequest.parse({"kind": "mnist-2nn", "fastest": True, "members": 4} | options)


def spec_of(request, samples=64_000, *, is_size_free=True):
    findings = ProgramFindings(is_size_free=is_size_free) if request.program else None
    info = DataSetInfo(NO_CONTENT, samples, 10, payload_bytes=4096, findings=findings)
    return request.spec(JobId("job-1"), info)


def choice_of(float32_ms, step_ms=HOME, *, spec=None, noise=None, may_quantize=True):
    def exchange_ns(reduction):
        return float32_ms * MS // (4 if reduction is Reduction.INT8 else 1)

    times = {name: ms * MS for name, ms in step_ms.items()}
    spec = spec or spec_of(request_of(batch=32, steps=10_000))
    return compare_modes(
        spec, JobTimings(times, 0.1, exchange_ns, noise), may_quantize=may_quantize
    )


@pytest.mark.parametrize(
    ("float32_ms", "best", "reduction"),
    [
        (4, ModeName.DATA_PARALLEL, Reduction.FLOAT32),
        (100, ModeName.DATA_PARALLEL, Reduction.INT8),
        (1_000, ModeName.LOCAL_SGD, Reduction.INT8),
        (20_000, ModeName.SOLO, Reduction.FLOAT32),
    ],
)
def test_result_changes_only_where_that_is_faster(float32_ms, best, reduction):
    found = choice_of(float32_ms)
    assert (found.best, found.reduction) == (best, reduction)
    assert (found.speedup > 1.1) == (reduction is Reduction.INT8)
    assert (found.samples_factor > 1) == (best is ModeName.LOCAL_SGD)


def test_higher_throughput_is_rejected_if_the_extra_samples_cost_more():
    found = choice_of(13_000)
    assert found.best is ModeName.SOLO
    round_ms = found.steps * found.step_ms + found.sending_ms
    assert 4 * found.steps / round_ms > 2 / HOME["desk"]  # samples per second would double


def test_measured_noise_scale_decides_in_both_directions():
    assert choice_of(13_000, noise=10).best is ModeName.LOCAL_SGD
    assert choice_of(1_000, noise=0.1).best is not ModeName.LOCAL_SGD


def test_much_slower_machines_do_not_justify_local_sgd():
    found = choice_of(1_000, {"gpu": 30, "a": 900, "b": 900, "c": 900})
    assert (found.best, found.fastest, found.takes_ms[ModeName.SOLO]) == (ModeName.SOLO, "gpu", 30)


def test_round_time_is_the_slowest_share_plus_the_exchange():
    found = choice_of(1_000)
    assert found.step_ms == 400
    ideal_ms = found.steps * 400 + 250
    assert ideal_ms <= found.round_ms <= ideal_ms + 300


def test_given_number_format_is_kept():
    assert choice_of(300, may_quantize=False).reduction is Reduction.FLOAT32


def test_together_rules_out_single_node_mode():
    found = choice_of(20_000, spec=spec_of(request_of(batch=32, together=True)))
    assert found.best is ModeName.LOCAL_SGD
    assert ModeName.SOLO not in found.takes_ms


@pytest.mark.parametrize(
    ("step_ms", "samples", "obstacle"),
    [({"a": 300}, 64_000, "only one machine"), (HOME, 100, "fewer batches than")],
)
def test_obstacle_to_local_sgd_is_reported(step_ms, samples, obstacle):
    found = choice_of(1_000, step_ms, spec=spec_of(request_of(batch=32), samples))
    assert obstacle in found.obstacle
    assert ModeName.LOCAL_SGD not in found.takes_ms


def test_overlap_is_used_only_for_long_exchanges_of_a_model_that_allows_it():
    request = request_of(batch=32, steps=1_000, **PROGRAM)
    long, short = (choice_of(ms, spec=spec_of(request), noise=10) for ms in (8_000, 20))
    assert 0 < long.overlap_steps <= 0.75 * long.steps
    assert long.round_ms < long.steps * long.step_ms + long.sending_ms / 2
    assert short.overlap_steps == 0
    with_state = spec_of(request, is_size_free=False)
    assert choice_of(8_000, spec=with_state, noise=10).overlap_steps == 0


@given(
    samples=st.integers(32, 5_000),
    steps=st.integers(1, 3_000),
    warmup=st.floats(0, 0.99),
    float32_ms=st.integers(0, 20_000),
)
def test_every_choice_gives_a_valid_job_with_the_users_hyperparameters(
    samples, steps, warmup, float32_ms
):
    request = request_of(batch=32, steps=steps, warmup_rounds=int(warmup * steps), together=True)
    plain = spec_of(request, samples)
    found = choice_of(float32_ms, spec=plain)
    spec = spec_of(request.with_mode(found, 32), samples)
    assert (spec.mode.local is not None) == (found.best is ModeName.LOCAL_SGD)
    assert spec.rule.learning_rate == plain.learning_rate
    assert steps <= spec.optimizer_steps < steps + 4 * found.steps
    assert spec.schedule.warmup_rounds < spec.rounds
    if spec.mode.local is not None:
        assert (spec.rule.optimizer, spec.unit_samples) == (plain.rule.optimizer, 32)
        assert spec.rounds >= min(ROUNDS_MIN, steps // 4)


def test_fastest_keeps_the_models_defaults_and_counts_rounds_as_steps_of_one_machine():
    options = {"steps": 6_400, "warmup_rounds": 40, "evaluate_rounds": 100}
    plain = spec_of(request_of(fastest=False, **options))
    spec = spec_of(request_of(local_steps=8, **options))
    assert (spec.unit_samples, spec.rule.optimizer) == (plain.batch, plain.rule.optimizer)
    assert (spec.evaluate_rounds, spec.schedule.warmup_rounds) == (3, 5)
    long_warmup = spec_of(request_of(local_steps=8, steps=6_400, warmup_rounds=3_200))
    assert long_warmup.schedule.warmup_rounds == pytest.approx(long_warmup.rounds / 2, abs=1)


def test_small_batch_is_divided_finely_unless_the_micro_batch_size_matters():
    request = request_of(batch=32, fastest=False, **PROGRAM)
    assert spec_of(request).micro_batch_size == 2
    assert spec_of(request, is_size_free=False).micro_batch_size == 16
    assert spec_of(request_of(batch=1024, **PROGRAM)).micro_batch_size == 16


@pytest.mark.parametrize("float32_ms", [1, 100_000])
def test_auto_without_local_sgd_covers_the_same_samples(float32_ms):
    options = {"steps": 600, "warmup_rounds": 2, "evaluate_rounds": 1, "batch": 16}
    request = request_of(fastest=False, local_steps=0, **options)
    found = choice_of(float32_ms, spec=spec_of(request), may_quantize=False)
    spec = spec_of(request.with_mode(found, 16))
    assert (spec.mode.local, spec.batch, spec.samples_between(0, spec.rounds)) == (
        None,
        16,
        600 * 16,
    )
    assert (spec.rule.optimizer.kind, spec.rule.learning_rate) == (OptimizerKind.ADAMW, 0.001)
    assert spec.evaluate_rounds == 4 * found.steps
    assert spec.schedule.warmup_rounds == 2 * spec.evaluate_rounds


def test_samples_factor_spans_no_gain_to_perfect_scaling():
    assert samples_factor(0, 3, 1) == 3
    assert samples_factor(1e9, 3, 1) == pytest.approx(1)
    assert samples_factor(2, 1, 8) == 1 < samples_factor(2, 3, 1) < samples_factor(2, 3, 8)


def test_local_step_of_fastest_is_one_pass_over_the_given_batch():
    def pass_size(**options):
        request = request_of(batch=32, local_steps=4, **PROGRAM, **options)
        return spec_of(request, is_size_free=False).mode.micro_batch_size

    assert (pass_size(), pass_size(micro_batch=8), pass_size(fastest=False)) == (32, 8, 16)


@pytest.mark.parametrize(
    ("batch", "float32_ms", "best", "pass_size"),
    [
        (32, 4, ModeName.LOCAL_SGD, 32),
        (256, 4, ModeName.DATA_PARALLEL, 16),
        (32, 50_000, ModeName.SOLO, 32),
        (256, 50_000, ModeName.SOLO, 256),
    ],
)
def test_fixed_micro_batches_are_kept_only_if_they_beat_whole_batches(
    batch, float32_ms, best, pass_size
):
    request = request_of(batch=batch, steps=10_000, **PROGRAM)
    split_spec = spec_of(request, is_size_free=False)
    whole = request.with_whole_batches(split_spec)
    slower = {name: ms * 5 // 4 for name, ms in HOME.items()}
    is_split, found = compare_splits(
        choice_of(float32_ms, slower, spec=split_spec, noise=96 / batch),
        choice_of(float32_ms, spec=spec_of(whole, is_size_free=False), noise=96 / batch),
    )
    spec = spec_of((request if is_split else whole).with_mode(found, batch), is_size_free=False)
    assert (found.best, (spec.mode.local or spec).micro_batch_size) == (best, pass_size)
    assert found.takes_ms[ModeName.SOLO] == HOME["desk"]


@pytest.mark.parametrize(
    ("options", "is_size_free"),
    [
        ({}, True),
        ({"micro_batch": 8}, False),
        ({"batch": 16}, False),
        ({"max_share": 0.5}, False),
        ({"fastest": False, "local_steps": 0}, False),
        ({"kind": "mnist-2nn", "program": ""}, False),
    ],
)
def test_whole_batches_are_not_timed_if_they_are_ruled_out_or_change_nothing(options, is_size_free):
    request = request_of(**{"batch": 32} | PROGRAM | options)
    assert request.with_whole_batches(spec_of(request, is_size_free=is_size_free)) is None


@pytest.mark.parametrize(("optimizer", "factor"), [("sgd", 1), ("momentum", 1), ("adamw", 2)])
def test_fastest_scales_only_the_steps_of_adam(optimizer, factor):
    spec = spec_of(request_of(local_steps=4, optimizer=optimizer))
    assert Trajectory(spec, samples=4 * spec.unit_samples).step_factor(0) == factor


def test_resume_with_other_local_steps_drops_what_was_chosen_for_the_old_ones():
    spec = spec_of(request_of(local_steps=8, overlap_steps=4, fallback_noise=500))
    local = with_resized_rounds(spec, 2, 4).local
    assert (local.overlap_steps, local.fallback_noise) == (0, 0)
