"""After a failure at any transition of ``script_role.py``, a script ends with python's weights.

Forks stand in for the cluster. ``GREEDW_SCRIPT_SEEDS=0:10`` tries more failures.
"""

import random

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.compositions import seeds
from tests.scripts.faulty_runs import STEPS, Fault, Scenario, run_scenario
from tests.support.scripts.role_scenarios import (
    SCENARIOS,
    all_transitions,
)

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

OPTIONAL = ("stored_steps",)
"""Catching up continues without these, and prints nothing."""

ESSENTIAL = "forget_gradients"
"""Without this part of catching up, the script has no weights to continue from."""


def operations_around(trace, transition):
    """Return the last operation that leads to a transition, and the first one after it."""
    index = trace.index(transition)
    before, after = (
        [one for one in part if isinstance(one[1], int) and one[0] not in {*OPTIONAL, ESSENTIAL}]
        for part in (trace[:index], trace[index:])
    )
    return before[-1:] + after[:1]


@pytest.mark.timeout(1800)  # its hundreds of forked runs take over ten minutes on a busy host
@pytest.mark.parametrize("seed", seeds("0:1"))
def test_run_ends_with_pythons_weights_after_a_failure_at_each_transition(call, seed):
    rng = random.Random(seed)  # noqa: S311
    traces = {scenario: call(run_scenario, scenario).trace for scenario in SCENARIOS}
    injected = set()

    for transition in sorted(all_transitions()):
        if not (paths := [one for one, trace in traces.items() if transition in trace]):
            continue
        scenario = rng.choice(paths)
        for operation, number in operations_around(traces[scenario], transition):
            errors = ["daemon", "disk", "bug"] + ["refusal"] * (scenario.start != "submitted")
            fault = Fault(operation, rng.choice(errors), number)
            outcome = call(run_scenario, scenario._replace(faults=(*scenario.faults, fault)))
            assert fault in outcome.raised, (scenario, fault)
            assert any("injected" in line for line in outcome.messages), (scenario, fault)
            injected.add(transition)

    assert injected == all_transitions()


@pytest.mark.parametrize("operation", ["end", "record_when_possible", "KeptState", *OPTIONAL])
def test_script_catches_up_despite_a_second_failure(call, operation):
    second = Fault(operation, "bug", 0)

    outcome = call(run_scenario, Scenario(faults=(Fault("loss_of", "daemon", 4), second)))

    assert second in outcome.raised


@pytest.mark.parametrize("operation", ["reserve", "offer", "record_own_state", "hand_over"])
def test_job_is_offered_again_when_the_cause_has_gone(call, operation):
    outcome = call(run_scenario, Scenario(faults=(Fault(operation, "disk"),)))

    assert STEPS in outcome.followed


@pytest.mark.parametrize("operation", ["offer", "record_own_state", "hand_over"])
def test_recurring_failure_is_reported_once_and_kept_for_the_closing_line(call, operation):
    outcome = call(run_scenario, Scenario(faults=(Fault(operation, "disk", 0),)))

    assert len(outcome.raised) > 1
    (warning,) = outcome.messages
    assert "greedw clean" in outcome.reason
    assert warning.endswith(outcome.reason)


def test_script_that_changes_its_training_in_each_step_learns_why_it_stays_alone(call):
    actions = tuple((step, "change") for step in range(STEPS))

    outcome = call(run_scenario, Scenario(actions=actions))

    (warning,) = (line for line in outcome.messages if line.startswith("warning: "))
    assert not outcome.followed
    for text in (warning, outcome.reason):
        assert "learning rate" in text
        assert "a scheduler that depends on the step alone" in text


@pytest.mark.parametrize("operation", ["offer", "complete_offer"])
@pytest.mark.parametrize("ways", [["attribute"], ["shared memory"], ["attribute", "shared memory"]])
def test_samples_that_change_between_two_offers_need_a_variable(call, operation, ways):
    step = 1 if operation == "offer" else 2
    scenario = Scenario(actions=[(step, way) for way in ways], faults=(Fault(operation, "disk"),))

    outcome = call(run_scenario, scenario)

    is_hidden = "shared memory" in ways
    assert ("its samples have changed" in outcome.reason) == is_hidden
    assert bool(outcome.followed) != is_hidden
