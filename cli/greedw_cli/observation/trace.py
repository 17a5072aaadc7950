"""``greedw trace``: record a timeline of a few rounds on all nodes, for Perfetto or Chrome.

The file is in Chrome's Trace Event Format: complete events ("X") in microseconds, with one process
per node and one thread per concurrent activity.
"""

# Only recent releases of typer have the successors of an option's ``min`` and ``max``.
# pyright: reportDeprecated=false

import json
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Annotated, Any, Final

import typer

from greedw_cli import formatting
from greedw_cli.console import print_json, print_line
from greedw_cli.daemon import AsJson, StateDir, connect
from greedw_daemon.control.diagnostic_calls import TraceRounds
from greedw_daemon.events.spans import SpanKind
from greedw_daemon.network.tracing import ROUNDS_MAX, NodeTrace

_TRACE_TIMEOUT_S: Final = 3600.0
"""Timeout of the call. Rounds may be slow, and the daemon has its own idle timeout."""

_WORKER: Final = "worker"
_SUMS: Final = "sums"
_WORKER_ACTIVITIES: Final = {SpanKind.COMPUTE, SpanKind.APPLY}
_RECEIVE_OF_SEND: Final = {
    SpanKind.SEND_SUM: SpanKind.RECEIVE_SUM,
    SpanKind.SEND_RESULT: SpanKind.RECEIVE_RESULT,
}
_SPAN_NAMES: Final = {
    SpanKind.COMPUTE: "compute",
    SpanKind.APPLY: "apply",
    SpanKind.SUM: "sum",
    SpanKind.RECEIVE_SUM: "receive sum",
    SpanKind.RECEIVE_RESULT: "receive result",
    SpanKind.SEND_SUM: "send sum",
    SpanKind.SEND_RESULT: "send result",
}

Event = dict[str, Any]
Arrivals = dict[tuple[str, str, SpanKind, int, int, int], int]
"""Arrival time of each chunk, by sender, receiver, direction, entry, stripe and chunk index."""


def trace(
    context: typer.Context,
    *,
    rounds: Annotated[
        int, typer.Option(ge=1, le=ROUNDS_MAX, description="Number of rounds to record.")
    ] = 10,
    output: Annotated[
        Path, typer.Option("--output", "-o", metavar="FILE", description="File to write.")
    ] = Path("greedw-trace.json"),
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Record a timeline of all nodes for https://ui.perfetto.dev or chrome://tracing."""
    nodes = connect(context, state_dir, _TRACE_TIMEOUT_S).send(TraceRounds(rounds)).nodes
    output.write_text(json.dumps(chrome_trace(nodes)), encoding="utf-8")
    stats = summary(nodes)
    if as_json:
        print_json({"schema": 1, "file": str(output.absolute())} | stats)
        return
    for line in summary_lines(nodes, stats):
        print_line(line)
    print_line(f"Wrote {output}; open it in https://ui.perfetto.dev")


def chrome_trace(nodes: Sequence[NodeTrace]) -> dict[str, Any]:
    """Return the trace file's content."""
    names = {node.node: node.name for node in nodes}
    arrivals = _arrivals(nodes)
    first_us = min((span.start_us for node in nodes for span in node.spans), default=0)
    events = [
        event
        for process, node in enumerate(nodes, 1)
        for event in _events_of(process, node, names, arrivals, first_us)
    ]
    return {
        "traceEvents": events,
        "displayTimeUnit": "ms",
        "otherData": {
            "clock": (
                f"clock of {nodes[0].name}; other nodes' offsets were estimated from round trips"
            ),
            "nodes": {
                node.name: {
                    "clock_ahead_us": node.ahead_us,
                    "clock_uncertainty_us": node.exact_us,
                    "spans_left_out": node.left_out,
                    "missing": node.missing,
                }
                for node in nodes
            },
        },
    }


def summary(nodes: Sequence[NodeTrace]) -> dict[str, Any]:
    """Return the median times in milliseconds and the compute/communication overlap.

    ``round_ms`` is the time between the starts of consecutive rounds. ``compute_ms`` is a round's
    longest compute time. ``early`` is the fraction of bytes that arrived while a node was still
    computing.
    """
    starts: dict[int, int] = {}
    compute_end_us: dict[int, int] = {}
    compute_us: Counter[tuple[int, str]] = Counter()
    for name, span in ((node.node, span) for node in nodes for span in node.spans):
        if span.kind is SpanKind.ROUND:
            starts[span.entry] = min(starts.get(span.entry, span.start_us), span.start_us)
        elif span.kind is SpanKind.COMPUTE:
            end_us = span.start_us + span.length_us
            compute_end_us[span.entry] = max(compute_end_us.get(span.entry, 0), end_us)
            compute_us[span.entry, name] += span.length_us
    longest_compute_us: dict[int, int] = {}
    for (entry, _), length_us in compute_us.items():
        longest_compute_us[entry] = max(longest_compute_us.get(entry, 0), length_us)
    received = [
        (span.nbytes, span.start_us + span.length_us < compute_end_us.get(span.entry, 0))
        for node in nodes
        for span in node.spans
        if span.kind in _RECEIVE_OF_SEND.values()
    ]
    entries = sorted(starts)
    lengths = [starts[b] - starts[a] for a, b in pairwise(entries) if b == a + 1]
    total = sum(nbytes for nbytes, _ in received)
    return {
        "rounds": len(starts),
        "round_ms": median(lengths) / 1000 if lengths else None,
        "compute_ms": median(longest_compute_us.values()) / 1000 if longest_compute_us else None,
        "early": sum(nbytes for nbytes, is_early in received if is_early) / total
        if total
        else None,
    }


def summary_lines(nodes: Sequence[NodeTrace], stats: dict[str, Any]) -> list[str]:
    """Format the summary, and list the nodes that returned no trace."""
    lines = [
        f"{formatting.plural(stats['rounds'], 'round')} on {formatting.plural(len(nodes), 'node')}"
    ]
    if stats["round_ms"] is not None and stats["compute_ms"] is not None:
        lines[0] += (
            f": round time {formatting.millis(stats['round_ms'])}, longest compute time "
            f"{formatting.millis(stats['compute_ms'])}"
        )
    if stats["early"] is not None:
        early = formatting.percent(stats["early"], 0)
        lines.append(f"{early} of the bytes arrived before the last node finished computing")
    for node in nodes:
        segment_rounds = [
            span.part for span in node.spans if span.kind is SpanKind.COMPUTE and span.part
        ]
        if segment_rounds:
            trained = formatting.plural(sum(segment_rounds), "round")
            segments = formatting.plural(len(segment_rounds), "segment")
            lines.append(f"{node.name} trained {trained} in single-node mode, in {segments}")
    lines += [f"no trace from {node.name}: {node.missing}" for node in nodes if node.missing]
    uncertainty_us = max(node.exact_us for node in nodes)
    return [*lines, f"clocks aligned to within {formatting.millis(uncertainty_us / 1000)}"]


def _arrivals(nodes: Iterable[NodeTrace]) -> Arrivals:
    return {
        (span.peer, node.node, span.kind, span.entry, span.stripe, span.part): (
            span.start_us + span.length_us
        )
        for node in nodes
        for span in node.spans
        if span.kind in _RECEIVE_OF_SEND.values()
    }


def _events_of(
    process: int, node: NodeTrace, names: dict[Any, str], arrivals: Arrivals, first_us: int
) -> list[Event]:
    """Return one node's trace events, including the metadata that names its tracks."""
    threads: dict[str, int] = {}
    track_end_us: dict[str, int] = {}
    events: list[Event] = []

    def add_span(track: str, name: str, start_us: int, end_us: int, **args: int | str) -> None:
        # Spans on a track must not overlap, so each span starts no earlier than the previous one
        # ends.
        begin_us = max(start_us, track_end_us.get(track, start_us))
        track_end_us[track] = max(end_us, begin_us)
        thread = threads.setdefault(track, len(threads) + 1)
        where = {"pid": process, "tid": thread, "ts": begin_us - first_us}
        length = {"ph": "X", "dur": track_end_us[track] - begin_us}
        events.append({"name": name, "cat": name, "args": args} | where | length)

    for span in sorted(node.spans, key=lambda span: (span.start_us, span.kind)):
        end_us = span.start_us + span.length_us
        args = {
            "entry": span.entry,
            "stripe": span.stripe,
            "chunk": span.part,
            "bytes": span.nbytes,
        }
        peer = names.get(span.peer, span.peer[:8])
        if span.kind in _WORKER_ACTIVITIES:
            if track_end_us.get(_WORKER, span.start_us) < span.start_us:
                add_span(_WORKER, "wait", track_end_us[_WORKER], span.start_us)
            rounds = {"rounds": span.part} if span.part else {}
            add_span(
                _WORKER, _SPAN_NAMES[span.kind], span.start_us, end_us, entry=span.entry, **rounds
            )
        elif span.kind is SpanKind.BUCKET:
            add_span("buckets", f"bucket {span.part}", span.start_us, end_us, entry=span.entry)
        elif span.kind is SpanKind.ROUND:
            add_span("round", f"entry {span.entry}", span.start_us, end_us, entry=span.entry)
        elif span.kind is SpanKind.SUM:
            add_span(_SUMS, _SPAN_NAMES[span.kind], span.start_us, end_us, **args)
        elif span.kind in _RECEIVE_OF_SEND:
            key = (
                node.node,
                span.peer,
                _RECEIVE_OF_SEND[span.kind],
                span.entry,
                span.stripe,
                span.part,
            )
            track = f"to {peer}, stripe {span.stripe + 1}"
            add_span(
                track, _SPAN_NAMES[span.kind], span.start_us, arrivals.get(key, end_us), **args
            )
        else:
            track = f"from {peer}, stripe {span.stripe + 1}"
            add_span(track, _SPAN_NAMES[span.kind], span.start_us, end_us, **args)
    tracks = [_name_event("thread_name", process, number, name) for name, number in threads.items()]
    return [_name_event("process_name", process, 0, node.name), *tracks, *events]


def _name_event(kind: str, process: int, thread: int, name: str) -> Event:
    return {"ph": "M", "name": kind, "pid": process, "tid": thread, "args": {"name": name}}
