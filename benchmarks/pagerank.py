"""Time PageRank rounds on one and on several daemons, and compare the ranks with networkx.

    python benchmarks/pagerank.py web-Google.txt.gz cit-HepPh.txt.gz --nodes 1,4 --rounds 150

Needs networkx and scipy, but not root. All daemons run on this host, so more daemons are faster
only if each has a core. The default is the embedded graph. A round is timed from its start to its
commit on the slowest node; the table has the median and the quartiles of the newest rounds. All
replicas in all clusters must be bit-identical.
"""

import argparse
import statistics
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, cast

import networkx
import numpy as np
from numpy.typing import NDArray

from greedw_daemon.checkpoints.pagerank_scores import Ranking, ranking_of
from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.harness.cluster import LocalCluster
from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.data.graphs.graph import Graph, load_graph
from support import Training

DAMPING: Final = 0.85
EDGES_PER_NODE: Final = 25
END_S: Final = 600.0
WRITTEN_S: Final = 60.0
PEER: Final = cast("Any", networkx)  # networkx is only partly typed
PEER_CHANGE: Final = 1e-13
"""L1 tolerance for networkx, far below the difference being measured."""


@dataclass(frozen=True, slots=True)
class Run:
    """One cluster's round times in milliseconds, replica digests and ranking."""

    times_ms: list[float]
    digests: frozenset[str]
    ranking: Ranking


def run(nodes: int, path: str, rounds: int) -> Run:
    """Rank a graph on ``nodes`` local daemons."""
    with LocalCluster([f"n{number}" for number in range(nodes)]) as cluster:
        cluster.start()
        cluster.form()
        first = cluster.first
        order = {"data_dir": path, "damping": DAMPING, "tolerance": 0.0, "rounds": rounds}
        order["together"] = True  # otherwise, one daemon would rank a small graph alone
        job = Training(cluster, str(first.call("pagerank", timeout_s=END_S, **order)["job"]))
        ended = job.wait_for_end(cluster.daemons.values(), END_S)
        if (status := ended[first.name])["state"] != "finished":
            sys.exit(f"the job is {status['state']}: {status['reason']}")
        measured: list[dict[str, Any]] = first.call("measurements", job=job.id)["rounds"]
        store = CheckpointStore(first.state_dir)
        stored = cluster.wait_for(
            lambda: next(
                (
                    found
                    for found in store.list_checkpoints()
                    if _round_of(found.checkpoint.entry) == rounds
                ),
                None,
            ),
            WRITTEN_S,
            "the last checkpoint",
        )
        entry_job = stored.checkpoint.entry.job
        assert entry_job is not None, "the checkpoint was selected by its job"
        digests = {digest for one in ended.values() for digest in one["digests"].values()}
        times_ms = [1000 * max(n["round_s"] for n in one["nodes"].values()) for one in measured]
        ranking = ranking_of(entry_job.spec, store.load(stored))
        return Run(times_ms, frozenset(digests), ranking)


def ranks_of_networkx(graph: Graph) -> NDArray[np.float64]:
    """Return networkx's ranks in ascending order of node id."""
    peer = PEER.MultiDiGraph()
    peer.add_nodes_from(graph.ids.tolist())
    peer.add_edges_from(_edges(graph))
    nodes = len(graph.ids)
    ranks: dict[int, float] = PEER.pagerank(
        peer, alpha=DAMPING, tol=PEER_CHANGE / nodes, max_iter=1000
    )
    return np.array([ranks[node] for node in graph.ids.tolist()])


def main() -> None:
    """Run the benchmark and print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("graphs", nargs="*", type=Path, metavar="FILE")
    parser.add_argument("--nodes", default="1,4", help="cluster sizes to compare")
    parser.add_argument("--rounds", type=int, default=150)
    parser.add_argument(
        "--random", type=int, nargs="+", default=[], metavar="EDGES", help="also rank random graphs"
    )
    options = parser.parse_args()
    paths = [str(graph.absolute()) for graph in options.graphs] or [""]
    with tempfile.TemporaryDirectory() as directory:
        paths += [_write_random_graph(Path(directory), edges) for edges in options.random]
        _compare(paths, options)


def _write_random_graph(directory: Path, edges: int) -> str:
    path, nodes = directory / f"random-{edges}", max(edges // EDGES_PER_NODE, 2)
    np.savetxt(path, np.random.default_rng(1).integers(nodes, size=(edges, 2)), fmt="%d")
    return str(path)


def _compare(paths: list[str], options: argparse.Namespace) -> None:
    counts = [int(count) for count in options.nodes.split(",")]
    columns = [f"{count} daemon{'s' * (count > 1)}, ms" for count in counts]
    _print_row(["graph", "nodes", "edges", "L1 distance", "replicas", *columns])
    _print_row(["---", "---:", "---:", "---:", "---", *("---:" for _ in counts)])
    for path in paths:
        graph = load_graph(path, weighted=False)
        runs = [run(count, path, options.rounds) for count in counts]
        found = runs[0].ranking
        difference = np.abs(found.ranks[np.argsort(found.nodes)] - ranks_of_networkx(graph)).sum()
        same = len(frozenset[str]().union(*(one.digests for one in runs))) == 1
        cells = [Path(path).name or "embedded", f"{len(graph.ids):,}", f"{len(graph.sources):,}"]
        cells += [f"{difference:.1e}", "identical" if same else "DIFFER"]
        _print_row([*cells, *(_spread(one.times_ms) for one in runs)])
        if not same:
            sys.exit(1)


def _edges(graph: Graph) -> Iterator[tuple[int, int]]:
    targets = np.repeat(graph.ids, np.diff(graph.bounds))
    yield from zip(graph.ids[graph.sources].tolist(), targets.tolist(), strict=True)


def _round_of(entry: Entry) -> int:
    return 0 if entry.job is None else entry.job.next_round


def _print_row(cells: list[str]) -> None:
    sys.stdout.write(f"| {' | '.join(cells)} |\n")
    sys.stdout.flush()


def _spread(times_ms: list[float]) -> str:
    low, middle, high = statistics.quantiles(times_ms, n=4)
    return f"{middle:.1f} ({low:.1f} to {high:.1f})"


if __name__ == "__main__":
    main()
