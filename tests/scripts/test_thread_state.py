"""A step has the autocast and the other state of the thread that makes the training call."""
# ruff: noqa: F811

import re
import shlex
from pathlib import Path
from textwrap import dedent

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.conftest import WAIT_S, Reference, assert_both_compute, assert_same_output
from tests.scripts.step_contexts import compare, run_forked, write_script  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

SETTINGS = """
import contextvars, numpy, operator
import torch._dynamo.config, torch._functorch.config, torch._inductor.config
from torch.nn.attention import SDPBackend, sdpa_kernel

variable = contextvars.ContextVar("variable", default=False)
network.forward = torch.autocast("cpu", enabled=False)(network.forward)  # for less rounding

class Rows(list):
    def __getitem__(self, index):
        return super().__getitem__(index) * (1.25 if torch.is_autocast_enabled("cpu") else 1)

ROWS = Rows(ROWS)

@contextlib.contextmanager
def settings():
    with (
        torch.autocast("cpu", torch.float16, cache_enabled=False),
        torch._dynamo.config.patch(suppress_errors=True),
        torch._functorch.config.patch(activation_memory_budget=0.5),
        torch._inductor.config.patch(max_autotune=True),
        numpy.errstate(over="raise"),
        sdpa_kernel(SDPBackend.MATH),
    ):
        token = variable.set(True)
        yield
        variable.reset(token)

def factor(_):
    present = [
        torch.is_autocast_enabled("cpu") and torch.get_autocast_dtype("cpu") is torch.float16,
        torch._dynamo.config.suppress_errors,
        torch._functorch.config.activation_memory_budget == 0.5,
        operator.attrgetter("_inductor.config.max_autotune")(torch),
        numpy.geterr()["over"] == "raise",
        variable.get(),
    ]
    return 1 + sum(present) / 8
"""


@pytest.fixture(scope="module")
def _fork(fork_lightning):
    """Use the framework's fork server."""


@pytest.fixture
def run(project, fork_scripts, greedw, pair):
    """Return a function that compares a script on real daemons with python."""

    def compare_run(framework, source, options):
        write_script(Path("script.py"), framework, source)
        reference = Reference.start("script.py", "alone")
        command = "run", "--state-dir", pair.first.state_dir, *shlex.split(options), "script.py"
        done = greedw(*command, limit_s=2 * WAIT_S)
        assert done.code == 0, done.err
        found, expected = (list(map(float, one.split())) for one in (done.out, reference.output()))
        assert len(expected) == 8
        assert found == pytest.approx(expected, abs=2e-4)  # the backward pass uses float16
        return done

    return compare_run


@pytest.mark.parametrize("framework", ["loop", "trainer", "lightning"])
def test_members_compute_with_the_settings_of_the_training_call(run, framework):
    done = run(framework, f"{SETTINGS}train({framework!r}, around=settings())", "--together")

    assert_both_compute(done)


@pytest.mark.parametrize("is_thread", [True, False])
def test_own_worker_computes_with_the_settings_of_the_training_call(run, pair, is_thread):
    """A loss that names Inductor's settings would see those of a thread change."""
    source = """
        import fixed_measurements
        fixed_measurements.fix_speeds()
        fixed_measurements.fix_hand_over(step_s=0)
        unpaced = loss_of

        def loss_of(model, batch):
            fixed_measurements.work(0.004 * len(batch["rows"]), clock_factor=100)
            return unpaced(model, batch)

        if "GREEDW_MEMBER" in os.environ:  # only the thread can then differ, and it has no check
            factor = lambda _: 1.75
        train("loop", 30, settings())
    """
    known = len(pair.first.log())

    named = "torch._inductor.config.max_autotune"
    settings = SETTINGS if is_thread else re.sub(r"operator\.attrgetter.*torch\)", named, SETTINGS)

    done = run("loop", settings + dedent(source), "--env OWN_STEPS=5")

    log = pair.first.log()[known:]
    assert "warning: " not in done.err
    starts = [line for line in log.splitlines() if "worker started" in line]
    assert ["the script's process" in line for line in starts] == [is_thread]
    assert re.search(r'shares="[ab] [1-9]\d*, [ab] [1-9]\d*"', log), log


def test_members_run_a_loss_whose_compiler_fails_with_suppress_errors(run):
    source = """
        import torch._dynamo.config
        torch._dynamo.config.suppress_errors = True

        def failing(graph, inputs):
            raise RuntimeError("this backend compiles nothing")

        network.compile(backend=failing)
        train("loop")
    """

    assert_both_compute(run("loop", source, "--together"))


def test_steps_that_are_computed_after_the_with_block_have_its_settings(compare):
    source = "after_step = lambda number: number == 11\ntrain('loop', 14, settings())"

    assert compare("loop", SETTINGS + source) == ("", set(range(1, 12)))


def test_changed_context_variable_ends_the_job(compare):
    source = "def after_step(number): variable.set(number < 8)\ntrain('loop', 11, settings())"

    warnings, followed = compare("loop", SETTINGS + source)

    assert "after step 8 the script has changed variable" in warnings
    assert followed >= set(range(1, 9))


AUTOCAST = "torch.autocast('cpu', torch.bfloat16{})"
EVALUATION = """
def after_step(number):
    if not number % 3:
        with torch.no_grad():
            print(f"{loss_of(network, collate(ROWS)):.6f}")
"""


@pytest.mark.parametrize("own_steps", [0, 2])
def test_loop_inside_an_autocast_computes_with_its_current_weights(run_forked, own_steps):
    source = f"{EVALUATION}train('loop', around={AUTOCAST})"
    uncached = run_forked("loop", source.replace("16{}", "16, cache_enabled=False"), has_jobs=False)
    source = source.replace("16{}", "16")

    alone = run_forked("loop", source, has_jobs=False)
    output, warnings, (followed,) = run_forked("loop", source, has_jobs=True, own_steps=own_steps)

    assert_same_output(alone[0], uncached[0])
    assert_same_output(output, uncached[0])
    assert (warnings, 11 in followed) == ([], True)


@pytest.mark.parametrize(
    ("framework", "arguments"),
    [
        ("trainer", f"around={AUTOCAST.format('')}"),
        ("lightning", f"around={AUTOCAST.format('')}"),
        ("trainer", f"around={AUTOCAST.format(', enabled=False')}, bf16=True"),
    ],
)
def test_trainer_that_reuses_cached_casts_stays_alone(compare, framework, arguments):
    warnings, followed = compare(framework, f"train({framework!r}, {arguments})", own_steps=2)

    assert "the torch.autocast around the training call caches its casts" in warnings
    assert not followed


@pytest.mark.parametrize("option", ["cache_enabled=False", "enabled=False"])
@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_trainer_without_cached_casts_gets_a_job(compare, framework, option):
    source = f"train({framework!r}, around={AUTOCAST.format(f', {option}')})"

    warnings, followed = compare(framework, source, own_steps=2)

    assert (warnings, 11 in followed) == ("", True)


@pytest.mark.parametrize(
    ("context", "name"),
    [
        ("torch.autograd.graph.save_on_cpu()", "saved_tensors_hooks"),
        ("torch.overrides.BaseTorchFunctionMode()", "BaseTorchFunctionMode"),
        ("FlopCounterMode(display=False)", "_FlopCounterMode"),
    ],
)
def test_script_inside_an_intercepting_context_stays_alone(run, context, name):
    source = f"from torch.utils.flop_counter import *\ntrain('loop', around={context})"

    done = run("loop", source, "")

    assert f"the training call is inside a context of {name}" in " ".join(done.err.split())


def test_default_device_is_no_obstacle(compare):
    assert compare("loop", "train('loop', around=torch.device('cpu'))") == ("", set(range(1, 12)))
