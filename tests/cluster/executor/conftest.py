"""Helpers that build the events of a job's attempts, to test the executor in isolation."""

from typing import Any, Final, TypeVar

from greedw_p2p.cluster.executor import events as ev
from greedw_p2p.cluster.executor.job_executor import JobExecutor
from greedw_p2p.cluster.executor.reports import BucketReady, Computed, SnapshotSaved
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.effects import ApplyResult, BeginAttempt, CommitResult
from greedw_p2p.cluster.node.events import AttemptFinished
from greedw_p2p.ids import (
    Ballot,
    ContentDigest,
    EntryId,
    EntryIndex,
    Incarnation,
    JobId,
    LineageId,
    MemberId,
    NodeId,
    StateDigest,
)
from greedw_p2p.plan.plan import NodeUnits, Plan
from greedw_p2p.plan.view import Stripe, Tree
from greedw_p2p.reduction.parts import MetricSums
from tests.support.specs import make_spec

ME: Final = MemberId(NodeId("0" * 32), Incarnation(1))
OTHER: Final = MemberId(NodeId("f" * 32), Incarnation(1))
BATCH: Final = 8
FIRST_STATE: Final = StateDigest(b"the first state0")
SPEC: Final = make_spec(
    id=JobId("job-1"),
    kind="mnist-2nn",
    data_dir="",
    data_digest=ContentDigest(b"data"),
    samples=BATCH * 100,
    held_out=8,
    epochs=100,
    batch=BATCH,
    learning_rate=0.1,
    momentum=0.9,
    seed=1,
)
TREE: Final = Tree((0, 0))

A, B = ContentDigest(b"a" * 16), ContentDigest(b"b" * 16)
AFTER, LATER = StateDigest(b"after one round."), StateDigest(b"after another...")
WHERE = EntryIndex(1), Ballot(0, NodeId("0" * 32))
LONG_US = 50_000
SECOND_US = 1_000_000

EffectT = TypeVar("EffectT")


def attempt_started(
    *runs: tuple[int, int],
    index: int = 1,
    ballot: int = 0,
    round_number: int = 0,
    kind: EntryKind = EntryKind.ROUND,
    allowed_percent: int = 100,
    **changes: Any,
) -> ev.AttemptStarted:
    """Return the start of an attempt in which this node computes ``runs``."""
    spans = tuple(NodeUnits(start, units, ME.node) for start, units in runs)
    plan = Plan(
        entry=EntryIndex(index),
        view_digest=b"",
        nodes=(ME.node, OTHER.node),
        stripes=(Stripe(1, TREE, TREE),),
        spans=spans,
        chunk_bytes=65_536,
        window_chunks=8,
        send_buffers=(0, 0),
        predicted_ns=0,
        bound_ns=0,
    )
    start = SPEC.batch_range(round_number)[0]
    fields: dict[str, Any] = {
        "lineage": LineageId("ab" * 16),
        "index": EntryIndex(index),
        "ballot": Ballot(ballot, ME.node),
        "kind": kind,
        "plan": plan,
        "spec": SPEC,
        "round_number": round_number,
        "start": start,
        "stop": start + BATCH,
        "participants": (ME, OTHER),
        "links": (),
    }
    return ev.AttemptStarted(BeginAttempt(**fields | changes), 0, allowed_percent)


def finished(digest: ContentDigest, *, index: int = 1, ballot: int = 0) -> AttemptFinished:
    where = EntryIndex(index), Ballot(ballot, ME.node)
    return AttemptFinished(*where, digest, MetricSums(BATCH, 1.0, 1))


def entry(number: int) -> EntryId:
    return EntryId(number.to_bytes(16, "big"))


def apply(number: int, digest: ContentDigest, round_number: int = 0) -> ApplyResult:
    return ApplyResult(entry(number), digest, BATCH, SPEC, round_number)


def opened() -> ev.Opened:
    return ev.Opened(SPEC, 3)


def loaded() -> JobExecutor:
    work = JobExecutor(SPEC.id, ME.node)
    assert work.handle(opened()) == []
    assert work.handle(ev.Loaded(FIRST_STATE)) == []
    return work


def with_snapshot() -> JobExecutor:
    """Return an executor whose caller holds a snapshot of the first state."""
    work = loaded()
    work.handle(ev.SnapshotWanted())
    assert work.handle(SnapshotSaved(FIRST_STATE)) == [ev.SnapshotSettled(FIRST_STATE)]
    return work


def commit(work: JobExecutor, request: ApplyResult) -> list[ev.Effect]:
    """Accept and commit a result, and return the effects of the commit."""
    assert work.handle(request) == []
    return work.handle(CommitResult(request.entry_id))


def only(effects: list[ev.Effect], kind: type[EffectT]) -> EffectT:
    (found,) = (effect for effect in effects if isinstance(effect, kind))
    return found


def kinds(effects: list[ev.Effect]) -> list[type]:
    return [type(effect) for effect in effects]


def computed(samples: int = 8, compute_us: int = 1000) -> Computed:
    return Computed(*WHERE, MetricSums(samples, 0.5, 1), compute_us)


def ready(bucket: int) -> BucketReady:
    return BucketReady(*WHERE, bucket)


def finish_round(work: JobExecutor, digest: ContentDigest = A, compute_us: int = 1000) -> None:
    """Compute a full round, leaving its result in memory."""
    work.handle(attempt_started((0, 8)))
    work.handle(computed(compute_us=compute_us))
    work.handle(finished(digest))
