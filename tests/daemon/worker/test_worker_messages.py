import contextlib
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_daemon.worker import messages as messages
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.ids import Ballot, ContentDigest, EntryId, EntryIndex, JobId, NodeId, StateDigest
from greedw_p2p.limits import TEXT_CHARS_MAX
from greedw_p2p.reduction.layout import ElementKind
from greedw_p2p.reduction.parts import FAULT_CHARS_MAX, MetricSums, UnitRun
from tests.support.specs import make_spec

BALLOT = Ballot(3, NodeId("ab" * 16))
SPEC = make_spec(JobId("j"), "k", "", ContentDigest(b"d" * 16), 10, 2, 1, 4, 0.1, 0.9, 5)
RANGES = (UnitRun(3, 4), UnitRun(9, 1))
REQUESTS: list[messages.Request] = [
    messages.ProbeData("mnist-2nn", "/données"),
    messages.OpenJob(SPEC, initialise=True),
    messages.SaveSnapshot(3),
    messages.Compute(EntryIndex(1), BALLOT, 2, RANGES, extends=True),
    messages.Evaluate(EntryIndex(1), BALLOT, RANGES),
    messages.Apply(EntryId(b"e" * 16), 12, 7),
    messages.TrainSegment(2, 1, 12, 1000),
    messages.ReopenJob(SPEC, b"/\xff", (messages.DeviceLost(4, "assert"),)),
    messages.Adopt(StateDigest(b"s" * 16)),
]
REPORTS: list[messages.Report] = [
    messages.Started("/usr/bin/python3", "0.2.0 (1f2e3d4c)"),
    messages.StageReached(messages.Stage.COMPILING),
    messages.DataProbed(ContentDigest(b"d" * 16), 10, 2),
    messages.JobOpened((16, 32), ElementKind.INT64, 96, StateDigest(b"s" * 16), 25.5, 3.5),
    messages.SnapshotSaved(StateDigest(b"s" * 16)),
    messages.DataRefused("no data", "get some"),
    messages.BucketReady(EntryIndex(1), BALLOT, 2),
    messages.Computed(EntryIndex(1), BALLOT, MetricSums(4, math.inf, 1), 1234, 56),
    messages.Applied(EntryId(b"e" * 16), StateDigest(b"s" * 16)),
    messages.Failed("KeyError: 1", "trace"),
    messages.DeviceLost(None, "assert"),
]


@pytest.mark.parametrize("request_", REQUESTS, ids=lambda r: type(r).__name__)
def test_request_round_trips(request_: messages.Request) -> None:
    assert messages.decode_request(messages.encode(request_)) == request_


@pytest.mark.parametrize("report", REPORTS, ids=lambda r: type(r).__name__)
def test_report_round_trips(report: messages.Report) -> None:
    assert messages.decode_report(messages.encode(report)) == report


def test_nan_loss_round_trips() -> None:
    report = messages.Computed(EntryIndex(1), BALLOT, MetricSums(4, math.nan, 1), 1234)
    again = messages.decode_report(messages.encode(report))
    assert isinstance(again, messages.Computed)
    assert math.isnan(again.metric_sums.loss_sum)


def test_request_does_not_decode_as_report_and_vice_versa() -> None:
    with pytest.raises(MalformedMessageError):
        messages.decode_report(messages.encode(REQUESTS[3]))
    with pytest.raises(MalformedMessageError):
        messages.decode_request(messages.encode(REPORTS[6]))


@given(garbage=st.binary(max_size=256))
def test_garbage_decodes_or_raises_malformed_message_error(garbage: bytes) -> None:
    for decode in (messages.decode_request, messages.decode_report):
        with contextlib.suppress(MalformedMessageError):
            decode(garbage)


@given(text=st.text(st.characters(), max_size=50), copies=st.integers(1, 200))
def test_any_truncated_text_fits_into_failure_report(text: str, copies: int) -> None:
    truncated = messages.truncate_text(text * copies)
    assert len(truncated) <= TEXT_CHARS_MAX
    report = messages.Failed(truncated, truncated)
    assert messages.decode_report(messages.encode(report)) == report


def test_truncation_keeps_end_of_text() -> None:
    assert messages.truncate_text("x" * TEXT_CHARS_MAX + "the cause").endswith("the cause")


@pytest.mark.slow
def test_request_with_the_most_device_losses_fits_into_a_packet() -> None:
    losses = (messages.DeviceLost(2**40, "x" * FAULT_CHARS_MAX),) * messages.LOSSES_MAX
    assert messages.encode(messages.ReopenJob(SPEC, b"/" * 4096, losses))
