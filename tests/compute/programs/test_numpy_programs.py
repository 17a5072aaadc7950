"""Programs whose model is a dict of numpy arrays."""

import random
import sys

import numpy as np
import pytest

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.description.mode import Reduction
from greedw_p2p.loading.main_file import load
from greedw_p2p.reduction.content import state_digest
from tests.compute.programs.sources import LINE

from .conftest import MakeProgram, unload_program
from .rounds import Rounds, notes_of, spec_of


@pytest.mark.slow_variants
@pytest.mark.parametrize("reduction", Reduction)
def test_numpy_model_learns_and_exact_sums_are_independent_of_the_split(
    make_program: MakeProgram, reduction: Reduction
) -> None:
    spec = spec_of(
        make_program(LINE), reduction=reduction, learning_rate=0.1, momentum=0.0, epochs=40
    )
    whole, divided = Rounds(spec), Rounds(spec, 2)
    for _ in range(50):
        whole.step()
        divided.step([(1, 3), (0, 1)])
    if reduction is Reduction.EXACT:
        assert state_digest(whole.state.data) == state_digest(divided.state.data)
    else:
        found = whole.arrays()
        np.testing.assert_allclose(found["slopes"], [1, 2, 3], atol=0.02)
        np.testing.assert_allclose(found["offset"], 4, atol=0.02)
        assert whole.replica.evaluate(0, 8).loss_sum < 0.01


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (("errors @ rows", "errors @ rows / len(rows)"), None),
        (("def gradient", "def slope"), r"there is no gradient\(\)"),
        (('"offset": errors.sum(), ', ""), "returned slopes"),
        (('"offset": errors.sum()', '"offset": errors'), "offset of shape"),
        (("    errors = ", "    model['offset'][...] = 1\n    errors = "), "read-only"),
        (("np.zeros(())", "np.zeros((), int)"), "only floats are trained"),
        (("2 * (rows", "2 / len(rows) * (rows"), "returned the mean over the batch"),
    ],
)  # fmt: skip
def test_faulty_gradient_is_reported_before_the_first_round(
    make_program: MakeProgram, change: tuple[str, str], message: str | None
) -> None:
    path = make_program(LINE.replace(*change))
    if message is None:
        assert "gradient() is not that of loss()" in notes_of(path)
        return
    with pytest.raises(ProgramError, match=message):
        spec_of(path)


def test_parameter_groups_select_arrays_by_name(make_program: MakeProgram) -> None:
    source = (
        LINE
        + """
def param_groups(model):
    return [{"params": ["slopes"], "lr": 0.0}, {"params": "offset"}]
"""
    )
    rounds = Rounds(spec_of(make_program(source)))
    before = rounds.arrays()
    rounds.step()
    after = rounds.arrays()
    assert np.array_equal(before["slopes"], after["slopes"])
    assert before["offset"] != after["offset"]


def test_missing_package_is_reported_with_install_command(
    make_program: MakeProgram,
) -> None:
    path = make_program(f"import rarelib.parts\n{LINE}")
    with pytest.raises(ProgramError, match="No module named 'rarelib'") as caught:
        load(str(path))
    assert caught.value.hint == f"install it: {sys.executable} -m pip install rarelib"


RARE_DRAWS = """
import random
import numpy as np

class Samples(list):
    def __getitem__(self, number):
        draws = {3: random.random, 7: np.random.random, 9: np.random.randn}
        draws |= {5: seed, 6: seed}
        return number, draws.get(number, float)()

def seed():  # for a generator of its own, as some data sets have
    return np.random.get_state()[1][0]

def model(): ...
def loss(model, batch): ...

def data():
    return Samples(range(12)), Samples()
"""


@pytest.mark.parametrize("before", [[0, 1], [3], [7, 8], [9]])
def test_random_draws_of_samples_and_batch_are_independent_of_earlier_reads(
    make_program: MakeProgram, before: list[int]
) -> None:
    def read(numbers: list[int]) -> tuple[object, ...]:
        found = program.samples(program.train, numbers, 5, 1, "training")
        return found, random.random(), np.random.random()  # noqa: NPY002, S311

    program = load(str(make_program(RARE_DRAWS)))
    alone = {number: read([number]) for number in range(12)}
    unload_program()
    program = load(str(make_program(RARE_DRAWS)))
    read(before)
    together, *after = read(list(range(12)))
    assert together == [alone[number][0][0] for number in range(12)]
    assert after == list(alone[11][1:])
    assert len({drawn for _, drawn in together}) == 6


def test_sample_seeds_differ_between_samples_and_epochs(
    make_program: MakeProgram,
) -> None:
    program = load(str(make_program(RARE_DRAWS)))
    epochs = [program.samples(program.train, [5, 6], 5, epoch, "training") for epoch in (0, 1)]
    assert len({found for epoch in epochs for _, found in epoch}) == 4
