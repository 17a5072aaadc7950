"""Checks, restarts and further jobs keep the state of a script's data and generators."""

import json
import shutil
from functools import partial
from importlib.util import find_spec
from warnings import catch_warnings

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

import torch

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.host import print_warning
from greedw_p2p.description.program_settings import OWN_STATE
from greedw_p2p.scripts.frameworks import order_start
from greedw_p2p.scripts.loaders import epoch_reads
from greedw_p2p.scripts.loaders.loader_hooks import LoaderHooks
from greedw_p2p.scripts.restart.start_state import load_start
from greedw_p2p.scripts.script_process.own_loop import OwnLoop
from greedw_p2p.scripts.script_process.remote_training import RemoteTraining
from greedw_p2p.scripts.session import ResumePoint, ScriptSession
from tests.scripts import forked_jobs
from tests.scripts.conftest import SAMPLES
from tests.scripts.forked_jobs import ForkedRun, run_in_fork
from tests.support.scripts.restarts import NEVER, PACKAGES, run_and_restart

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


@pytest.fixture
def run(call, tmp_path):
    """Return the weights, the warnings and the jobs' steps. Without ``own_steps``, use python."""

    def run(script, own_steps=None, function=run_in_fork, **options):
        package = PACKAGES[script.split()[0]]
        if not find_spec(package.partition(".")[0]):
            pytest.skip("pip install -r tests/frameworks.txt")
        arguments = [output := tmp_path / "result", *script.split()]
        options |= {"has_jobs": own_steps is not None, "own_steps": own_steps}
        result = call(function, package, arguments, script=SAMPLES / "augmented.py", **options)
        return json.loads(output.read_text()), *result

    return run


@pytest.mark.parametrize("options", ["array", "array workers", "dict workers", "pop workers"])
@pytest.mark.parametrize("framework", PACKAGES)
def test_checks_restore_the_samples_that_a_read_modifies(run, framework, options):
    weights, warnings, jobs = run(f"{framework} {options}", 3)

    assert weights == run(f"{framework} {options}")[0]
    assert (len(warnings), jobs) == (1, [])


@pytest.mark.parametrize("options", ["cache", "cache own", "cache workers", "counter"])
@pytest.mark.parametrize("framework", PACKAGES)
def test_checks_leave_no_trace_in_a_random_cache_or_a_counter(run, framework, options):
    weights, warnings, _ = run(f"{framework} {options}", NEVER)

    assert weights == run(f"{framework} {options}")[0]
    assert not any("cannot undo" in one for one in warnings)


def test_random_cache_that_cannot_be_restored_gets_one_warning(run):
    _, warnings, _ = run("loop memoized", NEVER)

    assert sum("cannot undo the reads" in one for one in warnings) == 1


@pytest.mark.parametrize("step", [7, 11, 12])
@pytest.mark.parametrize("workers", ["", "workers workers"])
@pytest.mark.parametrize("framework", PACKAGES)
def test_restart_continues_the_random_numbers_of_the_data(run, framework, workers, step):
    script = f"{framework} noise jitter global-draws {workers}"

    assert run(script, step, run_and_restart, job=None) == run(script)


@pytest.mark.parametrize("options", ["accumulation", "accumulation workers", "lazy"])
def test_restart_continues_a_trainers_random_collator(run, options):
    script = f"trainer jitter {options}"

    assert run(script, 4, run_and_restart, job=None) == run(script)


@pytest.mark.parametrize("script", ["loop jitter", "loop per-sample", "lightning in-loss"])
def test_generator_that_the_first_step_creates_gets_its_own_remedy(run, script):
    weights, (warning,), _ = run(f"{script} lazy", 3)

    assert weights == run(f"{script} lazy")[0]
    assert "create generators before the training" in warning
    assert "register_buffer" not in warning
    assert run(script, 3)[1:] == ([], [set(range(4, 25))])


@pytest.mark.parametrize("framework", PACKAGES)
@pytest.mark.parametrize("place", ["jitter", "per-sample", "in-loss"])
def test_checks_leave_a_generator_that_the_first_batch_creates(run, framework, place):
    assert run(f"{framework} lazy {place}", NEVER)[0] == run(f"{framework} lazy {place}")[0]


@pytest.mark.parametrize("step", [1, 6])
@pytest.mark.parametrize("place", ["per-sample", "in-loss"])
def test_checks_leave_a_generator_that_the_script_creates_later(run, place, step):
    script = f"loop {place} reseed:{step}"
    weights, _, jobs = run(script, 14)  # the change is found, and its job is offered too late

    assert (weights, jobs) == (run(script)[0], [])


@pytest.mark.parametrize("framework", ["lightning", "trainer"])
@pytest.mark.parametrize(
    ("change", "count"),
    [
        ("attribute:6", 1),
        ("global:6", 1),
        ("shared attribute:6", 2),
        ("shared-array attribute:6", 2),
        ("shared-view cell:6", 2),
        ("Value cell:6", 2),
        ("loss:6", 2),
    ],
)
def test_job_gets_only_the_changes_that_persistent_workers_get(run, framework, change, count):
    script = f"{framework} workers persistent {change}"
    weights, warnings, jobs = run(script, 2)

    assert weights == pytest.approx(run(script)[0], abs=1e-6)
    assert len(jobs) == count
    assert ("persistent workers" in warnings[-1]) == (count == 1)


@pytest.mark.parametrize("framework", PACKAGES)
@pytest.mark.parametrize(
    "change", ["Value cell:7", "RawValue workers cell:6", "Array cell:7", "Structure cell:7"]
)
def test_change_of_a_multiprocessing_value_ends_the_job_at_once(run, framework, change):
    weights, (warning,), jobs = run(f"{framework} {change}", 2)

    assert weights == pytest.approx(run(f"{framework} {change}")[0], abs=1e-6)
    assert f"after step {change[-1]} the script has changed dataset.cells.0 of the data" in warning
    assert max(jobs[-1]) == 24


@pytest.mark.parametrize("framework", PACKAGES)
def test_constant_multiprocessing_value_needs_one_job(run, framework):
    assert run(f"{framework} Value workers", 3)[1:] == ([], [set(range(4, 25))])


@pytest.mark.parametrize("framework", PACKAGES)
def test_restart_restores_a_multiprocessing_value(run, framework):
    script = f"{framework} Value cell:3"

    assert run(script, 7, save_and_restart)[0] == run(script)[0]


@pytest.mark.parametrize("options", ["shared", "shared persistent", "shared-array"])
def test_prefetching_workers_do_not_see_the_values_of_repeated_steps(run, options):
    script = f"trainer workers {options} attribute:6"
    weights, warnings, _ = run(f"{script} slow-worker", 2)

    assert "computed again" in warnings[0]
    assert weights == pytest.approx(run(script)[0], abs=1e-6)


@pytest.mark.parametrize("framework", PACKAGES)
@pytest.mark.parametrize(
    ("change", "own_steps", "waits"),
    [
        ("attribute:7", 0, True),
        ("global:7", 1, True),
        ("global:6 global:7", 8, True),
        ("attribute:6", 1, False),
        ("loss:7", 1, False),
    ],
)
def test_job_gets_a_change_only_when_new_workers_have_it(run, framework, change, own_steps, waits):
    script = f"{framework} workers {change}"
    weights, warnings, jobs = run(script, own_steps)

    assert weights == pytest.approx(run(script)[0], abs=1e-6)
    assert max(jobs[-1]) == 24
    assert (min(jobs[-1]) > 12) == waits
    assert sum("still deliver the old data" in one for one in warnings) == waits


@pytest.mark.parametrize("own_steps", [0, 2])
@pytest.mark.parametrize("change", ["attribute:0", "global:0", "attribute:0 persistent"])
def test_job_lacks_a_change_that_lightnings_first_workers_lack(run, change, own_steps):
    script = f"lightning workers {change}"
    weights, _, jobs = run(script, own_steps)

    assert weights == pytest.approx(run(script)[0], abs=1e-6)
    assert any(24 in steps for steps in jobs) != ("persistent" in change)


@pytest.mark.parametrize("own_steps", [0, 8])
@pytest.mark.parametrize("framework", ["lightning", "trainer"])
@pytest.mark.parametrize("option", ["layer-in-collator", "opened"])
def test_job_takes_over_if_the_workers_lack_nothing_of_their_own(run, framework, option, own_steps):
    script = f"{framework} workers persistent {option} loss:2"
    weights, warnings, jobs = run(script, own_steps)

    assert weights == pytest.approx(run(script)[0], abs=1e-6)
    assert any(24 in steps for steps in jobs), warnings


def save_and_restart(package, arguments, *, own_steps, **options):
    """Restart a script from a state that it has saved without a hand-over."""
    checkpoint = arguments[0].with_name("restart")
    shutil.rmtree(checkpoint, ignore_errors=True)  # of the test's earlier run

    def restart(run, recipe):
        training = RemoteTraining(recipe, run)
        training.restart(lambda: load_start(recipe, checkpoint / OWN_STATE))
        return training

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ForkedRun, "own_restart_path", lambda *_: str(checkpoint))
        patch.setattr(OwnLoop, "is_state_due", lambda o, step: o._saved_step < step == own_steps)
        run_in_fork(package, arguments, own_steps=NEVER, **options)
        point = ResumePoint(own_steps, str(checkpoint))
        patch.setattr(forked_jobs, "ScriptSession", partial(ScriptSession, resume_point=point))
        patch.setattr(ForkedRun, "begin", restart)
        return run_in_fork(package, arguments, own_steps=NEVER, **options)


@pytest.mark.parametrize(
    ("script", "step"),
    [
        *((f"{one} attribute:6 attribute:7 global:6 global:8 list:6", 9) for one in PACKAGES),
        ("loop attribute:3 list:3", 6),
        ("lightning attribute:3 list:3", 6),
        ("lightning attribute:0", 3),
        ("lightning persistent attribute:3 list:3", 9),
        ("trainer persistent attribute:3 global:6", 9),
        ("trainer persistent shared attribute:6", 9),
        ("trainer persistent by-epoch", 6),
        ("trainer by-epoch", 9),
    ],
)
def test_restarted_workers_get_the_values_of_pythons_workers(run, script, step):
    weights, warnings, _ = run(f"{script} workers", step, save_and_restart)

    assert weights == run(f"{script} workers")[0]
    assert not any("after the restart" in one for one in warnings)


@pytest.mark.parametrize(
    "script", ["trainer persistent list:6", "loop list:7", "lightning list:6 list:7"]
)
def test_restarted_workers_that_get_another_object_end_the_run(run, script):
    _, [error], _ = run(f"{script} workers", 9, refused_restart)

    assert "after the restart" in error
    assert "factors" in error


@pytest.mark.parametrize("framework", ["loop", "lightning"])
def test_restart_works_if_the_data_changes_between_epochs_as_that_error_advises(run, framework):
    _, [error], _ = run(f"{framework} list:6 list:7 workers", 9, refused_restart)
    assert "change the data between two epochs, with persistent_workers=False" in error

    weights, warnings, _ = run(f"{framework} list:6 workers", 9, save_and_restart)

    assert (weights, warnings) == (run(f"{framework} list:6 workers")[0], [])


def refused_restart(package, arguments, **options):
    run_script = forked_jobs.run_script

    def returning_error(*args, **kwargs):
        try:
            return run_script(*args, **kwargs)
        except ProgramError as error:
            return [f"{error}; {error.hint}"], []

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(forked_jobs, "run_script", returning_error)
        return save_and_restart(package, arguments, **options)


def restart_with_notes(package, arguments, **options):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(order_start, "print_note", print_warning)  # the run returns only warnings
        if "long-epoch" in arguments:
            patch.setattr(epoch_reads, "_REPEATED_S_MAX", -1.0)
        return save_and_restart(package, arguments, **options)


@pytest.mark.parametrize("step", [9, 12])
@pytest.mark.parametrize("option", ["persistent", "long-epoch"])
@pytest.mark.parametrize("framework", PACKAGES)
def test_restart_says_so_exactly_if_its_workers_draw_other_numbers(run, framework, option, step):
    script = f"{framework} workers global-draws {option}"

    weights, notes, _ = run(script, step, restart_with_notes)

    differs = weights != run(script)[0]
    assert sum("cannot continue their random numbers" in one for one in notes) == differs


@pytest.mark.parametrize("step", [9, 12])
@pytest.mark.parametrize("framework", ["lightning", "trainer"])
def test_restart_with_persistent_workers_continues_the_dropout(run, framework, step):
    script = f"{framework} workers persistent dropout"

    assert run(script, step, save_and_restart)[0] == run(script)[0]


@pytest.mark.parametrize(
    ("options", "remedy", "corrected"),
    [
        (
            "lightning persistent-validation dropout",
            "persistent_workers=False",
            "lightning dropout",
        ),
        ("loop global-draws workers long-epoch", "num_workers=0", "loop global-draws long-epoch"),
    ],
)
def test_restart_has_pythons_draws_after_the_remedy_of_its_note(run, options, remedy, corrected):
    _, notes, _ = run(options, 9, restart_with_notes)
    assert sum(f"{remedy} avoids that" in one for one in notes) == 1

    weights, notes, _ = run(corrected, 9, restart_with_notes)

    assert (weights, notes) == (run(corrected)[0], [])


def test_restart_says_that_persistent_validation_workers_can_shift_the_dropout(run):
    _, notes, _ = run("lightning persistent-validation dropout", 9, restart_with_notes)

    assert sum("persistent_workers=False" in one for one in notes) == 1


def test_loaders_warning_shows_the_line_that_python_shows():
    loader = torch.utils.data.DataLoader([0], pin_memory=True, pin_memory_device="other")

    def places():
        with catch_warnings(record=True, action="always") as caught:
            iter(torch.utils.data.DataLoader([0], pin_memory=True))
            iter(loader)
        return [(one.filename, one.lineno, one.category) for one in caught]

    expected = places()
    with LoaderHooks(lambda: loader).installed():
        assert places() == expected
