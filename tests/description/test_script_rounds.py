"""A script's rounds of local SGD end at kept steps and cover each sample once."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.description.program_settings import ProgramFindings, ProgramSettings, ScriptSettings
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.ids import NO_STATE
from greedw_p2p.reduction.faults import Fault
from tests.support.jobs.script_specs import BATCH, spec_of
from tests.support.specs import changed_spec


def round_ends(spec):
    return [spec.steps_before(number + 1) for number in range(spec.first_round, spec.rounds)]


@st.composite
def scripts(draw):
    steps = draw(st.integers(1, 150))
    return ScriptSettings(
        steps,
        batches=draw(st.integers(1, 120)),
        accumulate=draw(st.integers(1, 3)),
        first_step=draw(st.integers(0, steps)),
        keep_every=tuple(draw(st.lists(st.integers(1, 80), max_size=3))),
        keep_every_batches=draw(st.just(0) | st.integers(1, 120)),
    )


@pytest.mark.slow
@settings(max_examples=200)
@given(scripts(), st.integers(1, 60), st.integers(0, BATCH - 1))
def test_rounds_end_at_all_kept_steps_and_cover_each_sample_once(script, round_steps, missing):
    spec = spec_of(script, round_steps, missing)
    rounds = range(spec.first_round, spec.rounds)

    assert spec.steps_before(spec.first_round) == script.first_step
    assert spec.optimizer_steps == script.steps
    kept = [spec.steps_before(n + 1) for n in rounds if spec.keeps_state_after(n + 1)]
    assert kept == list(filter(script.keeps, range(script.first_step + 1, script.steps + 1)))
    position = 0
    for number in range(spec.epochs * spec.rounds_per_epoch):
        start, stop = spec.batch_range(number)
        assert position == start < stop <= spec.samples
        assert start % spec.unit_samples == 0
        assert spec.rounds_for(spec.steps_before(number) + 1) == number + 1
        position = stop % spec.samples
    assert position == 0


def test_rounds_stay_long_if_the_kept_interval_and_the_epoch_are_coprime():
    spec = spec_of(ScriptSettings(303, 101, keep_every=(50, 101)), round_steps=26)
    assert round_ends(spec) == [25, 50, 100, 101, 125, 150, 200, 202, 226, 250, 300, 303]


def test_short_kept_interval_shortens_the_rounds():
    spec = spec_of(ScriptSettings(20, 100, keep_every=(5, 10)), round_steps=20)
    assert (round_ends(spec), spec.steps_per_round_max) == ([5, 10, 15, 20], 5)


def test_every_step_is_a_round_if_an_epoch_has_too_many_kept_steps():
    spec = spec_of(ScriptSettings(10**9, 10**9, keep_every=(2,)), round_steps=100)
    assert (spec.rounds, spec.steps_per_round_max) == (10**9, 1)


def test_spec_with_extreme_sizes_needs_no_table_of_stops():
    script = ScriptSettings(2**30, 2**30, accumulate=2**30, keep_every_batches=1)
    spec = spec_of(ScriptSettings(6, 5), round_steps=3)
    program = ProgramSettings(findings=ProgramFindings(script=script))
    changed = changed_spec(spec, program=program, samples=2**39, batch=1, steps=2**30)
    assert changed.rounds >= changed.steps


@pytest.mark.parametrize(("round_steps", "steps"), [(1, "step 2"), (5, "a step from 6 to 10")])
def test_scripts_job_fails_before_a_round_at_which_other_jobs_pause(round_steps, steps):
    job = JobState.started(spec_of(ScriptSettings(10, 10), round_steps), NO_STATE).after_round(1.0)
    after = job.after_failed_round([Fault.of("OSError: truncated", "b")])

    assert (after.phase, after.next_round, after.consecutive_skips) == (JobPhase.FAILED, 1, 0)
    assert after.reason == f"{steps} has failed: OSError: truncated (on b)"
