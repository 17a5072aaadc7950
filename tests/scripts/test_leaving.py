"""A script leaves its job after a failure, and catches up from the newest usable checkpoint.

Forks stand in for the cluster. ``test_outages.py`` has the cases with real daemons.
"""

import itertools
import json
import signal
from importlib.util import find_spec
from pkgutil import resolve_name

import pytest

from tests.scripts.compositions import CHANGES
from tests.scripts.conftest import assert_same_files

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.errors import CheckpointError, DaemonError
from greedw_p2p.scripts.restart.own_states import SavingTime
from greedw_p2p.scripts.script_process.script_errors import RunStoppedError
from tests.scripts import forked_jobs

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

PACKAGES = {
    "loop": "torch._dynamo",
    "lightning": "lightning.pytorch",
    "trainer": "transformers.trainer",
}
FOLLOWER = "greedw_p2p.scripts.script_process.job_follower:JobFollower"
WEIGHTS = "greedw_p2p.scripts.script_process.outdated_weights"
JOB = "tests.scripts.forked_jobs:ForkedJob"


def inject(owner, name, number, error=ZeroDivisionError):
    """Let a function fail at its end, in the call with this number."""
    owner = resolve_name(owner)
    function = getattr(owner, name)
    calls = itertools.count(1)

    def failing(*args, **kwargs):
        result = function(*args, **kwargs)
        if next(calls) == number:
            raise error("injected")
        return result

    setattr(owner, name, failing)


def store_checkpoints(steps, damaged):
    train = forked_jobs.train

    def train_and_store(recipe, **options):
        ScriptSettings.keeps = lambda *_: True
        return train(recipe, **options)

    class State(forked_jobs.ForkedState):
        def __init__(self, recipe, job, step, *, waits=True):
            if step in damaged:
                raise CheckpointError("injected")
            super().__init__(recipe, job, step)

    forked_jobs.train = train_and_store
    forked_jobs.ForkedState = State
    forked_jobs.ForkedJob.stored_steps = lambda _: steps


def run_with_faults(arguments, fault=(), checkpoints=(), damaged=(), *, survives=True):
    """Return the warnings and the jobs' steps, or the name of the script's exception."""

    def run():
        store_checkpoints(checkpoints, damaged)
        if fault:
            inject(*fault)
        try:
            return forked_jobs.run_script(arguments, has_jobs=True, own_steps=int(survives))
        except Exception as error:  # noqa: BLE001
            return repr(error)

    return forked_jobs.in_fork(run)


@pytest.fixture
def compare(call, tmp_path):
    def run(framework, *features, **faults):
        package = PACKAGES[framework]
        if not find_spec(package.partition(".")[0]):
            pytest.skip("pip install -r tests/frameworks.txt")
        alone = [tmp_path / "alone", framework, *features]
        call(forked_jobs.run_in_fork, package, alone, has_jobs=False)
        result = call(run_with_faults, [tmp_path / "jobs", framework, *features], **faults)
        if isinstance(result, str):
            return result
        if "accumulation" in features and framework == "lightning":
            # A step that is left between two batches logs the job's mean for the first of them.
            logs = [tmp_path / name / "0/log.json" for name in ("jobs", "alone")]
            pairs = zip(*(json.loads(log.read_text()) for log in logs), strict=True)
            announced = sum("reported the means of that step" in one for one in result[0])
            assert sum(abs(found - expected) > 1e-5 for found, expected in pairs) <= announced
            for log in logs:
                log.unlink()
        assert_same_files(tmp_path / "jobs", tmp_path / "alone")
        return result[0]

    return run


@pytest.mark.boundary(cases=1)
@pytest.mark.parametrize("framework", PACKAGES)
def test_script_continues_from_the_newest_intact_checkpoint_after_its_job_fails(compare, framework):
    fault = JOB, "loss_of", 10, DaemonError
    options = {"fault": fault, "checkpoints": (7, 8, 10, 14), "damaged": (10,)}

    (warning,) = compare(framework, "normalization", "average", **options)

    assert "continues on this machine, because injected. The steps after 8 are" in warning


@pytest.mark.parametrize("framework", PACKAGES)
@pytest.mark.parametrize(
    "fault",
    [
        (FOLLOWER, "check", 4),
        (FOLLOWER, "check", 7),
        (FOLLOWER, "compare_outcome", 4),
        (FOLLOWER, "begin_update", 5),
        (FOLLOWER, "begin_update", 6),
        (FOLLOWER, "end_step", 3),
        (FOLLOWER, "end_step", 10),
        (FOLLOWER, "note_update", 1),
        (FOLLOWER, "note_update", 2),
        (FOLLOWER, "note_update", 3),
        (FOLLOWER, "catch_up", 1),
        (WEIGHTS, "clear_moments", 2),
        (WEIGHTS, "load_average", 2),
        (JOB, "values_of", 1),
        (JOB, "restart_path", 2),
    ],
    ids=lambda fault: f"{fault[1]}-{fault[2]}",
)
def test_exception_in_greedw_leaves_the_result_unchanged(compare, framework, fault):
    warnings = compare(framework, "accumulation", "normalization", "average", fault=fault)

    assert ["ZeroDivisionError" in one for one in warnings] == [True], warnings


@pytest.mark.parametrize("framework", ["lightning", "trainer"])
@pytest.mark.parametrize("number", [5, 6])
def test_exception_in_a_skipped_backward_pass_loses_no_gradient(compare, framework, number):
    assert len(compare(framework, "accumulation", fault=(FOLLOWER, "note_backward", number))) == 1


@pytest.mark.parametrize("framework", PACKAGES)
@pytest.mark.parametrize("step", [12, 24])
def test_script_computes_a_kept_state_that_is_damaged(compare, framework, step):
    (warning,) = compare(framework, "average", checkpoints=(step - 2, step), damaged=(step,))

    assert f"The steps after {step - 2} are computed again" in warning


@pytest.mark.parametrize("period", [1, 3])
@pytest.mark.parametrize("feature", [*CHANGES, "stop", "ignored-label:9:10:11"])
def test_checkpoint_keeps_the_change_for_which_a_script_leaves(compare, feature, period):
    assert isinstance(compare("loop", feature, checkpoints=range(0, 24, period)), list)


@pytest.mark.parametrize("framework", ["lightning", "trainer"])
@pytest.mark.parametrize("feature", ["gradient-log", "kept-gradient-log", "rate", "late-average"])
def test_checkpoint_gives_a_hook_the_gradients_and_weights_of_python(compare, framework, feature):
    assert isinstance(compare(framework, feature, checkpoints=range(24)), list)


def raise_in_handler(text):
    def handle(_number, _frame):
        raise TimeoutError(text)

    signal.signal(signal.SIGALRM, handle)
    signal.raise_signal(signal.SIGALRM)


@pytest.mark.parametrize(
    ("error", "survives", "name"),
    [
        (RunStoppedError, True, "RunStoppedError"),
        (raise_in_handler, True, "TimeoutError"),
        (DaemonError, False, "DaemonError"),
    ],
    ids=["greedw stop", "signal handler", "--together"],
)
def test_exception_reaches_the_script(compare, error, survives, name):
    raised = compare("loop", fault=(JOB, "loss_of", 3, error), survives=survives)

    assert raised == f"{name}('injected')"


def test_exception_while_catching_up_reaches_a_script_that_cannot_be_restarted(compare):
    fault = WEIGHTS, "compute_finite_gradient", 1

    assert compare("loop", "late-average", damaged=(6,), fault=fault).startswith("ZeroDivision")


def resume_points_without_spare_time(directory, stored):
    def run():
        points = []
        SavingTime.allows_next = False
        forked_jobs.ForkedJob.stored_steps = lambda _: stored
        forked_jobs.ForkedJob.restart_path = lambda _, step: str(directory / f"restart-{step}")
        forked_jobs.ForkedRun.record_resume_point = lambda _, step, _path: points.append(step)
        forked_jobs.run_script([directory, "loop"], has_jobs=True)
        return points

    return forked_jobs.in_fork(run)


def test_costly_resume_point_is_omitted_only_if_the_next_kept_state_is_stored(call, tmp_path):
    assert call(resume_points_without_spare_time, tmp_path, (6, 12, 24)) == [12, 24]


HANDLER = """
import signal, torch, greedw
from tests.scripts.forked_jobs import ForkedState

def open_state(*arguments, original=ForkedState.__init__):
    signal.raise_signal(signal.SIGUSR1)
    original(*arguments)

ForkedState.__init__ = open_state
model = torch.nn.Linear(1, 1)
signal.signal(signal.SIGUSR1, lambda *_: print(model.bias.item()))
loader = torch.utils.data.DataLoader(torch.ones(8, 1), 2)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for _ in greedw.train(model, loader, optimizer, lambda m, batch: m(batch).mean(), epochs=1):
    pass
print(model.bias.item())
"""


def test_signal_handler_gets_current_weights_during_the_wait_for_a_kept_state(call, tmp_path):
    (script := tmp_path / "train.py").write_text(HANDLER)

    printed, _, steps = call(forked_jobs.printed_in_fork, PACKAGES["loop"], script, has_jobs=True)

    in_handler, at_end = printed.split()
    assert (in_handler, steps) == (at_end, [{1, 2, 3, 4}])


MONITOR = """
import torch, lightning.pytorch as pl

class Module(pl.LightningModule):
    def training_step(self, batch, index):
        loss = self.net(batch).square().mean()
        if index == 2:
            self.log("rare", loss)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

torch.manual_seed(0)
module = Module()
module.net = torch.nn.Linear(1, 1)
off = "logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"
stopping = pl.callbacks.EarlyStopping("rare")
options = dict.fromkeys(off, False)
trainer = pl.Trainer(accelerator="cpu", max_epochs=2, callbacks=[stopping], **options)
trainer.fit(module, torch.utils.data.DataLoader(torch.ones(10, 1), 2))
print(stopping.best_score, module.net.bias)
"""


def test_script_leaves_a_job_that_lacks_a_monitored_value(call, tmp_path):
    if not find_spec("lightning"):
        pytest.skip("pip install -r tests/frameworks.txt")
    (script := tmp_path / "train.py").write_text(MONITOR)
    run = forked_jobs.printed_in_fork, PACKAGES["lightning"], script

    printed, warnings, _ = call(*run, has_jobs=True, own_steps=4)

    assert printed == call(*run, has_jobs=False)[0]
    assert any("the monitored value rare" in one for one in warnings)
