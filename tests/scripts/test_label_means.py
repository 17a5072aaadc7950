"""Means over labels and sums of terms give a job the result of the script alone."""

import importlib
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.batches import SlicingError
from greedw_p2p.description.program_settings import SCRIPT_FILE, ZERO_LOSS
from greedw_p2p.loading.program_loader import ProgramLoader
from tests.compute.programs.rounds import Rounds, examine_program
from tests.scripts.conftest import WAIT_S

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.compute.pytorch.model import label_means
from greedw_p2p.compute.pytorch.tensors import torch
from tests.scripts.forked_jobs import run_in_fork
from tests.support.scripts.plain_results import compare_in, train_with_python  # noqa: F401
from tests.support.scripts.submission import in_new_process, submit

SPLIT = "smoothed class weights", "shifted in the loss", "own division", "selection"
WHOLE = "two means", "in-batch negatives", "sequence first"
LATE_SPLIT = "default index, two terms", "own index", "squeeze"
LATE_WHOLE = ("own index, two terms",)
SMALL_SPLIT = "samples", "zero times samples", "loop", "labels and decay"
SMALL_WHOLE = (
    "labels and samples", "mean and sum", "balance", "zero times balance",
    "inactive balance", "broadcast balance", "stacked balance",
)  # fmt: skip
TRAINER_SPLIT = "tokens", "tokens, ramp", "tokens, late", "no items"
TRAINER_WHOLE = (
    "balance", "balance, large", "balance, ramp", "balance, late", "balance, single batches",
    "samples", "samples, few labels",
)  # fmt: skip
SHARES = [(0, 1), (1, 1), (2, 3), (5, 1), (6, 18)]
MIDDLE_TERMS = (
    ("balance, once", SHARES),
    ("no items, middle", SHARES),
    ("tokens, middle", SHARES),
    ("tokens, middle", None),
)


def train_as_job(path, request, shares, micro_batch=None):
    programs = ProgramLoader()
    spec, notes = examine_program(path, programs, **request | {"micro_batch": micro_batch})
    rounds = Rounds(spec, programs=programs)
    for _ in range(spec.rounds):
        rounds.step(shares)
        assert not rounds.metric_sums.fault, rounds.metric_sums.fault
    return rounds.losses, rounds.arrays(), spec.unit_samples, notes


def submit_and_train(script, option, shares=SHARES, micro_batch=None):
    path = Path(SCRIPT_FILE).absolute()
    request = in_new_process(submit, path, script, [option])
    return in_new_process(train_as_job, path, request, shares, micro_batch)


def compare(script, option, *, is_whole, split_unit=1, micro_batch=None):
    losses, arrays, unit, notes = submit_and_train(script, option, micro_batch=micro_batch)
    assert (unit, "stay whole" in notes) == ((8, True) if is_whole else (split_unit, False)), option
    if option == "random masks":  # python draws other masks
        expected = submit_and_train(script, option, None)
    else:
        expected = in_new_process(train_with_python, script, option)
    np.testing.assert_allclose(losses, expected[0], 1e-4, equal_nan=False, err_msg=option)
    for name, array in expected[1].items():
        np.testing.assert_allclose(arrays[name], array, atol=1e-5, equal_nan=False, err_msg=option)


def small_terms():
    for loss in (*SMALL_SPLIT, *SMALL_WHOLE):
        compare("small_terms.py", loss, is_whole=loss in SMALL_WHOLE)
    assert "stay whole" in submit_and_train("small_terms.py", "sum and decay")[3]
    with pytest.raises(AssertionError, match="the loss has a new term"):
        submit_and_train("small_terms.py", "later term")


def trainer_terms():
    importlib.import_module("transformers.trainer")
    script = "token_terms.py"
    for loss in (*TRAINER_SPLIT, *TRAINER_WHOLE):
        compare(script, loss, is_whole=loss in TRAINER_WHOLE)
    compare(script, "samples", is_whole=False, split_unit=2, micro_batch=2)
    np.testing.assert_allclose(submit_and_train(script, "count, random masks")[0], 1, 1e-6)
    assert "stay whole" in submit_and_train(script, "balance, bfloat16")[3]
    assert "stay whole" not in submit_and_train(script, "tokens, bfloat16")[3]
    for loss, shares in MIDDLE_TERMS:
        with pytest.raises(AssertionError, match="the loss has a new term"):
            submit_and_train(script, loss, shares)
    with pytest.raises(AssertionError, match=r"combines samples in token_terms\.py, line"):
        submit_and_train(script, "tokens, mixed once")
    with pytest.raises(ProgramError, match="not proportional to the loss"):
        submit_and_train(script, "backward")


def means_over_labels():
    for loss in (*SPLIT, "random masks", *WHOLE):
        compare("tagger.py", loss, is_whole=loss in WHOLE)
    for loss in (*LATE_SPLIT, *LATE_WHOLE):
        unit = 2 if loss == "squeeze" else 1
        compare("late_samples.py", loss, is_whole=loss in LATE_WHOLE, split_unit=unit)
    compare("single_samples.py", "", is_whole=False)
    for module in ("trainer_seq2seq", "models.t5.modeling_t5"):
        importlib.import_module(f"transformers.{module}")
    compare("translator.py", "plain", is_whole=False)
    compare("translator.py", "late term", is_whole=True)


@pytest.mark.slow
@pytest.mark.skipif(not find_spec("accelerate"), reason="pip install transformers accelerate")
@pytest.mark.parametrize("losses", [means_over_labels, small_terms, trainer_terms])
def test_scripts_give_the_result_of_python_with_whole_batches_only_if_needed(
    tmp_path, monkeypatch, losses
):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    project = shutil.copytree(Path(__file__).with_name("label_samples"), tmp_path / "project")
    code = f"from {__name__} import *; compare_in(sys.argv[1], {losses.__name__})"
    command = [sys.executable, "-c", code, project]
    subprocess.run(command, cwd=Path(__file__).parents[2], timeout=4 * WAIT_S, check=True)


@pytest.mark.slow
@pytest.mark.skipif(not find_spec("accelerate"), reason="pip install transformers accelerate")
def test_short_step_does_not_end_the_job_of_a_loss_that_reads_its_batch_count(call, tmp_path):
    script = Path(__file__).with_name("label_samples") / "token_terms.py"
    arguments = [tmp_path, "balance"]

    warnings, jobs = call(
        run_in_fork, "transformers.trainer", arguments, has_jobs=True, script=script
    )

    assert (warnings, jobs) == ([], [{1, 2, 3, 4}])


def loss_of(labels, **options):
    logits = torch.zeros(len(labels), 3, requires_grad=True)
    return torch.nn.functional.cross_entropy(logits, labels, **options), logits


def test_part_with_another_divisor_than_its_labels_is_an_error():
    labels = torch.tensor([1, 2, -100, 0])
    field = label_means.find_labels([labels], loss_of(labels)[0])
    with pytest.raises(SlicingError, match="no longer a mean over the labels"):
        label_means.weighted_loss(loss_of(labels[:2], ignore_index=2)[0], labels, field, range(2))


def test_batch_without_labels_has_a_finite_loss_and_a_gradient_of_zero():
    labels, none = torch.tensor([1, -100]), torch.tensor([-100, -100])
    field = label_means.find_labels([labels], loss_of(labels)[0])
    loss, logits = loss_of(none[:1])
    (loss := label_means.weighted_loss(loss, none, field, range(1))).backward()
    assert (loss.item(), logits.grad.tolist()) == (-ZERO_LOSS, [[0, 0, 0]])


def test_class_weights_are_not_used_for_another_term_although_the_rare_class_is_missing():
    labels = torch.zeros(4, dtype=torch.int64)
    loss, logits = loss_of(labels, weight=torch.tensor([1.0, 1.0, 9.0]))
    assert label_means.find_labels([labels], loss).has_class_weights
    assert label_means.find_labels([labels], loss + logits[:, 0].mean()) is None
