"""A worker runs a script once, and opens its job in one mode after another."""

import importlib
import subprocess
import sys
from pathlib import Path

import pytest

from greedw_p2p.description.program_settings import SCRIPT_FILE
from greedw_p2p.loading.program_loader import ProgramLoader
from tests.compute.programs.reopening import modes_of, result_of
from tests.compute.programs.rounds import examine_program
from tests.scripts.conftest import WAIT_S

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.support.scripts.submission import in_new_process, submit

pytestmark = pytest.mark.slow


def reopen(path, request):
    programs = ProgramLoader()
    programs.load(str(path))
    spec, _ = examine_program(path, programs, **request)
    results = {index: result_of(one, programs) for index, one in enumerate(modes_of(spec))}
    assert examine_program(path, programs, **request)[0].program == spec.program
    return spec, results


def compare_with_fresh_workers(directory, script, *options):
    importlib.import_module("torch._dynamo")  # each process's optimizer would import it
    path = Path(directory, SCRIPT_FILE)
    spec, results = in_new_process(reopen, path, in_new_process(submit, path, script, options))
    for index, one in enumerate(modes_of(spec)):
        assert in_new_process(result_of, one, None) == results[index], one.mode


def test_reopened_script_trains_like_a_fresh_worker_in_every_mode(project):
    code = f"from {__name__} import *; compare_with_fresh_workers(*sys.argv[1:])"
    command = [sys.executable, "-c", code, project, "own_loop.py", "--norm"]
    subprocess.run(command, cwd=Path(__file__).parents[2], timeout=WAIT_S, check=True)
