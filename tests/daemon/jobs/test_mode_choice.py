"""The choice of the execution mode by time to the same loss, and the job that results from it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import to_builtins
from msgspec.structs import replace

from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.jobs.mode_choice import describe_choice, recommended_speedup
from greedw_p2p.cluster.log.job_mode import with_mode
from greedw_p2p.cluster.log.workload import workload_after
from greedw_p2p.compute.jobs.job import DataSetInfo
from greedw_p2p.compute.jobs.local_sgd.trajectory import Trajectory
from greedw_p2p.description.mode import OpenChoice, Reduction
from greedw_p2p.description.optimizer_settings import OptimizerKind
from greedw_p2p.description.program_settings import ProgramFindings, ScriptSettings
from greedw_p2p.description.progress import JobState
from greedw_p2p.ids import NO_CONTENT, NO_STATE, JobId
from greedw_p2p.limits import MATRIX_RANKS
from greedw_p2p.plan.fold import next_view
from greedw_p2p.plan.mode_choice import first_reports
from greedw_p2p.plan.mode_records import ModeName
from greedw_p2p.plan.split_steps import ROUND_STEPS_MAX, ROUNDS_MIN
from greedw_p2p.plan.view import ViewDelta
from greedw_p2p.record import unpack
from tests.support.plan.mode_choice import HOME, choose, cluster_of, times_of

PROGRAM = {"kind": "program", "program": "0" * 32}


def request_of(**options):
    return JobRequest.parse({"kind": "mnist-2nn", "fastest": True, "members": 4} | options)


def spec_of(request, samples=64_000, *, has_flexible_micro_batch=True):
    findings = (
        ProgramFindings(has_flexible_micro_batch=has_flexible_micro_batch)
        if request.program
        else None
    )
    info = DataSetInfo(NO_CONTENT, samples, 10, payload_bytes=2**21, findings=findings)
    return request.spec(JobId("job-1"), info)


def script_spec(steps=400, keep_every=(), *, fastest=True, batch=24, **found):
    script = ScriptSettings(steps, steps, keep_every=keep_every, batch_size=batch)
    findings = ProgramFindings(
        has_optimizer=True, has_flexible_micro_batch=True, script=script, **found
    )
    info = DataSetInfo(NO_CONTENT, steps * batch, 0, payload_bytes=2**21, findings=findings)
    request = request_of(steps=steps, batch=batch, fastest=fastest, **PROGRAM)
    return request.spec(JobId("job-1"), info)


def test_choice_has_the_released_json_keys():
    spec = spec_of(
        request_of(batch=32, steps=10_000, fastest=False, local_steps=0, reduction="int8")
    )
    chosen = choose(spec, 12)
    found = to_builtins(describe_choice(chosen, spec, {chosen.fastest: "desk"}))
    assert found.keys() >= {
        "best", "steps", "sending_ms", "step_ms", "takes_ms", "fastest", "round_ms",
        "reduction", "speedup", "obstacle",
    }  # fmt: skip
    assert found["takes_ms"].keys() == {"local", "together", "alone"}
    assert (found["best"], found["reduction"], found["fastest"]) == ("local", "int8", "desk")
    assert (found["step_ms"], found["takes_ms"]["alone"]) == (400, 300)
    assert found["takes_ms"]["local"] == pytest.approx(found["round_ms"] / found["steps"])


def test_recommendation_is_the_speedup_that_fastest_would_announce():
    plain, fastest = (script_spec(fastest=is_on) for is_on in (False, True))
    announced = describe_choice(choose(fastest, 12), fastest, {}).speedup
    assert recommended_speedup(choose(plain, 12)) == announced
    assert recommended_speedup(choose(plain, 5_000)) is None
    assert recommended_speedup(choose(plain.with_mode(solo_enabled=False), 12, (0, 0))) is None
    assert choose(plain.with_mode(reduction=Reduction.EXACT), 12) is None


def test_given_number_format_is_kept():
    spec = spec_of(request_of(reduction="float32"))
    assert with_mode(spec, choose(spec, 12)).mode.reduction is Reduction.FLOAT32


@pytest.mark.parametrize(
    ("step_ms", "samples", "obstacle"),
    [
        ((300,), 64_000, "only one machine"),
        (HOME, 100, "fewer batches than"),
        ((0, 0), 64_000, "failed on the samples"),
    ],
)
def test_obstacle_to_local_sgd_is_reported(step_ms, samples, obstacle):
    spec = spec_of(request_of(batch=32), samples)
    found = describe_choice(choose(spec, 12, step_ms), spec, {})
    assert obstacle in found.obstacle
    assert ModeName.LOCAL_SGD not in found.takes_ms


@pytest.mark.slow
@given(
    samples=st.integers(32, 5_000),
    steps=st.integers(1, 3_000),
    warmup=st.floats(0, 0.99),
    mbit=st.sampled_from([1, 10, 100, 5_000]),
)
def test_every_choice_gives_a_valid_job_with_the_users_hyperparameters(
    samples, steps, warmup, mbit
):
    request = request_of(batch=32, steps=steps, warmup_rounds=int(warmup * steps), together=True)
    plain = spec_of(request, samples)
    found = choose(plain, mbit)
    spec = with_mode(plain, found)
    assert spec.mode.local is None, "local SGD would raise the loss of this model"
    assert spec.rule.learning_rate == plain.rule.learning_rate
    assert spec.optimizer_steps == steps
    assert spec.schedule.warmup_rounds < spec.rounds


@pytest.mark.slow
@given(steps=st.integers(1, 3_000), keep=st.integers(1, 500), mbit=st.sampled_from([1, 12, 5_000]))
def test_fastest_keeps_a_scripts_steps_and_averages_often_enough(steps, keep, mbit):
    plain = script_spec(steps, (keep,))
    spec = with_mode(plain, choose(plain, mbit))
    assert spec.optimizer_steps == steps
    if (local := spec.mode.local) is not None:
        assert local.splits_batches
        assert local.members <= local.round_steps <= ROUND_STEPS_MAX
        assert spec.rounds >= ROUNDS_MIN


@pytest.mark.parametrize(
    ("options", "members", "obstacle"),
    [
        ({"averaging_obstacle": "no adapters"}, 4, "no adapters"),
        ({"pass_samples_min": 2}, 4, "batch normalization"),
        ({"batch": 3}, 4, "cannot be split"),
        ({}, 5, "over 4 machines"),
    ],
)
def test_fastest_avoids_local_sgd_where_it_may_raise_the_loss(options, members, obstacle):
    spec = script_spec(**options)
    found = describe_choice(choose(spec, 12, (300,) * members), spec, {})
    assert obstacle in found.obstacle
    assert ModeName.LOCAL_SGD not in found.takes_ms


@pytest.mark.parametrize(("slowdown", "is_left"), [(1, False), (5, True)])
def test_local_sgd_of_fastest_is_left_if_its_rounds_are_slower_than_one_machine(slowdown, is_left):
    chosen = choose(script_spec(), 12)
    spec = with_mode(script_spec(), chosen)
    assert spec.splits_local_batches
    (view, config), workload = (
        cluster_of([12] * 4),
        workload_after(JobState.started(spec, NO_STATE)),
    )
    reports = first_reports(times_of(HOME), spec.batch, None, chosen)
    for _ in range(5):  # the start, a warm-up round and three measured ones
        view = next_view(view, config, ViewDelta(reports=reports), workload)
        round_us = slowdown * chosen.mode.round_ns // 1_000
        reports = tuple(replace(report, round_us=round_us) for report in reports)
    assert (view.solo_trainer is not None) == is_left


def test_fastest_keeps_the_models_defaults_and_counts_rounds_as_steps_of_one_machine():
    options = {"steps": 6_400, "warmup_rounds": 40, "evaluate_rounds": 100}
    plain = spec_of(request_of(fastest=False, **options))
    spec = spec_of(request_of(local_steps=8, **options))
    assert (spec.unit_samples, spec.rule.optimizer) == (plain.batch, plain.rule.optimizer)
    assert (spec.rounds_between_evaluations, spec.schedule.warmup_rounds) == (3, 5)
    long_warmup = spec_of(request_of(local_steps=8, steps=6_400, warmup_rounds=3_200))
    assert long_warmup.schedule.warmup_rounds == pytest.approx(long_warmup.rounds / 2, abs=1)


def test_batch_is_divided_finely_unless_the_micro_batch_size_matters():
    request = request_of(batch=32, fastest=False, **PROGRAM)
    assert spec_of(request).mode.micro_batch_size == 2
    assert spec_of(request, has_flexible_micro_batch=False).mode.micro_batch_size == 16
    assert spec_of(request_of(batch=1024, **PROGRAM)).mode.micro_batch_size == 2


@pytest.mark.parametrize("mbit", [5_000, 0.5])
def test_auto_without_local_sgd_covers_the_same_samples(mbit):
    options = {"steps": 600, "warmup_rounds": 2, "evaluate_rounds": 1, "batch": 16}
    request = request_of(fastest=False, local_steps=0, **options)
    found = choose(spec_of(request), mbit)
    spec = with_mode(spec_of(request), found)
    assert (spec.mode.local, spec.batch, spec.samples_between(0, spec.rounds)) == (
        None,
        16,
        600 * 16,
    )
    assert (spec.rule.optimizer.kind, spec.rule.learning_rate) == (OptimizerKind.ADAMW, 0.001)
    assert spec.rounds_between_evaluations == found.local_steps
    assert spec.schedule.warmup_rounds == 2 * spec.rounds_between_evaluations


@pytest.mark.parametrize("kind", [{}, PROGRAM])
@pytest.mark.parametrize("fastest", [False, True])
def test_auto_splits_the_batches_of_any_model_and_quantizes_only_with_fastest(kind, fastest):
    plain = spec_of(request_of(fastest=fastest, local_steps=0, batch=32, steps=2_000, **kind))
    spec = with_mode(plain, choose(plain, 30))
    assert spec.splits_local_batches
    assert 4 <= spec.mode.local.round_steps <= ROUND_STEPS_MAX
    assert spec.batch_parts_max >= 4
    assert (spec.batch, spec.rule) == (plain.batch, plain.rule)
    assert (spec.mode.reduction is Reduction.INT8, spec.mode.rank) == (fastest, 0)


def test_auto_without_fastest_does_not_compress_a_model_that_cannot_use_local_sgd():
    findings = ProgramFindings(
        averaging_obstacle="why", compressed_bytes=(2**14,) * len(MATRIX_RANKS)
    )
    info = DataSetInfo(NO_CONTENT, 64_000, 10, payload_bytes=2**21, findings=findings)
    plain = request_of(fastest=False, local_steps=0, **PROGRAM).spec(JobId("job-1"), info)
    mode = with_mode(plain, choose(plain, 30)).mode
    assert (mode.local, mode.reduction, mode.rank) == (None, Reduction.FLOAT32, 0)


def test_auto_with_fastest_keeps_the_micro_batches_that_divide_a_batch():
    request = request_of(batch=64, local_steps=0, **PROGRAM)
    plain = spec_of(request, has_flexible_micro_batch=False)
    spec = with_mode(plain, choose(plain, 30))
    assert (spec.splits_local_batches, spec.batch_parts_max) == (True, 4)


def test_warmup_of_fastest_keeps_its_steps_on_split_batches():
    plain = spec_of(request_of(local_steps=0, batch=32, steps=2_000, warmup_rounds=40))
    spec = with_mode(plain, choose(plain, 30))
    assert spec.schedule.warmup_rounds == -(-40 // spec.mode.local.round_steps)


def test_auto_job_that_release_0_4_has_queued_still_gets_local_sgd():
    stored = unpack(bytes.fromhex("93c2c201"), OpenChoice)
    plain = spec_of(request_of(fastest=False, batch=32)).with_mode(choice=stored)
    assert with_mode(plain, choose(plain, 30)).splits_local_batches


def test_auto_leaves_more_rounds_than_the_warmup():
    options = {"steps": 2_000, "batch": 16, "together": True, "fastest": False, "local_steps": 0}
    specs = (spec_of(request_of(warmup_rounds=rounds, **options)) for rounds in (0, 200))
    plain, with_warmup = (with_mode(spec, choose(spec, 0.5)) for spec in specs)
    assert with_warmup.mode.local is not None
    assert plain.rounds < with_warmup.schedule.warmup_rounds == 200 < with_warmup.rounds


def test_local_step_of_fastest_is_one_pass_over_the_given_batch():
    def pass_size(**options):
        request = request_of(batch=32, local_steps=4, **PROGRAM, **options)
        return spec_of(request, has_flexible_micro_batch=False).mode.micro_batch_size

    assert (pass_size(), pass_size(micro_batch=8), pass_size(fastest=False)) == (32, 8, 16)


@pytest.mark.parametrize(("optimizer", "factor"), [("sgd", 1), ("momentum", 1), ("adamw", 2)])
def test_fastest_scales_only_the_steps_of_adam(optimizer, factor):
    spec = spec_of(request_of(local_steps=4, optimizer=optimizer))
    assert Trajectory(spec, samples=4 * spec.unit_samples).step_factor(0) == factor
