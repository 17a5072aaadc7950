"""Gradients and parameters are bit-identical on different processors."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from greedw_p2p.description.kinds import training_kinds
from greedw_p2p.kernels.simd import LANES

from .gradient_digests import digests

SCRIPT = Path(__file__).with_name("gradient_digests.py")


def train_in_subprocess(*arguments: str, **environment: str) -> dict[str, Any]:
    """Train a few steps in a subprocess and return the digests."""
    done = subprocess.run(
        [sys.executable, SCRIPT, *arguments],
        env=os.environ | environment,
        capture_output=True,
        text=True,
        check=True,
    )
    return dict(json.loads(done.stdout))


@pytest.fixture(scope="module")
def expected() -> dict[str, Any]:
    return digests()


@pytest.mark.slow
def test_another_process_gives_identical_bits(expected: dict[str, Any]) -> None:
    assert train_in_subprocess() == expected


# The next two tests compile all kernels for another processor.
@pytest.mark.slow
@pytest.mark.skipif(LANES != 16, reason="this processor has no AVX-512: it runs AVX2 code only")
def test_avx2_and_avx512_code_give_identical_bits(expected: dict[str, Any], tmp_path: Path) -> None:
    haswell = train_in_subprocess(
        NUMBA_CPU_NAME="haswell",
        NUMBA_CPU_FEATURES="+avx2,+fma,-avx512f",
        NUMBA_CACHE_DIR=str(tmp_path),
    )
    assert haswell == expected | {"lanes": 8}


@pytest.mark.slow
def test_numpy_fallback_without_fma_reaches_same_loss(
    expected: dict[str, Any], tmp_path: Path
) -> None:
    generic = train_in_subprocess("losses", NUMBA_CPU_NAME="generic", NUMBA_CACHE_DIR=str(tmp_path))
    assert generic["lanes"] == 0
    for kind in training_kinds():
        assert generic[kind]["loss"] == pytest.approx(expected[kind]["loss"], rel=1e-4)
