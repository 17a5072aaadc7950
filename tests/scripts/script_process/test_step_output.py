"""Only a step whose own code cannot reach a tracker may run in a thread of its script."""

import signal
import sys
from types import ModuleType

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.inputs.input_records import MODEL_ROOT
from greedw_p2p.scripts.inputs.input_search import InputSearch
from greedw_p2p.scripts.machine.discarded_output import without_own_output
from greedw_p2p.scripts.script_process.step_output import (
    StepWriteError,
    possible_tracker,
    private_output,
)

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
        ("import cv2", "", "cv2"),
        ("from torchvision.io import write_png", "", "torchvision.io"),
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


OWN_FUNCTIONS = """
import numpy, pathlib, signal
def update(path): open(path, "r+").close()
def update_path(path): pathlib.Path(path).open("r+").close()
def read_map(path): return int(numpy.memmap(path)[0])
def handle(number, frame): print("handled")
def step(): print("loss"), signal.raise_signal(signal.SIGUSR1)
"""


@pytest.fixture
def own(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "own_functions", module := ModuleType("own_functions"))
    module.__file__ = str(tmp_path / "own_functions.py")
    exec(OWN_FUNCTIONS, vars(module))  # noqa: S102
    return module


def test_step_may_open_a_file_for_updates_only_through_a_librarys_reader(own, tmp_path):
    (path := tmp_path / "data.bin").write_bytes(b"\7")
    with private_output(lambda: True):
        assert own.read_map(path) == 7
        for update in own.update, own.update_path:
            with pytest.raises(StepWriteError):
                update(path)


def test_check_keeps_the_output_of_a_signal_handler_and_its_stream(own, capsys):
    previous = signal.signal(signal.SIGUSR1, own.handle)
    try:
        with without_own_output():
            own.step()
            stream = sys.stdout
    finally:
        signal.signal(signal.SIGUSR1, previous)

    assert capsys.readouterr().out == "handled\n"
    with without_own_output():
        assert sys.stdout is stream
