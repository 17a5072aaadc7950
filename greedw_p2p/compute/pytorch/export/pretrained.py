"""Export of a transformers or PEFT model with the library's own ``save_pretrained``.

``save_pretrained`` and ``from_pretrained`` drop some tensors without an error, such as an added
layer or a trained base parameter under an adapter. The directory is therefore loaded again and
compared with the trained model.
"""

import re
from collections.abc import Callable, Collection, Iterator
from operator import attrgetter
from pathlib import Path
from typing import Any, Final

from greedw_p2p.compute.program_errors import format_names
from greedw_p2p.compute.programs.host import print_warning
from greedw_p2p.compute.programs.model_file import ModelFile
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.tensors import Module, Tensor, are_same, is_lazy, torch
from greedw_p2p.compute.pytorch.variables import variables_of
from greedw_p2p.errors import CheckpointError

PretrainedModel = Any
"""A model of transformers or PEFT, which the type checkers do not read."""

_ADAPTER_CLASSES: Final = {"peft.PeftModel"}
_MODEL_CLASSES: Final = {"transformers.PreTrainedModel", *_ADAPTER_CLASSES}
_PREPROCESSOR_CLASSES: Final = {
    "transformers.FeatureExtractionMixin",
    "transformers.ImageProcessingMixin",
    "transformers.PreTrainedTokenizerBase",
    "transformers.ProcessorMixin",
}

_UNUSED_BY_ADAPTER: Final = re.compile(r"^prompt_encoder\.|\.original_module\.")
"""Parts of a ``PeftModel`` that inference does not need: the prompt encoder, whose output is saved,
and the originals of ``modules_to_save``."""

_FILE_HINT: Final = "export a .pt or .safetensors file instead"


def save_pretrained(
    program: Program, model: Module, file: ModelFile, directory: Path, rebuild: Callable[[], Module]
) -> None:
    """Write a trained model and its preprocessor into an empty directory.

    ``rebuild`` returns an untrained model from another seed. That model shows which tensors the
    program can recreate, such as the base model of an adapter.

    Raises:
        CheckpointError: the model has no ``save_pretrained``, or would be loaded as another one.
        ProgramError: the library fails to save or load the model.
    """
    path = _saved_path(program, model)
    saved: PretrainedModel = model.get_submodule(path)
    is_adapter = _is_instance(saved, _ADAPTER_CLASSES)
    with program.wrap_errors("save_pretrained() of the model", _FILE_HINT):
        saved.save_pretrained(str(directory))
    _save_preprocessor(program, model, directory)  # rebuild() adds a second set of variables
    untrained = rebuild() if path or is_adapter else None
    with program.wrap_errors("from_pretrained() of the exported model", _FILE_HINT):
        if untrained is not None and is_adapter:
            loaded = _load_adapters(untrained.get_submodule(path), directory)
        else:
            loaded = _class_of(saved).from_pretrained(str(directory))
    inner = _tensors(saved, file, path)
    pairs = [
        (name, tensor, _tensor_at(loaded, name))
        for name, tensor in inner.items()
        if not (is_adapter and _UNUSED_BY_ADAPTER.search(name))
    ]
    inside = {id(tensor) for tensor in inner.values()}
    pairs += (
        (name, tensor, _tensor_at(untrained, name))
        for name, tensor in _tensors(model, file).items()
        if id(tensor) not in inside
    )
    if differing := _compare(model, file, pairs) or _differing_modules(saved, loaded):
        raise CheckpointError(
            f"from_pretrained() would not reproduce {format_names(differing)}, which model() "
            "initializes randomly, changes or replaces",
            hint=_FILE_HINT,
        )
    if path:
        print_warning(f"the directory holds only the model's submodule {path}")
    if program.is_own(_class_of(saved)):
        name = _class_of(saved).__name__
        print_warning(f"load the directory with the program's class: {name}.from_pretrained()")


def _class_of(value: object) -> Any:  # noqa: ANN401
    return type(value)


def _is_instance(value: object, classes: Collection[str]) -> bool:
    """Match base classes by package and name, because importing the libraries takes seconds."""
    bases = type(value).__mro__
    return any(f"{str(c.__module__).partition('.')[0]}.{c.__name__}" in classes for c in bases)


def _saved_path(program: Program, model: Module) -> str:
    """Return the path of the only outermost transformers or PEFT module; empty for the model."""
    paths: list[str] = []
    for path, module in model.named_modules():
        is_nested = any(not outer or path.startswith(f"{outer}.") for outer in paths)
        if not is_nested and _is_instance(module, _MODEL_CLASSES):
            paths.append(path)
    if len(paths) != 1:
        raise CheckpointError(
            f"a directory holds one transformers or PEFT model, but model() in {program.name} "
            + (f"has several: {format_names(paths)}" if paths else "has none"),
            hint=_FILE_HINT,
        )
    return paths[0]


def _load_adapters(untrained: PretrainedModel, directory: Path) -> Module:
    """Load the saved adapters onto the base model of an untrained ``PeftModel``."""
    for name, config in untrained.peft_config.items():
        source = str(directory if name == "default" else directory / name)
        if config.is_prompt_learning:  # only a new prompt encoder accepts the saved prompts
            base = untrained.get_base_model()
            return _class_of(untrained).from_pretrained(base, source, name, torch_device="cpu")
        untrained.load_adapter(source, name, torch_device="cpu")
    return untrained


def _tensor_at(module: Module | None, name: str) -> Tensor | None:
    """Return the initialized tensor with a dotted name, or None."""
    try:
        value = attrgetter(name)(module)
    except AttributeError:
        return None
    is_tensor = isinstance(value, torch.Tensor) and not is_lazy(value)
    return value if is_tensor else None


def _tensors(module: Module, file: ModelFile, path: str = "") -> dict[str, Tensor]:
    """Return the parameters, buffers and stored attributes of the submodule at ``path``."""
    names = [name for name, _ in module.named_parameters(remove_duplicate=False)]
    names += (name for name, _ in module.named_buffers(remove_duplicate=False))
    prefix = f"{path}." if path else ""
    names += (t.name.removeprefix(prefix) for t in file.tensors if t.name.startswith(prefix))
    return {name: tensor for name in names if (tensor := _tensor_at(module, name)) is not None}


def _compare(
    model: Module, file: ModelFile, pairs: list[tuple[str, Tensor, Tensor | None]]
) -> list[str]:
    """Return the names of the tensors whose loaded counterpart is missing, or differs.

    A conversion to another dtype is no difference, because ``from_pretrained`` chooses the dtype.

    Raises:
        CheckpointError: a tensor of the job's state differs.
    """
    state = {t.name: _tensor_at(model, t.name) for t in file.tensors if t.start is not None}
    trained = {id(tensor) for tensor in state.values()}
    lost = [t.name for t in file.tensors if t.is_trained and state[t.name] is None]
    differing: list[str] = []
    for name, tensor, loaded in pairs:
        is_trained = id(tensor) in trained
        if loaded is None or not _are_casts(tensor.cpu(), loaded.cpu(), is_trained=is_trained):
            (lost if is_trained else differing).append(name)
    if lost:
        raise CheckpointError(
            f"from_pretrained() would not restore the trained values of {format_names(lost)}",
            hint=f"{_FILE_HINT}; --optimizer-state adds parameters outside the model",
        )
    return differing


def _are_casts(tensor: Tensor, loaded: Tensor, *, is_trained: bool) -> bool:
    """A constant that the library computes again may also be more precise than the job's."""
    if are_same(tensor.to(loaded), loaded):
        return True
    return not is_trained and are_same(tensor, loaded.to(tensor))


def _differing_modules(saved: Module, loaded: Module) -> list[str]:
    """Return the paths of the submodules that only one model has, or whose classes differ."""

    def classes(model: Module) -> Iterator[tuple[str, str]]:
        return ((path, _class_of(module).__name__) for path, module in model.named_modules())

    paths = {path for path, _ in set(classes(saved)) ^ set(classes(loaded))}
    return sorted(path for path in paths if not _UNUSED_BY_ADAPTER.search(path))


def _save_preprocessor(program: Program, model: Module, directory: Path) -> None:
    """Save the tokenizer or processor if the program's variables hold exactly one."""
    found: dict[int, tuple[str, Any]] = {}
    for variable in variables_of(program, model):
        if _is_instance(variable.value, _PREPROCESSOR_CLASSES):
            found.setdefault(id(variable.value), (variable.name, variable.value))
    parts = {id(part) for _, value in found.values() for part in attributes_of(value).values()}
    whole = dict(entry for key, entry in found.items() if key not in parts)
    if len(whole) != 1:
        reason = f"several: {format_names(list(whole))}" if whole else "none"
        print_warning(
            f"the directory has no tokenizer or processor, because the global variables of "
            f"{program.name} hold {reason}; add it with its own save_pretrained()"
        )
        return
    [(name, preprocessor)] = whole.items()
    with program.wrap_errors(f"{name}.save_pretrained()", _FILE_HINT):
        preprocessor.save_pretrained(str(directory))
