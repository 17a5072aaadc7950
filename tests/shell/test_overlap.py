"""Overlapped local SGD on real daemons."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from greedw_daemon.events.spans import SpanKind
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.network.tracing import NodeTrace
from tests.jobs.test_programs import packed_of, parts_of
from tests.programs.optimizers import source_of
from tests.support.training import Training

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork_pytorch", "fork_scripts")]

WAIT_S = 120.0
ENVIRONMENT = {"GREEDW_PROGRAMS": "members", "GREEDW_THREADS": "1", "GREEDW_LOADERS": "0"}
OPTIMIZER = """
    adamw = optim.AdamW(parameters, 0.01)
    return adamw, schedules.LinearLR(adamw)"""
SLOW_STEPS = """
import time
fast_loss = loss
def loss(model, batch):
    time.sleep(0.03 * model.training)
    return fast_loss(model, batch)
"""


def test_steps_survive_evaluations_and_replicas_match_after_a_node_dies(
    form: Callable[..., LocalCluster], greedw: Callable[..., Any]
) -> None:
    cluster = form("a", "b", "c", **dict.fromkeys("abc", ENVIRONMENT))
    a, b, c = cluster.daemons.values()
    packed = packed_of(source_of(OPTIMIZER, has_batch_norm=False) + SLOW_STEPS)
    (part,) = parts_of(packed, len(packed))
    a.call("upload", **msgspec.structs.asdict(part))
    request = {"kind": "program", "program": part.digest, "batch": 4}
    request |= {"local_steps": 5, "overlap_steps": 2, "reduction": "int8", "evaluate_rounds": 1}
    job = Training(cluster, a.call("train", timeout_s=WAIT_S, epochs=100_000, **request)["job"])

    def nodes_with_kept_steps() -> int:
        traces = msgspec.convert(
            a.call("trace", timeout_s=WAIT_S, rounds=3)["nodes"], list[NodeTrace]
        )
        return sum(SpanKind.COMPUTE_SPECULATIVE in {s.kind for s in t.spans} for t in traces)

    cluster.wait_for(lambda: nodes_with_kept_steps() == 3, WAIT_S, "all nodes to overlap")
    b.kill()
    job.wait_for_rounds((a, c), 10, WAIT_S)
    cluster.wait_for(lambda: nodes_with_kept_steps() == 2, WAIT_S, "the survivors to overlap")
    cluster.call(a, "stop", "the job to stop", timeout_s=WAIT_S, job=job.id)

    ended = job.wait_for_end((a, c), WAIT_S)
    assert len({status["digests"][name] for name, status in ended.items()}) == 1
    assert ended["a"]["held_out_loss"] < 0.5
    assert "replica diverged" not in cluster.log_tails(10_000)
    audit = greedw("jobs", "audit", job.id, "--json", "--state-dir", a.state_dir).json()
    assert (audit["complete"], audit["missing"], audit["doubled"]) == (True, [], [])
