"""The step scaling of local SGD for a program's own optimizer."""

import numpy as np
import pytest

from .conftest import MakeProgram, unload_program
from .optimizers import source_of
from .rounds import Rounds, examine_program

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

SCHEDULE = "\n    return own, schedules.ExponentialLR(own, 0.9)"


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("options", "given", "equivalent"),
    [
        ({"fastest": True}, "AdamW(parameters, 0.01, weight_decay=1)", (0.02, 0.5)),
        ({"fastest": True}, "Adam(parameters, 0.01, weight_decay=1)", (0.02, 1.0)),
        ({"fastest": True}, "SGD(parameters, 0.01, weight_decay=1)", (0.01, 1.0)),
        ({}, "AdamW(parameters, 0.01, weight_decay=1)", (0.01, 1.0)),
    ],
)
def test_only_fastest_scales_adam_by_the_root_of_the_members(
    make_program: MakeProgram, options: dict[str, object], given: str, equivalent: tuple[float, ...]
) -> None:
    def train(optimizer: str, **changes: object) -> dict[str, np.ndarray]:
        unload_program()
        path = make_program(source_of(f"own = optim.{optimizer}{SCHEDULE}", has_batch_norm=False))
        rounds = Rounds(examine_program(path, batch=10, **changes)[0])
        rounds.step()
        return rounds.arrays()

    found = train(given, local_steps=1, members=4, **options)
    plain = "{}(parameters, {}, weight_decay={})".format(given.partition("(")[0], *equivalent)
    for name, array in train(plain, local_steps=4, members=1).items():
        np.testing.assert_allclose(found[name], array, 1e-5, 1e-7)
