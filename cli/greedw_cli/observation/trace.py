"""``greedw trace``: record a timeline of a few rounds on all nodes, for Perfetto or Chrome.

The file is in Chrome's Trace Event Format: complete events ("X") in microseconds, with one process
per node and one thread per concurrent activity.
"""

import json
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Annotated, Any, Final

import msgspec
import typer

from greedw_cli import figures
from greedw_cli.console import print_json, print_line
from greedw_cli.daemon import AsJson, StateDir, connect
from greedw_daemon.network.tracing import ROUNDS_MAX, NodeTrace
from greedw_daemon.spans import Doing

_TRACE_S: Final = 3600.0
"""Timeout of the call. Rounds may be slow, and the daemon has its own idle timeout."""

_WORKER: Final = "worker"
_SUMS: Final = "sums"
_WORKED: Final = {Doing.COMPUTE, Doing.COMPUTE_EARLY, Doing.COMPUTE_IN_VAIN, Doing.APPLY}
_SENT: Final = {Doing.SEND_SUM: Doing.TAKE_SUM, Doing.SEND_RESULT: Doing.TAKE_RESULT}
_WORDS: Final = {
    Doing.COMPUTE: "compute",
    Doing.COMPUTE_EARLY: "compute early",
    Doing.COMPUTE_IN_VAIN: "compute in vain",
    Doing.APPLY: "apply",
    Doing.SUM: "sum",
    Doing.TAKE_SUM: "receive sum",
    Doing.TAKE_RESULT: "receive result",
    Doing.SEND_SUM: "send sum",
    Doing.SEND_RESULT: "send result",
}

Event = dict[str, Any]
Arrivals = dict[tuple[str, str, Doing, int, int, int], int]
"""Arrival time of each chunk, by sender, receiver, direction, entry, stripe and chunk index."""


def trace(
    context: typer.Context,
    *,
    rounds: Annotated[
        int, typer.Option(min=1, max=ROUNDS_MAX, help="Number of rounds to record.")
    ] = 10,
    output: Annotated[
        Path, typer.Option("--output", "-o", metavar="FILE", help="File to write.")
    ] = Path("greedw-trace.json"),
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Record a timeline of all nodes for https://ui.perfetto.dev or chrome://tracing."""
    answer = connect(context, state_dir, _TRACE_S).call("trace", rounds=rounds)
    nodes = msgspec.convert(answer["nodes"], tuple[NodeTrace, ...])
    output.write_text(json.dumps(chrome_trace(nodes)), encoding="utf-8")
    told = summary(nodes)
    if as_json:
        print_json({"schema": 1, "file": str(output.absolute())} | told)
        return
    for line in in_words(nodes, told):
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
    longest compute time, including speculative work before the round started. ``early`` is the
    fraction of bytes that arrived while a node was still computing.
    """
    begins: dict[int, int] = {}
    computed_until: dict[int, int] = {}
    computed: Counter[tuple[int, str]] = Counter()
    for name, span in ((node.node, span) for node in nodes for span in node.spans):
        if span.doing is Doing.ROUND:
            begins[span.entry] = min(begins.get(span.entry, span.start_us), span.start_us)
        elif span.doing in {Doing.COMPUTE, Doing.COMPUTE_EARLY}:
            end_us = span.start_us + span.length_us
            computed_until[span.entry] = max(computed_until.get(span.entry, 0), end_us)
            computed[span.entry, name] += span.length_us
    longest: dict[int, int] = {}
    for (entry, _), length_us in computed.items():
        longest[entry] = max(longest.get(entry, 0), length_us)
    taken = [
        (span.nbytes, span.start_us + span.length_us < computed_until.get(span.entry, 0))
        for node in nodes
        for span in node.spans
        if span.doing in _SENT.values()
    ]
    entries = sorted(begins)
    lengths = [begins[b] - begins[a] for a, b in pairwise(entries) if b == a + 1]
    total = sum(nbytes for nbytes, _ in taken)
    return {
        "rounds": len(begins),
        "round_ms": median(lengths) / 1000 if lengths else None,
        "compute_ms": median(longest.values()) / 1000 if longest else None,
        "early": sum(nbytes for nbytes, is_early in taken if is_early) / total if total else None,
    }


def in_words(nodes: Sequence[NodeTrace], told: dict[str, Any]) -> list[str]:
    """Format the summary, and list the nodes that returned no trace."""
    lines = [f"{figures.plural(told['rounds'], 'round')} on {figures.plural(len(nodes), 'node')}"]
    if told["round_ms"] is not None and told["compute_ms"] is not None:
        lines[0] += (
            f": round time {figures.millis(told['round_ms'])}, longest compute time "
            f"{figures.millis(told['compute_ms'])}"
        )
    if told["early"] is not None:
        early = figures.percent(told["early"], 0)
        lines.append(f"{early} of the bytes arrived before the last node finished computing")
    for node in nodes:
        alone = [span.part for span in node.spans if span.doing is Doing.COMPUTE and span.part]
        if alone:
            trained = figures.plural(sum(alone), "round")
            times = figures.plural(len(alone), "segment")
            lines.append(f"{node.name} trained {trained} in single-node mode, in {times}")
    lines += [f"no trace from {node.name}: {node.missing}" for node in nodes if node.missing]
    exact_us = max(node.exact_us for node in nodes)
    return [*lines, f"clocks aligned to within {figures.millis(exact_us / 1000)}"]


def _arrivals(nodes: Iterable[NodeTrace]) -> Arrivals:
    return {
        (span.peer, node.node, span.doing, span.entry, span.stripe, span.part): (
            span.start_us + span.length_us
        )
        for node in nodes
        for span in node.spans
        if span.doing in _SENT.values()
    }


def _events_of(
    process: int, node: NodeTrace, names: dict[Any, str], arrivals: Arrivals, first_us: int
) -> list[Event]:
    """Return one node's trace events, including the metadata that names its tracks."""
    threads: dict[str, int] = {}
    free_us: dict[str, int] = {}
    events: list[Event] = []

    def note(track: str, name: str, start_us: int, end_us: int, **told: int | str) -> None:
        # Spans on a track must not overlap: a chunk is sent only after the previous one.
        begin_us = max(start_us, free_us.get(track, start_us))
        free_us[track] = max(end_us, begin_us)
        thread = threads.setdefault(track, len(threads) + 1)
        where = {"pid": process, "tid": thread, "ts": begin_us - first_us}
        length = {"ph": "X", "dur": free_us[track] - begin_us}
        events.append({"name": name, "cat": name, "args": told} | where | length)

    for span in sorted(node.spans, key=lambda span: (span.start_us, span.doing)):
        end_us = span.start_us + span.length_us
        told = {
            "entry": span.entry,
            "stripe": span.stripe,
            "chunk": span.part,
            "bytes": span.nbytes,
        }
        peer = names.get(span.peer, span.peer[:8])
        if span.doing in _WORKED:
            if free_us.get(_WORKER, span.start_us) < span.start_us:
                note(_WORKER, "wait", free_us[_WORKER], span.start_us)
            rounds = {"rounds": span.part} if span.part else {}
            note(_WORKER, _WORDS[span.doing], span.start_us, end_us, entry=span.entry, **rounds)
        elif span.doing is Doing.BUCKET:
            note("buckets", f"bucket {span.part}", span.start_us, end_us, entry=span.entry)
        elif span.doing is Doing.ROUND:
            note("round", f"entry {span.entry}", span.start_us, end_us, entry=span.entry)
        elif span.doing is Doing.SUM:
            note(_SUMS, _WORDS[span.doing], span.start_us, end_us, **told)
        elif span.doing in _SENT:
            key = (node.node, span.peer, _SENT[span.doing], span.entry, span.stripe, span.part)
            track = f"to {peer}, stripe {span.stripe + 1}"
            note(track, _WORDS[span.doing], span.start_us, arrivals.get(key, end_us), **told)
        else:
            track = f"from {peer}, stripe {span.stripe + 1}"
            note(track, _WORDS[span.doing], span.start_us, end_us, **told)
    tracks = [_named("thread_name", process, number, name) for name, number in threads.items()]
    return [_named("process_name", process, 0, node.name), *tracks, *events]


def _named(what: str, process: int, thread: int, name: str) -> Event:
    return {"ph": "M", "name": what, "pid": process, "tid": thread, "args": {"name": name}}
