"""Scripts with read-only mappings, lazy imports and other new features have python's result."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.conftest import WAIT_S, Reference, assert_same_output, assert_stays_on_cluster
from tests.scripts.forked_jobs import printed_in_fork
from tests.support.scripts.restarts import PACKAGES, run_and_restart

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
needs_3_15 = pytest.mark.skipif(sys.version_info < (3, 15), reason="it is new in Python 3.15")

MODULES = {
    "settings.py": """
import random
SCALE, TABLE, GENERATOR, best = 1, [1], random.Random(0), 0
def scale():
    return SCALE
def remember(value):
    global best
    best += value
    return best
""",
    "results.py": """
import logging, types, settings, torch
LOG, STATE = logging.getLogger(), types.SimpleNamespace(best=0)
NOISE, LAYER = torch.rand(()), torch.nn.Linear(1, 1)
settings.TABLE.append(2)
def counter():
    count = 0
    def add(number):
        nonlocal count
        count += number
        return count
    return add
add = counter()
""",
    "package/__init__.py": "ONE = 1",
    "package/inner.py": "SCALE = 1",
    "package/relative.py": "def late():\n    from .inner import SCALE\n    return SCALE",
    "package/exports.py": "lazy from .inner import SCALE",
}
SCRIPT = """
import collections, os, random, sys, types, greedw, torch
from importlib import import_module
sys.path.insert(0, os.path.dirname(__file__))
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer, scheduler = torch.optim.SGD(model.parameters(), 0.02), None
data = torch.arange(96.0)[:, None] / 96
always = late = result = lambda: 1
inputs = lambda batch: batch
def loss(model, batch):
    x = inputs(batch)
    is_late = len(x) == 8 and x[0] >= 0.5
    return model(x).square().mean() * always() * (late() if is_late else 1)
{set_up}
loader = torch.utils.data.DataLoader(data, 8)
for step in greedw.train(model, loader, optimizer, loss, epochs=2, scheduler=scheduler):
    if step.number == {step}: {change}
print(f"{{model.bias.item():.6f}} {{result()}}", file=open(__file__ + ".out", "w"))
"""


def write_project(directory, set_up, change="pass", step=2):
    (directory / "package").mkdir()
    for name, source in MODULES.items():
        (directory / name).write_text(source)
    script = directory / "script.py"
    script.write_text(SCRIPT.format(set_up=set_up, change=change, step=step))
    return script


def take_result(script):
    result = Path(f"{script}.out").read_text()
    Path(f"{script}.out").unlink()
    return result


@pytest.fixture(params=[0, 3], ids=["together", "hand-over"])
def compare(request, call, tmp_path):
    """Return a function that returns the warnings, and the last step that a job has computed."""

    def compare_script(*parts):
        script = write_project(tmp_path, *parts)
        call(printed_in_fork, PACKAGES["loop"], script, has_jobs=False)
        expected = take_result(script)
        options = {"has_jobs": True, "own_steps": request.param}
        refusal, warnings, jobs = call(printed_in_fork, PACKAGES["loop"], script, **options)
        print(warnings, jobs)  # noqa: T201
        assert not refusal
        assert_same_output(take_result(script), expected)
        return warnings, max(set().union(*jobs), default=0)

    return compare_script


def cases(table):
    """Return the rows of a table. The beginning of a name tells whether it suits every Python."""
    general = "proxy", "subclass", "library", "tensor", "inner import"
    return [
        pytest.param(row, id=name, marks=() if name.startswith(general) else needs_3_15)
        for name, row in table.items()
    ]


UNCHANGED = {
    "frozendict with settings": ("table = frozendict(a=2); always = lambda: table['a']",),
    "frozendict that is replaced by an equal one": (
        "table = frozendict(a=2); always = lambda: table['a']",
        "table = table | {'a': 2}",
    ),
    "frozendict as a sample": (
        "data = [frozendict(x=x) for x in data]; inputs = lambda batch: batch['x']",
    ),
    "frozendict with the model": (
        "table = frozendict(net=model); always = lambda: 1 + table['net'].weight.square().sum()",
    ),
    "subclass of dict": (
        "class Table(dict): pass\ntable = Table(a=1); table.scale = 2; late = lambda: table.scale",
    ),
    "library container": (
        "table = collections.OrderedDict(a=1); table.scale = 2; late = lambda: table.scale",
    ),
    "library container with a factory": (
        "table = collections.defaultdict(list, a=2); always = lambda: table['a']",
    ),
    "tensor that no step reads, with an attribute": ("one = torch.ones(())", "one.best = 1"),
    "tensor that the compiler marks": ("", "torch._dynamo.mark_static_address(model.bias)"),
    "tensor in a long list, with a cycle of attributes": (
        (
            "rows = [torch.ones(()) for _ in range(5000)]; rows[0].rows = rows\n"
            "always = lambda: rows[1]"
        ),
    ),
    "inner import": ("def always():\n    import settings\n    return settings.SCALE",),
    "inner import of a library": ("def late():\n    import math\n    return math.pi",),
    "proxy with settings": ("view = types.MappingProxyType({'a': 2}); always = lambda: view['a']",),
    "lazy function": ("lazy from settings import scale\nalways = lambda: scale()",),
    "lazy constant": ("lazy from settings import SCALE\nalways = lambda: SCALE",),
    "lazy module of the data set": (
        (
            "lazy import settings\n"
            "class Data(torch.utils.data.Dataset):\n"
            "    __len__ = lambda self: 96\n"
            "    __getitem__ = lambda self, n: torch.tensor([n / 96 * settings.SCALE])\n"
            "data = Data()"
        ),
    ),
    "lazy module that only the script uses": ("lazy import settings", "settings.remember(1)", 5),
    "lazy library that no step needs": (
        "lazy import colorsys, absent\nalways = lambda: 1 if model else colorsys.A + absent.A",
    ),
    "sentinel": ("UNSET = mode = sentinel('UNSET'); always = lambda: 1 + (mode is UNSET)",),
}


@pytest.mark.parametrize("case", cases(UNCHANGED))
def test_job_computes_all_steps_of_a_script_that_changes_nothing(compare, case):
    assert compare(*case) == ([], 24)


CHANGED = {
    "frozendict with a list": (
        "table = frozendict(a=[1]); late = lambda: table['a'][0]",
        "table['a'][0] = 3",
    ),
    "frozendict with a tensor": (
        "table = frozendict(a=torch.ones(())); late = lambda: table['a']",
        "table['a'].fill_(3)",
    ),
    "frozendict with a layer": (
        "table = frozendict(a=torch.nn.Hardtanh()); late = lambda: table['a'](torch.ones(()))",
        "table['a'].max_val = 0.1",
    ),
    "frozendict with a function": (
        "scale = 1; table = frozendict(a=lambda: scale); late = lambda: table['a']()",
        "scale = 3",
    ),
    "frozendict with many items": (
        "table = frozendict({n: [1] for n in range(300)}); late = lambda: table[7][0]",
        "table[7][0] = 3",
        12,
    ),
    "frozendict that is replaced": (
        "table = frozendict(a=1); late = lambda: table['a']",
        "table = table | {'a': 3}",
    ),
    "frozendict as a sample": (
        "data = [frozendict(x=x.clone()) for x in data]; inputs = lambda batch: batch['x']",
        "data[77]['x'].fill_(3)",
    ),
    "subclass of dict": (
        "class Table(dict): pass\ntable = Table(a=1); table.scale = 1; late = lambda: table.scale",
        "table.scale = 3",
    ),
    "subclass of dict that is replaced": (
        "class Table(dict): scale = 1\ntable = Table(a=1); late = lambda: table.scale",
        "table = Table(a=1); table.scale = 3",
    ),
    "subclass of dict with a new attribute": (
        "class Table(dict): scale = 1\ntable = Table(a=1); late = lambda: table.scale",
        "table.scale = 3",
    ),
    "subclass of dict with a computed name": (
        (
            "class Table(dict): pass\ntable = Table(a=1); table.a = table.bb = 1\n"
            "always = lambda: table.a; late = lambda: getattr(table, 'b' * len(table.__dict__))"
        ),
        "table.bb = 3",
    ),
    "subclass of dict that is its own __dict__": (
        (
            "class Table(dict): pass\ntable = Table(scale=1); table.__dict__ = table\n"
            "late = lambda: table.scale"
        ),
        "table.scale = 3",
    ),
    "subclass of dict as a sample": (
        (
            "class Sample(dict): scale = 1\n"
            "class Data(torch.utils.data.Dataset):\n"
            "    __len__ = lambda self: 96\n"
            "    __getitem__ = lambda self, n: self.rows[n]['x'] * self.rows[n].scale\n"
            "rows = [Sample(x=x) for x in data]; data = Data(); data.rows = rows"
        ),
        "rows[77].scale = 3",
    ),
    "subclass of list": (
        "class Rows(list): pass\nrows = Rows([1]); rows.scale = [1]; late = lambda: rows.scale[0]",
        "rows.scale[0] = 3",
    ),
    "subclass of list as the data set": (
        (
            "class Data(list):\n"
            "    def __getitem__(self, n):\n"
            "        return list.__getitem__(self, n) * (self.scale if n == 77 else 1)\n"
            "data = Data(data); data.scale = 1"
        ),
        "data.scale = 3",
    ),
    "subclass of list with slots": (
        (
            "class Rows(list): __slots__ = ['scale']\n"
            "rows = Rows(); rows.scale = 1; late = lambda: rows.scale"
        ),
        "rows.scale = 3",
    ),
    "library container": (
        "table = collections.OrderedDict(a=1); table.scale = 1; late = lambda: table.scale",
        "table.scale = 3",
    ),
    "library container with a new attribute": (
        "table = collections.Counter(); late = lambda: getattr(table, 'scale', 1)",
        "table.scale = 3",
    ),
    "library container with many items": (
        (
            "table = collections.Counter(range(300)); table.scale = [1]\n"
            "late = lambda: table.scale[0]"
        ),
        "table.scale[0] = 3",
    ),
    "library container in the model": (
        (
            "model.table = collections.OrderedDict(); model.table.scale = 1\n"
            "late = lambda: model.table.scale"
        ),
        "model.table.scale = 3",
    ),
    "library container whose method reads the attribute": (
        (
            "from email._header_value_parser import TokenList\n"
            "rows = TokenList(); late = lambda: 1 + len(rows.all_defects)"
        ),
        "rows.defects.append(1)",
    ),
    "library container with a factory": (
        "table = collections.defaultdict(int); late = lambda: len(str(table.copy()['a']))",
        "table.default_factory = float",
    ),
    "library container whose factory reads a variable": (
        (
            "scale = 1; table = collections.defaultdict(lambda: scale)\n"
            "late = lambda: table.copy()['a']"
        ),
        "scale = 3",
    ),
    "tensor with an attribute": (
        "one = torch.ones(()); one.scale = 1; late = lambda: one.scale",
        "one.scale = 3",
    ),
    "tensor with a new attribute": (
        "one = torch.ones(()); late = lambda: getattr(one, 'scale', 1)",
        "one.scale = 3",
    ),
    "tensor among the parameters": (
        (
            "model.bias.scale = 1\n"
            "late = lambda: sum(getattr(one, 'scale', 0) for one in model.parameters())"
        ),
        "model.bias.scale = 3",
    ),
    "tensor among the parameters with a new attribute": (
        "late = lambda: sum(getattr(one, 'scale', 1) for one in model.parameters())",
        "model.bias.scale = 3",
    ),
    "tensor with a new attribute whose name is computed": (
        "late = lambda: getattr(model.bias, 'SCALE'.lower(), 1)",
        "model.bias.scale = 3",
    ),
    "tensor whose attributes are counted": (
        "late = lambda: 1 + len(vars(model.bias))",
        "model.bias.scale = 3",
    ),
    "tensor with a list whose name is computed": (
        "model.bias.scale = [1]; late = lambda: getattr(model.bias, 'SCALE'.lower())[0]",
        "model.bias.scale[0] = 3",
    ),
    "tensor with a new attribute that a library reads": (
        "import inspect; late = lambda: torch.as_tensor(inspect.unwrap(model.bias)).detach()",
        "model.bias.__wrapped__ = 3",
    ),
    "frame with a new attribute whose name is computed": (
        (
            "import pandas; frame = pandas.DataFrame({'x': [1]})\n"
            "late = lambda: getattr(frame, 'SCALE'.lower(), 1)"
        ),
        "frame.scale = 3",
    ),
    "tensor in a list": (
        "rows = [torch.ones(()) for _ in range(9)]; late = lambda: getattr(rows[7], 'scale', 1)",
        "rows[7].scale = 3",
    ),
    **{
        f"tensor in a long list of {name}": (
            f"rows = [{item} for _ in range(5000)]; late = lambda: getattr({last}, 'scale', 1)",
            f"{last}.scale = 3",
            12,  # large data must change at a kept step
        )
        for name, item, last in (
            ("tensors", "torch.ones(())", "rows[-1]"),
            ("parameters", "torch.nn.Parameter(torch.ones(()))", "rows[-1]"),
            ("pairs", "(1, [torch.ones(())])", "rows[-1][1][0]"),
        )
    },
    "inner import": (
        "import settings as s\ndef late():\n    import settings\n    return settings.SCALE",
        "s.SCALE = 3",
    ),
    "inner import of a name": (
        "import settings\ndef late():\n    from settings import TABLE\n    return TABLE[0]",
        "settings.TABLE[0] = 3",
    ),
    "inner import of a function": (
        "import settings\ndef late():\n    from settings import scale\n    return scale()",
        "settings.SCALE = 3",
    ),
    "inner import of a submodule": (
        (
            "from package import inner\n"
            "def late():\n    import package.inner\n    return package.inner.SCALE"
        ),
        "inner.SCALE = 3",
    ),
    "inner import that is relative": (
        "from package import inner\nfrom package.relative import late",
        "inner.SCALE = 3",
    ),
    "inner import in the first step": (
        (
            "def always():\n    import settings\n    return settings.TABLE[0]\n"
            "def late():\n    import settings\n    return settings.SCALE"
        ),
        "import_module('settings').SCALE = 3",
    ),
    "proxy of a dict": (
        "table = {'a': 1}; view = types.MappingProxyType(table); late = lambda: view['a']",
        "table['a'] = 3",
    ),
    "proxy with all values": (
        (
            "table = {'a': 1, 'b': 1}; view = types.MappingProxyType(table)\n"
            "late = lambda: view['a'] * sum(view.values())"
        ),
        "table['b'] = 3",
    ),
    "proxy beside its dict": (
        (
            "table = {'a': 1, 'b': 1}; view = types.MappingProxyType(table)\n"
            "always = lambda: table['a']; late = lambda: sum(view.values())"
        ),
        "table['b'] = 3",
    ),
    "proxy with a list": (
        "view = types.MappingProxyType({'a': [1]}); late = lambda: view['a'][0]",
        "view['a'][0] = 3",
    ),
    "lazy module": (
        "lazy import settings\nalways = lambda: settings.TABLE[0]; late = lambda: settings.SCALE",
        "settings.SCALE = 3",
    ),
    "lazy module after the first step": (
        "lazy import settings\nalways = lambda: settings.TABLE[0]; late = lambda: settings.SCALE",
        "settings.SCALE = 3",
        1,
    ),
    "lazy list": (
        "lazy from settings import TABLE\nalways = lambda: len(TABLE); late = lambda: TABLE[0]",
        "import_module('settings').TABLE[0] = 3",
    ),
    "sentinel": (
        "A, B = sentinel('A'), sentinel('B'); mode = A; late = lambda: 1 + (mode is A)",
        "mode = B",
    ),
    "unpacking in a comprehension": (
        "rows = [[1], [1]]; late = lambda: sum([*row for row in rows])",
        "rows[1][0] = 3",
    ),
    "template string": (
        "scale = 1; late = lambda: t'{scale}'.values[0]",
        "scale = 3",
    ),
}


@pytest.mark.parametrize("case", cases(CHANGED))
def test_further_job_takes_over_after_a_change(compare, case):
    assert compare(*case)[1] == 24


ALONE = {
    "lazy module": ("lazy import settings\nlate = lambda: settings.SCALE", "settings.SCALE = 3"),
    "lazy module with another name": (
        "lazy import settings\nlate = lambda: settings.SCALE",
        "import_module('settings').SCALE = 3",
    ),
    "lazy constant": (
        "__lazy_modules__ = ['settings']\nfrom settings import SCALE\nlate = lambda: SCALE",
        "import_module('settings').SCALE = 3",
    ),
    "lazy submodule": (
        (
            "lazy import package.inner\n"
            "always = lambda: package.ONE; late = lambda: package.inner.SCALE"
        ),
        "package.inner.SCALE = 3",
    ),
    "lazy name of another module": (
        "from package import exports\nlate = lambda: exports.SCALE",
        "import_module('package.inner').SCALE = 3",
    ),
}


@pytest.mark.parametrize("case", cases(ALONE))
def test_script_stays_alone_if_a_step_can_reach_an_unused_lazy_import(compare, case):
    (warning,), last_step = compare(*case)

    assert ("import it without lazy" in warning, last_step) == (True, 0)


def test_script_stays_alone_if_a_late_step_imports_its_own_code(compare):
    set_up = "def late():\n    import settings\n    return settings.SCALE"

    (warning,), last_step = compare(set_up, "import_module('settings').SCALE = 3", 5)

    assert ("outside any function" in warning, last_step) == (True, 0)


SIDE_EFFECTS = {
    "frozendict with a tensor": (
        (
            "table = frozendict(a=torch.ones(())); always = lambda: table['a'].mul_(0.9).item()\n"
            "result = lambda: table['a']"
        ),
    ),
    "proxy with a tensor": (
        (
            "view = types.MappingProxyType({'a': torch.ones(())})\n"
            "always = lambda: view['a'].mul_(0.9).item(); result = lambda: view['a']"
        ),
    ),
    "frozendict with a late write": (
        "rows = frozendict(a=[]); late = lambda: rows['a'].append(1) or 1; result = rows.copy",
    ),
    "lazy module of a late sample": (
        (
            "lazy import settings\n"
            "class Data(torch.utils.data.Dataset):\n"
            "    __len__ = lambda self: 96\n"
            "    __getitem__ = lambda self, n: torch.tensor([settings.SCALE if n == 70 else 0.1])\n"
            "data = Data()"
        ),
        "import_module('settings').SCALE = 3",
    ),
}


@pytest.mark.parametrize("case", cases(SIDE_EFFECTS))
def test_step_with_a_side_effect_has_pythons_result(compare, case):
    compare(*case)


LEAVING = {
    "lazy library of a late step": ("lazy import math\nlate = lambda: math.sqrt(2)",),
    "lazy library of a schedule": (
        (
            "lazy import math\n"
            "factor = lambda n: 1 if n < 9 else math.cos(n / 24)\n"
            "scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)"
        ),
    ),
    "lazy generator": ("lazy import settings\nalways = lambda: settings.GENERATOR.random()",),
    "frozendict as a sample that the data set modifies": (
        (
            "class Data(torch.utils.data.Dataset):\n"
            "    def __init__(self): self.rows = [frozendict(x=x.clone()) for x in data]\n"
            "    __len__ = lambda self: 96\n"
            "    __getitem__ = lambda self, n: self.rows[n]['x'].mul_(0.9)\n"
            "data = Data()"
        ),
    ),
}


@pytest.mark.parametrize("compare", [3], indirect=True)
@pytest.mark.parametrize("case", cases(LEAVING))
def test_script_that_must_compute_steps_itself_has_pythons_result(compare, case):
    assert compare(*case)[0]


RESTARTED = {
    "frozendict with a list": (
        "table = frozendict(a=[]); result = lambda: table",
        "table['a'].append(1)",
    ),
    "frozendict that is replaced": (
        "table = frozendict(a=0); result = lambda: table",
        "table |= {'a': 1}",
    ),
    "frozendict with an object": (
        "table = frozendict(a=types.SimpleNamespace(b=0)); result = lambda: table",
        "table['a'].b = 1",
    ),
    "frozendict with a generator": (
        "table = frozendict(a=random.Random(0)); always = lambda: table['a'].random()",
    ),
    "subclass of dict": (
        "class Table(dict): pass\ntable = Table(a=1); table.best = 0; result = lambda: table.best",
        "table.best = 1",
    ),
    "proxy with a list": (
        "view = types.MappingProxyType({'a': []}); result = lambda: dict(view)",
        "view['a'].append(1)",
    ),
    "proxy with a generator": (
        (
            "view = types.MappingProxyType({'a': random.Random(0)})\n"
            "always = lambda: view['a'].random()"
        ),
    ),
    "library container": (
        "table = collections.OrderedDict(a=1); table.best = 0; result = lambda: table.best",
        "table.best = 1",
    ),
    "tensor with an attribute": (
        "one = torch.ones(()); one.best = 0; result = lambda: one.best",
        "one.best = 1",
    ),
    "lazy module": ("lazy import settings\nresult = lambda: settings.best", "settings.best = 1"),
    "lazy function": (
        "lazy from settings import remember\nresult = lambda: remember(0)",
        "remember(1)",
    ),
    "lazy submodule": (
        "lazy import package.inner\nresult = lambda: package.inner.SCALE",
        "package.inner.SCALE = 3",
    ),
    "lazy object with two names": (
        (
            "lazy from results import STATE\n"
            "result = lambda: (STATE.best, STATE is import_module('results').STATE)"
        ),
        "STATE.best = 1",
    ),
    "inner import": (
        (
            "def remember(n):\n    import settings\n    return settings.remember(n)\n"
            "result = lambda: remember(0)"
        ),
        "remember(1)",
    ),
    "inner import of the set-up": (
        "result = lambda: import_module('settings').best; result()",
        "import_module('settings').best = 1",
    ),
    "inner import of a step": (
        (
            "def always():\n    import settings\n    return settings.SCALE\n"
            "result = lambda: import_module('settings').best"
        ),
        "import_module('settings').best = 1",
    ),
    "lazy module of a step": (
        "lazy import settings\nalways = lambda: settings.SCALE; result = lambda: settings.best",
        "settings.best = 1",
    ),
    "inner import of a list": (
        "result = lambda: (TABLE, TABLE is import_module('settings').TABLE)",
        "from settings import TABLE; TABLE.append(2)",
    ),
    "inner import in the loop": (
        "result = lambda: results.add(0)",
        "import results; results.add(1)",
    ),
    "inner import with side effects": (
        (
            "import settings\n"
            "result = lambda: (import_module('results').NOISE, settings.TABLE, torch.rand(()))"
        ),
        "import_module('results')",
    ),
    "inner import with a generator": (
        "result = lambda: import_module('settings').GENERATOR.random()",
        "import_module('settings').GENERATOR.random()",
    ),
    "inner import with a model": (
        "result = lambda: import_module('results').LAYER.bias.item()",
        "import_module('results').LAYER.bias.data.add_(1)",
    ),
    "lazy library": ("lazy import colorsys", "colorsys.ONE_THIRD"),
    "lazy list": (
        "import settings as s\nlazy from settings import TABLE\nresult = lambda: s.TABLE",
        "TABLE.append(2)",
    ),
}


def restart(call, script):
    """Return the warnings of a restart after step 5."""
    options = {"script": script, "job": None, "has_jobs": True, "own_steps": 5}
    return call(run_and_restart, PACKAGES["loop"], [script], **options)[0]


@pytest.mark.parametrize("case", cases(RESTARTED))
def test_restart_has_the_scripts_variables(call, tmp_path, case):
    script = write_project(tmp_path, *case)
    call(printed_in_fork, PACKAGES["loop"], script, has_jobs=False)
    expected = take_result(script)

    assert (restart(call, script), take_result(script)) == ([], expected)


LAZY_LOOP = """
lazy import greedw, torch
lazy import absent
lazy from package.inner import SCALE
lazy from settings import remember, scale
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
loader = torch.utils.data.DataLoader(torch.arange(96.0)[:, None] / 96, 8)
optimizer = torch.optim.SGD(model.parameters(), 0.02)
loss = lambda model, x: model(x).square().mean() * scale() * SCALE
for step in greedw.train(model, loader, optimizer, loss, epochs=2):
    remember(1)
print(f"{model.bias.item():.6f} {remember(0)}")
"""
LAZY_TRAINER = """
lazy import sys, torch
lazy from transformers import Trainer, TrainingArguments
lazy from settings import scale
class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean() * scale()}
torch.manual_seed(0)
options = TrainingArguments(sys.argv[1], use_cpu=True, report_to="none", save_strategy="no")
samples = [{"x": x} for x in torch.rand(32, 1)]
trainer = Trainer(model := Model(1, 1), options, train_dataset=samples)
trainer.remove_callback(trainer.callback_handler.callbacks[-1])
trainer.train()
print(f"{model.bias.item():.6f}")
"""
FILTERED_LOOP = """
import sys
sys.set_lazy_imports_filter(lambda importer, *_: importer == "__main__")
sys.set_lazy_imports("all")
""" + LAZY_LOOP.replace("lazy ", "")


@needs_3_15
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(
    ("source", "options"),
    [
        (LAZY_LOOP, ["--together"]),
        (LAZY_LOOP, ["--on", "b"]),
        (LAZY_TRAINER, ["--together"]),
        (FILTERED_LOOP, ["--together"]),
    ],
    ids=["job", "whole run", "trainer", "filter"],
)
def test_machines_get_the_lazily_imported_files_and_packages(pair, greedw, source, options):
    if "transformers" in source and not find_spec("transformers"):
        pytest.skip("pip install -r tests/frameworks.txt")
    write_project(Path.cwd(), "").write_text(source)
    reference = Reference.start("script.py", "alone")

    done = greedw(
        "run", "--state-dir", pair.first.state_dir, *options, "script.py", "out", limit_s=WAIT_S
    )

    assert_stays_on_cluster(done)
    assert_same_output(done.out, reference.output())


@needs_3_15
@pytest.mark.usefixtures("project")
def test_job_takes_over_from_a_python_with_the_option_for_lazy_imports(pair, greedw):
    # Members run no option of the interpreter, so they import everything at once.
    source = FILTERED_LOOP.replace('sys.set_lazy_imports("all")', "").replace("import absent", "")
    write_project(Path.cwd(), "").write_text(source)
    python = sys.executable, "-X", "lazy_imports=all", "script.py"

    done = greedw("run", "--state-dir", pair.first.state_dir, "--together", *python, limit_s=WAIT_S)

    assert_stays_on_cluster(done)
    assert_same_output(done.out, subprocess.check_output(python, text=True))
