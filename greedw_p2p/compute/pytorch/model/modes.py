"""The training and evaluation modes of a model's submodules.

A submodule that ``model()`` leaves in evaluation mode stays in that mode while the model trains.
Because ``from_pretrained`` returns models in evaluation mode, there are two exceptions that are
switched to training mode: a model that is entirely in evaluation mode, and a pretrained submodule
with trainable parameters.
"""

from collections.abc import Generator, Iterable
from contextlib import contextmanager

from greedw_p2p.compute.program_errors import format_names
from greedw_p2p.compute.pytorch.tensors import Module


class ModuleModes:
    """Sets each submodule's mode for training, and restores it after an evaluation."""

    def __init__(
        self, model: Module, *, keeps_evaluation: bool = True, keeps_all: bool = False
    ) -> None:
        """Read the modes that ``model()`` has set.

        Without ``keeps_evaluation``, every submodule trains in training mode, as in version 0.2.0.
        With ``keeps_all``, the modes are known to be intended, so none is switched or noted.
        """
        self._model, self._keeps_all = model, keeps_all
        modules = list(model.modules())
        pretrained = [module for module in modules if _is_pretrained(module)]
        if not keeps_evaluation or not any(module.training for module in modules):
            pretrained = [model]
        switched = {
            inner for module in ([] if keeps_all else pretrained) for inner in module.modules()
        }
        kept = [module for module in modules if not module.training and module not in switched]
        self._switched_names = _outermost(
            model, (module for module in switched if not module.training)
        )
        self._kept_names = _outermost(model, kept)
        self._kept_modules = [
            module for name, module in model.named_modules() if name in self._kept_names
        ]
        inside = (inner for module in self._kept_modules for inner in module.modules())
        self._training_flags = [(module, module.training) for module in inside]
        self.restore()

    @property
    def notes(self) -> list[str]:
        """Notes on the modes for the program's author."""
        notes: list[str] = []
        if self._switched_names:
            notes.append(
                f"model() leaves {_format_modules(self._switched_names)} in evaluation mode, as "
                "from_pretrained"
                " does; it is trained in training mode. To keep a frozen part in evaluation mode,"
                " call train() on the model and then eval() on the part"
            )
        if self._kept_names and not self._keeps_all:
            notes.append(
                f"model() leaves {_format_modules(self._kept_names)} in evaluation mode, which is "
                "kept "
                "while"
                " training. If that is not intended, call train() at the end of model()"
            )
        return notes

    def record(self) -> None:
        """Adopt the current modes, since ``loss()`` may set its own."""
        self._training_flags = [(module, module.training) for module in self._model.modules()]

    def restore(self) -> None:
        """Set the modes for training. This calls ``train()``, because models override it."""
        self._model.train()
        for module in self._kept_modules:
            module.eval()
        for module, is_training in self._training_flags:
            if module.training != is_training:
                module.training = is_training

    @contextmanager
    def evaluating(self) -> Generator[None]:
        """Put the whole model into evaluation mode for the duration of the context."""
        self._model.eval()
        try:
            yield
        finally:
            self.restore()


def _is_pretrained(module: Module) -> bool:
    is_loadable = hasattr(type(module), "from_pretrained")
    return is_loadable and not module.training and any(p.requires_grad for p in module.parameters())


def _outermost(model: Module, modules: Iterable[Module]) -> list[str]:
    """Return the names of the ``modules`` that are not nested in another of them."""
    selected, names = set(modules), list[str]()
    for name, module in model.named_modules():
        if module in selected and not (
            names and name.startswith(f"{names[-1]}." if names[-1] else "")
        ):
            names.append(name)
    return names


def _format_modules(names: list[str]) -> str:
    return (
        "the model"
        if names == [""]
        else f"the submodule{'s' * (len(names) > 1)} {format_names(names)}"
    )
