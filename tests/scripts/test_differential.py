"""Scripts composed of hooks and other features end with python's weights, logs and files.

Forks stand in for the cluster; each framework's own test module has cases on real daemons.
``GREEDW_SCRIPT_SEEDS=0:50`` tries more combinations.
"""

from importlib.util import find_spec

import pytest

from tests.scripts.compositions import CHANGES, DISTRIBUTED, LATE_READS, TIMED, composition, seeds
from tests.scripts.conftest import assert_same_files

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.forked_jobs import printed_in_fork, run_in_fork  # noqa: E402
from tests.support.scripts.restarts import PACKAGES  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


@pytest.fixture(params=PACKAGES)
def framework(request):
    return request.param


@pytest.fixture
def compare(call, tmp_path):
    def run(framework, *features, own_steps=0, tolerance=1e-5):
        package = PACKAGES[framework]
        if not find_spec(package.partition(".")[0]):
            pytest.skip("pip install lightning transformers accelerate")
        call(run_in_fork, package, [tmp_path / "alone", framework, *features], has_jobs=False)
        result = call(
            run_in_fork,
            package,
            [tmp_path / "jobs", framework, *features],
            has_jobs=True,
            own_steps=own_steps,
        )
        print(result)  # noqa: T201
        assert_same_files(tmp_path / "jobs", tmp_path / "alone", tolerance)
        return result

    return run


@pytest.mark.boundary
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


@pytest.mark.boundary
@pytest.mark.parametrize(
    ("features", "last_steps"),
    [
        (["accumulation", "normalization", "average", "folds"], [12, 12]),
        (["epoch-average", "average-in-step", "stop"], [11]),
    ],
)
def test_pending_job_takes_over_after_the_scripts_own_steps(
    compare, framework, features, last_steps
):
    expected = [set(range(5, last + 1)) for last in last_steps]
    assert compare(framework, *features, own_steps=4) == ([], expected)


@pytest.mark.parametrize("feature", CHANGES)
def test_change_during_own_steps_is_sent_with_a_further_pending_job(compare, feature):
    _, jobs = compare("loop", feature, own_steps=7)
    assert jobs


@pytest.mark.boundary
@pytest.mark.parametrize("feature", CHANGES)
def test_further_job_takes_over_after_a_change(compare, feature):
    warnings, jobs = compare("loop", feature)
    assert "which the other machines do not repeat" in warnings[0]
    # One call does not show the interval of an average.
    assert (len(jobs), max(jobs[-1])) == (2 + (feature == "late-average"), 24)


@pytest.mark.boundary
@pytest.mark.parametrize("name", TIMED)
def test_change_that_starts_idle_and_is_undone_before_a_kept_step_counts(compare, name):
    warnings, jobs = compare("loop", f"{name}:7:10:11")
    assert "after step 7 the script has changed" in warnings[0]
    assert max(jobs[-1]) == 24


@pytest.mark.parametrize("feature", LATE_READS)
def test_job_continues_until_a_step_reads_the_changed_variable(compare, framework, feature):
    (warning,), jobs = compare(framework, feature)
    assert "its step begins to read late_" in warning
    assert list(map(max, jobs)) == [10, 24]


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
    (warning,), (steps,) = compare(name, *features)
    assert "after step 8 the script has used the gradients" in warning
    assert max(steps) == 9


@pytest.mark.parametrize("features", [[], ["accumulation", "normalization", "average"]])
def test_hook_gets_the_gradients_of_a_kept_step(compare, features):
    (warning,), _ = compare("lightning", "kept-gradient-log", *features)
    assert "the script has used the gradients" in warning


@pytest.mark.parametrize("takes_over", [True, False])
def test_average_of_lightnings_callback_is_pythons(compare, takes_over):
    callbacks = pytest.importorskip("lightning.pytorch.callbacks", reason="pip install lightning")
    pytest.importorskip(f"{callbacks.__name__}.weight_averaging", reason="it is new in 2.6")
    if takes_over:
        assert compare("lightning", "averaging-callback") == ([], [set(range(1, 25))])
    else:
        assert_has_pythons_bits(compare, "lightning", "averaging-callback")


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
def test_effect_of_a_step_returns_or_is_refused(call, tmp_path, statement, accumulate, message):
    script = tmp_path / "script.py"
    script.write_text(UNRETURNED.format(statement=statement, accumulate=accumulate))

    assert message in call(printed_in_fork, PACKAGES["loop"], script, has_jobs=True)[0]


@pytest.mark.parametrize("seed", seeds("0:3"))
def test_composed_script_has_pythons_result(compare, framework, seed):
    compare(framework, *composition(seed))


@pytest.mark.parametrize("seed", seeds("0:3"))
def test_composed_script_has_pythons_result_if_it_begins_alone(compare, framework, seed):
    compare(framework, *composition(seed), own_steps=1 + 5 * seed % 13)


SCRIPTS = [
    *([one] for one in (*DISTRIBUTED, *CHANGES, "optimizer-hook", "late-clipping")),
    *([f"{name}:7:10:11"] for name in TIMED),
    ["accumulation", "normalization", "average", "folds"],
    ["epoch-average", "average-in-step", "stop"],
    ["gradient-log", "accumulation"],
    ["kept-gradient-log"],
    ["kept-gradient-log", "accumulation", "normalization", "average"],
    *map(composition, seeds("0:3")),
]


def assert_has_pythons_bits(compare, framework, *features):
    _, jobs = compare(framework, "random", *features, own_steps=1000, tolerance=0)
    assert not jobs


@pytest.mark.parametrize("features", SCRIPTS, ids="+".join)
def test_script_has_pythons_bits_if_no_job_takes_over(compare, framework, features):
    assert_has_pythons_bits(compare, framework, *features)
