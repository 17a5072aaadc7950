"""The executor's part in overlapped local SGD."""

import msgspec
import pytest

from greedw_p2p.description.mode import LocalSgd
from greedw_p2p.executor.requests import Apply, CancelComputation, Compute
from greedw_p2p.ids import ContentDigest
from greedw_p2p.node.effects import FetchResult
from greedw_p2p.node.events import ResultFetched
from greedw_p2p.reduction.parts import UnitRun
from tests.support.specs import changed_spec

from .conftest import (
    BATCH,
    OTHER,
    SPEC,
    WHERE,
    A,
    B,
    apply,
    attempt_started,
    commit,
    computed,
    finished,
    kinds,
    loaded,
    only,
)

BLOCKING = changed_spec(SPEC, batch=1, local=LocalSgd(SPEC.batch))
OVERLAPPED = changed_spec(SPEC, batch=1, local=LocalSgd(SPEC.batch, overlap_steps=2))


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"spec": OVERLAPPED}, UnitRun(BATCH, 4)),
        ({"spec": OVERLAPPED, "allowed_percent": 50}, None),
        ({"spec": BLOCKING}, None),
    ],
)
def test_only_an_unthrottled_worker_of_an_overlapped_job_learns_its_next_share(
    changes: dict[str, object], expected: UnitRun | None
) -> None:
    effects = loaded().handle(attempt_started((0, 4), **changes))
    assert only(effects, Compute).next_share == expected


@pytest.mark.parametrize(("result", "expected"), [(A, [Apply]), (B, [CancelComputation, Apply])])
def test_overlapped_steps_are_canceled_if_the_result_is_from_another_attempt(
    result: ContentDigest, expected: list[type]
) -> None:
    work = loaded()
    work.handle(attempt_started((0, 4), spec=OVERLAPPED))
    work.handle(computed(4))
    work.handle(finished(A))
    work.handle(FetchResult(WHERE[0], result, OTHER.node))
    work.handle(ResultFetched(WHERE[0], result))
    accepted = msgspec.structs.replace(apply(1, result), spec=OVERLAPPED)
    assert kinds(commit(work, accepted)) == expected
