"""Changes that a probe cannot show, absent gradients, and layers that initialize themselves.

Each script runs under python and with forks in place of the cluster, and must print the same.
"""

from importlib.util import find_spec
from textwrap import dedent

import pytest

from tests.scripts.conftest import assert_same_output

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.scripts.forked_jobs import printed_in_fork

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

ALL_STEPS = [set(range(1, 13))]
PRELUDE = """
import os, sys, types, greedw, torch
from torch import nn
torch.manual_seed(0)
X = torch.randn(32, 4)
data = torch.utils.data.TensorDataset(X, (X[:, 0] > 0).long())
loader = torch.utils.data.DataLoader(data, 8, shuffle=True, generator=torch.Generator())
model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2))
def loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])
def sgd():
    return torch.optim.SGD(model.parameters(), 0.3)
def steps():
    for step in greedw.train(model, loader, sgd(), loss, epochs=3):
        print(f"{step.loss:.6f}")
        yield step.number
"""
LIGHTNING = """
import lightning.pytorch as pl
class Base(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = model
    def training_step(self, batch):
        return loss(self.net, batch)
    def configure_optimizers(self):
        return sgd()
class Task(Base):
{}
pl.Trainer(accelerator="cpu", max_epochs=3, logger=False, enable_checkpointing=False,
           enable_progress_bar=False, enable_model_summary=False).fit(Task(), loader)
"""
TRAINER = """
import transformers as t
class Base(t.Trainer):
    def compute_loss(self, model, inputs, **_):
        return loss(model, (inputs["x"], inputs["y"]))
class Task(Base):
{}
options = t.TrainingArguments("out", num_train_epochs=3, learning_rate=0.1, use_cpu=True,
    save_strategy="no", report_to="none", disable_tqdm=True, remove_unused_columns=False)
trainer = Task(model, options, train_dataset=[dict(x=x, y=y) for x, y in data])
trainer.remove_callback(t.PrinterCallback)
trainer.train()
"""
END = '\nprint(f"{sum(one.detach().square().sum() for one in model.parameters()):.6f}")'


@pytest.fixture
def run(call, tmp_path):
    def run_source(source, package="torch._dynamo", *, has_jobs=True):
        if not find_spec(package.partition(".")[0]):
            pytest.skip("pip install -r tests/frameworks.txt")
        script = tmp_path / "script.py"
        script.write_text(PRELUDE + dedent(source) + END)
        return call(printed_in_fork, package, script, has_jobs=has_jobs)

    return run_source


@pytest.fixture
def compare(run):
    def compare_source(*arguments):
        output, warnings, jobs = run(*arguments)
        print(warnings)  # noqa: T201
        assert_same_output(output, run(*arguments, has_jobs=False)[0])
        return "\n".join(warnings), jobs

    return compare_source


CHANGES = {
    "limit of a library's layer": """
        class Limit(nn.Module):
            __module__ = "torch.ao"
            forward = eval("lambda self, x: x.clamp(max=self.max)", {"__name__": "torch.ao"})
        model[1] = Limit()
        model[1].max = 10
        for number in steps():
            model[1].max = {1: 9, 2: 8, 3: 0.1}.get(number, 10)
    """,
    "deep inside a library's object": """
        read = "lambda self, x: x.clamp(max=self.a[0][0][0][0][0][0])"
        Limit = type("Limit", (nn.Module,), {
            "__module__": "torch.ao", "forward": eval(read, {"__name__": "torch.ao"})})
        model[1] = Limit()
        model[1].a = [[[[[limits := [10]]]]]]
        for number in steps():
            limits[0] = {1: 9, 2: 8, 3: 0.1}.get(number, 10)
    """,
    "attribute with a computed name": """
        class Limit(nn.Module):
            def forward(self, x):
                return x.clamp(max=getattr(self, "".join(["ma", "x"])))
        model[1] = Limit()
        model[1].max = 10
        for number in steps():
            model[1].max = {1: 9, 2: 8, 3: 0.1}.get(number, 10)
    """,
    "item with a computed key": """
        settings = {"scale": 1, "limit-0": 10}
        def loss(model, batch, plain=loss):
            inputs = batch[0].clamp(max=settings[f"limit-{0}"]) * settings["scale"]
            return plain(model, (inputs, batch[1]))
        for number in steps():
            settings["limit-0"] = {1: 9, 2: 8, 3: 0.1}.get(number, 10)
    """,
    "class with the name of a library's": """
        class Generator(nn.Module):
            def forward(self, x):
                return x.clamp(max=self.max)
        model[1] = Generator()
        model[1].max = 10
        for number in steps():
            model[1].max = {1: 9, 2: 8, 3: 0.1}.get(number, 10)
    """,
    "presence of an attribute": """
        class Gate(nn.Module):
            def forward(self, x):
                return x * 0.1 if "".join(["o", "n"]) in vars(self) else x
        model[1] = Gate()
        for number in steps():
            vars(model[1]).update(on=True) if number % 5 == 1 else vars(model[1]).pop("on", 0)
    """,
    "scheduler of another optimizer": """
        weight = torch.optim.lr_scheduler.StepLR(torch.optim.SGD([torch.zeros(1)], 1), 3)
        def loss(model, batch, plain=loss):
            return 0.1 ** (weight.last_epoch // 3) * plain(model, batch)
        for number in steps():
            weight.step()
    """,
    "environment variable": """
        def loss(model, batch, plain=loss):
            return plain(model, (batch[0].clamp(max=float(os.getenv("LIMIT", 10))), batch[1]))
        for number in steps():
            os.environ["LIMIT"] = str({1: 9, 2: 8, 3: 0.1}.get(number, 10))
    """,
    "attribute of a library": """
        torch.nn.limit = 10
        def loss(model, batch, plain=loss):
            return plain(model, (batch[0].clamp(max=torch.nn.limit), batch[1]))
        for number in steps():
            torch.nn.limit = {1: 9, 2: 8, 3: 0.1}.get(number, 10)
    """,
    "variable of a gradient hook": """
        limit = 10
        model[0].weight.register_hook(lambda gradient: gradient.clamp(max=limit))
        for number in steps():
            limit = {1: 9, 2: 8, 3: 0.001}.get(number, 10)
    """,
    "gradient hook that is added later": """
        for number in steps():
            if number == 4:
                model[0].weight.register_hook(lambda one: one * (one.abs().max() < 0.15))
    """,
}


@pytest.mark.boundary
@pytest.mark.parametrize("name", CHANGES)
def test_change_counts_although_it_has_no_effect_at_first(compare, name):
    warnings, jobs = compare(CHANGES[name])

    assert "which the other machines do not repeat" in warnings
    assert max(jobs[0]) == (4 if "later" in name else 1)


@pytest.mark.boundary
def test_variables_that_the_step_does_not_use_may_change(compare):
    source = """
        settings, arguments = {"scale": 2, "seen": 0}, types.SimpleNamespace(shift=1, best=[])
        def loss(model, batch, plain=loss):
            return plain(model, batch) * settings["scale"] + arguments.shift
        for number in steps():
            settings["seen"] += 1
            arguments.best.append(number)
    """
    assert compare(source) == ("", ALL_STEPS)


@pytest.mark.boundary
def test_script_may_look_at_the_table_that_its_data_set_reads(compare):
    source = """
        import pandas
        class Rows(torch.utils.data.Dataset):
            table = pandas.DataFrame({"x": list(X), "y": data.tensors[1].numpy(), "z": 0})
            def __len__(self):
                return len(self.table)
            def __getitem__(self, number):
                return self.table.x[number], self.table.iloc[number]["y"]
        loader = torch.utils.data.DataLoader(Rows(), 8)
        for number in steps():
            Rows.table.describe(), Rows.table["z"].value_counts(), Rows.table.groupby("y").size()
    """
    assert compare(source, "pandas") == ("", ALL_STEPS)


@pytest.mark.boundary
def test_job_takes_the_steps_of_the_scripts_own_optimizer(compare):
    methods = """
    def configure_optimizers(self):
        def update(parameter):
            if parameter.grad is not None:
                parameter.data -= 0.01 * parameter.grad.sign()
        class Sign(torch.optim.Optimizer):
            def step(self, closure=None):
                closure and closure()
                [update(one) for one in self.param_groups[0]["params"]]
        return Sign(self.parameters(), {})
    """
    assert compare(LIGHTNING.format(methods), "lightning.pytorch") == ("", ALL_STEPS)


UNVERIFIABLE = {
    "a step can reach more than": """
        sys.modules["greedw_p2p.scripts.inputs.input_search"].OBJECTS_MAX = 1000
        model.layers = [nn.Sequential(*(nn.Tanh() for _ in range(40))) for _ in range(30)]
        list(steps())
    """,
    "each step changes and uses the variable bank": """
        bank = []
        def loss(model, batch, plain=loss):
            bank.append(batch[0].mean())
            return plain(model, batch) * (1 + sum(bank[:-6]))
        list(steps())
    """,
    "a step on the first samples fails with ValueError: too few": """
        def refuse(gradient):
            if len(gradient) < 8:
                raise ValueError("too few")
        def loss(model, batch):
            if (logits := model(batch[0])).requires_grad:
                logits.register_hook(refuse)
            return nn.functional.cross_entropy(logits, batch[1])
        list(steps())
    """,
    "the loss of the same samples is": """
        def loss(model, batch, plain=loss):
            return plain(model, batch) * (1.01 if "GREEDW_MEMBER" in os.environ else 1)
        list(steps())
    """,
    "the gradient norm of the same samples is": """
        def loss(model, batch, plain=loss):
            value = plain(model, batch)
            return 2 * value - value.detach() if "GREEDW_MEMBER" in os.environ else value
        list(steps())
    """,
}


@pytest.mark.boundary
@pytest.mark.parametrize("reason", UNVERIFIABLE)
def test_script_computes_the_steps_that_cannot_be_verified(compare, reason):
    warnings, jobs = compare(UNVERIFIABLE[reason])

    assert "cannot verify the other machines' steps after step 0, because" in warnings
    assert reason in warnings
    assert len(jobs) == 1


@pytest.mark.boundary
def test_check_by_outcome_aborts_a_run_with_state_that_drifts_on_the_members(run):
    source = """
        def loss(model, batch, plain=loss):
            if len(batch[0]) == 8 and torch.is_grad_enabled():
                os.environ["DRIFT"] = os.environ.get("DRIFT", "") + "x"
            return plain(model, batch) * (1 + len(os.environ.get("DRIFT", "")))
        list(steps())
    """
    output, _, _ = run(source)

    assert "another training than the script since a step between 0 and 4: the loss" in output
    assert len(output.partition("error: ")[0].split()) == 4


@pytest.mark.boundary
@pytest.mark.parametrize("state", ["(torch.zeros(1), torch.zeros(1))", "None"])
def test_loss_that_depends_on_its_previous_call_is_refused(run, state):
    source = f"""
        hidden = {state}
        def loss(model, batch, plain=loss):
            global hidden
            inputs = batch[0] + (hidden[0] if hidden else 0)
            hidden = inputs.mean()[None] + 1, inputs.std()[None]
            return plain(model, (inputs, batch[1]))
        list(steps())
    """
    output, _, jobs = run(source)

    assert ("the loss changes hidden, and then gives another result" in output, jobs) == (True, [])


LIGHTNING_GRADIENTS = {
    "clipping": """
    def configure_gradient_clipping(self, optimizer, **_):
        if self.current_epoch:
            self.clip_gradients(optimizer, 0.02, "norm")
    """,
    "a framework's function": """
    def on_before_optimizer_step(self, _):
        if self.global_step == 6:
            print(f"{pl.utilities.grad_norm(self, 2)['grad_2.0_norm_total']:.6f}")
    """,
    "zero_grad": """
    def on_after_backward(self):
        if self.global_step >= 6:
            self.net[0].zero_grad()
    """,
    "a function named zero_grad": """
    def on_after_backward(self):
        def zero_grad():
            self.net[0].weight.grad *= 0.1
        if self.global_step >= 6:
            zero_grad()
    """,
    "a computed name after a kept step": """
    def on_train_epoch_end(self):
        print(f"{getattr(self.net[0].weight, 'darg'[::-1]).norm():.6f}")
    """,
    "the previous step's": """
    def training_step(self, batch):
        previous = self.net[0].weight.grad if self.global_step >= 6 else None
        return loss(self.net, batch) * (1 if previous is None else 1 + previous.norm())
    """,
    "a scaled backward pass": """
    def backward(self, loss):
        (loss * (0.1 if self.global_step >= 6 else 1)).backward()
    """,
    "an omitted backward pass": """
    def backward(self, loss):
        if self.global_step != 6:
            loss.backward()
    """,
}


@pytest.mark.boundary
@pytest.mark.parametrize("name", LIGHTNING_GRADIENTS)
def test_module_never_sees_absent_gradients(compare, name):
    warnings, _ = compare(LIGHTNING.format(LIGHTNING_GRADIENTS[name]), "lightning.pytorch")

    assert "which the other machines do not repeat" in warnings


@pytest.mark.boundary
@pytest.mark.parametrize("clip", ["clip_grad_value_", "clip_grad_norm_"])
def test_trainer_that_begins_to_clip_in_its_step_computes_those_steps(compare, clip):
    methods = f"""
    def training_step(self, model, *arguments):
        value = super().training_step(model, *arguments)
        if self.state.global_step >= 6:
            self.accelerator.{clip}(model.parameters(), 0.001)
        return value
    """
    warnings, jobs = compare(TRAINER.format(methods), "transformers.trainer")

    assert "after step 6 the script has used the gradients inside its step" in warnings
    assert jobs == [set(range(1, 7))]


@pytest.mark.boundary
def test_step_that_reads_the_logged_values_gets_the_current_ones(compare):
    methods = """
    def training_step(self, batch):
        limit = self.trainer.callback_metrics.get("limit", 10)
        return loss(self.net, (batch[0].clamp(max=limit), batch[1]))
    def on_train_epoch_end(self):
        self.log("limit", 2.0)
    """
    warnings, _ = compare(LIGHTNING.format(methods), "lightning.pytorch")

    assert "after step 4 the script has changed" in warnings


OPTIMIZER = """
norms = []
class Limited(torch.optim.SGD):
    limit = 10
    def step(self):
        nn.utils.clip_grad_norm_(self.param_groups[0]["params"], {limit})
        {statement}
        super().step()
optimizer = Limited(model.parameters(), 0.3)
sgd = lambda: optimizer
for number in steps():
    if number == 6:
        {change}
"""


@pytest.mark.boundary
@pytest.mark.parametrize(
    ("limit", "statement", "change", "steps"),
    [
        ("10", "pass", "pass", 12),
        ("self.limit", "pass", "optimizer.limit = 0.01", 6),
        ("self.param_groups[0].get('c', 10)", "pass", "optimizer.param_groups[0]['c'] = 0.01", 6),
        ("self.limit", "if model[0].bias.grad is not None: self.limit /= 3", "pass", 1),
        ("10", "if model[0].bias.grad is not None: norms.append(1)", "print(len(norms))", 1),
    ],
)
def test_own_optimizer_is_a_part_of_the_step(compare, limit, statement, change, steps):
    _, jobs = compare(OPTIMIZER.format(limit=limit, statement=statement, change=change))

    assert jobs[0] == set(range(1, steps + 1))


LATE_WRITES = {
    "should_stop": "if self.global_step == 6: self.trainer.should_stop = True",
    "best": "if self.global_step >= 6: self.best = min(self.best, value.item())",
    "parameter group 1": "if self.global_step == 6: self.optimizers().param_groups[0]['lr'] = 0.01",
    "table": "if self.global_step >= 6: self.table[0] += value.detach()",
}


@pytest.mark.boundary
@pytest.mark.parametrize("name", LATE_WRITES)
def test_script_computes_the_step_that_first_writes_a_variable(compare, name):
    methods = f"""
    def setup(self, stage):
        self.best, self.table = 9.0, torch.zeros(2)
    def training_step(self, batch):
        value = loss(self.net, batch)
        {LATE_WRITES[name]}
        return value
    def on_train_end(self):
        print(f"{{self.best:.6f}} {{self.table[0]:.6f}}")
    """
    warnings, _ = compare(LIGHTNING.format(methods), "lightning.pytorch")

    assert f"after step 6 the script has changed {name}" in warnings


@pytest.mark.boundary
def test_step_may_set_a_variable_that_only_it_reads(compare):
    methods = """
    def training_step(self, batch):
        self.weight = 1 + self.global_step / 10 + self.trainer.is_last_batch
        return self.weight * loss(self.net, batch)
    """
    assert compare(LIGHTNING.format(methods), "lightning.pytorch") == ("", ALL_STEPS)


@pytest.mark.boundary
def test_step_gets_the_current_attributes_of_a_callback(compare):
    methods = """
    def configure_callbacks(self):
        class Annealing(pl.Callback):
            weight = 1
            def on_train_batch_end(self, trainer, *_):
                self.weight = 1 + (trainer.global_step % 4 == 2)
        return Annealing()
    def training_step(self, batch):
        return self.trainer.callbacks[0].weight * loss(self.net, batch)
    """
    warnings, _ = compare(LIGHTNING.format(methods), "lightning.pytorch")

    assert "the script has changed" in warnings


@pytest.mark.boundary
def test_checks_of_later_steps_leave_a_frozen_teacher_unchanged(compare):
    methods = """
    def setup(self, stage):
        self.teacher = nn.Linear(4, 6).requires_grad_(False)
    def training_step(self, batch):
        if self.current_epoch == 2:
            self.teacher.weight.data.lerp_(self.net[0].weight.detach(), 0.5)
        return loss(self.net, batch)
    def on_train_epoch_end(self):
        if self.current_epoch < 2:
            print(f"{self.teacher.weight.sum():.6f}")
    """
    compare(LIGHTNING.format(methods), "lightning.pytorch")


@pytest.mark.boundary
def test_lazy_modules_draw_with_the_seed_of_a_lightning_script(compare):
    source = INITIALIZATIONS["lazy modules"].strip() + LIGHTNING.format("    pass")

    assert compare(source, "lightning.pytorch") == ("", ALL_STEPS)


INITIALIZATIONS = {
    "lazy modules": """
        model = nn.Sequential(nn.LazyLinear(6), nn.LazyBatchNorm1d(), nn.Tanh(), nn.LazyLinear(2))
    """,
    "parameters from the first batch": """
        class ActNorm(nn.Module):
            def __init__(self):
                super().__init__()
                self.scale = nn.Parameter(torch.ones(6))
                self.register_buffer("is_set", torch.tensor(False))
            def forward(self, x):
                if not self.is_set:
                    self.scale.data.copy_(1 / x.std(0))
                    self.is_set.fill_(True)
                return x * self.scale
        model[1] = ActNorm()
    """,
    "a global from the first batch": """
        mean = None
        def loss(model, batch, plain=loss):
            global mean
            mean = batch[0].mean(0) if mean is None else mean
            return plain(model, (batch[0] - mean, batch[1]))
    """,
    "a value that moves out of a tensor": """
        class Moving(nn.Module):
            def forward(self, x):
                if self.source.scale is not None:
                    self.scale, self.source.scale = self.source.scale, None
                return x * self.scale
        model[1] = Moving()
        model[1].scale, model[1].source = 0, torch.zeros(1)
        model[1].source.scale = 2
    """,
}


@pytest.mark.boundary
@pytest.mark.parametrize("name", INITIALIZATIONS)
def test_model_initializes_itself_as_under_python(compare, name):
    assert compare(INITIALIZATIONS[name] + "\n        list(steps())") == ("", ALL_STEPS)


@pytest.mark.boundary
@pytest.mark.parametrize(
    "layer", ["Linear8bitLt(64, 64, has_fp16_weights=False)", "LinearNF4(64, 64)"]
)
def test_checks_leave_quantized_layers_intact(compare, layer):
    source = f"""
        import bitsandbytes
        frozen = bitsandbytes.nn.{layer}.requires_grad_(False).to("cpu")
        model = nn.Sequential(nn.Linear(4, 64), frozen, nn.Linear(64, 2))
        list(steps())
        del model[1]
    """
    assert compare(source, "bitsandbytes") == ("", ALL_STEPS)
