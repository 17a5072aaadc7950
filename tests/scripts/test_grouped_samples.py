"""The passes of real models, compiled models and late terms. A fork stands for a worker."""

import importlib
import math
import os
import runpy
import shutil
import sys
from functools import partial
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytest.importorskip("lightning", reason="pip install -r tests/frameworks.txt")

from greedw_p2p.compute.analysis import regrouping
from greedw_p2p.description.program_settings import SCRIPT_FILE, Regrouping
from greedw_p2p.loading.program_loader import ProgramLoader
from tests.compute.programs.rounds import Rounds, examine_program
from tests.scripts.forked_jobs import in_fork
from tests.support.scripts.submission import submit

SCRIPT = Path(__file__).with_name("label_samples") / "grouped.py"

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


def in_worker(function, directory, package, kind):
    importlib.import_module(package)
    shutil.copy(SCRIPT, directory)
    path = directory / SCRIPT_FILE
    request = in_fork(partial(submit, path, SCRIPT.name, [kind])) | {"micro_batch": None}
    return in_fork(partial(function, path, request))


def findings_of(path, request):
    regrouping._READING_FRACTION_MAX = math.inf
    return examine_program(path, **request)[0].program.findings


def train(path, request):
    """Move the shares in each step. Return the losses, the first fault and the number of graphs."""
    programs = ProgramLoader()
    spec, _ = examine_program(path, programs, **request)
    assert spec.unit_samples == 1
    rounds = Rounds(spec, programs=programs)
    for cut in range(1, 1 + spec.rounds):
        rounds.step([(0, cut), (cut, spec.batch)])
        if rounds.metric_sums.fault:
            break
    return rounds.losses, rounds.metric_sums.fault, rounds.backend.compiled_graphs()


def losses_of_python(directory):
    os.chdir(directory)
    sys.argv = [SCRIPT.name, "out", "static"]
    return runpy.run_path(SCRIPT.name, run_name="__main__")["losses"]


@pytest.mark.parametrize(
    ("kind", "is_split", "expected", "has_other_padding"),
    [
        ("llama", True, Regrouping.ACROSS_BATCHES, True),
        ("t5", True, Regrouping.WITHIN_BATCHES, False),
        ("longrope", True, Regrouping.NONE, False),
        ("longrope, given positions", False, Regrouping.NONE, False),
        ("neftune", True, Regrouping.NONE, False),
    ],
)
def test_model_keeps_its_padding_although_no_sample_shows_an_effect(
    call, tmp_path, kind, is_split, expected, has_other_padding
):
    findings = call(in_worker, findings_of, tmp_path, "transformers.trainer", kind)

    assert (findings.has_flexible_micro_batch, findings.regrouping) == (is_split, expected)
    assert bool(findings.shapes and findings.shapes.shortest) == has_other_padding


def test_static_graphs_get_few_sizes_while_the_shares_move(call, tmp_path):
    losses, fault, graphs = call(in_worker, train, tmp_path, "torch._dynamo", "static")

    assert not fault
    assert losses == pytest.approx(call(in_fork, partial(losses_of_python, tmp_path)), rel=1e-5)
    assert graphs <= 10, "the shares have 23 sizes"


@pytest.mark.parametrize(
    ("package", "kind"), [("lightning", "replaced term"), ("torch._dynamo", "compiled term")]
)
def test_untested_term_fails_its_step(call, tmp_path, package, kind):
    losses, fault, _ = call(in_worker, train, tmp_path, package, kind)

    assert len(losses) == 6
    assert "the loss has a new term" in fault


def test_step_that_uses_its_index_without_a_new_term_is_split(call, tmp_path):
    losses, fault, _ = call(in_worker, train, tmp_path, "lightning", "index")

    assert (len(losses), fault) == (16, "")
