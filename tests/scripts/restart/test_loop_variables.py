"""A restart gets a script's variables, wherever its loop is."""

import sys

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.restart.loop_variables import LoopVariables  # noqa: E402


@pytest.mark.parametrize(
    "loop",
    [
        "for step in train(): best = step",
        "[best := step for step in train()]",
        "{step: (best := step) for step in train()}",
        "[[best := step for step in train()] for fold in [0]]",
    ],
)
def test_variable_of_a_module_is_restored(loop):
    model, states = torch.nn.Identity(), []

    def train():
        variables = LoopVariables(sys._getframe(1), model, slice)
        if states:
            variables.restore(states[0])
        else:
            yield 7
            states.append(variables.state(model))

    first, restarted = ({"train": train, "best": 0} for _ in range(2))
    for names in first, restarted:
        exec(loop, names)  # noqa: S102

    assert first["best"] == restarted["best"] == 7
