"""Gradients and parameters are equal to the last bit on processors that differ."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from greedw_p2p.jobs.kinds import training_kinds
from greedw_p2p.kernels.simd import LANES

from .gradient_digests import digests

SCRIPT = Path(__file__).with_name("gradient_digests.py")


def trained(*arguments: str, **environment: str) -> dict[str, Any]:
    """Train a few steps in a process of its own."""
    done = subprocess.run(
        [sys.executable, SCRIPT, *arguments],
        env=os.environ | environment,
        capture_output=True,
        text=True,
        check=True,
    )
    return dict(json.loads(done.stdout))


@pytest.fixture(scope="module")
def here() -> dict[str, Any]:
    return digests()


def test_another_process_has_the_same_bits(here: dict[str, Any]) -> None:
    assert trained() == here


# Both compile all kernels for another processor.
@pytest.mark.slow
@pytest.mark.skipif(LANES != 16, reason="this processor has no AVX-512: it runs AVX2 code only")
def test_avx2_code_has_the_bits_of_avx512_code(here: dict[str, Any], tmp_path: Path) -> None:
    haswell = trained(
        NUMBA_CPU_NAME="haswell",
        NUMBA_CPU_FEATURES="+avx2,+fma,-avx512f",
        NUMBA_CACHE_DIR=str(tmp_path),
    )
    assert haswell == here | {"lanes": 8}


@pytest.mark.slow
def test_without_fused_operations_plain_numpy_comes_to_the_same_loss(
    here: dict[str, Any], tmp_path: Path
) -> None:
    generic = trained("losses", NUMBA_CPU_NAME="generic", NUMBA_CACHE_DIR=str(tmp_path))
    assert generic["lanes"] == 0
    for kind in training_kinds():
        assert generic[kind]["loss"] == pytest.approx(here[kind]["loss"], rel=1e-4)
