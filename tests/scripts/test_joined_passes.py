"""Parts of two batches of one shape share a pass, if that gives the result of the script alone."""

import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from greedw_p2p.compute.programs.batches import SlicingError, concatenate
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.description.program_settings import SCRIPT_FILE
from greedw_p2p.loading.program_loader import ProgramLoader
from tests.compute.programs.rounds import Rounds, examine_program
from tests.scripts.conftest import WAIT_S

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.compute.pytorch.tensors import torch
from tests.support.scripts.plain_results import compare_in, train_with_python  # noqa: F401
from tests.support.scripts.submission import in_new_process, submit

SCRIPT = "equal_shapes.py"
SHARES = [(0, 6), (6, 3), (9, 3)]
JOINED, APART, WHOLE = [6, 3, 3], [4, 2, 2, 1, 3], [4, 4, 4]
SHORT_STEP = [4, 2]
"""The samples of the short last batch have a larger weight."""


def train_as_job(path, request, limit):
    def measure_headroom(work):
        work()
        return 2 if limit == "analysis" else 100

    host = ProgramHost(measure_headroom=measure_headroom)
    programs = ProgramLoader(host)
    spec, _ = examine_program(path, programs, **request | {"micro_batch": None})
    rounds, passes = Rounds(spec, programs=programs), []
    host.micro_batch_max, torch.is_training = 5 if limit == "host" else 100, True
    for _ in range(spec.rounds):
        torch.passes.clear()
        rounds.step(SHARES)
        assert not rounds.metric_sums.fault, rounds.metric_sums.fault
        passes.append(list(torch.passes))
    return rounds.losses, rounds.arrays(), passes


def passes_of(option, limit=None):
    path = Path(SCRIPT_FILE).absolute()
    request = in_new_process(submit, path, SCRIPT, [option])
    losses, arrays, passes = in_new_process(train_as_job, path, request, limit)
    expected = in_new_process(train_with_python, SCRIPT, option)
    np.testing.assert_allclose(losses, expected[0], 1e-4, equal_nan=False, err_msg=option)
    for name, array in expected[1].items():
        np.testing.assert_allclose(arrays[name], array, atol=1e-5, equal_nan=False, err_msg=option)
    return passes[-3:]


def compare_variants():
    for option in ("plain", "noise"):
        assert passes_of(option) == [JOINED, JOINED, SHORT_STEP], option
    for option in ("rows of one batch", "buffer of one batch"):
        assert passes_of(option) == [APART, APART, SHORT_STEP], option
    for option in ("reads names", "reads tasks"):
        assert passes_of(option) == [WHOLE, WHOLE, SHORT_STEP], option
    assert passes_of("plain", "analysis")[0] == APART
    for option, limit in (("plain", "host"), ("little memory", None)):
        assert passes_of(option, limit)[0] == [4, 2, 3, 3], option
    unlabeled, labeled, _ = passes_of("late unlabeled sample")
    assert (max(unlabeled), labeled) == (4, JOINED)


@pytest.mark.slow
def test_share_spans_two_batches_if_the_loss_and_the_memory_allow_it(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    project = shutil.copytree(Path(__file__).with_name("label_samples"), tmp_path / "project")
    code = f"from {__name__} import *; compare_in(sys.argv[1], compare_variants)"
    command = [sys.executable, "-c", code, project]
    subprocess.run(command, cwd=Path(__file__).parents[2], timeout=WAIT_S, check=True)


def test_concatenation_keeps_containers_and_shared_values():
    def batch(*rows):
        return {"x": (torch.tensor(rows), np.array(rows)), "names": list(map(str, rows)), "k": None}

    found = concatenate([batch(1, 2), batch(3)], [2, 1])

    assert [one.tolist() for one in found["x"]] == [[1, 2, 3]] * 2
    assert (type(found["x"]), found["names"], found["k"]) == (tuple, ["1", "2", "3"], None)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (torch.zeros(2, 3), torch.zeros(1, 4)),
        (torch.zeros(2), torch.zeros(1, dtype=torch.int64)),
        (torch.zeros(3, 2), torch.zeros(3, 1)),
        (torch.tensor(1), torch.tensor(1)),
        (torch.eye(2).to_sparse(), torch.ones(1, 2).to_sparse()),
        (torch.zeros(2), np.zeros(1, np.float32)),
        ({"a": None}, {"b": None}),
        ([torch.zeros(2)] * 2, [torch.zeros(1)]),
        ("one task", "another task"),
        (object(), object()),
    ],
)
def test_batches_that_differ_in_more_than_their_rows_are_not_concatenated(first, second):
    with pytest.raises(SlicingError):
        concatenate([first, second], [2, 1])
