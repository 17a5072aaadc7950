"""The node that starts a job creates the model once, for examination and training."""

from pathlib import Path

import numpy as np
import pytest

from greedw_p2p.jobs.registry import open_replica
from tests.support.specs import changed_spec

from .conftest import MakeProgram, unload_program
from .rounds import Rounds, spec_of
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
    first, second = Rounds(spec), Rounds(spec)
    assert models_created(path) == 2
    assert np.array_equal(first.state, second.state)


def test_model_is_created_again_for_a_different_seed(path: Path) -> None:
    open_replica(changed_spec(spec_of(path), seed=77))
    assert models_created(path) == 2
    unload_program()
