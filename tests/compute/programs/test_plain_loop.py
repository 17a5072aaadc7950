"""Differential test: a program matches a plain PyTorch loop."""

import sys
from pathlib import Path

import numpy as np
import pytest

from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.spec import JobSpec
from tests.support.specs import changed_spec

from .conftest import MakeProgram
from .features import FEATURES, LOSSES, READ_ONLY_FEATURES, plain_loop, random_program, source_of
from .rounds import Rounds, examine_program

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
torch.set_num_threads(1)

SHARES = [(1, 1), (0, 1)]
"""Two machines compute one micro-batch each; with whole batches, the first computes nothing."""

SOLO = 0
"""In place of a number of nodes: single-node mode."""

NEED_WHOLE_BATCHES = {
    "class weights",
    "ignored labels",
    "in-batch negatives",
    "minimum that begins at infinity",
    "count of samples",
    "maximum in a plain attribute",
    "term between samples that starts late",
    "gradient clipped by a hook",
}


def compare(path: Path, loss: str, *, is_adam: bool, seed: int, modes: str = "all") -> JobSpec:
    """Compare the job with a plain loop, in micro-batches if the analysis finds them exact.

    The model counts its steps in a buffer, so its batches are split only on request.
    """
    # With a tiny epsilon, Adam amplifies the rounding error of a gradient near 0 to a full step.
    rule = {"optimizer": "adamw", "epsilon": 0.02} if is_adam else {"optimizer": "momentum"}
    options = {"batch": 24, "micro_batch": 16, "seed": seed, "learning_rate": 0.03}
    spec, notes = examine_program(path, **options, **rule)
    if "batch normalization sees 16 samples at a time" in notes:
        assert "--micro-batch 24 gives a plain loop's result" in notes
        spec = changed_spec(spec, micro_batch_size=24)  # the note's advice must work
    elif "micro-batches of 16 train differently from batches of 24" in notes:
        spec = changed_spec(spec, micro_batch_size=24)
    plain = plain_loop(path, spec, loss)
    runs = [
        (Reduction.FLOAT32, 2),
        (Reduction.FLOAT32, SOLO),
        (Reduction.FLOAT32, 1),
        (Reduction.INT8, 1),
        (Reduction.INT8, 2),
    ]
    for reduction, nodes in runs if modes == "all" else runs[:2]:
        rounds = Rounds(changed_spec(spec, reduction=reduction), nodes or 1)
        for _ in range(spec.rounds):
            rounds.train() if nodes == SOLO else rounds.step(SHARES if nodes > 1 else None)
        found, tolerance = rounds.arrays(), 2e-2 if reduction is Reduction.INT8 else 2e-5
        where = f"{reduction} on {nodes}:\n{notes}"
        for name, array in plain.arrays.items():
            np.testing.assert_allclose(
                found[name], array, tolerance, tolerance, err_msg=f"{name}, {where}"
            )
        np.testing.assert_allclose(rounds.losses, plain.losses, tolerance, err_msg=where)
        held_out = rounds.evaluate().mean_loss
        assert held_out == pytest.approx(plain.held_out_loss, tolerance), where
    return spec


@pytest.mark.boundary
@pytest.mark.slow_variants
@pytest.mark.parametrize("name", [*FEATURES, *LOSSES])
def test_each_feature_gives_the_plain_result_and_whole_batches_only_if_needed(
    make_program: MakeProgram, name: str
) -> None:
    features, loss = ([name], "mean") if name in FEATURES else ([], name)
    path = make_program(source_of(features, loss))
    spec = compare(path, loss, is_adam=True, seed=1, modes="shared")
    assert spec.program.findings.is_splittable == (name not in NEED_WHOLE_BATCHES)


@pytest.mark.slow
@pytest.mark.parametrize("name", READ_ONLY_FEATURES)
@pytest.mark.parametrize("kind", ["types.MappingProxyType", "frozendict"])
def test_state_in_a_read_only_mapping_gives_the_plain_result(
    make_program: MakeProgram, kind: str, name: str
) -> None:
    if kind == "frozendict" and sys.version_info < (3, 15):
        pytest.skip("it is new in Python 3.15")
    path = make_program(f"import types\nREAD_ONLY = {kind}\n{source_of([name], 'mean')}")
    compare(path, "mean", is_adam=True, seed=1, modes="shared")


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(24), 120, 226])
def test_seeded_programs_give_the_plain_result_in_every_mode(
    make_program: MakeProgram, seed: int
) -> None:
    features, loss = random_program(seed)
    compare(make_program(source_of(features, loss)), loss, is_adam=seed % 2 == 0, seed=seed)
