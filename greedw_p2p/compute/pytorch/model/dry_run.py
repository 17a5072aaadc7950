"""The dry run of a PyTorch model, which classifies tensors as trained, written or constant."""

from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Final

from greedw_p2p.compute.program_errors import (
    LossError,
    ProgramError,
    UnsuitableDeviceError,
    format_names,
)
from greedw_p2p.compute.programs.batches import to_device
from greedw_p2p.compute.programs.flat_layout import GroupSettings, TrainedArray
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.programs.model_backend import NOT_REPEATABLE_NOTE
from greedw_p2p.compute.programs.param_groups import check_listed, group_settings
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.pytorch.devices import place_model, select_device, use_script_device
from greedw_p2p.compute.pytorch.model.compiled import uncompiled
from greedw_p2p.compute.pytorch.model.loss import LossFunction, leaves_of
from greedw_p2p.compute.pytorch.model.modes import ModuleModes
from greedw_p2p.compute.pytorch.model.replicated_slots import (
    BATCH_COUNTER,
    replicated_slots,
    replicated_slots_0_2,
)
from greedw_p2p.compute.pytorch.model.write_detection import detect_writes
from greedw_p2p.compute.pytorch.offloading import claim_device
from greedw_p2p.compute.pytorch.summaries import summarize
from greedw_p2p.compute.pytorch.tensors import (
    Module,
    Role,
    Tensor,
    TensorSlot,
    is_lazy,
    private_torch,
    slots_of,
    torch,
)
from greedw_p2p.description.program_settings import Precision


def listed_parameters(
    program: Program, model: Module
) -> tuple[list[Tensor], dict[object, GroupSettings] | None]:
    """Return the tensors in ``param_groups()``, and their settings by id (None if no groups).

    Raises:
        ProgramError: ``param_groups()`` failed or lists something that is not a parameter.
    """
    tensors: list[Tensor] = []

    def key_of(member: object) -> int:
        if not isinstance(member, torch.Tensor) or not member.is_leaf:
            raise ProgramError(
                f"param_groups() in {program.name} lists a {type(member).__name__} that is not a"
                " parameter",
                hint="list parameters, as torch.optim takes them: module.parameters()",
            )
        tensors.append(member)
        return id(member)

    settings = group_settings(program, model, key_of)
    return tensors, None if settings is None else dict(settings.items())


class ModelDryRun:
    """A model after its dry run, on its device and with its initial values."""

    def __init__(
        self,
        program: Program,
        model: Module,
        samples: list[object],
        seed: int,
        host: ProgramHost,
        precision: Precision,
        is_from_0_2: bool,  # noqa: FBT001
    ) -> None:
        """Call the loss on ``samples``. A job of version 0.2.0 keeps that version's state layout.

        Raises:
            ProgramError: the model cannot be trained as it is.
            DataSetError: this machine does not have the configured device.
        """
        self._program, self._seed = program, seed
        chosen = program.own_device
        self.device: Final = (
            select_device(host) if chosen is None else use_script_device(chosen, host)
        )
        claim_device(self.device)
        self.model: Final = place_model(program, model, self.device) if chosen is None else model
        self.modes: Final = ModuleModes(
            self.model, keeps_evaluation=not is_from_0_2, keeps_all=program.sets_module_modes
        )
        self.loss: Final = LossFunction(program, self.model, self.device, precision)
        with program.wrap_errors("collate()"):
            collate = program.collate or torch.utils.data.default_collate
            self.batch = to_device(collate(samples), self.device)
        is_own_lazy = self._materialize()
        listed, self._settings = listed_parameters(program, self.model)
        for tensor in listed:  # the loss's own parameters are not in the model
            tensor.data = tensor.data.to(self.device)
        self._is_from_0_2, self._used_parameters = is_from_0_2, dict[int, Tensor]()
        self.has_gradient_parts = False
        """Whether a backward pass has accumulated a parameter's gradient in several parts."""

        collect = partial(slots_of, program, self.model, listed)
        initial = collect()
        self._trained_of(initial)
        run_loss = partial(self._run_loss, initial)
        with uncompiled():
            self.writes: Final = detect_writes(
                program, self.model, initial, collect, run_loss, len(samples)
            )
        if self.writes.unreplicated:
            program.check_unreplicated(self.writes.unreplicated)
        self.writes.initialises |= is_own_lazy
        self.modes.record()
        self.slots: Final = self.writes.slots
        self.trained: Final = self._trained_of(self.slots)
        self.arrays: Final = [self._array_of(slot) for slot in self.trained]
        counters = [slot for slot in self.slots if slot.key == BATCH_COUNTER and slot.is_in_model]
        self.round_counters: Final = counters if is_from_0_2 else []
        """Buffers that are set to the number of rounds."""

        self.replicated: Final = (
            replicated_slots_0_2(self.writes)
            if is_from_0_2
            else replicated_slots(self.writes, self.trained)
        )
        self.guarded: Final = self._find_guarded()
        constants = (slot.tensor for slot in self._find_constants())
        self.frozen: Final = program.known_frozen or summarize(constants)
        outside = (slot for slot in (*self.trained, *self.replicated) if not slot.is_in_model)
        is_global = any(value is model for _, _, value in program.variables())
        self.has_global_state: Final = is_global or any(outside) or self.writes.initialises
        self.notes: Final = self._notes()

    def _materialize(self) -> bool:
        """Materialize lazy modules, and return whether the program defines one itself."""
        lazy = [m for m in self.model.modules() if any(map(is_lazy, m.parameters(recurse=False)))]
        is_own = any(self._program.is_own(type(part)) for part in lazy)
        if lazy:
            with self.modes.evaluating(), torch.no_grad():
                self.loss(self.batch, self._seed)
        return is_own

    def _run_loss(self, slots: list[TensorSlot], after_forward: Callable[[], None]) -> float:
        try:
            loss, _ = self.loss(self.batch, self._seed)
        except ProgramError as error:
            # Without a cause, greedw has rejected the loss's return value.
            if error.__cause__ is None or isinstance(error, UnsuitableDeviceError):
                raise
            raise LossError(str(error), hint=error.hint) from error
        self.loss.check_gradient(loss)
        after_forward()
        known = [slot.tensor for slot in slots if slot.role is Role.PARAMETER]
        self._backward(loss, known)
        leaves = {
            id(leaf): leaf for leaf in leaves_of(loss) if isinstance(leaf, torch.nn.Parameter)
        }
        for tensor in (*known, *self.model.parameters(), *leaves.values()):
            if tensor.grad is not None:
                self._used_parameters[id(tensor)], tensor.grad = tensor, None
        return float(loss.detach())

    def _backward(self, loss: Tensor, parameters: list[Tensor]) -> None:
        parts = Counter[int]()

        def count(parameter: Tensor) -> None:
            parts[id(parameter)] += 1

        with ExitStack() as hooks:
            with private_torch._C.DisableTorchFunction():  # noqa: SLF001 - this reads no value
                for one in parameters:
                    if one.requires_grad and one.is_leaf:
                        hooks.enter_context(one.register_post_accumulate_grad_hook(count))
            self.loss.backward(loss)
        self.has_gradient_parts |= any(number > 1 for number in parts.values())

    def _trained_of(self, slots: list[TensorSlot]) -> list[TensorSlot]:
        """Return the trained parameters, in about the order of the backward pass."""
        listed = () if self._is_from_0_2 else self._settings or ()
        trained = [
            slot
            for slot in reversed(slots)
            if slot.role is Role.PARAMETER and slot.tensor.requires_grad
            if slot.is_in_model or id(slot.tensor) in listed
        ]
        if not trained:
            raise ProgramError(
                f"model() in {self._program.name} has no parameter to be trained",
                hint="at least one parameter must have requires_grad",
            )
        by_memory: dict[int, str] = {}
        for slot in trained:
            if not slot.tensor.is_floating_point():
                kind = str(slot.tensor.dtype).removeprefix("torch.")
                raise ProgramError(
                    f"the parameter {slot.name} has dtype {kind}: only floats are trained",
                    hint="keep its real and its imaginary part as floats: torch.view_as_complex()",
                )
            other = by_memory.setdefault(slot.tensor.data_ptr(), slot.name)
            if other != slot.name and slot.tensor.numel() and not self._is_from_0_2:
                raise ProgramError(
                    f"{slot.name} and {other} are two parameters with the same memory",
                    hint="to tie them, assign the parameter itself and not its data; or clone() it",
                )
        return trained

    def _array_of(self, slot: TensorSlot) -> TrainedArray:
        shape = tuple(slot.tensor.shape)
        is_bfloat16 = slot.tensor.dtype is torch.bfloat16
        if self._settings is None:
            return TrainedArray(slot.name, shape, is_bfloat16=is_bfloat16)
        check_listed(self._program, slot.name, is_listed=id(slot.tensor) in self._settings)
        return TrainedArray(slot.name, shape, self._settings[id(slot.tensor)], is_bfloat16)

    def _find_guarded(self) -> list[TensorSlot]:
        """Return the tensors that must not be written, excluding views of tensors that change."""
        changing = {*self.replicated, *self.round_counters}
        memory = {s.storage.untyped_storage().data_ptr() for s in (*changing, *self.trained)}
        trained = set(self.trained)
        return [
            slot
            for slot in self.slots
            if slot.role is not Role.ATTRIBUTE and slot not in changing
            if slot in trained
            or not slot.is_dense
            or slot.storage.untyped_storage().data_ptr() not in memory
        ]

    def _find_constants(self) -> list[TensorSlot]:
        """Return the constant tensors that each machine creates itself, which must be equal."""
        if self._is_from_0_2:
            parameters = (s for s in self.slots if s.role is Role.PARAMETER and s.is_in_model)
            return [slot for slot in parameters if not slot.tensor.requires_grad]
        trained = set(self.trained)
        constant = (slot for slot in self.guarded if slot not in trained and slot.is_dense)
        return [slot for slot in constant if not slot.tensor.is_complex()]

    def _notes(self) -> list[str]:
        notes, trained = self.modes.notes, set(self.trained)
        constant = [s for s in self.guarded if s.role is Role.PARAMETER and s not in trained]
        if count := sum(slot.tensor.numel() for slot in constant if slot.is_in_model):
            notes.append(f"{count:,} frozen parameters are not sent: each machine loads them")
        if unused := [
            slot.name for slot in self.trained if id(slot.tensor) not in self._used_parameters
        ]:
            notes.append(f"loss() does not use {len(unused)} parameters, such as {unused[0]}")
        names = {id(slot.tensor): slot.name for slot in self.slots}
        others = self._used_parameters.keys() - {id(slot.tensor) for slot in trained}
        if untrained := [
            names.get(key, f"a parameter of shape {tuple(tensor.shape)}")
            for key, tensor in self._used_parameters.items()
            if key in others
        ]:
            notes.append(
                f"loss() has a gradient for {format_names(untrained)}, which is not trained: it "
                "is neither"
                " in the model nor in param_groups(). Add it to one of them, or freeze it"
            )
        if doubles := [slot.name for slot in self.trained if slot.tensor.dtype == torch.float64]:
            notes.append(
                f"{format_names(doubles)}: float64 parameters are stored and updated as float32"
            )
        if self.writes.unreplicated:
            notes.append(
                f"loss() changes the variable {format_names(self.writes.unreplicated)}. Each "
                "machine"
                " has its own, it changes once per micro-batch, and checkpoints lack it. If"
                " training depends on it, keep it in a buffer: register_buffer()"
            )
        elif not self.writes.is_repeatable:
            notes.append(NOT_REPEATABLE_NOTE)
        return notes
