"""PageRank: a round is one power iteration, and the work units are blocks of edges.

The state holds the ranks as integers (see ``kernels/pagerank.py``), so a graph's ranks are
bit-identical for any number of machines and any failures. Edges are sorted by target, so a share of
edges contributes to a contiguous range of graph nodes, and the vector of sums becomes final bucket
by bucket.

A round's loss is the L1 change made by the previous round. Every machine has that value in its own
state, so it needs no all-reduce.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

import numpy as np

from greedw_p2p.compute.jobs.job import (
    DataOptions,
    DataSetInfo,
    Gradient,
    GraphOptions,
    Job,
    JobLayout,
    StateArray,
    StateBytes,
    check_data,
)
from greedw_p2p.data.graphs.graph import Graph, load_graph
from greedw_p2p.description.kinds import WEIGHTED_PAGERANK
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import JobError
from greedw_p2p.kernels import pagerank as kernels
from greedw_p2p.kernels.pagerank import FIXED_ONE, Int64s, Sources
from greedw_p2p.kernels.thread_pool import PROCESS_DEFAULTS, split_elements, split_range
from greedw_p2p.reduction.layout import ALIGNMENT, ELEMENT_BYTES, BucketLayout, ElementKind
from greedw_p2p.reduction.parts import MetricSums

BLOCK_EDGES: Final = 1024
"""Edges per work unit. A unit takes a few microseconds, so shares can track throughput closely."""

RANK_BYTES: Final = 8

BUCKET_RANKS_MIN: Final = 32 * 1024
"""Minimum ranks per bucket: 256 KiB, the chunk size on fast links."""

BUCKETS_MAX: Final = 256
"""Maximum number of buckets, because the worker reports each final bucket separately."""

_EDGES_PER_THREAD_MIN: Final = 50_000
"""Minimum edges per thread, about 100 us of work."""

_TASKS_PER_THREAD: Final = 4
"""Tasks per thread, for load balancing: a few graph nodes have most of the edges."""

_RANKS_PER_CACHE_LINE: Final = ALIGNMENT * ELEMENT_BYTES // RANK_BYTES

CHANGE_MAX: Final = 2.0
"""Maximum L1 distance of two distributions. It is reported as the change before the first round."""


def layout_of(spec: JobSpec) -> JobLayout:
    """Return the memory layout of the sums and the ranks."""
    return pagerank_layout(_nodes_of(spec))


def state_arrays(spec: JobSpec) -> tuple[StateArray, ...]:
    """Return the arrays of the state.

    ``ranks`` are in units of 2**-60. ``ids`` are the node IDs from the edge file. The last array is
    half of the latest L1 change, also in units of 2**-60.
    """
    nodes = _nodes_of(spec)
    row = RANK_BYTES * _padded(nodes)
    return (
        StateArray("ranks", (nodes,), 0, "<i8"),
        StateArray("ids", (nodes,), row, "<i8"),
        StateArray("gained", (1,), 2 * row, "<i8"),
    )


def open_data(kind: str, data_dir: str, options: DataOptions | None) -> DataSetInfo:
    """Read the graph.

    Raises:
        DataSetError: the file is missing, truncated or malformed. The message names the line.
    """
    undirected = isinstance(options, GraphOptions) and options.undirected
    return graph_info(_graph_of(kind, data_dir, undirected=undirected))


def open_job(spec: JobSpec) -> Job:
    """Load the graph.

    Raises:
        DataSetError: the graph cannot be read, or is not the one that the spec names.
    """
    graph = _graph_of(spec.kind, spec.data_dir, undirected=spec.graph.undirected)
    check_data(spec, graph_info(graph))
    return PageRankJob(spec, graph)


def _graph_of(kind: str, path: str, *, undirected: bool) -> Graph:
    return load_graph(path, weighted=kind == WEIGHTED_PAGERANK, undirected=undirected)


def graph_info(graph: Graph) -> DataSetInfo:
    """Return a graph's digest and sizes. Its blocks of edges count as samples."""
    blocks = -(-len(graph.sources) // BLOCK_EDGES)
    description = (graph.facts.summary, *graph.facts.notes)
    return DataSetInfo(
        graph.digest, blocks, 0, RANK_BYTES * len(graph.ids), description=description
    )


def pagerank_layout(nodes: int) -> JobLayout:
    """Return the memory layout for a graph with ``nodes`` nodes."""
    bucket = max(BUCKET_RANKS_MIN, _padded(-(-nodes // BUCKETS_MAX)))
    ranks = [min(bucket, _padded(nodes - first)) for first in range(0, nodes, bucket)]
    words = RANK_BYTES // ELEMENT_BYTES
    sums = BucketLayout(tuple(words * bucket_ranks for bucket_ranks in ranks), ElementKind.INT64)
    return JobLayout(sums, RANK_BYTES * (2 * _padded(nodes) + _RANKS_PER_CACHE_LINE))


class PageRankJob:
    """PageRank by power iteration. Implements :class:`greedw_p2p.compute.jobs.job.Job`."""

    def __init__(self, spec: JobSpec, graph: Graph) -> None:
        """Use a loaded graph that matches the spec.

        Raises:
            JobError: the spec's batch does not cover all edges.
        """
        assert spec.samples == graph_info(graph).samples
        if spec.batch != spec.samples:
            raise JobError(
                f"a round of PageRank takes all {spec.samples} blocks of edges, not {spec.batch}"
            )
        self._units = spec.samples
        self._graph = replace(graph, names=())  # names are unused and may be as large as the file
        self._nodes = len(graph.ids)
        self._layout = pagerank_layout(self._nodes)
        # Scaling by a power of two is exact; int() drops only a fraction of one unit.
        self._damping = int(spec.graph.damping * FIXED_ONE)
        self._contributions: Int64s = np.empty(self._nodes, np.int64)
        self._thread_pool = PROCESS_DEFAULTS.thread_pool

    @property
    def layout(self) -> JobLayout:
        """The sizes of the reduced vector and the state."""
        return self._layout

    def warm(self) -> None:
        """Compile every kernel, or load it from the cache, with one block of edges."""
        state, new_state = (np.zeros(self._layout.state_bytes, np.uint8) for _ in range(2))
        sums = np.zeros(self._layout.gradient.elements, np.float32)
        self.compute(state, 0, 0, 1, gradient=sums, ready=lambda _bucket: None)
        self.apply(state, 0, sums, new_state)

    def initial_state(self, state: StateBytes) -> None:
        """Write uniform ranks that add up to ``FIXED_ONE``."""
        ranks, ids, half_change = self._views(state)
        state[...] = 0
        each, remainder = divmod(FIXED_ONE, self._nodes)
        ranks[...] = each
        ranks[:remainder] += 1
        ids[...] = self._graph.ids
        half_change[0] = FIXED_ONE

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
    ) -> MetricSums:
        """Write the contribution of edge blocks [start, start + count) to each graph node."""
        del round_number
        assert 0 <= start <= start + count <= self._units
        ranks, _, half_change = self._views(state)
        sums, graph = gradient.view(np.int64), self._graph
        edges = start * BLOCK_EDGES, min((start + count) * BLOCK_EDGES, len(graph.sources))
        self._compute_contributions(ranks, graph.sources[slice(*edges)])
        ranges = self._split_ranges(edges)

        def collect(_thread: int, number: int) -> None:
            first, stop, _ = ranges[number]
            self._collect(ranks, first, edges, sums[first:stop])

        def on_task_done(number: int) -> None:
            _, _, bucket = ranges[number]
            if bucket is not None:
                ready(bucket)

        self._thread_pool.run(
            len(ranges),
            collect,
            on_task_done,
            max((edges[1] - edges[0]) // _EDGES_PER_THREAD_MIN, 1),
        )
        # Only the share with block 0 reports the loss, so no float sum depends on the shares.
        reports_loss = start == 0 and count > 0
        change = CHANGE_MAX * int(half_change[0]) / FIXED_ONE
        return MetricSums(count, change * self._units if reports_loss else 0.0, 0)

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Write the ranks that follow from the sums over all edges."""
        del round_number
        new_state[RANK_BYTES * self._nodes :] = state[RANK_BYTES * self._nodes :]
        new_ranks, _, new_half_change = self._views(new_state)
        sums = result.view(np.int64)[: self._nodes]
        ranks = self._views(state)[0]
        new_half_change[0] = kernels.apply(ranks, sums, self._damping, new_ranks, self._thread_pool)

    def evaluate(self, state: StateBytes, start: int, count: int) -> MetricSums:
        """Return empty metrics, because no edges are held out."""
        del state, start
        assert count == 0
        return MetricSums(0, 0.0, 0)

    def _compute_contributions(self, ranks: Int64s, sources: Sources) -> None:
        """Compute each source's rank contribution per edge. Weighted graphs skip this step."""
        graph = self._graph
        if graph.is_weighted:
            return
        ranges = split_elements(self._thread_pool, self._nodes, 3 * RANK_BYTES)
        if len(ranges) * len(sources) < self._nodes:
            # Keep the cost of a small share proportional to its size, not to the graph's.
            kernels.fixed_products_at(sources, ranks, graph.fractions, self._contributions)
            return

        def compute_range(_thread: int, number: int) -> None:
            run = ranges[number]
            kernels.fixed_products(ranks[run], graph.fractions[run], self._contributions[run])

        self._thread_pool.run(len(ranges), compute_range)

    def _split_ranges(self, edges: tuple[int, int]) -> list[tuple[int, int, int | None]]:
        """Split the sums into ranges [first, stop) of graph nodes with similar edge counts.

        The third value is the bucket index for a bucket's last range, and None otherwise.
        """
        threads = min(self._thread_pool.threads, (edges[1] - edges[0]) // _EDGES_PER_THREAD_MIN)
        ends: list[int] = []
        if threads > 1:
            edge_cuts = [
                edges[0] + part.stop
                for part in split_range(edges[1] - edges[0], _TASKS_PER_THREAD * threads)
            ]
            node_cuts = np.searchsorted(self._graph.bounds, edge_cuts[:-1])
            ends = [_padded(int(node)) for node in node_cuts]
        ranges: list[tuple[int, int, int | None]] = []
        first = 0
        for bucket, words in enumerate(self._layout.gradient.buckets):
            stop = first + words * ELEMENT_BYTES // RANK_BYTES
            for end in sorted({end for end in ends if first < end < stop}):
                ranges.append((first, end, None))
                first = end
            ranges.append((first, stop, bucket))
            first = stop
        return ranges

    def _collect(self, ranks: Int64s, first: int, edges: tuple[int, int], sums: Int64s) -> None:
        """Write the sums of the graph nodes from ``first`` on, and zero the padding."""
        graph = self._graph
        # Edges are sorted by target, so they reach only a contiguous range of graph nodes.
        low = max(int(np.searchsorted(graph.bounds, edges[0], "right")) - 1, first)
        high = min(int(np.searchsorted(graph.bounds, edges[1], "left")), first + len(sums))
        sums[...] = 0
        if low >= high:
            return
        bounds, reached_sums = graph.bounds[low : high + 1], sums[low - first : high - first]
        if graph.is_weighted:
            kernels.collect_weighted(
                ranks, graph.fractions, bounds, graph.sources, edges, reached_sums
            )
        else:
            kernels.collect(self._contributions, bounds, graph.sources, edges, reached_sums)

    def _views(self, state: StateBytes) -> tuple[Int64s, Int64s, Int64s]:
        """Return views of a state's ranks, node IDs and half of the L1 change."""
        numbers = state.view(np.int64)
        row = _padded(self._nodes)
        return (
            numbers[: self._nodes],
            numbers[row : row + self._nodes],
            numbers[2 * row : 2 * row + 1],
        )


def _nodes_of(spec: JobSpec) -> int:
    """Return the number of nodes in the job's graph.

    Raises:
        JobError: the spec does not describe a PageRank job.
    """
    nodes, rest = divmod(spec.payload_bytes, RANK_BYTES)
    if nodes < 1 or rest:
        raise JobError(f"{spec.payload_bytes} bytes is not a valid size for the ranks of a graph")
    return nodes


def _padded(ranks: int) -> int:
    """Round a number of ranks up to whole cache lines."""
    return -(-ranks // _RANKS_PER_CACHE_LINE) * _RANKS_PER_CACHE_LINE
