"""The node that starts a job creates the model once, for examination and training."""

from pathlib import Path

import msgspec
import numpy as np
import pytest

from greedw_p2p.jobs.registry import open_job
from greedw_p2p.kernels.arrays import aligned_floats

from .conftest import MakeProgram, unload_program
from .rounds import spec_of
from .tiny import TINY

COUNTED = """
plain_model = model
def model():
    with open("made", "a") as file:
        file.write("x")
    return plain_model()
"""


@pytest.fixture
def path(make_program: MakeProgram) -> Path:
    return make_program(TINY + COUNTED)


def models_created(path: Path) -> int:
    return len((path.parent / "made").read_text())


def test_first_job_reuses_the_examined_model(path: Path) -> None:
    spec = spec_of(path)
    first, second = open_job(spec), open_job(spec)
    assert models_created(path) == 2
    states = [aligned_floats(job.layout.state_bytes // 4) for job in (first, second)]
    for job, state in zip((first, second), states, strict=True):
        job.initial_state(state)
    assert np.array_equal(*states)


def test_model_is_created_again_for_a_different_seed(path: Path) -> None:
    open_job(msgspec.structs.replace(spec_of(path), seed=77))
    assert models_created(path) == 2
    unload_program()
