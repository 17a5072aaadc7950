"""The forecast for a worker that shares its only core, and for regrouped texts."""

import random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from greedw_p2p.cluster.log.hand_over import is_worthwhile, shared_core_us
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.pending.events import ScriptCalled
from greedw_p2p.cluster.pending.facts import Facts, LogPlace
from greedw_p2p.cluster.pending.forecast import forecast_job
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.testing.pending.world import SECOND_US, World, findings_of, spec_of
from greedw_p2p.wire.pending_messages import Analysis, LoadedJob

ANALYSIS = Analysis(findings_of(is_partial=False))
SPEC = spec_of("job", ANALYSIS.findings)


def forecast(member_step, *, has_spare_core, spec=SPEC):
    world = World(random.Random(0), 2, has_faults=False)  # noqa: S311
    me, other = world.config.members
    loaded = LoadedJob(spec, member_step)
    answers = SimpleNamespace(
        best=lambda: (loaded, ANALYSIS),
        loaded={other.node: loaded},
        own=SimpleNamespace(loaded=None),
        excluded=(),
    )
    job = LogPlace.HAS_TURN, RunState.RUNNING
    facts = Facts(0, me, (other,), world.config, world.view, *job, has_spare_core=has_spare_core)
    return forecast_job(answers, ScriptCalled("run", steps_left=999, step_us=SECOND_US), facts)


@pytest.mark.parametrize("speed", [1, 0.6])
def test_small_gradient_adds_only_the_scripts_part_and_leaves_the_gain(speed):
    member = StepTime(int(SECOND_US / speed), 200)
    spare, shared = (forecast(member, has_spare_core=one) for one in (True, False))
    assert shared.step_us - spare.step_us == pytest.approx(0.02 * SECOND_US, rel=0.01)
    assert is_worthwhile(shared.alone_us, shared.step_us, 999, 0, 0)


def test_step_of_another_machine_alone_has_no_such_cost():
    member = StepTime(SECOND_US // 100, SECOND_US // 200, solo_us=SECOND_US // 200)
    spare, shared = (forecast(member, has_spare_core=one) for one in (True, False))
    assert shared.step_us == spare.step_us


def test_daemons_part_follows_the_size_of_the_gradient():
    lora = replace(SPEC, sizes=replace(SPEC.sizes, plain_bytes=4 * 2_442_240))
    assert shared_core_us(lora, 4 * SECOND_US) == pytest.approx(0.08 * 4 * SECOND_US, rel=0.15)


@pytest.mark.parametrize(("speed", "gain_s"), [(1, 0.2), (0.001, 0)])
def test_regrouping_counts_unless_the_scripts_machine_would_train_alone(speed, gain_s):
    members = (StepTime(int(SECOND_US / speed), 200, saved_percent=one) for one in (0, 40))
    in_order, regrouped = (forecast(member, has_spare_core=True) for member in members)
    assert in_order.step_us - regrouped.step_us == pytest.approx(gain_s * SECOND_US, rel=0.01)


@pytest.mark.parametrize("seed", range(40))
def test_first_round_describes_any_subset_of_timed_members(seed):
    rng = random.Random(seed)  # noqa: S311
    world = World(rng, rng.randint(2, 5), has_faults=False)
    me, *others = world.config.members
    ready = rng.sample(others, rng.randint(1, len(others)))
    times = [StepTime(rng.choice([0, 1, 10**3, 10**6, 10**8]), rng.choice([0, 1])) for _ in ready]
    loaded = {one.node: LoadedJob(SPEC, time) for one, time in zip(ready, times, strict=True)}
    answers = SimpleNamespace(
        best=lambda: (loaded[ready[0].node], ANALYSIS),
        loaded=loaded,
        own=SimpleNamespace(loaded=None),
        excluded=(),
    )
    job = LogPlace.HAS_TURN, RunState.RUNNING
    facts = Facts(0, me, tuple(others), world.config, world.view, *job)

    found = forecast_job(answers, ScriptCalled("run", steps_left=99, step_us=SECOND_US), facts)

    first = found.plan.first_round
    assert sum(first.samples.values()) == SPEC.batch
    assert first.samples.keys() <= first.link_costs.keys() == found.plan.times.keys()
    assert found.shared_us >= found.step_us
