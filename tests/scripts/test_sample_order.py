"""A script keeps its own sample order, and a job continues it. Forks stand in for the cluster."""

import json
from importlib.util import find_spec
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.forked_jobs import run_in_fork
from tests.support.scripts.restarts import NEVER, PACKAGES, run_and_restart, totals_of

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

SAMPLED = Path(__file__).with_name("samples") / "sampled.py"
SAMPLERS = [
    "shuffle", "shuffle workers", "shuffle persistent", "shuffle evaluation", "generator",
    "generator workers", "generator persistent", "lazy", "lazy workers accumulation", "chunks",
    "in-place", "in-place workers", "set-epoch", "variable", "endless",
]  # fmt: skip


@pytest.fixture(params=PACKAGES)
def framework(request):
    return request.param


@pytest.fixture
def run(call, tmp_path, framework):
    """Return the result, the warnings and the jobs' steps. Without ``own_steps``, run as python."""
    package = PACKAGES[framework]
    if not find_spec(package.partition(".")[0]):
        pytest.skip("pip install -r tests/frameworks.txt")

    def run(script, own_steps=None, function=run_in_fork, **options):
        arguments = [output := tmp_path / "result", framework, *script.split()]
        options |= {"has_jobs": own_steps is not None, "own_steps": own_steps, "script": SAMPLED}
        warnings, jobs = call(function, package, arguments, **options)
        return json.loads(output.read_text()), warnings, jobs

    return run


@pytest.mark.parametrize(
    "script",
    [*SAMPLERS, "lazy curriculum", "shuffle rounds", "in-place uncopyable", "lazy counted"],
)
def test_script_has_pythons_bits_if_no_job_takes_over(run, script):
    assert run(script, NEVER) == run(script)


@pytest.mark.parametrize("own_steps", [0, 8, 11], ids=["together", "boundary", "within"])
@pytest.mark.parametrize("script", SAMPLERS)
def test_one_job_computes_the_batches_of_the_scripts_loader(run, framework, script, own_steps):
    result, warnings, jobs = run(script, own_steps)

    assert (warnings, jobs) == ([], [set(range(own_steps + 1, 41))])
    if framework == "lightning":
        assert result["totals"] == totals_of(result["seen"], 1 + ("accumulation" in script))
    if framework == "loop" or script.startswith(("generator", "variable", "endless")):
        assert result["totals"] == run(script)[0]["totals"]


PLAIN = {
    "trainer": [
        "lengths", "lengths validation", "lengths validation interval accumulation",
        "lengths validation several rare", "lengths validation interval rare workers",
        "lengths validation persistent", "lengths validation persistent rare", "in-place",
    ],
    "lightning": [
        "shuffle", "shuffle validation", "shuffle validation interval accumulation",
        "shuffle validation several rare", "shuffle validation interval running workers",
        "shuffle validation persistent", "generator validation", "generator validation workers",
        "lazy validation", "chunks", "set-epoch",
    ],
}  # fmt: skip


@pytest.mark.parametrize("own_steps", [0, 8, 11], ids=["together", "boundary", "within"])
@pytest.mark.parametrize(
    ("framework", "script"), [(name, script) for name in PLAIN for script in PLAIN[name]]
)
def test_job_has_pythons_order_if_only_the_loaders_draw_numbers(run, script, own_steps):
    result, warnings, jobs = run(f"{script} plain", own_steps)

    assert (warnings, jobs) == ([], [set(range(own_steps + 1, 41))])
    assert result == run(f"{script} plain")[0]


@pytest.mark.parametrize(
    ("framework", "sampler"), [("trainer", "lengths"), ("lightning", "shuffle")]
)
class TestGlobalGenerator:
    @pytest.mark.parametrize("option", ["drawing", "evaluation"])
    def test_draws_of_hooks_end_the_job_and_keep_pythons_order(self, run, sampler, option):
        script = f"{sampler} plain validation {option}"
        result, warnings, jobs = run(script, 3)

        assert "changed the order" in warnings[0]
        assert jobs[0] == set(range(4, 9))
        assert result == run(script)[0]

    def test_augmented_samples_keep_one_job(self, run, sampler):
        assert run(f"{sampler} plain augmented", 3)[1:] == ([], [set(range(4, 41))])

    @pytest.mark.parametrize("job", ["handed over", "started by a member"])
    @pytest.mark.parametrize("step", [16, 19])
    def test_restarted_script_and_its_job_have_pythons_order(self, run, sampler, step, job):
        script = f"{sampler} plain validation interval"
        result, warnings, jobs = run(script, step, run_and_restart, job=job)

        assert (warnings, jobs) == ([], [set(range(step + 1, 41))])
        assert result["totals"] == run(script)[0]["totals"]


@pytest.mark.parametrize("framework", ["lightning"])
def test_validation_that_shares_the_generator_keeps_pythons_order_despite_dropout(run):
    result, warnings, jobs = run("generator validation", 3)

    assert (warnings, jobs) == ([], [set(range(4, 41))])
    assert result["totals"] == run("generator validation")[0]["totals"]


@pytest.mark.parametrize("framework", ["lightning"])
@pytest.mark.parametrize("own_steps", [0, 3, 11])
def test_loader_that_opens_its_sampler_once_has_pythons_order(run, own_steps):
    result, (warning,), _ = run("shuffle plain infinite", own_steps)

    assert "does not open its sampler in each epoch" in warning
    assert result["totals"] == run("shuffle plain infinite")[0]["totals"]


@pytest.mark.parametrize("framework", ["lightning"])
def test_job_with_workers_survives_an_evaluation_that_shares_its_generator(run):
    assert run("generator workers evaluation", 3)[1:] == ([], [set(range(4, 41))])


@pytest.mark.parametrize("own_steps", [0, 3, 15])
def test_change_of_the_sampler_within_an_epoch_takes_effect(run, own_steps):
    result, warnings, jobs = run("lazy curriculum", own_steps)

    assert ["changed the order" in one for one in warnings] == [True] * (own_steps < 10)
    assert result["totals"][0] >= 4 * sum(range(12, 41))  # Trainer has prefetched step 11
    assert max(jobs[-1]) == 40


@pytest.mark.parametrize("framework", ["loop", "lightning"])  # each Trainer sets the same seed
@pytest.mark.parametrize("own_steps", [0, 2, NEVER])
def test_each_training_call_reads_other_samples(run, own_steps):
    result, warnings, _ = run("shuffle rounds", own_steps)

    assert not warnings
    assert sum(map(bool, result["totals"])) > 20


@pytest.mark.parametrize("framework", ["lightning", "trainer"])
@pytest.mark.parametrize("script", ["generator", "generator workers"])
def test_script_that_resumes_its_own_checkpoint_has_pythons_order(run, script):
    run(f"{script} save")
    expected, _, _ = run(f"{script} resume")

    result, _, jobs = run(f"{script} resume", 0)

    assert (result["totals"], min(jobs[0]), max(jobs[-1])) == (expected["totals"], 12, 40)
    assert run(f"{script} resume", NEVER)[0] == expected


RESTARTED = ["shuffle", "generator workers", "lazy", "in-place"]


@pytest.mark.parametrize("step", [3, 16, 19])
@pytest.mark.parametrize("script", RESTARTED)
def test_restart_from_the_scripts_own_state_has_pythons_bits(run, script, step):
    result, warnings, _ = run(script, step, run_and_restart, job=None)

    assert not warnings
    assert result | {"seen": []} == run(script)[0] | {"seen": []}


@pytest.mark.parametrize("job", ["handed over", "started by a member", "of version 0.5"])
@pytest.mark.parametrize(("script", "step"), list(zip(RESTARTED, (16, 19, 3, 19), strict=True)))
def test_restarted_script_has_the_order_of_its_job(run, script, step, job):
    assert run(script, step, run_and_restart, job=job)[1:] == ([], [set(range(step + 1, 41))])
