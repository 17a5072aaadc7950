"""The detection of a training that does not use the cluster."""

import json
import subprocess
import sys
from fnmatch import fnmatchcase

import pytest

from greedw_p2p.scripts.script_process.local_training import LocalTrainingDetector
from tests.scripts.conftest import SAMPLES, WAIT_S

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")


@pytest.fixture
def reports():
    warnings, refusals = [], []
    detector = LocalTrainingDetector("a.py", lambda: False, warnings.append, refusals.append)
    yield warnings, refusals
    detector.stop()


@pytest.mark.parametrize("is_functional", [False, True])
def test_own_optimizer_is_refused_without_an_earlier_warning(reports, is_functional):
    model, (warnings, refusals) = torch.nn.Linear(2, 1), reports
    for _ in range(5):
        assert not refusals
        loss = model(torch.ones(2)).sum()
        if is_functional:
            (model.weight.grad,) = torch.autograd.grad(loss, model.weight)
        else:
            loss.backward()
        assert not warnings
        model.weight.data -= 0.1 * model.weight.grad
    assert "a.py has its own training loop" in str(refusals[0])


def test_backward_passes_that_train_no_parameter_are_not_refused(reports):
    model, sample = torch.nn.Linear(2, 1), torch.ones(2, requires_grad=True)
    for _ in range(65):
        model(sample).sum().backward()
        sample.data += sample.grad
        torch.nn.Linear(2, 1)(sample).sum().backward()
    torch.nn.Linear(2, 1, device="meta").weight.sum().backward()
    assert list(map(len, reports)) == [1, 0]


def test_backward_pass_is_not_inspected_during_the_capture_of_a_cuda_graph(reports, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
    torch.nn.Linear(2, 1).weight.sum().backward()
    assert reports == ([], [])


CALL = "ProgramError: *greedw.train(model, batches, sgd, loss_fn, epochs=epochs"
RANKS = "NeedsRanksError: * loop\nIt uses {}, so it can train as ranks."
REMEDIES = {
    "plain": CALL + ")`, * returns the loss. For a metric, *`return loss, {*step.sums.",
    "logs_rank": CALL + ")`, * returns the loss. *step.sums.",
    "per_step": CALL + ", scheduler=decay)`*",
    "per_epoch": CALL + ', scheduler=decay, scheduler_interval="epoch")`*',
    "per_epoch short": CALL + ', scheduler=decay, scheduler_interval="epoch")`*',
    "plateau": CALL + ")`*Keep the step of ReduceLROnPlateau*",
    "own_rate": CALL + ", scheduler=scheduler)`*LambdaLR.",
    "accumulate clip compiled": CALL + ", accumulate=3, clip_norm=0.5)`*",
    "clip_value": CALL + ")`*only by the 2-norm*",
    "amp": CALL + ')`*Remove the GradScaler*torch.autocast("cpu", torch.bfloat16)*',
    "stream": CALL + ")`*use a map-style data set*",
    "framework": "NeedsRewriteError: a.py trains with skorch, which greedw cannot *--ranks all.",
    "tests_rank": "NeedsRanksError: *greedw.train(*Only if it calls init_process_group*",
    "tests_rank imports_ddp": RANKS.format("torch.distributed"),
    "framework installed_ddp": RANKS.format("torch.distributed"),
    "framework other_ddp": "NeedsRewriteError: a.py trains with skorch, *",
    "spawned": "NeedsRanksError: *The processes of torch.multiprocessing.spawn can run as ranks.",
    "own_group": "NeedsRanksError: *from the variables RANK and WORLD_SIZE.",
    "accelerate": RANKS.format("Accelerate"),
}


@pytest.mark.slow
def test_each_loop_gets_the_remedy_that_fits_it():
    pytest.importorskip("accelerate", reason="Accelerate is not installed")
    script = SAMPLES.parent / "refusal_samples" / "refused_loops.py"
    output = subprocess.check_output([sys.executable, script, *REMEDIES], timeout=WAIT_S)
    for (case, pattern), line in zip(REMEDIES.items(), output.splitlines(), strict=True):
        assert fnmatchcase(json.loads(line), pattern), (case, line)
