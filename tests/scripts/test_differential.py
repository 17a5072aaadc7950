"""Scripts composed of hooks and other features end with python's weights, logs and files.

Forks stand in for the cluster; each framework's own test module has a case on real daemons.
``GREEDW_SCRIPT_SEEDS=0:50`` tries more combinations.
"""

import contextlib
import importlib
import io
import os
import random
import runpy
import sys
from functools import partial

import pytest

from greedw_p2p.program_errors import ProgramError
from tests.scripts.conftest import SAMPLES, assert_same_files

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.adapters import job_follower, running  # noqa: E402
from greedw_p2p.adapters.session import ScriptSession  # noqa: E402
from tests.scripts.forked_jobs import ForkedRun, ForkedState, in_fork  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

PACKAGES = {
    "loop": "torch._dynamo",
    "lightning": "lightning.pytorch",
    "trainer": "transformers.trainer",
}
DISTRIBUTED = [
    "accumulation",
    "normalization",
    "average",
    "epoch-average",
    "average-in-step",
    "stop",
    "folds",
]
"""Features that a job repeats, or that have no effect on it."""

CHANGES = [
    "plateau", "rate", "global", "evaluation", "moments-log", "late-average", "flag", "unfreezing",
    "new-group", "library-attribute", "buffer", "clamping", "moments-reset", "data-attribute",
    "one-label", "sampler", "group-reference", "moments-replaced", "moments-saved", "alias",
    "class-weights",
]  # fmt: skip
"""Features after which a further job takes over."""

SEEDS = range(*map(int, os.environ.get("GREEDW_SCRIPT_SEEDS", "0:3").split(":")))


def composition(seed):
    rng = random.Random(seed)  # noqa: S311
    features = [*rng.sample(DISTRIBUTED, 2), *rng.sample(CHANGES, 3)]
    is_refused = {"accumulation", "average-in-step"} <= set(features)
    return features[1:] if is_refused else features


def run_script(arguments, *, has_jobs, script=SAMPLES / "composed.py"):
    """Run the script. Return its warnings, and the steps that it has taken from each job."""
    sys.argv, run = ["composed.py", *map(str, arguments)], ForkedRun()
    torch.set_num_threads(1)
    importlib.import_module("gc").collect = lambda: 0  # it would take most of the test's time
    if has_jobs:
        job_follower.KeptState = ForkedState
        running.install_adapters(ScriptSession(is_member=False, begin=run.begin))
    with contextlib.redirect_stderr(io.StringIO()) as errors:
        runpy.run_path(str(script), run_name="__main__")
    warnings = [line for line in errors.getvalue().splitlines() if line.startswith("warning: ")]
    return warnings, [job.steps_read for job in run.jobs]


@pytest.fixture(params=PACKAGES)
def framework(request):
    pytest.importorskip(PACKAGES[request.param], reason="pip install lightning transformers")
    return request.param


@pytest.fixture
def compare(tmp_path):
    def run(*arguments):
        in_fork(partial(run_script, [tmp_path / "alone", *arguments], has_jobs=False))
        result = in_fork(partial(run_script, [tmp_path / "jobs", *arguments], has_jobs=True))
        print(result)  # noqa: T201
        assert_same_files(tmp_path / "jobs", tmp_path / "alone")
        return result

    return run


@pytest.mark.parametrize(
    ("features", "steps"),
    [
        (["accumulation", "normalization", "average", "folds"], [12, 12]),
        (["epoch-average", "average-in-step", "stop"], [11]),
    ],
)
def test_job_computes_all_steps_of_a_script_that_changes_nothing(
    compare, framework, features, steps
):
    assert compare(framework, *features) == ([], [set(range(1, n + 1)) for n in steps])


@pytest.mark.parametrize("feature", CHANGES)
def test_further_job_takes_over_after_a_change(compare, feature):
    warnings, jobs = compare("loop", feature)
    assert "which the members do not repeat" in warnings[0]
    # One call does not show the interval of an average.
    assert (len(jobs), max(jobs[-1])) == (2 + (feature == "late-average"), 24)


def test_script_with_a_hook_on_its_optimizer_computes_all_steps_itself(compare):
    (warning,), jobs = compare("loop", "optimizer-hook")
    assert ("registered a hook on its optimizer" in warning, jobs) == (True, [set()])


@pytest.mark.parametrize(
    ("name", "features"),
    [
        ("lightning", ["late-clipping"]),
        ("lightning", ["gradient-log", "accumulation"]),
        ("trainer", ["gradient-log", "accumulation"]),
    ],
)
def test_script_that_uses_a_gradient_computes_the_rest_itself(compare, name, features):
    pytest.importorskip(PACKAGES[name], reason="pip install lightning transformers")
    (warning,), (steps,) = compare(name, *features)
    assert "after step 8 the script has used the gradients" in warning
    assert max(steps) == 9


def test_members_update_the_average_of_lightnings_callback(compare):
    callbacks = pytest.importorskip("lightning.pytorch.callbacks", reason="pip install lightning")
    pytest.importorskip(f"{callbacks.__name__}.weight_averaging", reason="it is new in 2.6")
    assert compare("lightning", "averaging-callback") == ([], [set(range(1, 25))])


UNRETURNED = """
import greedw, torch
model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(torch.rand(8, 1), 2)
outputs, cache, total = [], {{}}, torch.zeros(())
def loss(model, batch):
    {statement}
    return model(batch).square().mean()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
list(greedw.train(model, loader, optimizer, loss, epochs=1, accumulate={accumulate}))
print(outputs, cache, total)
"""


@pytest.mark.parametrize(
    ("statement", "accumulate", "message"),
    [
        ("outputs.append(model(batch).detach())", 1, "stores a value in outputs, and the script"),
        ("total.add_(1)", 2, "each batch updates total"),
        ("total.add_(1)", 1, "[] {} tensor(4.)"),
        ("cache.setdefault('scale', 2)", 2, "tensor(0.)"),
    ],
)
def test_effect_of_a_step_returns_or_is_refused(tmp_path, statement, accumulate, message):
    script = tmp_path / "script.py"
    script.write_text(UNRETURNED.format(statement=statement, accumulate=accumulate))

    def output():
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            try:
                run_script([], has_jobs=True, script=script)
            except ProgramError as error:
                return str(error)
        return printed.getvalue()

    assert message in in_fork(output)


@pytest.mark.parametrize("seed", SEEDS)
def test_composed_script_has_pythons_result(compare, framework, seed):
    compare(framework, *composition(seed))
