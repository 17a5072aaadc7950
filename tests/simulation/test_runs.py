"""Whole runs of the shipped simulator: clean, repeatable, and striking where they are aimed."""

import os
import subprocess
import sys
from dataclasses import replace
from typing import Any

import pytest

from greedw_p2p.plan.fold import next_view
from greedw_p2p.testing import memoization
from greedw_p2p.testing.campaign import CampaignSpec, explain_failure, run_seed
from greedw_p2p.testing.faults import KINDS, NEVER_US, PlannedFault
from greedw_p2p.testing.mutants import mutant_named
from greedw_p2p.testing.profiles import CHURN, PROFILES, profile_named
from greedw_p2p.testing.run_plan import plan_seed
from greedw_p2p.testing.runner import Run, run
from greedw_p2p.testing.scenarios import SCENARIOS, FaultScenario
from greedw_p2p.testing.targeted_faults import STEPS, TargetedFault
from greedw_p2p.view import View

ALL = frozenset(KINDS)

PROGRAM = "import sys; sys.path.insert(0, sys.argv[1]); import test_runs; print(test_runs.traces())"


def traces() -> list[str]:
    """Return the traces of some short runs."""
    return [run_seed(CampaignSpec(0, 100), seed).trace for seed in (2, 5, 8, 10)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(len(PROFILES)))
def test_run_of_each_profile_is_clean(seed: int) -> None:
    outcome = run_seed(CampaignSpec(seed, seed + 1), seed)
    assert outcome.fault == ""
    assert outcome.entries > 0


@pytest.mark.slow
def test_far_node_that_restarts_while_one_trains_alone_is_admitted_when_rounds_are_shared() -> None:
    """It has caught up while its earlier life is still in the view."""
    assert run_seed(CampaignSpec(7598, 7599, profile="far"), 7598).fault == ""


def test_round_that_lacks_a_member_that_is_down_and_one_without_a_worker_is_not_the_end() -> None:
    """The third one has accepted it. The two that are there give up their votes, and go on."""
    outcome = run_seed(CampaignSpec(9972, 9973, profile="alone"), 9972)
    assert (outcome.fault, outcome.progress_required, outcome.recoveries) == ("", True, 1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [3718, 5485, 7936])
def test_cluster_gets_over_a_spoiled_state_that_is_passed_on_or_outlasts_its_job(seed: int) -> None:
    outcome = run_seed(CampaignSpec(seed, seed + 1, profile="bad-memory"), seed)
    assert (outcome.fault, outcome.progress_required) == ("", True)


def test_same_seed_gives_the_same_trace_and_another_seed_another_one() -> None:
    order = CampaignSpec(0, 100, profile="mixed")
    one = run_seed(order, 7).trace
    assert run_seed(order, 7).trace == one
    assert run_seed(order, 8).trace != one


@pytest.mark.slow
def test_trace_does_not_depend_on_the_hash_seed() -> None:
    """This process has another one than that, drawn at random."""
    found = subprocess.run(
        [sys.executable, "-c", PROGRAM, os.path.dirname(__file__)],
        env={**os.environ, "PYTHONHASHSEED": "42"},
        check=True,
        capture_output=True,
        text=True,
    ).stdout.strip()
    assert found == str(traces())


@pytest.mark.parametrize("seed", [2, 5, 8])
def test_trace_does_not_depend_on_the_sharing_of_plans(seed: int) -> None:
    planned = CampaignSpec(seed, seed + 1).run_plan(seed)
    assert Run(planned).go().trace == run(planned).trace


def test_nodes_of_a_simulation_share_each_view_and_plan(monkeypatch: pytest.MonkeyPatch) -> None:
    folded: list[View] = []

    def counting(view: View, *news: Any) -> View:
        folded.append(view)
        return next_view(view, *news)

    monkeypatch.setattr(memoization, "next_view", counting)
    order = CampaignSpec(0, 1, profile="nine", kinds=frozenset())
    outcome = run_seed(order, 0)
    assert outcome.fault == ""
    assert len(folded) <= outcome.entries


@pytest.mark.slow
def test_every_step_is_reached_by_a_fault_that_is_aimed_at_it() -> None:
    """Faults that only pause for a moment leave all later steps to come."""
    missing = set(STEPS) - {"reborn"}  # seldom needed; see the seed below
    for seed in range(12):
        power = profile_named("power")
        assert power is not None
        planned = plan_seed(seed, power, nodes=3, kinds=ALL)
        aims = tuple(
            TargetedFault(
                step,
                2_000_000,
                0,
                after=after,
                action="pause",
                duration_us=1_000,
                other=0,
                group=(0,),
            )
            for step in sorted(missing)
            for after in (False, True)
        )
        faults = tuple(fault for fault in planned.faults if not isinstance(fault, TargetedFault))
        missing -= set(run(replace(planned, faults=(*faults, *aims))).triggered)
        if not missing:
            return
    assert missing == set()


def test_members_whose_state_died_with_the_senior_half_give_up_their_votes_and_go_on() -> None:
    """The senior one alone chose a round and admitted a third one, and died with its state."""
    run = Run(CampaignSpec(163, 164, profile="three", only=frozenset({2, 3, 4})).run_plan(163))
    assert run.go().fault == ""
    given_up = [h.name for h in run.cluster.hosts for n in h.notes if n.event == "votes given up"]
    assert given_up == ["host-1", "host-2"]
    assert run.cluster.oracle.recovery.count == 1


@pytest.mark.parametrize(
    ("profile", "seed", "only"),
    [
        pytest.param("leave", 876, {4, 5, 11}, id="newcomer whose acquaintances have left"),
        pytest.param("power", 1616, None, id="memory on a host that is cut off"),
        pytest.param("data", 2279, {1}, id="data that is still on its way"),
    ],
)
def test_nothing_is_demanded_that_nobody_can_do(
    profile: str, seed: int, only: set[int] | None
) -> None:
    chosen = None if only is None else frozenset(only)
    assert run_seed(CampaignSpec(seed, seed + 1, profile=profile, only=chosen), seed).fault == ""


def test_host_that_crashes_as_it_takes_part_with_a_share_that_is_there_breaks_no_rule() -> None:
    planned = CampaignSpec(144, 145, profile="mixed", only=frozenset({4, 8, 9})).run_plan(144)
    assert run(planned).fault == ""


def test_sum_of_an_older_lineage_is_not_taken_for_one_of_the_same_entry_and_ballot() -> None:
    """Host 1 has kept one that came before all others lost their power."""
    planned = CampaignSpec(5505, 5506, profile="stripes", only=frozenset({0, 1, 6})).run_plan(5505)
    assert run(planned).fault == ""


@pytest.mark.slow
def test_state_counts_although_the_last_member_that_had_it_leaves_before_it_is_written() -> None:
    outcome = run_seed(CampaignSpec(2473, 2474, profile="stripes"), 2473)
    assert outcome.fault == ""


@pytest.mark.slow
def test_failing_run_is_told_with_its_replay_and_only_with_faults_that_it_takes() -> None:
    mutant = mutant_named("old-ballot-not-refused") or mutant_named("lower-ballot-not-refused")
    assert mutant is not None
    order = CampaignSpec(0, 100, profile="mixed")
    with mutant.apply():
        outcome = next(o for o in (run_seed(order, seed) for seed in range(100)) if o.fault)
        failure = explain_failure(order, outcome, minimize=True)
        only = failure.shrunk.rpartition("--only ")[2]
        numbers = frozenset[int]() if only == "none" else frozenset(map(int, only.split(",")))
        again = run(order.run_plan(outcome.seed).only(numbers))
        assert again.fault != ""
        for number in numbers:
            assert run(order.run_plan(outcome.seed).only(numbers - {number})).fault == ""
    seed = outcome.seed
    assert failure.replay == f"greedw simulate --seeds {seed}:{seed + 1} --profile mixed"
    assert len(failure.faults) == len(numbers)


def kind_of(fault: PlannedFault | TargetedFault | FaultScenario) -> str:
    return fault.kind if isinstance(fault, PlannedFault) else "aimed"


@pytest.mark.parametrize("kind", KINDS)
def test_switch_leaves_out_faults_of_its_kind_and_no_others(kind: str) -> None:
    for seed in range(27):
        order = CampaignSpec(seed, seed + 1)
        everything = order.run_plan(seed)
        without = replace(order, kinds=ALL - {kind}).run_plan(seed)
        kept = tuple(fault for fault in everything.faults if kind != kind_of(fault))
        assert without.faults == kept
        assert without.torn_writes == (kind != "torn-writes")


def test_plan_of_a_seed_has_faults_of_every_kind_within_some_hundred_seeds() -> None:
    kinds = {
        kind_of(fault)
        for seed in range(300)
        for fault in CampaignSpec(seed, seed + 1).run_plan(seed).faults
    }
    assert kinds == ALL - {"torn-writes"}


def test_hosts_that_stay_down_for_ever_are_planned_and_the_rest_comes_back() -> None:
    plans = [CampaignSpec(seed, seed + 1).run_plan(seed) for seed in range(300)]
    assert any(plan.left_down for plan in plans)
    assert any(fault.duration_us >= NEVER_US for plan in plans for fault in plan.faults)
    assert all(plan.left_down <= set(range(plan.hosts + plan.spare_hosts)) for plan in plans)


@pytest.mark.slow
def test_every_plot_begins_within_some_runs() -> None:
    begun: set[str] = set()
    for seed in range(93, 300):  # one in fifty has the rarest of them, and the first of those is 93
        begun |= {*run_seed(CampaignSpec(seed, seed + 1, profile="plots"), seed).triggered} & {
            *SCENARIOS
        }
        if begun == {*SCENARIOS}:
            return
    assert begun == {*SCENARIOS}


@pytest.mark.slow
def test_cluster_that_nodes_join_and_leave_all_the_time_trains_a_hundred_rounds() -> None:
    """With a fifth of the nodes of the profile, which alone would take most of a minute."""
    outcome = run(plan_seed(1, CHURN, nodes=12, kinds=ALL))
    assert outcome.fault == ""
    assert outcome.rounds >= CHURN.train_rounds
