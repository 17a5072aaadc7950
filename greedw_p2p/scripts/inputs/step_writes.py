"""What a training step writes besides gradients: statistics, weight averages and variables."""

import io
import itertools
import warnings
from collections.abc import (
    Callable,
    Container,
    Generator,
    Iterator,
    Mapping,
    MutableMapping,
    Sequence,
)
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, Final

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.pytorch.model.compiled import uncompiled
from greedw_p2p.compute.pytorch.tensors import (
    Module,
    Tensor,
    host_copy,
    intercepting,
    is_lazy,
    torch,
)
from greedw_p2p.scripts.inputs.input_records import (
    MODEL_ROOT,
    Input,
    InputChange,
    assign,
    name_of,
)
from greedw_p2p.scripts.inputs.input_rules import may_be_memory_bank
from greedw_p2p.scripts.inputs.input_search import InputSearch
from greedw_p2p.scripts.inputs.step_inputs import StepInputs
from greedw_p2p.scripts.inputs.unread_variables import UnreadSelection, key_of
from greedw_p2p.scripts.objects.contents import (
    CONTAINERS,
    MISSING,
    copy_content,
    digest_of,
    has_same_items,
    is_a,
    is_dense,
    memory_of,
    parts_of,
    set_part,
    version_of,
)
from greedw_p2p.scripts.objects.side_effects import restore_tensor
from greedw_p2p.scripts.script_code.own_code import OnIteration

NORMALIZATION_BUFFERS: Final = ("running_mean", "running_var", "num_batches_tracked")
_TENSOR_TABLES: Final = ("_buffers", "_parameters")
_PERMITTED_ITERATORS: Final[Any] = (io.IOBase, itertools.count)
"""Logs and sources of ids. The repetition of a loss shows whether it depends on one."""

_BACKUP_ELEMENTS_MIN: Final = 2**24
"""The smallest tensors are backed up, up to this total or twice the trained parameters."""


class ObservedCall:
    """What one call has written. The optimizer's trained parameters are not observed."""

    def __init__(self, search: InputSearch, optimized: Sequence[Tensor]) -> None:
        """Record the values before the call."""
        trained = [one for one in optimized if one.requires_grad]
        self._names: Final = search.names
        self._inputs: Final = StepInputs(search, with_data=False, with_samples=False)
        self._inputs.omit(trained)
        banks = filter(may_be_memory_bank, self._inputs.data())
        self._banks: Final = {one: copy_content(one.value) for one in banks}
        found = [one for one in self._inputs.inputs if is_dense(one.value)]
        owned = {memory_of(one.value) for one in found if _is_registered(one)}
        # A view of a module's tensor, as in a state_dict, changes with that tensor.
        found = [i for i in found if _is_registered(i) or memory_of(i.value) not in owned]
        found.sort(key=lambda one: one.value.numel())
        elements = sum(one.numel() for one in trained if not is_lazy(one))
        room = max(_BACKUP_ELEMENTS_MIN, 2 * elements)
        self.backups: Final = dict[Input, Any]()
        for one in found:
            if (room := room - one.value.numel()) >= 0:
                self.backups[one] = host_copy(one.value)
        self._digests: Final = {one: digest_of(one.value) for one in self.backups}
        self._stamps: Final = {one: _stamp(one.value) for one in found}
        self.in_place: list[Input] = []
        self.tensors: list[Input] = []
        """The tensors that the call has written in place, or replaced by one of the same shape."""

        self.variables: list[InputChange] = []

    @contextmanager
    def observing(self, on_iteration: OnIteration | None = None) -> Generator[None]:
        """Return the context for a call that greedw makes; raises ProgramError."""
        self._require_no_iterator()
        aliases: list[tuple[int, Tensor | None]] = []

        def watch(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:  # noqa: ANN401
            result = function(*args, **kwargs)
            # A write through ``data`` may leave both the version and the values as they are.
            is_data = getattr(getattr(function, "__self__", None), "__name__", "") == "data"
            if is_data and is_dense(args[0]):
                aliases.append((id(args[0]), result))
            return result

        try:
            calls = torch.nn.modules.module.register_module_forward_pre_hook(self._note_call)
            with (
                calls,
                uncompiled(),
                self._names.tracing(on_iteration),
                intercepting(watch),
                warnings.catch_warnings(),
            ):
                warnings.filterwarnings("ignore", ".* when there are global hooks on modules")
                yield
        finally:
            self.compare({key for key, alias in aliases if alias is None or version_of(alias)})

    def _require_no_iterator(self) -> None:
        """Prevent a call that would take items from the script, because nothing can return them."""
        names = self._names
        if not ("__next__" in names.methods or any("next" in n for n in names.globals.values())):
            return
        for one in self._inputs.inputs:
            if (
                one.is_direct
                and is_a(one.value, Iterator)
                and not is_a(one.value, _PERMITTED_ITERATORS)
            ):
                raise ProgramError(
                    f"the step takes items from the iterator {name_of(one.path)}, but each machine "
                    "would have its own copy",
                    hint="let the data set return those items with its samples",
                )

    def observing_passively(self) -> AbstractContextManager[None]:
        """Return the context for a call that must run as under python. ``compare`` follows it."""
        return self._names.tracing(stops_at_compiler=True)

    def compare(self, aliased: Container[int] = ()) -> None:
        """Find the call's writes. ``aliased`` has the ids of tensors written through ``data``."""
        self.in_place = [
            one
            for one, stamp in self._stamps.items()
            if id(one.value) in aliased
            or _stamp(one.value) != stamp
            or (one in self._digests and digest_of(one.value) != self._digests[one])
        ]
        self.tensors = [i for i in self._stamps if i in self.in_place or _is_replaced(i)]
        while self._banks:
            bank, content = self._banks.popitem()
            if not has_same_items(bank.value, content):
                bank.parts = parts_of(content)
        self.variables = self._inputs.changed_parts()
        self._add_replacements()

    def _add_replacements(self) -> None:
        """Count a tensor's replacement as a change of its variable, also if both are equal."""
        holders = {id(one.value): one for one in self._inputs.inputs}
        known = {(id(one.input.value), one.key) for one in self.variables}
        for one in filter(_is_replaced, self.tensors):
            key = MISSING if is_a(one.holder, CONTAINERS) else one.path[-1]
            if (id(one.holder), key) not in known:
                known.add((id(one.holder), key))
                self.variables.append(InputChange(holders[id(one.holder)], key, one.is_direct))

    def undo(self) -> None:
        """Restore the values from before the call."""
        for change in self.variables:
            assign(change.input.value, change.key, change.old_value())
        for one in self.backups.keys() & self.in_place:
            restore_tensor(one.value, self.backups[one])

    def _note_call(self, module: Module, _arguments: object) -> None:
        if module.__class__.__module__.startswith("torch.nn."):
            self._names.layers.update(map(id, (module, module._parameters, module._buffers)))  # noqa: SLF001


class StepWrites:
    """The result of one observed step, whose writes have been undone."""

    def __init__(
        self, search: InputSearch, optimized: Sequence[Tensor], step: Callable[[], float]
    ) -> None:
        """Call ``step``, which computes a loss."""
        self.names: Final = search.names
        while True:  # the step may call into further modules
            call = ObservedCall(search, optimized)
            searched = len(self.names.globals)
            selection = UnreadSelection(search)
            read: set[str] = set()
            try:
                with call.observing(selection.watch.note_iteration), selection.watch.watching(read):
                    self.loss = step()
            finally:
                call.undo()
            if searched == len(self.names.globals):
                break
        # The search follows a variable to any depth only if it is direct.
        self.names.attributes.update(k for k in map(key_of, read) if k in search.cut_variables)
        self.unread: Final = selection.unread(read)
        """The labels of the variables that the step can reach but does not read."""

        self.tensors: Final = _with_shortest_paths(search, call)
        replaced = {(id(one.holder), one.path[-1]) for one in call.tensors}
        replaced |= {(holder, MISSING) for holder, _ in replaced}
        self.variables: Final = call.variables
        self.unreplicated: Final = [
            one for one in self.variables if (id(one.input.value), one.key) not in replaced
        ]
        """The variables without those of ``tensors``, which a job keeps equal on all machines."""

    @contextmanager
    def undoing(self, *, only_tensors: bool = False) -> Generator[None]:
        """Return a context that restores everything that the observed step has written."""
        with ExitStack() as stack:
            for tensor in self.current_tensors():
                stack.callback(restore_tensor, tensor, tensor.detach().clone())
            for change in self.variables:
                if not (only_tensors and any(change is one for one in self.unreplicated)):
                    stack.callback(assign, change.input.value, change.key, change.value())
            yield

    def current_tensors(self) -> list[Tensor]:
        """Return the written tensors. The step may replace them."""
        return [one for one in map(current_of, self.tensors) if is_a(one, torch.Tensor)]

    def outside_of(self, model: Module) -> Module | None:
        """Return a module with the written tensors that are not attributes of a model's parts."""
        inside, outside = set[int](), dict[str, Input]()
        for part in model.modules():
            inside |= {id(part), id(part._parameters), id(part._buffers)}  # noqa: SLF001
        for one in sorted(self.tensors, key=lambda one: repr(one.path)):
            if id(one.holder) not in inside and not is_a(one.holder, tuple):
                name = name_of(one.path).replace(".", "_").replace(" ", "_")
                outside[name + "_" * sum(other.startswith(name) for other in outside)] = one
        if not outside:
            return None
        module = torch.nn.Module()
        vars(module)["_buffers"] = _ForeignBuffers(outside)
        return module


def _with_shortest_paths(search: InputSearch, call: ObservedCall) -> list[Input]:
    """Return the written tensors, with paths that do not depend on the process's earlier calls.

    These paths name the tensors in a job's state, on all machines and in all releases.
    """
    if all(i.path[0] == MODEL_ROOT and i.path[-1] in NORMALIZATION_BUFFERS for i in call.tensors):
        return call.tensors
    shortest = search.with_shortest_paths(call.tensors)
    pairs = ((one, shortest.get(id(one.value), one)) for one in call.tensors)
    return [new if old in call.in_place or new.holder is old.holder else old for old, new in pairs]


class _ForeignBuffers(MutableMapping[str, Tensor]):
    """A module's table of buffers whose tensors are stored in other objects."""

    def __init__(self, inputs: Mapping[str, Input]) -> None:
        self._inputs = inputs

    def __getitem__(self, name: str) -> Tensor:
        return current_of(self._inputs[name])

    def __setitem__(self, name: str, tensor: Tensor) -> None:
        found = self._inputs[name]
        if is_a(current := current_of(found), torch.nn.Parameter):
            current.data = tensor.data
        else:
            set_part(found.holder, found.path[-1], tensor)

    def __delitem__(self, name: str) -> None:
        raise KeyError(name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._inputs)

    def __len__(self) -> int:
        return len(self._inputs)


def current_of(found: Input) -> Any:  # noqa: ANN401
    """Return the value that is now in the place where an input was found."""
    holder, key = found.holder, found.path[-1]
    return (holder if type(holder) is dict else parts_of(holder)).get(key, MISSING)  # pyright: ignore


def _is_replaced(found: Input) -> bool:
    current = current_of(found)
    return current is not found.value and is_dense(current) and current.shape == found.value.shape


def _stamp(tensor: Tensor) -> tuple[int, int]:
    return version_of(tensor), tensor.data_ptr()


def _is_registered(tensor: Input) -> bool:
    """Return whether a tensor is a parameter or a buffer. A root, such as the data set, is not."""
    return len(tensor.path) > 1 and tensor.path[-2] in _TENSOR_TABLES
