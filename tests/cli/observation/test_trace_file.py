"""The output of ``greedw trace``, in Chrome's Trace Event Format."""

import json
from collections import defaultdict
from itertools import pairwise

from greedw_cli.observation.trace import chrome_trace, summary, summary_lines
from greedw_daemon.events.spans import Span, SpanKind
from greedw_daemon.network.tracing import NodeTrace
from greedw_p2p.ids import NodeId

A, B = NodeId("a" * 32), NodeId("b" * 32)


def spans_of(entry: int, at_us: int, *, sends: bool) -> tuple[Span, ...]:
    """Return the spans of a round in which A sends B two chunks, queued at the same time."""
    peer = B if sends else A
    moved = (
        [Span(SpanKind.SEND_SUM, at_us + 40, 0, entry, peer, 0, part, 100) for part in (0, 1)]
        if sends
        else [Span(SpanKind.RECEIVE_SUM, at_us + 45 + 20 * part, 15, entry, peer, 0, part, 100)
              for part in (0, 1)]
    )  # fmt: skip
    return (
        Span(SpanKind.ROUND, at_us, 90, entry),
        Span(SpanKind.COMPUTE, at_us + 2, 68, entry),
        Span(SpanKind.APPLY, at_us + 91, 5, entry),
        *moved,
    )


def node(name: str, number: NodeId, *, sends: bool) -> NodeTrace:
    spans = (*spans_of(7, 5_000, sends=sends), *spans_of(8, 5_100, sends=sends))
    return NodeTrace(number, name, 0 if sends else -3_000, 0 if sends else 250, 0, spans)


NODES = (node("attic", A, sends=True), node("lab", B, sends=False))


def test_spans_on_a_track_never_overlap() -> None:
    report = json.loads(json.dumps(chrome_trace(NODES)))
    named = [event["args"]["name"] for event in report["traceEvents"] if event["ph"] == "M"]
    assert named == ["attic", "round", "worker", "to lab, stripe 1",
                     "lab", "round", "worker", "from attic, stripe 1"]  # fmt: skip
    tracks: dict[tuple[int, int], list[tuple[int, int]]] = defaultdict(list)
    for event in report["traceEvents"]:
        if event["ph"] == "X":
            tracks[event["pid"], event["tid"]].append((event["ts"], event["ts"] + event["dur"]))
    assert min(start for spans in tracks.values() for start, _ in spans) == 0
    for spans in tracks.values():
        assert all(end <= start for (_, end), (start, _) in pairwise(sorted(spans)))
    assert report["otherData"]["nodes"]["lab"]["clock_uncertainty_us"] == 250


def test_send_span_ends_on_receipt_and_wait_spans_fill_the_worker_gaps() -> None:
    events = [event for event in chrome_trace(NODES)["traceEvents"] if event["ph"] == "X"]
    sent = [(e["ts"], e["dur"]) for e in events if e["name"] == "send sum"]
    assert sent[:2] == [(40, 20), (60, 20)]
    waits = [(e["ts"], e["dur"]) for e in events if e["name"] == "wait" and e["pid"] == 1]
    assert waits == [(70, 21), (96, 6), (170, 21)]


def test_summary_reports_the_overlap_of_compute_and_communication() -> None:
    report = summary(NODES)
    assert report == {"rounds": 2, "round_ms": 0.1, "compute_ms": 0.068, "early": 0.5}
    lines = summary_lines(NODES, report)
    assert lines[1].startswith("50 % of the bytes arrived before")
    assert lines[-1] == "clocks aligned to within 0.25 ms"


def test_solo_trace_shows_the_trained_rounds_and_the_state_fetch() -> None:
    trained = (Span(SpanKind.ROUND, 100, 900, 7), Span(SpanKind.COMPUTE, 100, 800, 7, part=150))
    fetched = (
        Span(SpanKind.ROUND, 950, 50, 7),
        Span(SpanKind.RECEIVE_RESULT, 950, 50, 7, A, nbytes=100),
    )
    nodes = (NodeTrace(A, "attic", 0, 0, 0, trained), NodeTrace(B, "lab", 0, 10, 0, fetched))
    assert "attic trained 150 rounds in single-node mode, in 1 segment" in summary_lines(
        nodes, summary(nodes)
    )
    events = {event["name"]: event["args"] for event in chrome_trace(nodes)["traceEvents"]}
    assert events["compute"] == {"entry": 7, "rounds": 150}
    assert events["receive result"]["bytes"] == 100
