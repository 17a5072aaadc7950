"""Measure the cost of exact sums, and check that they are reproducible.

    python benchmarks/exact_sums.py price
    python benchmarks/exact_sums.py clusters --nodes 1,3,8 --plans star,chain,ring

``price`` times the gradient of a share with each reduction. ``clusters`` trains the same 20 rounds
on local clusters of several sizes and with several plans, and kills two nodes of the largest
cluster during a job. All runs must end with the same digest.
"""

import argparse
import sys
from collections.abc import Callable
from typing import Any, Final

from greedw_cli.measuring.bench_kernels import interleaved_medians
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.description.kinds import training_kinds
from greedw_p2p.description.mode import PlanStyle, Reduction
from greedw_p2p.ids import JobId
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.registry import open_data, open_replica
from report import spread, table
from support import Training

SHARES: Final = (16, 64, 256)
STEPS: Final = 8
RUNS: Final = 5
ROUNDS: Final = 20
JOB_OPTIONS: Final[dict[str, Any]] = {"batch": 400, "epochs": 1, "reduction": Reduction.EXACT}
DEATHS: Final = 2
ROUNDS_BETWEEN: Final = 3
LIMIT_S: Final = 120.0


def main() -> int:
    """Run the selected benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=("price", "clusters"))
    parser.add_argument("--nodes", default="1,3,8", help="cluster sizes")
    parser.add_argument("--plans", default="star,chain,ring", help="plans to run on each cluster")
    options = parser.parse_args()
    if options.what == "price":
        print_cost()
        return 0
    sizes = [int(size) for size in options.nodes.split(",")]
    return compare(sizes, [PlanStyle(name) for name in options.plans.split(",")])


def print_cost() -> None:
    """Print the time of shares of several sizes, and each reduction's ratio to float32."""
    rows: list[list[str]] = []
    for kind in training_kinds():
        for samples in SHARES:
            variants = [_share(kind, reduction, samples) for reduction in Reduction]
            runs = [interleaved_medians(variants, STEPS) for _ in range(RUNS)]
            floats = spread((1000 * run[0] for run in runs), "ms")
            ratios = [spread(run[i] / run[0] for run in runs) for i in range(1, len(variants))]
            rows.append([kind, f"{samples}", floats, *ratios])
    sys.stdout.write(table(["model", "samples", *Reduction], rows))


def compare(sizes: list[int], plans: list[PlanStyle]) -> int:
    """Train on each cluster; return 1 if the final states differ."""
    found: set[str] = set()
    for size in sizes:
        for plan in plans if size > 1 else plans[:1]:
            found |= _final_digests(size, plan, deaths=0)
    if max(sizes) > 2 * DEATHS:
        found |= _final_digests(max(sizes), plans[0], deaths=DEATHS)
    _print("all states are identical" if len(found) == 1 else f"{len(found)} different states")
    return int(len(found) != 1)


def _share(kind: str, reduction: Reduction, samples: int) -> Callable[[], None]:
    """Return a function that computes the gradient of the first samples of round 0."""
    order = JobRequest(kind=kind, batch=max(SHARES), reduction=reduction)
    job = open_replica(order.spec(JobId("job-1"), open_data(kind, "", order.data_use())))
    job.initialize()
    gradient = aligned_floats(job.layout.gradient.elements)

    def compute() -> None:
        job.compute(0, 0, samples, gradient=gradient, ready=lambda _bucket: None)

    return compute


def _final_digests(size: int, plan: PlanStyle, *, deaths: int) -> set[str]:
    """Return the state digests of all surviving nodes after ``ROUNDS`` rounds."""
    with LocalCluster([f"node-{number}" for number in range(size)]) as cluster:
        cluster.start()
        cluster.form()
        job = Training.start(cluster, cluster.first, **JOB_OPTIONS, plan=plan)
        alive = dict(cluster.daemons)
        for victim in list(alive)[1 : 1 + deaths]:
            job.wait_for_rounds(alive.values(), ROUNDS_BETWEEN, LIMIT_S)
            alive.pop(victim).kill()
        ended = job.wait_for_end(alive.values(), LIMIT_S)
    digests = {state["digests"].get(name, "unknown") for name, state in ended.items()}
    assert all(state["round"] == ROUNDS for state in ended.values()), ended
    _print(f"{size} nodes, {plan}, {deaths} killed: {', '.join(sorted(digests))}")
    return digests


def _print(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
