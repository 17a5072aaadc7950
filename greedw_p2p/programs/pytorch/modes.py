"""The training and evaluation modes of a model's submodules.

A submodule that ``model()`` leaves in evaluation mode stays in that mode while the model trains.
Because ``from_pretrained`` returns models in evaluation mode, there are two exceptions that are
switched to training mode: a model that is entirely in evaluation mode, and a pretrained submodule
with trainable parameters.
"""

from collections.abc import Generator, Iterable
from contextlib import contextmanager

from greedw_p2p.programs.errors import format_names
from greedw_p2p.programs.pytorch.tensors import Module


class ModuleModes:
    """Sets each submodule's mode for training, and restores it after an evaluation."""

    def __init__(self, model: Module, *, keeps_evaluation: bool = True) -> None:
        """Read the modes that ``model()`` has set.

        Without ``keeps_evaluation``, every submodule trains in training mode, as in version 0.2.0.
        """
        self._model = model
        parts = list(model.modules())
        pretrained = [part for part in parts if _is_pretrained(part)]
        if not keeps_evaluation or not any(part.training for part in parts):
            pretrained = [model]
        switched = {inner for part in pretrained for inner in part.modules()}
        kept = [part for part in parts if not part.training and part not in switched]
        self._switched = _outermost(model, (part for part in switched if not part.training))
        self._kept = _outermost(model, kept)
        self._kept_parts = [part for name, part in model.named_modules() if name in self._kept]
        inside = (inner for part in self._kept_parts for inner in part.modules())
        self._flags = [(part, part.training) for part in inside]
        self.restore()

    @property
    def notes(self) -> list[str]:
        """Notes on the modes for the program's author."""
        notes: list[str] = []
        if self._switched:
            notes.append(
                f"model() leaves {_format_modules(self._switched)} in evaluation mode, as "
                "from_pretrained"
                " does; it is trained in training mode. To keep a frozen part in evaluation mode,"
                " call train() on the model and then eval() on the part"
            )
        if self._kept:
            notes.append(
                f"model() leaves {_format_modules(self._kept)} in evaluation mode, which is kept "
                "while"
                " training. If that is not intended, call train() at the end of model()"
            )
        return notes

    def record(self) -> None:
        """Adopt the current modes, since ``loss()`` may set its own."""
        self._flags = [(part, part.training) for part in self._model.modules()]

    def restore(self) -> None:
        """Set the modes for training. This calls ``train()``, because models override it."""
        self._model.train()
        for part in self._kept_parts:
            part.eval()
        for part, is_training in self._flags:
            if part.training != is_training:
                part.training = is_training

    @contextmanager
    def evaluating(self) -> Generator[None]:
        """Put the whole model into evaluation mode for the duration of the context."""
        self._model.eval()
        try:
            yield
        finally:
            self.restore()


def _is_pretrained(part: Module) -> bool:
    is_loadable = hasattr(type(part), "from_pretrained")  # pyright: ignore[reportUnknownArgumentType]
    return is_loadable and not part.training and any(p.requires_grad for p in part.parameters())


def _outermost(model: Module, parts: Iterable[Module]) -> list[str]:
    """Return the names of the ``parts`` that are not nested in another of them."""
    selected, names = set(parts), list[str]()
    for name, part in model.named_modules():
        if part in selected and not (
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
