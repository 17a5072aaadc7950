import gzip
import itertools
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from greedw_daemon.jobs.job_request import PageRankRequest
from greedw_p2p.compute.jobs import pagerank as job_module
from greedw_p2p.compute.jobs.flat_replica import flat_replica
from greedw_p2p.compute.jobs.job import Gradient, StateBytes
from greedw_p2p.compute.jobs.pagerank import pagerank_layout
from greedw_p2p.data.graphs.graph import load_graph
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DataSetError, JobError
from greedw_p2p.ids import JobId
from greedw_p2p.kernels import pagerank as kernels
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.kernels.pagerank import FIXED_ONE
from greedw_p2p.kernels.thread_pool import ThreadPool
from greedw_p2p.loading.registry import layout_of, open_data, open_job, state_arrays
from tests.support.specs import changed_spec

Edges = list[tuple[int, int, float]]

NODES = 9
AMOUNTS = st.integers(0, FIXED_ONE) | st.sampled_from(
    [0, 1, 2**30 - 1, 2**30, FIXED_ONE - 1, FIXED_ONE]
)
EDGES = st.lists(
    st.tuples(st.integers(0, NODES), st.integers(0, NODES), st.sampled_from([0.25, 1, 3, 7.7])),
    min_size=1,
    max_size=60,
)


@settings(deadline=None, max_examples=300)
@given(pairs=st.lists(st.tuples(AMOUNTS, AMOUNTS), min_size=1, max_size=8))
def test_fixed_point_products_are_exact(pairs: list[tuple[int, int]]) -> None:
    amounts, fractions = np.array(pairs, np.int64).T.copy()
    found = np.empty(len(pairs), np.int64)
    kernels.fixed_products(amounts, fractions, found)
    assert found.tolist() == [kernels.fixed_product_reference(*pair) for pair in pairs]


@settings(deadline=None, max_examples=60)
@given(seed=st.integers(0, 2**32), first=st.integers(0, 40), count=st.integers(0, 40))
def test_kernels_match_reference(seed: int, first: int, count: int) -> None:
    rng = np.random.default_rng(seed)
    edges, nodes = 60, 12
    sources = rng.integers(0, nodes, edges, dtype=np.uint32)
    bounds = np.sort(np.append(rng.integers(0, edges, nodes - 1), [0, edges]))
    weights = rng.choice([1e-9, 0.1, 1.0, 1e15], edges)
    fractions = kernels.fractions(sources, weights, nodes)
    np.testing.assert_array_equal(fractions, kernels.fractions_reference(sources, weights, nodes))
    for source in range(nodes):
        assert int(fractions[sources == source].sum()) <= FIXED_ONE
    ranks = FIXED_ONE // nodes + rng.integers(-(10**9), 10**9, nodes)
    ranks[0] += FIXED_ONE - ranks.sum()
    found, expected = np.empty((2, nodes), np.int64)
    run = first, first + count
    kernels.collect(ranks // 60, bounds, sources, run, found)
    kernels.collect_reference(ranks // 60, bounds, sources, run, expected)
    np.testing.assert_array_equal(found, expected)
    kernels.collect_weighted(ranks, fractions, bounds, sources, run, found)
    kernels.collect_weighted_reference(ranks, fractions, bounds, sources, run, expected)
    np.testing.assert_array_equal(found, expected)
    new, new_expected = np.empty((2, nodes), np.int64)
    damping = int(rng.random() * FIXED_ONE)
    gained = kernels.apply(ranks, found, damping, new, ThreadPool())
    assert gained == kernels.apply_reference(ranks, found, damping, new_expected)
    np.testing.assert_array_equal(new, new_expected)
    assert int(new.sum()) == FIXED_ONE
    assert 2 * gained == int(np.abs(new - ranks).sum())


def spec_of(path: str, **options: Any) -> JobSpec:
    request = PageRankRequest.parse({"data_dir": path} | options)
    return request.spec(JobId("pagerank-1"), open_data(request.kind, path, request.data_use()))


class Replica:
    """A job and its buffers, as held by a worker."""

    def __init__(self, spec: JobSpec) -> None:
        self.job = open_job(spec)
        self.units = spec.samples
        self.rank_bytes = state_arrays(spec)[0].nbytes
        self.states = self.state(), self.state()
        self.job.initial_state(self.states[0])

    def state(self) -> StateBytes:
        return aligned_floats(self.job.layout.state_bytes // 4).view(np.uint8)

    def share(self, start: int, count: int) -> tuple[Gradient, float]:
        """Return the partial sum and the loss of a range of blocks."""
        own, ready = aligned_floats(self.job.layout.gradient.elements), list[int]()
        own[...] = np.nan
        partial = self.job.compute(
            self.states[0], 0, start, count, gradient=own, ready=ready.append
        )
        assert (partial.samples, partial.correct) == (count, 0)
        assert ready == list(range(len(self.job.layout.gradient.buckets)))
        return own, partial.loss_sum

    def round(self, cuts: list[int]) -> float:
        """Run a round with shares split at ``cuts``, summed in reverse order."""
        bounds = [0, *sorted(cut % (self.units + 1) for cut in cuts), self.units]
        shares = [self.share(start, stop - start) for start, stop in itertools.pairwise(bounds)]
        total = sum(share.view(np.int64) for share, _ in reversed(shares))
        assert isinstance(total, np.ndarray)
        self.job.apply(self.states[0], 0, total.view(np.float32), self.states[1])
        self.states = self.states[1], self.states[0]
        return sum(loss for _, loss in shares) / self.units

    def ranks(self) -> NDArray[np.int64]:
        return self.states[0][: self.rank_bytes].view(np.int64)


def dense_ranks(edges: Edges, damping: float, rounds: int, *, weighted: bool) -> Any:
    """Return the ranks computed by dense matrix products, ordered by node ID."""
    nodes = sorted({node for source, target, _ in edges for node in (source, target)})
    moves = np.zeros((len(nodes), len(nodes)))
    for source, target, weight in edges:
        moves[nodes.index(target), nodes.index(source)] += weight if weighted else 1
    totals = moves.sum(axis=0)
    moves[:, totals == 0] = 1
    moves /= moves.sum(axis=0)
    ranks = np.full(len(nodes), 1 / len(nodes))
    for _ in range(rounds):
        ranks = damping * moves @ ranks + (1 - damping) / len(nodes)
    return ranks


@settings(deadline=None, max_examples=60)
@given(
    edges=EDGES,
    cuts=st.lists(st.integers(0, 99), max_size=4),
    damping=st.sampled_from([0.0, 0.5, 0.85, 0.99]),
    weighted=st.booleans(),
)
def test_ranks_match_dense_computation_for_any_graph_and_split(
    tmp_path_factory: pytest.TempPathFactory,
    edges: Edges,
    cuts: list[int],
    damping: float,
    weighted: bool,
) -> None:
    file = tmp_path_factory.mktemp("graph") / "edges"
    file.write_text("\n".join(f"{source} {target} {weight}" for source, target, weight in edges))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(job_module, "BLOCK_EDGES", 3)
        spec = spec_of(str(file), damping=damping, weighted=weighted)
        whole, split = Replica(spec), Replica(spec)
        for _ in range(12):
            assert whole.round([]) == split.round(cuts)
            np.testing.assert_array_equal(whole.states[0], split.states[0])
    found = whole.ranks() / FIXED_ONE
    expected = dense_ranks(edges, damping, 12, weighted=weighted)
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-14)


def test_round_loss_is_rank_change_of_previous_round() -> None:
    replica = Replica(spec_of(""))
    assert replica.round([3]) == 2.0
    before = replica.ranks().copy()
    replica.round([3])
    change = np.abs(replica.ranks() - before).sum() / FIXED_ONE
    assert replica.round([7]) == pytest.approx(change, rel=1e-12)


def test_large_graph_is_summed_in_buckets_finalized_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_module, "BUCKET_RANKS_MIN", 16)
    monkeypatch.setattr(job_module, "BLOCK_EDGES", 10)
    rng = np.random.default_rng(3)
    edges: Edges = [(int(one), int(two), 1.0) for one, two in rng.integers(0, 100, (400, 2))]
    file = tmp_path / "edges.gz"
    file.write_bytes(gzip.compress("\n".join(f"{one}\t{two}" for one, two, _ in edges).encode()))
    spec = spec_of(str(file))
    assert len(layout_of(spec).gradient.buckets) == 7
    replica = Replica(spec)
    for _ in range(5):
        replica.round([9, 20, 21])
    expected = dense_ranks(edges, 0.85, 5, weighted=False)
    np.testing.assert_allclose(replica.ranks() / FIXED_ONE, expected, rtol=0, atol=1e-14)


@pytest.mark.parametrize("nodes", [1, 8, 9, 32_768, 32_769, 10**6, 10**9 + 1])
def test_buckets_hold_all_ranks_and_their_count_is_bounded(nodes: int) -> None:
    layout = pagerank_layout(nodes)
    assert 0 <= layout.gradient.elements - 2 * nodes < 16
    assert len(layout.gradient.buckets) <= 256
    assert layout.state_bytes >= 2 * 8 * nodes + 8


def test_spec_that_omits_edges_or_has_invalid_payload_size_is_rejected() -> None:
    spec = spec_of("")
    with pytest.raises(JobError, match="takes all 10 blocks of edges, not 3"):
        open_job(msgspec.structs.replace(spec, batch=3))
    with pytest.raises(JobError, match="12 bytes is not a valid size for the ranks"):
        layout_of(changed_spec(spec, payload_bytes=12))


def test_different_graph_is_rejected_with_node_and_block_counts(tmp_path: Path) -> None:
    file = tmp_path / "edges"
    file.write_text("1 2\n2 3\n")
    spec = spec_of(str(file))
    file.write_text("1 2\n2 3\n3 4\n")
    with pytest.raises(DataSetError, match=r"4 nodes, 1 blocks.*the job needs.*3 nodes") as error:
        open_job(spec)
    assert str(file) in str(error.value)
    assert "every node" in error.value.hint


def test_every_member_counts_undirected_edges_in_both_directions(tmp_path: Path) -> None:
    file = tmp_path / "edges"
    file.write_text("1 2\n1 3\n1 4\n")
    spec = spec_of(str(file), undirected=True)
    replica = Replica(spec)  # on a member that has only the spec
    for _ in range(60):
        replica.round([])
    hub, *others = replica.ranks() / FIXED_ONE
    assert hub == pytest.approx(0.4797, abs=1e-3)
    assert others == pytest.approx(3 * [(1 - hub) / 3])
    with pytest.raises(DataSetError, match="is not the job's"):
        open_job(changed_spec(spec, undirected=False))


def test_converged_ranks_are_a_fixed_point() -> None:
    replica, graph = Replica(spec_of("")), load_graph("", weighted=False)
    while replica.round([]) > 1e-12:
        pass
    ranks = replica.ranks() / FIXED_ONE
    targets = np.repeat(np.arange(len(graph.ids)), np.diff(graph.bounds))
    degrees = np.bincount(graph.sources, minlength=len(graph.ids))
    inflow = np.bincount(targets, (ranks / np.maximum(degrees, 1))[graph.sources], len(ranks))
    jumps = 1 - 0.85 * (1 - ranks[degrees == 0].sum())
    np.testing.assert_allclose(ranks, 0.85 * inflow + jumps / len(ranks), rtol=0, atol=1e-12)


def test_single_node_mode_gives_the_ranks_of_an_all_reduce(tmp_path: Path) -> None:
    file = tmp_path / "edges.txt"
    file.write_text("0 1\n0 2\n1 2\n2 0\n3 2\n" * 500)
    spec = spec_of(str(file))
    assert spec.samples > 1, "a division by one would change nothing"
    together = Replica(spec)
    solo = flat_replica(spec, open_job(spec), state_arrays(spec))
    solo.initialize()
    for round_number in range(5):
        together.round([1])
        assert solo.train(round_number).is_usable
        assert solo.state.tobytes() == together.states[0].tobytes()
