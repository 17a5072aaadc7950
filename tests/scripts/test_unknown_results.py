"""A check that raises, reaches a limit or cannot see a metric never lets a wrong step pass."""

import signal
from importlib import import_module
from importlib.util import find_spec
from textwrap import dedent

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from tests.scripts.conftest import assert_same_output
from tests.scripts.forked_jobs import printed_in_fork
from tests.support.scripts.restarts import NEVER, PACKAGES

pytestmark = pytest.mark.filterwarnings("ignore")

PRELUDE = """
import multiprocessing, os, random, greedw, numpy, torch
multiprocessing.current_process().daemon = False
multiprocessing.set_start_method("fork", force=True)
torch.manual_seed(0)
net = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(net.parameters(), 0.02)
class Data(torch.utils.data.Dataset):
    def __init__(self, size=96):
        self.size = size
    def __len__(self):
        return self.size
    def __getitem__(self, n):
        return {"x": torch.tensor([n / 96 + float(shift(self, n))])}
data, workers = Data(), 0
shift = log = on_start = after_epoch = lambda *_: 0
always = late = lambda x: 1
def loss(net, batch):
    x = batch["x"]
    is_late = len(x) == 8 and x[0] >= 0.5
    return net(x).square().mean() * always(x) * (late(x) if is_late else 1)
"""
LOADER = "\nloader = torch.utils.data.DataLoader(data, 8, num_workers=workers)"
TRAININGS = {
    "loop": """
        for step in greedw.train(net, loader, optimizer, loss, epochs=2):
            if step.number % 12 == 0:
                after_epoch()
    """,
    "lightning": """
        import lightning.pytorch as pl
        class Task(pl.LightningModule):
            def training_step(self, batch):
                return loss(self.net, batch)
            def on_train_start(self):
                on_start()
            def on_train_epoch_end(self):
                after_epoch()
            def configure_optimizers(self):
                return optimizer
        task = Task()
        task.net = net
        log = lambda value: task.log("value", value)
        if "compiles" in vars():
            task = torch.compile(task, backend="eager")
        pl.Trainer(
            accelerator="cpu", max_epochs=2, logger=False, enable_checkpointing=False,
            enable_progress_bar=False, enable_model_summary=False,
        ).fit(task, loader)
    """,
    "trainer": """
        import transformers
        class Trainer(transformers.Trainer):
            def compute_loss(self, model, inputs, **_):
                return loss(model, inputs)
        class Hook(transformers.TrainerCallback):
            def on_epoch_end(self, *_, **__):
                after_epoch()
        arguments = transformers.TrainingArguments(
            "out", num_train_epochs=2, use_cpu=True, report_to=[], save_strategy="no",
            remove_unused_columns=False, disable_tqdm=True, max_grad_norm=0,
        )
        trainer = Trainer(
            net, arguments, train_dataset=data, callbacks=[Hook], optimizers=(optimizer, None)
        )
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.train()
    """,
}
END = '\nprint(f"{net.weight.item():.12f} {net.bias.item():.12f}")'
METRIC = """
import torchmetrics
metric = net.metric = torchmetrics.SumMetric()
after_epoch = lambda: metric.update(2)
"""


@pytest.fixture
def compare(call, tmp_path):
    """Compare a script with python. Return its warnings, and the steps that jobs have computed."""

    def compare_source(source, framework="loop", own_steps=3):
        package = PACKAGES[framework]
        script = tmp_path / "script.py"
        script.write_text(PRELUDE + dedent(source) + LOADER + dedent(TRAININGS[framework]) + END)
        for name in [package, *(["torchmetrics"] if "torchmetrics" in source else [])]:
            if not find_spec(name.partition(".")[0]):
                pytest.skip("pip install -r tests/frameworks.txt")
            call(preload, name)
        expected = call(printed_in_fork, package, script, has_jobs=False)[0]
        output, warnings, jobs = call(
            printed_in_fork, package, script, has_jobs=True, own_steps=own_steps
        )
        steps = set().union(*jobs)
        assert steps or output == expected, warnings
        assert_same_output(output, expected)
        return "\n".join(warnings), steps

    return compare_source


def preload(name):
    import_module(name)


READS = {
    "state": "always = lambda x: 1 + metric.sum_value",
    "threshold": "always = lambda x: torch.where(metric.compute() > 1, 3.0, 1.0)",
    "branch": "always = lambda x: 3 if metric.compute() > 1 else 1",
    "number": "def always(x):\n    value = metric.compute().item()\n    return max(1, value)",
    "count": "always = lambda x: 1 + metric.update_count",
    "stored method": "read = metric.compute; always = lambda x: 1 + (read() > 1)",
    "argument": (
        "def always(x):\n    factor = torch.ones(())\n"
        "    factor.add_(max(1, metric.compute().item()))\n    return factor"
    ),
    "global": "del net.metric; always = lambda x: 1 + metric.compute()",
    "collection": (
        "net.group = torchmetrics.MetricCollection({'sum': metric})\n"
        "always = lambda x: 1 + (net.group.compute()['sum'] > 1)"
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("framework", "name"),
    [*(("lightning", name) for name in READS), ("loop", "state"), ("trainer", "branch")],
)
def test_loss_that_uses_a_metrics_earlier_batches_stays_alone(compare, framework, name):
    warnings, steps = compare(METRIC + READS[name], framework)

    assert "uses the earlier batches of the metric SumMetric" in warnings
    assert not steps


@pytest.mark.slow
@pytest.mark.parametrize("name", ["state", "threshold"])
@pytest.mark.parametrize("framework", PACKAGES)
def test_script_computes_a_later_step_that_uses_a_metric(compare, framework, name):
    warnings, _ = compare(METRIC + READS[name].replace("always", "late"), framework, own_steps=0)

    assert "the metric SumMetric" in warnings


@pytest.mark.slow
@pytest.mark.parametrize("framework", PACKAGES)
def test_step_whose_updates_of_a_metric_cannot_return_stays_alone(compare, framework):
    source = """
        import torchmetrics
        metric = torchmetrics.SumMetric()
        always = lambda x: metric.update(x) or 1
        after_epoch = lambda: print(metric.compute().item())
    """
    warnings, steps = compare(source, framework)

    assert "a step updates the metric SumMetric" in warnings
    assert not steps


LOGGING = """
net.group = torchmetrics.MetricCollection([torchmetrics.MeanMetric(), torchmetrics.SumMetric()])
def always(x):
    metric(x)
    net.group.to(x.device).update(x)
    for value in net.group.compute().values():
        log(100 * value)
    number = metric.compute().item()
    log(number)
    return len(list(net.parameters()))
"""
AS_LOSS = "error = torchmetrics.MeanSquaredError(); always = lambda x: error(net(x), x)"
TEMPORARY = """
def always(x):
    own = torchmetrics.MeanMetric()
    own.update(x)
    return own.compute()
"""
COMPILED = """
compiles = True
def loss(net, batch):
    net.metric(batch["x"])
    net.metric.compute()
    return net(batch["x"]).square().mean()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("framework", "source"),
    [("lightning", LOGGING), ("lightning", COMPILED), ("loop", AS_LOSS), ("loop", TEMPORARY)],
    ids=["logged", "compiled", "as the loss", "temporary"],
)
def test_job_computes_steps_that_need_no_earlier_batches_of_a_metric(compare, framework, source):
    warnings, steps = compare(METRIC + source, framework)

    assert steps == set(range(4, 25)), warnings


GENERATORS = {
    "middle": """
        data.rows = [(n, {"rng": random.Random(n) if n == 70 else None}) for n in range(300)]
        shift = lambda self, n: self.rows[n][1]["rng"].random() if n == 70 else 0
    """,
    "list": """
        data.rngs = [numpy.random.default_rng(n) for n in range(100)]
        shift = lambda self, n: self.rngs[n].normal()
    """,
    "dict": """
        rngs = {n: torch.Generator().manual_seed(n) for n in range(100)}
        shift = lambda self, n: torch.rand((), generator=rngs[n])
    """,
    "parts": """
        data = torch.utils.data.ConcatDataset([Data(1) for _ in range(96)])
        for number, part in enumerate(data.datasets):
            part.rng = random.Random(number)
        shift = lambda self, n: self.rng.random()
    """,
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("framework", "name"),
    [*((one, "list") for one in PACKAGES), ("loop", "dict"), ("loop", "parts"), ("loop", "middle")],
)
def test_data_set_with_many_generators_stays_alone_and_unchanged(compare, framework, name):
    warnings, steps = compare(GENERATORS[name], framework)

    assert "too many random number generators" in warnings
    assert not steps


@pytest.mark.slow
def test_modified_rows_are_restored_beyond_the_limit_of_the_copies(compare):
    source = """
        from greedw_p2p.scripts.loaders import recorded_rows
        recorded_rows._COPIED_BYTES_MAX = 2**17
        data.rows = numpy.ones((96, 4096))
        def shift(self, n):
            self.rows[n] /= 2
            return self.rows[n, 0]
    """
    assert not compare(source, own_steps=NEVER)[1]


@pytest.mark.slow
@pytest.mark.parametrize(("parts", "places"), [(1, 96), (96, 1), (1, 5000)])
def test_loader_workers_inherit_no_file_that_a_check_has_opened(compare, parts, places):
    source = f"""
        data = torch.utils.data.ConcatDataset([Data(96 // {parts}) for _ in range({parts})])
        for part in data.datasets:
            part.openers = [None] * {places} + [0]
        workers = 1
        def shift(self, n):
            self.openers[n] = self.openers[n] or os.getpid()
            return self.openers[n] != os.getpid()
    """
    assert not compare(source, own_steps=NEVER)[1]


@pytest.mark.slow
@pytest.mark.parametrize("parts", [96, 304])
def test_job_lacks_a_change_that_the_first_workers_of_many_data_sets_lack(compare, parts):
    source = f"""
        data = torch.utils.data.ConcatDataset([Data(1) for _ in range({parts})])
        def on_start(value=1):
            for part in data.datasets:
                part.value = value
        on_start(0)
        workers = 1
        shift = lambda self, n: self.value
    """
    assert min(compare(source, "lightning")[1]) > parts // 8


@pytest.mark.slow
def test_job_lacks_a_change_of_a_dict_that_the_first_workers_lack(compare):
    source = """
        data.options = {"shift": 0}
        on_start = lambda: data.options.update(shift=1)
        workers = 1
        shift = lambda self, n: self.options["shift"]
    """
    assert min(compare(source, "lightning")[1]) > 12


@pytest.mark.slow
def test_change_inside_one_of_hundreds_of_data_sets_ends_the_job(compare):
    source = """
        class Options:
            value = 0
        data = torch.utils.data.ConcatDataset([Data(1) for _ in range(304)])
        for part in data.datasets:
            part.options = Options()
        def after_epoch():
            data.datasets[290].options.value = 5
        shift = lambda self, n: self.options.value
    """
    assert "changed datasets.290.options.value" in compare(source)[0]


@pytest.mark.slow
def test_job_computes_the_steps_of_a_script_with_large_tables_and_a_cache(compare):
    source = """
        words = {str(n): n for n in range(70_000)}
        rows = [{"word": str(n), "tokens": [1, 2]} for n in range(70_000)]
        cache = [None] * 5000
        def shift(self, n):
            cache[n] = cache[n] or (words[rows[n]["word"]] / 99,)
            return cache[n][0]
    """
    assert compare(source) == ("", set(range(4, 25)))


@pytest.mark.slow
def test_script_computes_a_later_step_that_extends_a_long_list(compare):
    source = """
        bank = [0.0] * 70_000
        late = lambda x: bank.append(1.0) or 1 + bank[-9]
    """
    assert "changed bank inside its step" in compare(source)[0]


UNKNOWN = {
    "each step changes and uses the variable long": """
        long = [0.0] * 70_000
        def always(x):
            long.append(x.mean().item())
            return 1 + long[-9]
    """,
    "the gradient of the compared samples fails": """
        always = lambda x: 1 + (0 * net.bias.sum() + len(x) - 2).abs().sqrt()
    """,
    "a step on the first samples fails with OutOfMemoryError": """
        from greedw_p2p.scripts.recipes import recipe
        def fail(*_):
            raise torch.OutOfMemoryError("CUDA out of memory")
        recipe.gradient_norm = fail
    """,
    "its samples differ from one read to the next": """
        Data.__getitem__ = lambda self, n: {"x": torch.ones(1), "id": os.urandom(8).hex()}
    """,
    "each step changes and uses the variable bank": """
        bank = [0.0] * 300
        def always(x):
            bank.append(x.mean().item())
            return 1 + bank[-9]
    """,
    "the check of the variables that a step writes fails with TypeError": """
        bank = []
        def always(x):
            bank.append(x.mean().item())
            return 1 + (list.__len__(bank) > 9)
    """,
    "the loss of the compared samples fails": """
        from greedw_p2p.scripts.recipes import checked_outcome
        checked_outcome.host_draws = None
        always = lambda x: 1 + 0 * torch.rand(())  # or else the probe would be that loss
    """,
}


@pytest.mark.slow
@pytest.mark.parametrize("reason", UNKNOWN)
def test_script_computes_its_steps_if_a_check_raises_or_reaches_a_limit(compare, reason):
    warnings, steps = compare(UNKNOWN[reason])

    assert reason in warnings
    assert steps <= {4}  # the check by outcome needs the job's first step


@pytest.mark.slow
def test_script_that_needs_its_job_is_warned_of_an_unknown_gradient(compare):
    source = UNKNOWN["a step on the first samples fails with OutOfMemoryError"]
    warnings, steps = compare(source, own_steps=0)

    assert warnings.count("cannot compare the gradients") == 1
    assert steps == set(range(1, 25))


def test_attempt_describes_an_exception():
    assert attempt({}.pop, 1) == Unknown("KeyError: 1")


def test_attempt_raises_the_exception_of_a_signal_handler():
    def handle(_number, _frame):
        raise TimeoutError

    previous = signal.signal(signal.SIGUSR1, handle)
    try:
        with pytest.raises(TimeoutError):
            attempt(signal.raise_signal, signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)
