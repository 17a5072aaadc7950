"""The script's objects as its *worker thread* uses them, in turns with the script.

Both use the same model, optimizer and schedulers, so closures and the framework reach the right
values on either side. A turn exchanges what a step changes: the memory of the trained parameters
and of small buffers, the gradients, the modes, the attributes of the optimizer and the schedulers,
and the generators' states. Frozen weights, data and code exist once.

Rules:

1. The worker computes with the inputs that the members have. A turn undoes the script's changes of
   them, and restores these changes at its end.
2. The script sees none of the worker's writes. One that cannot be undone is ``damage``, after which
   only a restart has the script's values.
3. A script whose steps need more than this exchange has an ``exchange_obstacle``.
"""

import copy
import sys
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, Final

from greedw_p2p.compute.programs.generators import ProgramGenerators
from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.model.compiled import compiled_graphs
from greedw_p2p.compute.pytorch.tensors import Tensor, TensorSlot, torch
from greedw_p2p.scripts.guards.step_guards import InputGuard
from greedw_p2p.scripts.inputs.input_records import MODEL_ROOT, InputChange, assign, undone
from greedw_p2p.scripts.machine.debugging import without_breakpoints
from greedw_p2p.scripts.machine.thread_state import ThreadDefaults
from greedw_p2p.scripts.objects.contents import MISSING, is_a, is_dense, memory_of
from greedw_p2p.scripts.objects.side_effects import saved_generators, set_items
from greedw_p2p.scripts.recipes.parameter_gradients import gradient_hooks
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.scheduler_state import is_standard_schedule, owned_objects
from greedw_p2p.scripts.recipes.weight_averages import averages_of
from greedw_p2p.scripts.script_code.origins import class_of, module_of
from greedw_p2p.scripts.script_process.step_output import possible_tracker

_STOCK_OPTIMIZERS: Final = ("torch.optim.", "transformers.optimization")
"""Their steps change only the parameters, the state and the groups."""

_COPIED_ELEMENTS_MAX: Final = 2**20
"""A larger buffer that no step is known to write is shared, like a frozen weight."""

_STEP_HOOKS: Final = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")


def exchange_obstacle(recipe: Recipe, inputs: InputGuard) -> str:
    """Return why a turn could not separate a worker's steps from the script's; empty if it can."""
    state = [tensor for _, tensor in recipe.state_tensors()]
    writes = recipe.writes
    tracker = possible_tracker(recipe.search)
    compiler_settings = sys.modules.get("torch._inductor.config", object())
    obstacles = {
        "its optimizer is not one of PyTorch or transformers": (
            not class_of(recipe.optimizer).__module__.startswith(_STOCK_OPTIMIZERS)
        ),
        "its schedule has its own code": not is_standard_schedule(recipe.schedulers),
        "it keeps an average of the weights": any(True for _ in averages_of(recipe.optimized)),
        "it has hooks on its gradients": bool(gradient_hooks(recipe.optimized)),
        "a library has a hook on its optimizer": _has_foreign_hooks(recipe),
        "it has compiled graphs": compiled_graphs() > 0,
        "a step reads Inductor's settings, which a worker changes": any(
            one.value is compiler_settings for one in recipe.search.inputs()
        ),
        "a step writes files": recipe.search.files.has_writes,
        f"a step may report through {tracker}": bool(tracker),
        "a step replaces a tensor": len(writes.variables) > len(writes.unreplicated),
        "a trained tensor is not a plain array": not all(map(is_dense, state)),
        "a step reaches a view of a trained tensor": _reaches_view(recipe, inputs, state),
    }
    return next((text for text, applies in obstacles.items() if applies), "")


def _has_foreign_hooks(recipe: Recipe) -> bool:
    """Return whether members run a step hook. A turn removes all hooks along with greedw's."""
    tables = (attributes_of(recipe.optimizer)[name] for name in _STEP_HOOKS)
    modules = (module_of(hook) for table in tables for hook in table.values())
    return any(not name.startswith("greedw_p2p.") for name in modules)


def _reaches_view(recipe: Recipe, inputs: InputGuard, state: list[Tensor]) -> bool:
    """Return whether another tensor overlaps the state. It would keep the script's values."""
    spans = defaultdict[int, list[range]](list)
    for tensor in filter(is_dense, state):
        spans[memory_of(tensor)].append(_span_of(tensor))
    known = set(map(id, state)) | inputs.own_tensors
    reached = (one.value for one in recipe.search.inputs() if id(one.value) not in known)
    others = [one for one in reached if is_dense(one) and memory_of(one) in spans]
    # The weights of one mapped file share a storage.
    return any(
        max(span.start, own.start) < min(span.stop, own.stop)
        for other in others
        for own in [_span_of(other)]
        for span in spans[memory_of(other)]
    )


def _span_of(tensor: Tensor) -> range:
    last = sum((size - 1) * step for size, step in zip(tensor.shape, tensor.stride(), strict=True))
    return range(tensor.data_ptr(), tensor.data_ptr() + (last + 1) * tensor.element_size())


class SharedObjects:
    """Holds the values of the side that does not have the turn."""

    def __init__(
        self,
        recipe: Recipe,
        inputs: InputGuard,
        unguarded: Callable[[], AbstractContextManager[None]],
    ) -> None:
        """Give the worker the script's current values, without the optimizer's moments.

        ``unguarded`` returns a context in which a use of outdated weights is not the script's.
        """
        self._inputs: Final = inputs
        self._unguarded: Final = unguarded
        self.recipe: Final = copy.copy(recipe)
        """The worker's recipe. Its sample order is a part of the job's state."""

        attributes_of(self.recipe).update(
            orders=copy.copy(recipe.orders),
            script_state=[tensor.detach() for _, tensor in recipe.state_tensors()],
        )
        self.damage: Final[list[str]] = []
        """The names of the inputs that the worker has changed for good."""

        self.thread_settings: Final = ThreadDefaults()
        self._generators: Final = [recipe.generators.with_unseeded()]
        self._turn = ExitStack()
        self._modules: Final = list(recipe.module.modules())
        self._modes = [one.training for one in self._modules]
        self._parameters: Final = list(recipe.module.parameters())
        self._flags = [one.requires_grad for one in self._parameters]
        small = (one for one in recipe.module.buffers() if one.numel() <= _COPIED_ELEMENTS_MAX)
        changing = (*(tensor for _, tensor in recipe.state_tensors()), *filter(is_dense, small))
        self._tensors: Final = list({id(one): one for one in changing}.values())
        self._memories: Final = [one.detach().clone() for one in self._tensors]
        self._gradients: Final[list[Tensor | None]] = [None] * len(self._tensors)
        tables = (attributes_of(one)["_buffers"] for one in self._modules)
        self._tables: Final = [
            *_optimizer_tables(recipe),
            *((table, dict(table)) for table in tables if table and is_a(table, dict)),
        ]

    def are_copied(self, tensors: Iterable[Tensor]) -> bool:
        """Return whether the worker has its own memory for all these tensors."""
        return set(map(id, tensors)) <= set(map(id, self._tensors))

    def note_writes(self, slots: Iterable[TensorSlot]) -> None:
        """Count writes to shared tensors as damage, also if they have bypassed the versions."""
        self.damage.extend(one.name for one in slots if not self.are_copied([one.tensor]))

    def restore_after_turns(self, generators: ProgramGenerators) -> None:
        """Protect further generators, before the worker seeds them in the current turn."""
        self._turn.enter_context(generators.restoring())
        if not any(one is generators for one in self._generators):
            self._generators.append(generators)

    @contextmanager
    def lent(self) -> Generator[None]:
        """Return the context of a worker's turn. The script must stand still meanwhile."""
        with self._turn as turn:
            turn.enter_context(self._unguarded())
            turn.enter_context(without_breakpoints())
            turn.callback(saved_generators())
            for generators in self._generators:
                turn.enter_context(generators.restoring())
            for change in self.recipe.writes.variables:
                turn.callback(assign, change.input.value, change.key, change.value())
            of_script = self._changes()
            turn.enter_context(undone(of_script))
            turn.callback(self._undo_writes, {one.identity for one in of_script})
            self._exchange()
            turn.callback(self._exchange)
            yield

    def _changes(self) -> list[InputChange]:
        """Return the changes that a step may read. A library's threads may change the others."""
        changes = self._inputs.changes(is_thorough=False)
        return [one for one in changes if one.key != "training" and not one.unnamed]

    def _undo_writes(self, of_script: set[tuple[int, object]]) -> None:
        for change in self._changes():
            if (old := change.old_value()) is not None or change.key is not MISSING:
                assign(change.input.value, change.key, old)
            elif change.identity not in of_script:
                self.damage.append(change.name)

    def _exchange(self) -> None:
        self.damage.append(MODEL_ROOT)  # an error would leave parts of both sides
        torch.clear_autocast_cache()  # its casts belong to the tensors' other memory
        for number, tensor in enumerate(self._tensors):
            memory, gradient = tensor.data, tensor.grad
            tensor.grad = None
            tensor.data = self._memories[number]
            tensor.grad = self._gradients[number]
            self._memories[number], self._gradients[number] = memory, gradient
        flags, self._flags = self._flags, [one.requires_grad for one in self._parameters]
        for parameter, flag, other in zip(self._parameters, flags, self._flags, strict=True):
            if flag != other:
                parameter.requires_grad = flag
        modes, self._modes = self._modes, [one.training for one in self._modules]
        for module, mode, other in zip(self._modules, modes, self._modes, strict=True):
            if mode != other:
                module.training = mode
        for number, (table, content) in enumerate(self._tables):
            self._tables[number] = table, dict(table)
            set_items(table, content)
        self.damage.pop()


def _optimizer_tables(recipe: Recipe) -> Iterator[tuple[dict[str, Any], dict[str, Any]]]:
    """Yield the attributes of the optimizer and of what changes them, each with a worker's copy."""
    optimizer = recipe.optimizer
    schedulers = [one for scheduler, _ in recipe.schedulers for one in owned_objects(scheduler)]
    # A scheduler may know the optimizer through a framework's wrapper.
    wrappers = (attributes_of(one).get("optimizer") for one in schedulers)
    shared = optimizer, *wrappers, *schedulers, *optimizer.param_groups, *recipe.optimized
    memo = {id(one): one for one in shared}
    for table in (*optimizer.param_groups, *map(attributes_of, schedulers)):
        yield table, {name: copy.deepcopy(value, memo) for name, value in table.items()}
    own: dict[str, Any] = {name: OrderedDict[int, object]() for name in _STEP_HOOKS}
    own["state"] = defaultdict[Tensor, dict[str, Any]](dict)
    own["param_groups"] = list(optimizer.param_groups)
    yield attributes_of(optimizer), attributes_of(optimizer) | own
