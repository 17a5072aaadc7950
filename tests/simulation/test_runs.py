"""Complete simulator runs pass, are deterministic, and inject faults at the targeted steps."""

import os
import subprocess
import sys
from dataclasses import replace
from typing import Any

import pytest

from greedw_p2p.plan.fold import next_view
from greedw_p2p.plan.view import View
from greedw_p2p.testing import memoization
from greedw_p2p.testing.campaign import CampaignSpec, explain_failure, run_seed
from greedw_p2p.testing.faults import KINDS, LONG_SAMPLES, NEVER_US, TARGETED, PlannedFault
from greedw_p2p.testing.mutants import mutant_named
from greedw_p2p.testing.profiles import CHURN, PROFILES, profile_named
from greedw_p2p.testing.run_plan import plan_seed
from greedw_p2p.testing.runner import Run, run
from greedw_p2p.testing.scenarios import SCENARIOS, FaultScenario
from greedw_p2p.testing.targeted_faults import STEPS, TargetedFault

ALL = frozenset(KINDS)

PROGRAM = "import sys; sys.path.insert(0, sys.argv[1]); import test_runs; print(test_runs.traces())"

REPLAYED_KINDS = frozenset(KINDS) - {LONG_SAMPLES}
"""The fault kinds with which the seeds of the regression tests reach their scenarios."""


def traces() -> list[str]:
    """Return the traces of some short runs."""
    return [run_seed(CampaignSpec(0, 100), seed).trace for seed in (2, 5, 8, 10)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(len(PROFILES)))
def test_run_of_each_profile_passes(seed: int) -> None:
    outcome = run_seed(CampaignSpec(seed, seed + 1), seed)
    assert outcome.fault == ""
    assert outcome.entries > 0


@pytest.mark.slow
def test_distant_node_restarted_in_solo_mode_is_admitted_in_data_parallel_mode() -> None:
    """The node catches up while its previous incarnation is still in the view."""
    assert run_seed(CampaignSpec(7598, 7599, profile="far", kinds=REPLAYED_KINDS), 7598).fault == ""


@pytest.mark.slow
def test_cluster_recovers_from_round_blocked_by_crashed_member_and_failed_worker() -> None:
    """The third member accepted the round. The two running members reincarnate and continue."""
    outcome = run_seed(CampaignSpec(9972, 9973, profile="alone", kinds=REPLAYED_KINDS), 9972)
    assert (outcome.fault, outcome.progress_required, outcome.recoveries) == ("", True, 1)


@pytest.mark.slow
def test_job_that_non_finite_gradients_have_paused_needs_no_final_state() -> None:
    """One member has the same state in the checkpoint of an earlier job."""
    outcome = run_seed(CampaignSpec(2746, 2747, profile="alone"), 2746)
    assert (outcome.fault, outcome.progress_required) == ("", True)


@pytest.mark.slow
def test_job_continues_although_the_only_worker_with_enough_memory_hangs() -> None:
    outcome = run_seed(CampaignSpec(1107, 1108, profile="programs"), 1107)
    assert (outcome.fault, outcome.progress_required) == ("", True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [3718, 5485, 7936])
def test_cluster_recovers_from_corrupted_state_that_spreads_or_outlasts_its_job(seed: int) -> None:
    outcome = run_seed(CampaignSpec(seed, seed + 1, profile="bad-memory"), seed)
    assert (outcome.fault, outcome.progress_required) == ("", True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("profile", "seed"),
    [("unlike", 979), ("plots", 1031), ("unlike", 2279), ("programs", 2875), ("bad-link", 6810)],
    ids=[
        "tie between replicas that round differently",
        "hold for a leaving node",
        "parameters of a restarted member",
        "snapshot of a hung worker",
        "joining node behind a one-way link",
    ],
)
def test_job_does_not_stall(profile: str, seed: int) -> None:
    outcome = run_seed(CampaignSpec(seed, seed + 1, profile=profile, kinds=REPLAYED_KINDS), seed)
    assert (outcome.fault, outcome.progress_required) == ("", True)


@pytest.mark.slow
def test_diverged_replica_is_replaced_once_although_the_nearest_peer_has_copied_it() -> None:
    """The reference member crashes before the repair, restarts, and fetches host 1's state."""
    seed = 760345
    campaign = CampaignSpec(seed, seed + 1, profile="unlike", only=frozenset({4}))
    simulation = Run(campaign.run_plan(seed))
    assert simulation.go().fault == ""
    notes = simulation.cluster.hosts[1].notes
    assert [note.event for note in notes].count("replica rounded differently") == 1


@pytest.mark.slow
def test_trace_is_determined_by_the_seed() -> None:
    campaign = CampaignSpec(0, 100, profile="mixed")
    one = run_seed(campaign, 7).trace
    assert run_seed(campaign, 7).trace == one
    assert run_seed(campaign, 8).trace != one


@pytest.mark.slow
def test_trace_does_not_depend_on_the_hash_seed() -> None:
    """The test process has a random hash seed, and the subprocess has a fixed one."""
    found = subprocess.run(
        [sys.executable, "-c", PROGRAM, os.path.dirname(__file__)],
        env={**os.environ, "PYTHONHASHSEED": "42"},
        check=True,
        capture_output=True,
        text=True,
    ).stdout.strip()
    assert found == str(traces())


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2, 5, 8])
def test_trace_does_not_depend_on_the_sharing_of_plans(seed: int) -> None:
    planned = CampaignSpec(seed, seed + 1).run_plan(seed)
    assert Run(planned).go().trace == run(planned).trace


@pytest.mark.slow
def test_nodes_of_a_simulation_share_each_view_and_plan(monkeypatch: pytest.MonkeyPatch) -> None:
    folded: list[View] = []

    def counting(view: View, *news: Any) -> View:
        folded.append(view)
        return next_view(view, *news)

    monkeypatch.setattr(memoization, "next_view", counting)
    campaign = CampaignSpec(0, 1, profile="nine", kinds=frozenset())
    outcome = run_seed(campaign, 0)
    assert outcome.fault == ""
    assert len(folded) <= outcome.entries


@pytest.mark.slow
def test_targeted_faults_reach_every_step() -> None:
    """The faults are 1 ms pauses, so they do not prevent later steps."""
    missing = set(STEPS) - {"reincarnation"}  # this step is rare; the next test covers it
    for seed in range(12):
        power = profile_named("power")
        assert power is not None
        planned = plan_seed(seed, power, nodes=3, kinds=ALL)
        targeted = tuple(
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
        missing -= set(run(replace(planned, faults=(*faults, *targeted))).triggered)
        if not missing:
            return
    assert missing == set()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("profile", "seed", "only"),
    [
        pytest.param("leave", 876, {4, 5, 11}, id="newcomer whose known peers have left"),
        pytest.param("power", 1616, None, id="state on a partitioned host"),
        pytest.param("data", 2279, {1}, id="data still in transfer"),
    ],
)
def test_oracle_does_not_require_impossible_progress(
    profile: str, seed: int, only: set[int] | None
) -> None:
    chosen = None if only is None else frozenset(only)
    assert run_seed(CampaignSpec(seed, seed + 1, profile=profile, only=chosen), seed).fault == ""


@pytest.mark.slow
def test_crash_while_joining_attempt_with_computed_share_violates_no_invariant() -> None:
    planned = CampaignSpec(144, 145, profile="mixed", only=frozenset({4, 8, 9})).run_plan(144)
    assert run(planned).fault == ""


@pytest.mark.slow
def test_partial_sum_from_older_lineage_is_not_used_for_same_entry_and_ballot() -> None:
    """Host 1 still buffers a partial sum from before all other hosts lost power."""
    planned = CampaignSpec(5505, 5506, profile="stripes", only=frozenset({0, 1, 6})).run_plan(5505)
    assert run(planned).fault == ""


@pytest.mark.slow
def test_run_passes_when_last_holder_of_a_state_leaves_before_it_is_written() -> None:
    outcome = run_seed(CampaignSpec(2473, 2474, profile="stripes"), 2473)
    assert outcome.fault == ""


@pytest.mark.slow
def test_failing_run_is_reported_with_replay_command_and_minimal_faults() -> None:
    mutant = mutant_named("old-ballot-not-refused") or mutant_named("lower-ballot-not-refused")
    assert mutant is not None
    campaign = CampaignSpec(0, 100, profile="mixed")
    with mutant.apply():
        outcome = next(o for o in (run_seed(campaign, seed) for seed in range(100)) if o.fault)
        failure = explain_failure(campaign, outcome, minimize=True)
        only = failure.shrunk.rpartition("--only ")[2]
        numbers = frozenset[int]() if only == "none" else frozenset(map(int, only.split(",")))
        again = run(campaign.run_plan(outcome.seed).only(numbers))
        assert again.fault != ""
        for number in numbers:
            assert run(campaign.run_plan(outcome.seed).only(numbers - {number})).fault == ""
    seed = outcome.seed
    assert failure.replay == f"greedw simulate --seeds {seed}:{seed + 1} --profile mixed"
    assert len(failure.faults) == len(numbers)


def kind_of(fault: PlannedFault | TargetedFault | FaultScenario) -> str:
    return fault.kind if isinstance(fault, PlannedFault) else TARGETED


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", KINDS)
def test_disabling_a_fault_kind_removes_only_faults_of_that_kind(kind: str) -> None:
    for seed in range(27):
        campaign = CampaignSpec(seed, seed + 1)
        everything = campaign.run_plan(seed)
        without = replace(campaign, kinds=ALL - {kind}).run_plan(seed)
        kept = tuple(fault for fault in everything.faults if kind != kind_of(fault))
        assert without.faults == kept
        assert without.torn_writes == (kind != "torn-writes")


def test_every_fault_kind_is_planned_within_300_seeds() -> None:
    kinds = {
        kind_of(fault)
        for seed in range(300)
        for fault in CampaignSpec(seed, seed + 1).run_plan(seed).faults
    }
    assert kinds == ALL - {"torn-writes"}


def test_some_plans_leave_hosts_down_permanently() -> None:
    plans = [CampaignSpec(seed, seed + 1).run_plan(seed) for seed in range(300)]
    assert any(plan.left_down for plan in plans)
    assert any(fault.duration_us >= NEVER_US for plan in plans for fault in plan.faults)
    assert all(plan.left_down <= set(range(plan.hosts + plan.spare_hosts)) for plan in plans)


@pytest.mark.slow
def test_every_fault_scenario_is_triggered_by_some_run() -> None:
    triggered: set[str] = set()
    for seed in range(93, 300):  # the rarest scenario occurs in 1 of 50 runs, first at seed 93
        triggered |= {*run_seed(CampaignSpec(seed, seed + 1, profile="plots"), seed).triggered} & {
            *SCENARIOS
        }
        if triggered == {*SCENARIOS}:
            return
    assert triggered == {*SCENARIOS}


@pytest.mark.slow
def test_cluster_with_constant_churn_trains_a_hundred_rounds() -> None:
    """Uses a fifth of the profile's nodes, because the full size takes almost a minute."""
    outcome = run(plan_seed(1, CHURN, nodes=12, kinds=ALL))
    assert outcome.fault == ""
    assert outcome.rounds >= CHURN.train_rounds
