"""A step that can reach a tracker gets no thread, and one that reports to it gets no job."""

import logging.handlers
import queue
import signal
import sys
from types import ModuleType

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.scripts.inputs.input_records import DATA_ROOT, MODEL_ROOT
from greedw_p2p.scripts.inputs.input_search import InputSearch
from greedw_p2p.scripts.machine.discarded_output import without_own_output
from greedw_p2p.scripts.script_process.loss_reports import refusing_log_records, trackers_of
from greedw_p2p.scripts.script_process.step_output import (
    StepWriteError,
    possible_tracker,
    private_output,
)

LIBRARY = """
class Run:
    def emit(self, value): pass
def emit(value): pass
def focal(value): return value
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
for name, value in globals().get("attributes", {{}}).items():
    setattr(model, name, value)
if "hook" in globals():
    model.register_forward_hook(hook)
"""
DATA = """
def read():
    unknown_library.emit(1)
    return unknown_library.info(1)
class Data(torch.utils.data.Dataset):
    def __getitem__(self, index):
        self.reader.emit(index)
        return read()
data = Data()
data.reader = unknown_library.Run()
"""


@pytest.fixture
def search_of(monkeypatch, tmp_path):
    def load(name, source, **variables):
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        vars(module).update(variables)
        exec(compile(source, variables.get("__file__", name), "exec"), vars(module))  # noqa: S102
        return module

    def find(statement, set_up=""):
        load("unknown_library", LIBRARY)
        source = SCRIPT.format(set_up=set_up, statement=statement)
        (path := tmp_path / "script.py").write_text(source)
        script = load("script", source, __file__=str(path), file=file)
        roots = {DATA_ROOT: vars(script).get("data"), "the loss function": vars(script).get("loss")}
        return InputSearch(lambda: {MODEL_ROOT: script.model, **roots})

    with (tmp_path / "log.txt").open("w") as file:
        yield find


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
        ("import absent_library as new; new.emit(x)", "", "absent_library"),
        ("import cv2; cv2.imwrite('a.png', x)", "", "cv2"),
        ("from torchvision.io import write_png; write_png(x)", "", "torchvision.io"),
        ("values.put(x)", "values = queue.Queue()", "queue"),
        ("file.writelines(x)", "", "an open file"),
        ("emit(x)", "emit = file.write", "an open file"),
        ("run = unknown_library.Run(); run.emit(x)", "", "unknown_library"),
        ("_ = unknown_library.emit(x)", "", "unknown_library"),
        ("x % 2 or unknown_library.emit(x)", "", "unknown_library"),
        ("self.run['loss'] = x", "", "unknown_library"),
        ("[one.emit(x) for one in runs]", "runs = [unknown_library.Run()]", "unknown_library"),
        ("report(x)", "def report(x): return unknown_library.emit(x)", "unknown_library"),
        ("report(x)", "report = lambda x: unknown_library.emit(x)", "unknown_library"),
        ("x = f(self.run, x)", "def f(to, x): to.emit(x); return x", "unknown_library"),
        ("f(x)", "def f(x, to=unknown_library.Run()): to.emit(x)", "unknown_library"),
        ("pass", "hook = lambda *_: unknown_library.emit(1)", "unknown_library"),
        ("pass", "def loss(): unknown_library.emit(1)", "unknown_library"),
        ("assert self.run.log(x)", "", "unknown_library"),
        ("pass", DATA.replace("library.emit", "library.log"), "unknown_library"),
        ("pass", DATA.replace("reader.emit", "reader.add_scalar"), "unknown_library"),
        (
            "pass",
            "def f(to): to.emit(1)\nloss = functools.partial(f, unknown_library.Run())",
            "unknown_library",
        ),
    ],
)
def test_tracker_is_found_on_a_branch_that_no_step_has_taken(search_of, statement, set_up, tracker):
    search = search_of(statement, set_up)

    assert possible_tracker(search) == tracker
    assert next(trackers_of(search)).startswith(tracker)


EVALUATION = """
def report(): unknown_library.emit(1)
attributes = {"compute_metrics": lambda: report()}
"""


@pytest.mark.parametrize(
    ("statement", "set_up"),
    [
        ("x = unknown_library.focal(x)", ""),
        ("return x + self.run.emit(x)", ""),
        ("x, _ = focal(x); self.log('x', x); x[0] = 0", "from unknown_library import focal"),
        ("x = unknown_library.focal(x); x.mul_(2); x.pop('labels'); print(x)", ""),
        ("loss = unknown_library.focal(x); self.loss.update(loss)", ""),
        ("unknown_library.rotate_(x)", ""),
        ("x = f(x)", "f = lambda x: unknown_library.focal(x)"),
        ("x = torch.log(unknown_library.focal(x))", ""),
        ("x = unknown_library.focal(x).log()", ""),
        ("sys.stdout.flush(); gc.collect()", "import gc, sys"),
        ("socket.socket().sendto(b'pass', 'address')", "import socket"),
        ("x = unknown_library.focal(x)", DATA),
        ("x = unknown_library.focal(x)", EVALUATION),
    ],
)
def test_library_that_computes_or_serves_other_code_gets_a_job(search_of, statement, set_up):
    search = search_of(statement, set_up)

    assert possible_tracker(search)
    assert not list(trackers_of(search))


def test_kernel_of_triton_gets_a_job_although_it_has_no_result(search_of):
    set_up = "kernel = type('JITFunction', (), {'__module__': 'triton.runtime.jit'})()"

    assert not list(trackers_of(search_of("kernel[(1,)](x)", set_up)))


@pytest.mark.parametrize(
    ("create", "name"),
    [
        (logging.StreamHandler, "log.txt"),
        (lambda _: logging.handlers.QueueHandler(queue.Queue()), "QueueHandler"),
    ],
)
def test_record_for_another_place_than_the_terminal_fails_a_members_step(tmp_path, create, name):
    logger = logging.Logger("loss")  # noqa: LOG001 - it has no other handlers
    logger.addHandler(logging.StreamHandler(sys.__stderr__))
    with refusing_log_records():
        logger.warning("step")
    with (tmp_path / "log.txt").open("w") as file:
        logger.addHandler(create(file))
        with pytest.raises(ProgramError, match=name), refusing_log_records():
            logger.warning("step")


@pytest.mark.parametrize(
    ("statement", "set_up"),
    [
        ("x = torch.log(x) + math.log(numpy.pi) + len(os.path.join('a', 'b'))", ""),
        ("x = sqrt(x) + random()", "from math import sqrt\nfrom random import random"),
        ("print(x), log.info(x)", "log = logging.getLogger()"),
        ("pass", "def evaluate(): unknown_library.emit(1), file.write('')"),
    ],
)
def test_step_that_only_computes_or_prints_has_no_tracker(search_of, statement, set_up):
    assert possible_tracker(search_of(statement, set_up)) == ""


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
