"""The planner counts only the embedding rows that a round sends, and the overlap of sending."""

import numpy as np
import pytest

from greedw_p2p.cluster.log.job_mode import choose_job_mode
from greedw_p2p.description.mode import LocalSgd, Reduction
from greedw_p2p.description.round_traffic import sent_bytes, untouched_bytes
from greedw_p2p.plan.costs.broadcast import rounding_signatures_of
from greedw_p2p.plan.mode_records import ModeName
from greedw_p2p.reduction.sparse_chunks import encode_sparse
from tests.support.plan.mode_choice import MS, candidates_of, cluster_of, times_of

from .rounds import Rounds, examine_program

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

SOURCE = """
import torch
from torch import nn

def model():
    table, output = nn.EmbeddingBag(8000, 128), nn.Linear(128, 1000)
    {change}
    return nn.Sequential(table, output)

def data():
    words = torch.randint(8000, (300, 10), generator=torch.Generator().manual_seed(0))
    return list(words[:288]), list(words[288:])

def loss(model, batch):
    return model(batch).add(1).square().mean()
"""


def spec_with(make_program, change="", **options):
    return examine_program(make_program(SOURCE.format(change=change)), batch=32, **options)[0]


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("reduction", "change"),
    [*((one.value, "") for one in Reduction), ("float32", "table.sparse = True")],
)
def test_estimate_matches_the_encoded_gradient(make_program, reduction, change):
    spec = spec_with(make_program, change, reduction=reduction)
    replica = Rounds(spec).replica
    gradient = np.ones(replica.layout.gradient.elements, np.float32)
    replica.begin_share(32, lambda: None, extends=False)
    replica.compute(0, 0, 32, gradient=gradient, ready=lambda _: None)
    encoded_bytes = len(encode_sparse(gradient.view(np.uint8).data))
    assert encoded_bytes < gradient.nbytes / 5
    assert sent_bytes(spec) == pytest.approx(encoded_bytes, rel=0.15)
    assert sent_bytes(spec.with_mode(local=LocalSgd(2))) == spec.gradient_bytes


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    "change",
    [
        "output.weight, output.bias = table.weight, None",
        "table.requires_grad_(False)",
        "nn.init.zeros_(output.weight)",
    ],
)
def test_no_saving_is_expected_without_a_sparse_gradient(make_program, change):
    assert untouched_bytes(spec_with(make_program, change)) == 0


def parallel_mode(spec, signatures=None):
    times = times_of((400, 400))
    chosen = choose_job_mode(spec, *cluster_of([20, 20]), times, None, signatures)
    return candidates_of(chosen)[ModeName.DATA_PARALLEL]


def test_first_choice_counts_sent_bytes_overlap_and_deferred_repairs(make_program):
    spec = spec_with(make_program, fastest=True, reduction="float32")
    mode = parallel_mode(spec)
    assert mode.exchange_ns == pytest.approx(sent_bytes(spec) * 8 / 20e-3, rel=0.15)
    serial = parallel_mode(spec.with_mode(streams_buckets=False))
    assert serial.round_ns - mode.round_ns == pytest.approx(90 * MS, rel=0.01)
    values = {node: number for number, node in enumerate(times_of((1, 1)))}
    unlike = parallel_mode(spec, rounding_signatures_of(values, values, spec.payload_bytes))
    mean_ns = spec.payload_bytes * 8 / 20e-3 / spec.rounds_between_evaluations
    assert unlike.round_ns - mode.round_ns == pytest.approx(mean_ns, rel=0.1)
