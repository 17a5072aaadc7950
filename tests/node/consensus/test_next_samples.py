"""A node's predicted next share matches its share in the next round's plan."""

import random
from collections.abc import Sequence

import msgspec
import pytest

from greedw_p2p.config import Address, Config, Member
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import ContentDigest, Incarnation, JobId, NodeId, StateDigest
from greedw_p2p.log.entry import EntryKind
from greedw_p2p.node.consensus.attempt_plan import next_samples
from greedw_p2p.plan.fold import genesis_view, next_view
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.view import RoundReport, View, ViewDelta, Workload
from tests.support.specs import changed_spec, make_spec

NODES = [NodeId(f"{number:032x}") for number in range(4)]
CONFIG = Config(tuple(Member(n, Incarnation(1), n[-1], Address("127.0.0.1", 1)) for n in NODES))

SPEC = make_spec(
    id=JobId("job-1"),
    kind="mnist-cnn",
    data_dir="",
    data_digest=ContentDigest(b"d" * 16),
    samples=1_000,
    held_out=100,
    epochs=2,
    batch=256,
    learning_rate=0.1,
    momentum=0.9,
    seed=1,
    evaluate_rounds=100,
)


def job_at(round_number: int, spec: JobSpec = SPEC) -> JobState:
    job = JobState.started(spec, StateDigest(b"s" * 16))
    return msgspec.structs.replace(job, next_round=round_number)


def shares_of(view: View, spec: JobSpec, round_number: int) -> dict[NodeId, tuple[int, int]]:
    """Return (start, count) of each node in a round."""
    start, stop = spec.batch_range(round_number)
    plan = make_plan(view, NODES, stop - start, 1_000)
    return {span.node: (start + span.start, span.units) for span in plan.spans}


def after_round(view: View, sample_times_us: Sequence[float]) -> View:
    counts = {span.node: span.units for span in make_plan(view, NODES, 256, 1_000).spans}
    reports = tuple(
        RoundReport(node, counts[node], int(counts[node] * sample_us), 0, 0, 0, 0)
        for node, sample_us in zip(NODES, sample_times_us, strict=True)
    )
    return next_view(view, CONFIG, ViewDelta(reports=reports), Workload(1_000))


def expected(view: View, job: JobState, kind: EntryKind = EntryKind.ROUND) -> list[tuple[int, int]]:
    plan = make_plan(view, NODES, 256, 1_000)
    found = [next_samples(view, job, kind, plan, node) for node in NODES]
    return [(0, 0) if run is None else (run.start, run.units) for run in found]


def test_small_share_changes_are_known_one_round_ahead() -> None:
    spec = msgspec.structs.replace(SPEC, epochs=40)
    view = next_view(genesis_view(CONFIG), CONFIG, ViewDelta(), Workload(1_000))
    noise, moves = random.Random(3), 0  # noqa: S311 - seeded, not secret
    for number in range(60):
        before = shares_of(view, spec, number)
        predicted = expected(view, job_at(number, spec))
        slow = 1.2 if number > 30 else 1.0
        # Use rounds of about 1 s, because measurements from short rounds change shares less often.
        sample_times_us = [
            noise.gauss(mean_us, 800) for mean_us in (10_000, 11_000, 12_000 * slow, 13_000)
        ]
        view = after_round(view, sample_times_us)
        assert predicted == list(shares_of(view, spec, number + 1).values())
        moves += [units for _, units in before.values()] != [
            units for _, units in shares_of(view, spec, number).values()
        ]
    assert moves > 3


def test_large_share_changes_apply_immediately() -> None:
    view = next_view(genesis_view(CONFIG), CONFIG, ViewDelta(), Workload(1_000))
    predicted = expected(view, job_at(0))
    view = after_round(view, [100, 100, 100, 400])
    assert predicted == [(256 + 64 * number, 64) for number in range(4)]
    assert [units for _, units in shares_of(view, SPEC, 1).values()] == [79, 79, 79, 19]


@pytest.mark.parametrize(
    ("changes", "round_number", "samples"),
    [
        ({}, 2, 1_000 - 768),  # the last round of the epoch is smaller
        ({}, 3, 256),  # the next epoch starts with a full batch
        ({"evaluate_rounds": 4}, 3, 0),
        ({"held_out": 0}, 7, 0),  # the last round of the job
    ],
)
def test_no_samples_are_predicted_before_an_evaluation_or_the_end_of_the_job(
    changes: dict[str, int], round_number: int, samples: int
) -> None:
    view = next_view(genesis_view(CONFIG), CONFIG, ViewDelta(), Workload(1_000))
    job = job_at(round_number, changed_spec(SPEC, **changes))
    assert sum(count for _, count in expected(view, job)) == samples
    assert expected(view, job, EntryKind.EVALUATION) == [(0, 0)] * 4


def test_no_samples_are_expected_in_a_fallback() -> None:
    workload = Workload(1_000, is_fallen_back=True)
    view = next_view(genesis_view(CONFIG), CONFIG, ViewDelta(), workload)
    assert expected(view, job_at(0, SPEC)) == [(0, 0)] * len(NODES)
