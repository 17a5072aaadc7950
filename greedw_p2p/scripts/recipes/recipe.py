"""The description of a script's training that an adapter builds."""

import sys
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import starmap
from typing import Any, Final, NamedTuple, cast

from torch.optim.swa_utils import AveragedModel

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.generators import ProgramGenerators
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.seeding import seed_global_generators
from greedw_p2p.compute.programs.type_guards import attributes_of, is_pair
from greedw_p2p.compute.pytorch.devices import Device, include_in_seeding
from greedw_p2p.compute.pytorch.model.compiled import uncompiled
from greedw_p2p.compute.pytorch.offloading import claim_device
from greedw_p2p.compute.pytorch.state.program_optimizer import averaging_obstacle
from greedw_p2p.compute.pytorch.summaries import checksum
from greedw_p2p.compute.pytorch.tensors import Module, Optimizer, Tensor, flatten_arguments, torch
from greedw_p2p.description.program_settings import Precision, ScriptSettings
from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.inputs.first_call import FirstCall, FirstCallSetting
from greedw_p2p.scripts.inputs.framework_counters import CounterWatch
from greedw_p2p.scripts.inputs.input_records import (
    COLLATE_ROOT,
    DATA_ROOT,
    MODEL_ROOT,
    OPTIMIZER_ROOT,
    InputChange,
)
from greedw_p2p.scripts.inputs.input_search import InputSearch
from greedw_p2p.scripts.inputs.metric_watch import MetricUse, watching_metrics
from greedw_p2p.scripts.inputs.own_variables import OwnVariables
from greedw_p2p.scripts.inputs.step_inputs import StepInputs
from greedw_p2p.scripts.inputs.step_writes import (
    NORMALIZATION_BUFFERS,
    ObservedCall,
    StepWrites,
)
from greedw_p2p.scripts.inputs.tensor_undo import undoing_tensor_writes
from greedw_p2p.scripts.inputs.unread_variables import StepReach
from greedw_p2p.scripts.loaders.loader_layers import Loader, base_of
from greedw_p2p.scripts.loaders.reading import collate_of, dataset_of, global_generators
from greedw_p2p.scripts.loaders.sample_orders import SamplerOrders
from greedw_p2p.scripts.machine.debugging import without_breakpoints
from greedw_p2p.scripts.machine.discarded_output import without_own_output
from greedw_p2p.scripts.machine.thread_state import Arithmetic
from greedw_p2p.scripts.objects.contents import (
    ARRAYS,
    SCALARS,
    digest_of,
    is_a,
    is_dense,
    version_of,
)
from greedw_p2p.scripts.objects.side_effects import preserved, saved_generators, seeded
from greedw_p2p.scripts.recipes.loss_scale import LossScale
from greedw_p2p.scripts.recipes.optimization import Optimization, PeriodicScheduler, Scheduler
from greedw_p2p.scripts.recipes.parameter_gradients import gradient_hooks, gradient_norm
from greedw_p2p.scripts.recipes.step_values import StepValues
from greedw_p2p.scripts.recipes.weight_averages import AverageRule, averages_of
from greedw_p2p.scripts.script_code.origins import module_of
from greedw_p2p.scripts.script_code.own_code import is_own_module

Loss = Tensor | tuple[Tensor, float]
"""A batch's loss, or ``(sum, weight)`` if a step divides all its sums by all its weights."""

_TRIED_BATCHES_MAX: Final = 64
"""Batches in which a check looks for a loss. The second half is placed in the next epoch."""

_READING_TOLERANCE: Final = 1e-5


class BatchPosition(NamedTuple):
    """The number of earlier optimizer steps, and the index of a batch within its epoch."""

    step: int
    batch: int
    batches: int = 0
    """The number of the step's batches; 0 in a check, whose samples stand for a whole step."""

    step_items: Tensor | None = None
    """The result of ``Recipe.count_items`` for the step, if the loss needs it."""

    fraction: float = 1.0
    """The fraction of the batch's samples that the loss gets."""


class FirstProbe(NamedTuple):
    """The first samples' loss, and the buffers that it changes apart from running statistics."""

    loss: float
    changed_buffers: Sequence[str]


@dataclass(frozen=True)
class Recipe:
    """A training run. ``loss`` may be called for any position, any number of times."""

    model: Module
    loader: Loader
    orders: SamplerOrders
    optimizer: Optimizer
    schedulers: Sequence[PeriodicScheduler]
    settings: ScriptSettings
    loss: Callable[[Batch, BatchPosition], Loss | None]
    """Returns None if the script skips the batch, which then adds nothing to the gradient."""

    batch_factor: Callable[[int], float]
    """Returns the factor on each batch's loss in a step of that many batches."""

    sources: Mapping[str, object] = field(default_factory=dict[str, object])
    """The objects of the script that compute the loss, besides the model."""

    prepare: Callable[[Batch, BatchPosition], Batch] = lambda batch, _: batch
    """Converts a batch of the loader to the argument of ``loss``."""

    values: StepValues = field(default_factory=StepValues)
    owners: Sequence[object] = ()
    """The objects other than the model in which ``loss`` may record metrics."""

    clips_model_only: bool = False
    """Whether clipping ignores the optimizer's parameters outside the model."""

    find_obstacle: Callable[[], str] = lambda: ""
    """Returns a reason against splitting batches that a test of the first samples may not show."""

    has_read_step: Callable[[], bool] = lambda: False
    """Returns whether any call of ``prepare`` or ``loss`` has used its position's step."""

    counters: Sequence[CounterWatch] = ()
    """The framework's step and epoch, which are right only in ``prepare`` and ``loss``."""

    outside_reads: set[str] = field(default_factory=set[str])
    """The counters that the observed step has read elsewhere, such as in its ``collate``."""

    needs_step_items: Callable[[], bool] = lambda: False
    count_items: Callable[[Sequence[Batch]], Tensor | None] = lambda _: None
    """Returns the count over a step's batches by which the framework normalizes their losses."""

    repeats_lists: bool = False
    """Whether ``values`` handles what a step appends to the lists of the model."""

    script_schedulers: Sequence[Scheduler] = ()
    """All schedulers that the framework steps, also those that members do not."""

    is_ending: Callable[[], bool] = lambda: False
    """Returns whether the script has decided to end its training early."""

    average_rules: list[AverageRule] = field(default_factory=list[AverageRule])
    """The weight averages that members update. The user's process chooses them."""

    dry_run_obstacles: list[str] = field(default_factory=list[str])
    """The reasons why only the script itself may call its loss."""

    loss_guard: Callable[[], AbstractContextManager[None]] = nullcontext
    """The context in which ``loss`` runs, for the checks that call the script's loss directly."""

    framework_averages: Callable[[], Mapping[int, Callable[[int], bool]]] = dict
    """Returns, by the id of an average, whether the framework updates it after a step."""

    loss_scale: LossScale = field(default_factory=LossScale)
    is_movable: bool = False
    """Whether a member may move a model from the CPU to its own device."""

    controls: Mapping[str, object] = field(default_factory=dict[str, object])
    """The framework's objects through which a step can stop the training, by their names."""

    discover: Callable[[], None] = lambda: None
    """Lets the adapter find out how the framework scales the loss, and what a step logs."""

    first_call: FirstCall = field(default_factory=FirstCall)
    metric_uses: list[MetricUse] = field(default_factory=list[MetricUse])
    """The uses of metrics in greedw's own calls that members could not repeat."""

    script_state: Sequence[Tensor] = ()
    """For a worker thread, the script's memory of the state. Views of it share its versions."""

    arithmetic: Arithmetic = field(default_factory=Arithmetic)
    _searches: list[InputSearch] = field(default_factory=list[InputSearch])
    """The one search, which all copies of a recipe share."""

    def __post_init__(self) -> None:
        include_in_seeding(self.device)
        claim_device(self.device)
        if not self._searches:
            self._searches.append(InputSearch(lambda: self.roots))

    @property
    def search(self) -> InputSearch:
        """The search of the objects that a step can reach."""
        return self._searches[0]

    @property
    def device(self) -> Device:
        """The device that the script has chosen. A ``device_map`` may also use the CPU."""
        devices = (one.device for one in self.optimized if not (one.is_cpu or one.is_meta))
        return next(devices, torch.device("cpu"))

    def scaled(self, loss: Tensor) -> Tensor:
        """Return a loss whose backward pass uses ``loss_scale``."""
        if self.settings.precision is not Precision.FLOAT16:
            return loss
        parameters = {id(one): one for one in (*self.model.parameters(), *self.optimized)}
        return self.loss_scale.apply(loss, parameters.values())

    def initialize(self) -> None:
        """Let the model initialize itself, unless it has. This precedes all other calls."""
        if not self.first_call.is_done:
            setting = self._first_call_setting()
            with self._seeded():
                self.first_call.run(setting)

    def initialize_after(self, first: ObservedCall) -> list[InputChange]:
        """Reach the result of ``initialize`` through ``FirstCall.complete``."""
        if not (first.variables or first.tensors):
            return []
        with self._seeded():
            return self.first_call.complete(first, self._first_call_setting())

    def _first_call_setting(self) -> FirstCallSetting:
        return FirstCallSetting(
            self.search,
            self.optimized,
            self.device,
            partial(self._first_batch_loss, saved_generators()),
            partial(self.small_loss, 0),
            partial(preserved, self.model, self.owners),
        )

    def _first_batch_loss(self, restore_generators: Callable[[], None]) -> float:
        """Return the loss of the training's first batch, with the script's own random numbers."""

        def compute() -> float:
            self.seed(0)
            numbers = self.orders.at(0, range(self.orders.batch_size))
            batch = self.collate([self.dataset[number] for number in numbers])
            batch = self.prepare(batch, position := BatchPosition(0, 0))
            restore_generators()
            found: Any = self.loss(batch, position)
            return float((found[0] if is_pair(found) else found).detach())

        for has_graph in (False, True):  # the loss may differentiate the model itself
            with torch.set_grad_enabled(has_graph):
                if not isinstance(loss := attempt(compute), Unknown):
                    return loss
        # The batch may be skipped, have a damaged sample, or not fit into memory.
        return float(self.small_loss(0).detach())

    @cached_property
    def writes(self) -> StepWrites:
        """What a step writes, and the names that its own code reads; raises ProgramError."""
        if self.dry_run_obstacles:
            raise ProgramError(self.dry_run_obstacles[0])
        self.initialize()
        # ``StepWrites`` does not observe the trained parameters.
        undoing = undoing_tensor_writes(lambda: self.trained)
        with self._seeded(), preserved(self.model, self.owners), undoing:
            return StepWrites(self.search, self.optimized, self._observed_step)

    def own_variables(self) -> OwnVariables:
        """Return a watch on the variables that the observed step has not written."""
        state = [*self.optimized, *(tensor for _, tensor in self.state_tensors())]
        groups = {f"parameter group {n}": g for n, g in enumerate(self.optimizer.param_groups, 1)}
        return OwnVariables(self.search, [*state, *self.script_state], {**self.controls, **groups})

    @cached_property
    def _undone_variables(self) -> OwnVariables:
        variables = self.own_variables()
        variables.ignore(self.writes.variables)
        return variables

    def step_inputs(self, *, with_data: bool = True) -> StepInputs:
        """Record the inputs of a step."""
        _ = self.writes  # the observed step shows the code that reads them
        return StepInputs(self.search, with_data=with_data)

    def step_reach(self, unread: Sequence[str] | None = None) -> StepReach:
        """Return the inputs without a job's unread variables, by default those of a new job."""
        own = self.writes.unread
        return StepReach(self.search, own if unread is None else unread)

    def _observed_step(self) -> float:
        self.orders.begin_copy()  # a sampler may read the script's variables too
        self.seed(0)
        states = [self.orders.global_states()]
        with self.watching_counters(self.outside_reads):
            attempt(lambda: self.dataset[0])
            states.append(self.orders.global_states())
            loss = self.small_loss(0, is_mean=True)  # it sets the same seed after its samples
            # Hooks may write too. ``probe_step`` repeats this pass, and reports its error.
            attempt(gradient_norm, loss, self.model, self.optimized)
        self.orders.has_random_steps = states != [self.orders.global_states()] * 2
        return float(loss.detach())

    @contextmanager
    def watching_counters(self, reads: set[str]) -> Generator[None]:
        """Return a context in which a read of one of the ``counters`` adds to ``reads``."""
        with ExitStack() as stack:
            for watch in self.counters:
                stack.enter_context(watch.watching(reads))
            yield

    def gradient_norm(self, loss: Tensor) -> float:
        """Return the norm of a loss's gradient, and leave the parameters' gradients unchanged."""
        return gradient_norm(loss, self.module, self.optimized)

    def _own_hooks(self) -> list[object]:
        return [hook for hook in gradient_hooks(self.optimized) if is_own_module(module_of(hook))]

    @property
    def roots(self) -> dict[str, object]:
        """The objects from which a step reaches its inputs, by their names in messages."""
        loader = base_of(self.loader)
        own = {DATA_ROOT: loader.dataset, MODEL_ROOT: self.model, COLLATE_ROOT: loader.collate_fn}
        averages = (average for _, average, _ in averages_of(self.optimized))
        rules = [(one.avg_fn, one.multi_avg_fn) for one in averages]
        more = {"the weight averages": rules, "the gradient hooks": self._own_hooks()}
        return {**own, **self.sources, **more, OPTIMIZER_ROOT: self.optimizer}

    def input_values(self) -> list[object]:
        """Return the objects that a step can reach."""
        return [one.value for one in self.search.inputs()]

    def state_tensors(self) -> list[tuple[str, Tensor]]:
        """Return the tensors that a step changes, with their names."""
        changed = set(map(id, (*self.trained, *self.writes.current_tensors())))
        return [
            (name, tensor)
            for name, tensor in named_tensors(self.module).items()
            if id(tensor) in changed or name.endswith(NORMALIZATION_BUFFERS)
        ]

    def forget_objects(self) -> None:
        """Examine the script's objects again, because they have changed."""
        for name in (
            "trained",
            "module",
            "writes",
            "_undone_variables",
            "first_probe",
            "generators",
            "dataset",
            "collate",
        ):
            vars(self).pop(name, None)

    def weight_averages(self) -> list[tuple[int, AveragedModel, Module]]:
        """Return the number, the average and the model of those that a step does not use."""
        if not (found := list(averages_of(self.optimized))):
            return []
        inputs = self.step_inputs(with_data=False).inputs
        used = {id(one.value) for one in inputs if one.is_direct}
        return [one for one in found if id(one[1]) not in used]

    def expected_average_rules(self) -> list[AverageRule]:
        """Guess the rules before the training. Equal weights usually mean updates by epoch."""
        decided = self.framework_averages()
        return [
            AverageRule(number, 0 if id(average) in decided else 1)
            for number, average, _ in self.weight_averages()
            if id(average) in decided or average.avg_fn or average.multi_avg_fn
        ]

    def is_average_due(self, rule: AverageRule, steps_done: int) -> bool:
        """Return whether an average is updated after this number of steps."""
        if rule.period:
            return steps_done % rule.period == rule.phase
        return self.framework_averages()[id(self.average_of(rule)[0])](steps_done)

    def average_of(self, rule: AverageRule) -> tuple[AveragedModel, Module]:
        """Return a rule's average and its model; raises ProgramError."""
        for number, average, model in averages_of(self.optimized):
            if number == rule.number:
                return average, model
        raise ProgramError("the script has not created the same AveragedModel on this machine")

    @cached_property
    def dataset(self) -> Any:  # noqa: ANN401
        """The data set, for greedw's own reads."""
        return dataset_of(self.loader)

    @cached_property
    def collate(self) -> Callable[[list[Any]], Batch]:
        """Turns samples into a batch of the loader."""
        return collate_of(self.loader)

    @cached_property
    def trained(self) -> list[Tensor]:
        """The parameters that the optimizer updates."""
        return [parameter for parameter in self.optimized if parameter.requires_grad]

    @cached_property
    def generators(self) -> ProgramGenerators:
        """The script's own random number generators, which a job seeds."""
        return self.current_generators()

    def current_generators(self) -> ProgramGenerators:
        """Search the generators again, because the script may have created further ones."""
        generators, script = ProgramGenerators(), vars(sys.modules["__main__"]).values()
        generators.search([self.model, self.loss, self.dataset, self.collate])
        generators.search(script)
        generators.search(global_generators())
        generators.search([self.dataset, self.collate])  # a large model exhausts the first search
        loader = base_of(self.loader)
        owners = loader.dataset, loader.collate_fn, self.model, *self.sources.values()
        parts = (part for one in owners for part in attributes_of(one).values())
        generators.add_unseeded([*owners, *parts, *script])
        vars(self).setdefault("generators", generators)  # a new recipe needs no second search
        return generators

    def seed(self, seed: int) -> None:
        """Seed the global generators and the script's own."""
        seed_global_generators(seed)
        self.generators.seed(seed)

    def zero_grad(self) -> None:
        """Clear the gradients, also those that count only in the clipping."""
        self.optimizer.zero_grad()
        self.model.zero_grad()

    def clip(self) -> None:
        """Clip the gradient of a step."""
        if self.settings.clip_norm:
            parameters = self.model.parameters() if self.clips_model_only else self.optimized
            torch.nn.utils.clip_grad_norm_(parameters, self.settings.clip_norm)

    def probe(
        self,
        step: int = 0,
        data_seed: int = 0,
        *,
        batched: bool = False,
        observe: Callable[[], None] = lambda: None,
    ) -> float:
        """Return the first samples' loss after ``step`` steps, seeded and without side effects.

        ``batched`` reads the samples with ``__getitems__``, as a loader does where it exists.
        ``observe`` is called before the side effects are undone.
        """

        def compute() -> float:
            with self.dry_run():
                found = self._first_loss(self.dry_run_batches(step, data_seed, batched=batched))
                observe()
            loss = found[0] if isinstance(found, tuple) else found
            return float(loss.detach())

        try:
            with torch.no_grad():
                return compute()
        except RuntimeError:  # the loss may differentiate the model itself
            with torch.enable_grad():
                return compute()

    @cached_property
    def first_probe(self) -> FirstProbe:
        """The result of ``probe`` before the training, which several checks share."""
        buffers = self.module.named_buffers
        before = {n: _content(b) for n, b in buffers() if not n.endswith(NORMALIZATION_BUFFERS)}
        changed: list[str] = []

        def is_changed(name: str, now: Tensor) -> bool:
            return name in before and _content(now) != before[name]

        loss = self.probe(
            observe=lambda: changed.extend(name for name, now in buffers() if is_changed(name, now))
        )
        return FirstProbe(loss, changed)

    @contextmanager
    def dry_run(self) -> Generator[None]:
        """Return a seeded context for greedw's own calls of the loss, and undo their effects."""
        self.initialize()
        with (
            self._seeded(),
            self.undoing(),
            uncompiled(),
            undoing_tensor_writes(self._existing_tensors),
        ):
            yield

    def _existing_tensors(self) -> list[Tensor]:
        """Return the tensors whose writes ``undoing`` does not expect."""
        expected = set(map(id, self.writes.current_tensors()))
        known = (*self.module.parameters(), *self.module.buffers(), *self._undone_variables.tensors)
        return [one for one in known if id(one) not in expected]

    @contextmanager
    def undoing(self) -> Generator[None]:
        """Return a context that undoes the effects of calls of the loss, but not its draws."""
        with (
            self.writes.undoing(),
            preserved(self.model, self.owners),
            self._undone_variables.watching([]),
        ):
            yield

    @contextmanager
    def _seeded(self) -> Generator[None]:
        with (
            without_breakpoints(),
            without_own_output(),
            self.arithmetic.applied(),
            seeded(0),
            self.generators.restoring(),
            watching_metrics(self.metric_uses, is_dry_run=True),
        ):
            # An outer autocast context would keep casts without gradients for the next call.
            try:
                yield
            finally:
                torch.clear_autocast_cache()

    def small_loss(
        self, step: int, data_seed: int = 0, first: int = 0, *, is_mean: bool = False
    ) -> Tensor:
        """Return the loss of two samples, or of a whole batch if it needs that, in a dry run."""
        batches = self.dry_run_batches(step, data_seed, size=2, first=first)
        found: Any = attempt(self._first_loss, batches)
        if is_a(found, Unknown) or not (found[0] if is_pair(found) else found).isfinite().all():
            found = self._first_loss(self.dry_run_batches(step, data_seed, first=first))
        if not is_pair(found):
            return cast("Tensor", found)
        return found[0] / (found[1] or 1) if is_mean else found[0]

    def dry_run_batches(
        self,
        step: int = 0,
        data_seed: int = 0,
        *,
        batched: bool = False,
        size: int = 0,
        first: int = 0,
    ) -> Iterator[tuple[Batch, BatchPosition]]:
        """Yield the first samples, and then other batches for as long as the script skips them.

        Raises:
            ProgramError: the caller has found no batch with a loss.
        """
        data, settings = self.dataset, self.settings
        stride = max(len(data) // size, 1) if size else 1  # the data may be sorted by class
        size = min(size or len(data), self.orders.batch_size, len(data))
        for index in range(_TRIED_BATCHES_MAX):
            numbers = [(first + index * size + n * stride) % len(data) for n in range(size)]
            later = index if 2 * index < _TRIED_BATCHES_MAX else settings.steps_per_epoch + index
            position = BatchPosition((step + later) % settings.steps, index % settings.batches)
            self.seed(data_seed)
            samples = data.__getitems__(numbers) if batched else [data[n] for n in numbers]
            self.seed(index)
            yield self.prepare(self.collate(samples), position), position
        raise ProgramError(
            f"training_step has returned None for all {_TRIED_BATCHES_MAX} batches that were tried",
            hint="return the loss, and remove the samples that are always skipped",
        )

    def substitute_loss(self) -> Loss:
        """Return the loss that a check uses in place of a batch that the script skips."""
        return self._first_loss(self.dry_run_batches())

    def _first_loss(self, batches: Iterator[tuple[Batch, BatchPosition]]) -> Loss:
        return next(loss for loss in starmap(self.loss, batches) if loss is not None)

    def check_batched_reading(self) -> None:
        """Raise ProgramError if the loader gets other samples than a member, which reads singly.

        Random samples cannot be compared, because the two methods may draw in different orders.
        Only a library's method is then assumed to be equivalent.
        """
        if not getattr(self.dataset, "__getitems__", None):
            return
        with self.dry_run():
            batches = [next(self.dry_run_batches(batched=one))[0] for one in (False, True)]
        if len({digest_of([*flatten_arguments(batch)]) for batch in batches}) == 1:
            return
        single = self.first_probe.loss
        differs = abs(self.probe(batched=True) - single) > _READING_TOLERANCE * abs(single)
        is_own = is_own_module(module_of(base_of(self.loader).dataset.__getitems__))
        if differs and (is_own or self.probe(data_seed=1) == single):
            raise ProgramError(
                "the data set's __getitems__ returns other samples than its __getitem__",
                hint="move the code that depends on the whole batch into collate_fn",
            )

    def splitting_obstacle(self) -> str:
        """Return why batches must stay whole although the first samples allow parts, or else ""."""
        with self._seeded():
            drops = attempt(self._drops_none, 1)
            if isinstance(drops, Unknown):
                drops = attempt(self._drops_none, min(self.orders.batch_size, len(self.dataset)))
        if isinstance(drops, Unknown):
            return f"collate_fn fails on the first samples with {drops.reason}"
        if drops:  # the weight of a part would depend on the samples that the others have dropped
            return "collate_fn drops samples that are None"
        if self.first_call.has_written_statistics:
            return "the model takes statistics from its first batch"
        if self._own_hooks():
            return "a hook of the script gets the gradient of a parameter"
        return self.find_obstacle()

    def _drops_none(self, count: int) -> bool:
        plain = self.collate([self.dataset[number] for number in range(count)])
        padded = attempt(self.collate, [*(self.dataset[number] for number in range(count)), None])
        return not isinstance(padded, Unknown) and _count_nones(padded) == _count_nones(plain)

    def sample_digest(self, number: int) -> int | None:
        """Return the digest of a seeded sample in a dry run; None if the sample is damaged."""
        self.seed(number)
        if isinstance(sample := attempt(lambda: self.dataset[number]), Unknown):
            return None
        batch = attempt(self.collate, [sample])  # it may need several samples
        leaves = flatten_arguments(sample if isinstance(batch, Unknown) else batch)
        return digest_of([leaf for leaf in leaves if is_a(leaf, (*ARRAYS, *SCALARS))])

    def local_sgd_obstacle(self) -> str:
        """Return why the script cannot train with local SGD, or else ""."""
        if obstacle := averaging_obstacle([self.optimizer]):
            return obstacle
        if self.average_rules:
            return "the script keeps an average of the weights"
        changed = self.first_probe.changed_buffers
        # A buffer that counts steps would advance by one machine's steps only.
        return f"each step changes the buffer {changed[0]}" if changed else ""

    @property
    def optimization(self) -> Optimization:
        """The part of the training that needs neither samples nor the loss."""
        return Optimization(self.model, self.optimizer, self.schedulers, self.script_schedulers)

    @property
    def optimized(self) -> list[Tensor]:
        """The optimizer's parameters, frozen ones included."""
        return self.optimization.optimized

    @cached_property
    def module(self) -> Module:
        """The model, with the optimizer's other parameters and all tensors that a step writes."""
        known = set(map(id, self.model.parameters()))
        others = [parameter for parameter in self.trained if id(parameter) not in known]
        if not all(isinstance(parameter, torch.nn.Parameter) for parameter in others):
            raise ProgramError(
                "the optimizer updates a tensor that is not a parameter",
                hint="wrap it in torch.nn.Parameter",
            )
        parts: dict[str, Module] = {"loss": torch.nn.ParameterList(others)} if others else {}
        if (outside := self.writes.outside_of(self.model)) is not None:
            parts["outside"] = outside
        return torch.nn.ModuleDict({"model": self.model, **parts}) if parts else self.model


def named_tensors(module: Module) -> dict[str, Tensor]:
    """Return a model's parameters, buffers and other tensors under all their names."""
    tensors = dict(module.named_parameters(remove_duplicate=False))
    for path, part in module.named_modules():
        plain = ((k, v) for k, v in attributes_of(part).items() if is_a(v, torch.Tensor))
        tensors |= {f"{path}.{key}".lstrip("."): value for key, value in plain}
    return tensors | dict(module.named_buffers(remove_duplicate=False))


def _content(buffer: Tensor) -> int:
    """Return a number that changes with a buffer. A quantized model's are too large to copy."""
    return checksum(buffer) if is_dense(buffer) else version_of(buffer)


def _count_nones(batch: Batch) -> int:
    return sum(value is None for value in flatten_arguments(batch))
