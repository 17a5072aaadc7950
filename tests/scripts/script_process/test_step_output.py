"""Only a step whose own code cannot reach a tracker may run in a thread of its script."""

import sys
from types import ModuleType

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.inputs.input_records import MODEL_ROOT
from greedw_p2p.scripts.inputs.input_search import InputSearch
from greedw_p2p.scripts.script_process.step_output import possible_tracker

LIBRARY = """
class Run:
    def emit(self, value): pass
def emit(value): pass
"""
SCRIPT = """
import functools, logging, math, os, queue, numpy, torch, unknown_library
{set_up}
class Model(torch.nn.Module):
    def forward(self, x):
        if x > 99:
            {statement}
        return x
model = Model()
model.run = unknown_library.Run()
"""


@pytest.fixture
def tracker_of(monkeypatch, tmp_path):
    def load(name, source, **variables):
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        vars(module).update(variables)
        exec(source, vars(module))  # noqa: S102
        return module

    def find(statement, set_up=""):
        load("unknown_library", LIBRARY)
        source = SCRIPT.format(set_up=set_up, statement=statement)
        with (tmp_path / "log.txt").open("w") as file:
            script = load("script", source, __file__=str(tmp_path / "script.py"), file=file)
            return possible_tracker(InputSearch(lambda: {MODEL_ROOT: script.model}))

    return find


@pytest.mark.parametrize(
    ("statement", "set_up", "tracker"),
    [
        ("unknown_library.emit(x)", "", "unknown_library"),
        ("self.run.emit(x)", "", "unknown_library"),
        ("emit(x)", "from unknown_library import emit", "unknown_library"),
        ("emit(x)", "emit = unknown_library.Run().emit", "unknown_library"),
        ("emit(x)", "emit = functools.partial(unknown_library.emit)", "unknown_library"),
        ("runs['a'].emit(x)", "runs = {'a': unknown_library.Run()}", "unknown_library"),
        ("run.emit(x)", "class Own(unknown_library.Run): pass\nrun = Own()", "unknown_library"),
        ("report(x)", "def report(x): unknown_library.Run().emit(x)", "unknown_library"),
        ("import absent_library", "", "absent_library"),
        ("values.put(x)", "values = queue.Queue()", "queue"),
        ("file.writelines(x)", "", "an open file"),
        ("emit(x)", "emit = file.write", "an open file"),
    ],
)
def test_tracker_is_found_on_a_branch_that_no_step_has_taken(
    tracker_of, statement, set_up, tracker
):
    assert tracker_of(statement, set_up) == tracker


@pytest.mark.parametrize(
    ("statement", "set_up"),
    [
        ("x = torch.log(x) + math.log(numpy.pi) + len(os.path.join('a', 'b'))", ""),
        ("x = sqrt(x) + random()", "from math import sqrt\nfrom random import random"),
        ("print(x), log.info(x)", "log = logging.getLogger()"),
        ("pass", "def evaluate(): unknown_library.emit(1), file.write('')"),
    ],
)
def test_step_that_only_computes_or_prints_has_no_tracker(tracker_of, statement, set_up):
    assert tracker_of(statement, set_up) == ""
