"""PageRank on several daemons matches a single process, even if one daemon dies."""

import json
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import numpy as np
import pytest
import xxhash

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.jobs.job_request import PageRankRequest
from greedw_p2p.ids import JobId
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.kernels.pagerank import FIXED_ONE
from greedw_p2p.loading.registry import open_data, open_job
from tests.support.training import Training

ROUNDS: Final = 150
START_S: Final = 60.0

Form = Callable[..., LocalCluster]
Run = Callable[..., Any]
Start = Callable[..., subprocess.Popen[str]]


def compute_reference(path: str) -> tuple[str, dict[int, float]]:
    """Return the final state digest and the ranks, computed in this process."""
    request = PageRankRequest(path, tolerance=0, rounds=ROUNDS, weighted=True)
    spec = request.spec(JobId("alone-1"), open_data(request.kind, path))
    job = open_job(spec)
    state, other = (aligned_floats(job.layout.state_bytes // 4).view(np.uint8) for _ in range(2))
    sums = aligned_floats(job.layout.gradient.elements)
    job.initial_state(state)
    for number in range(ROUNDS):
        job.compute(state, number, 0, spec.samples, gradient=sums, ready=lambda _: None)
        job.apply(state, number, sums, other)
        state, other = other, state
    nodes = spec.payload_bytes // 8
    ranks: list[float] = (state.view(np.int64)[:nodes] / FIXED_ONE).tolist()
    return xxhash.xxh3_128(state.data).hexdigest(), dict(enumerate(ranks))


@pytest.mark.slow
def test_ranks_are_listed_by_node_name_and_the_parsed_graph_is_described(
    pair: LocalCluster, greedw: Run, tmp_path: Path
) -> None:
    file, table = tmp_path / "friends.csv", tmp_path / "ranks.tsv"
    file.write_text("person;friend;weight\nZoë;Anna;1,5\nZoë;Ben;1\nZoë;Carla;1\n")
    options = ("--undirected", "--together", "--output", table, "--state-dir", pair.first.state_dir)
    result = greedw("pagerank", file, *options)
    assert result.code == 0, result
    assert "4 nodes, 3 edges, undirected, with weights" in result.err
    assert "undirected: each edge counts in both directions" in result.err
    first, *others = (line.split("\t") for line in table.read_text().splitlines()[1:])
    assert first[2] == "Zoë"
    assert [name for _, _, name in others] == ["Anna", "Ben", "Carla"]
    assert len({rank for _, rank, _ in others}) == 1
    answer = greedw("pagerank", file, "--json", *options).json()
    assert answer["top"][0]["name"] == "Zoë"
    ended = Training(pair, answer["job"]["id"]).wait_for_end(pair.daemons.values(), START_S)
    assert len({report["digests"][name] for name, report in ended.items()}) == 1


@pytest.mark.slow
def test_ranks_are_bit_identical_although_a_node_dies(
    form: Form, greedw: Run, start_greedw: Start, tmp_path: Path
) -> None:
    rng = np.random.default_rng(11)
    file, table = tmp_path / "edges", tmp_path / "ranks.tsv"
    ends = rng.integers(0, 3000, (20_000, 2)).tolist()
    edges = [f"{source} {target} {1 + target % 7}" for source, target in ends]
    file.write_text("\n".join([*edges, *(f"{node} 0 0.5" for node in range(3000))]))
    cluster = form("a", "b", "c")
    survivor, victim = cluster.first, cluster.daemons["c"]
    here = ("--state-dir", survivor.state_dir)
    missing = greedw("pagerank", tmp_path / "nothing", *here)
    assert missing.code == 6, missing
    assert f"cannot read {tmp_path / 'nothing'}: No such file" in " ".join(missing.err.split())
    options = ("--weighted", "--tolerance", 0, "--rounds", ROUNDS, "--output", table, "--json")
    options += ("--together",)
    command = start_greedw("pagerank", file, *options, *here)

    def has_started() -> bool:
        job = survivor.newest_job()
        return job is not None and job["round"] > 20

    cluster.wait_for(has_started, START_S, "twenty rounds")
    victim.signal(signal.SIGKILL)
    assert (survivor.newest_job() or {})["round"] < ROUNDS
    out, err = command.communicate(timeout=START_S)
    assert command.returncode == 0, err
    answer = json.loads(out)
    digest, ranks = compute_reference(str(file))
    assert answer["job"]["round"] == ROUNDS
    assert set(answer["job"]["digests"].values()) == {digest}
    heading, *lines = table.read_text().splitlines()
    assert heading == "node\trank"
    written = {int(node): float(rank) for node, rank in (line.split("\t") for line in lines)}
    assert written == ranks
    assert list(written.values()) == sorted(written.values(), reverse=True)
    assert [one["node"] for one in answer["top"]] == list(written)[:10]
    audit = greedw("jobs", "audit", *here)
    assert audit.code == 0, audit
    assert "each block of each round was counted once" in audit.out
