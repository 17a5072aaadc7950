"""The choice of a mode for a job whose gradients are sent as bfloat16."""

import pytest
from msgspec.structs import replace

from greedw_p2p.description.mode import OpenChoice
from greedw_p2p.description.program_settings import Bfloat16Gradients
from greedw_p2p.description.spec import JobSizes
from greedw_p2p.testing.pending.world import findings_of, spec_of
from tests.support.plan.mode_choice import LOCAL, PARALLEL, candidates_of, choose

NBYTES = 16_000_000


def candidates(name, choice, **changes):
    """Return a mode's candidate with float32 gradients, and with bfloat16 gradients."""
    found = []
    for gradients in None, Bfloat16Gradients(NBYTES // 2):
        findings = replace(findings_of(is_partial=False), bfloat16_gradients=gradients, **changes)
        spec = replace(
            spec_of("lora-1", findings),
            samples=160_000,
            batch=16,
            sizes=JobSizes(NBYTES, NBYTES // 4, NBYTES),
        )
        found.append(candidates_of(choose(spec.with_mode(choice=choice), 20, (500, 500)))[name])
    return found


def test_exchange_takes_half_as_long():
    floats, halves = candidates(PARALLEL, OpenChoice())
    assert halves.exchange_ns == pytest.approx(floats.exchange_ns / 2, rel=0.05)


def test_deltas_of_local_sgd_keep_their_size():
    floats, halves = candidates(LOCAL, OpenChoice())
    assert halves == floats


def test_low_rank_compression_keeps_its_limit_and_its_size():
    sizes = NBYTES // 48, NBYTES // 24
    floats, halves = candidates(PARALLEL, OpenChoice(may_quantize=True), compressed_bytes=sizes)
    assert floats.rank
    assert halves == floats
