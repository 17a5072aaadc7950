"""The attributes that frameworks change between steps, and that no step's result depends on.

Attributes that no step reads need no entry (``unread_variables.py``). These are read by steps or
by greedw's adapters, or belong to objects that are not watched, such as a compiled model. Each
entry has been checked against its framework's source.

The counters of the training's position do affect results. An adapter sets them for each call of the
loss, and a ``CounterWatch`` finds the code that reads them.
"""

import sys
from collections.abc import Container, Generator
from contextlib import contextmanager
from functools import lru_cache
from typing import Final

SET_BY_MEMBERS: Final = ("current_gradient_accumulation_steps",)
"""Members set these for each step, so the script's own code may read them too."""

_GATHERING: Final = "gather_for_metrics"
"""It reads the position only to drop the samples that other ranks repeat. TRL's losses call it."""

_SAVED_SETTINGS: Final = ("architectures", "auto_map", "dtype", "transformers_version")
_GENERATION: Final = ("generation_config", "prepare_inputs_for_generation")

_COUNTERS: Final[dict[str, dict[str, tuple[str, ...]]]] = {
    "transformers": {
        "Trainer": SET_BY_MEMBERS,
        # Saving and generating set these.
        "PreTrainedConfig": _SAVED_SETTINGS,
        "PretrainedConfig": _SAVED_SETTINGS,
        "PreTrainedModel": ("_cache", "_compiled_call", "_last_compile_config", *_GENERATION),
        "PreTrainedTokenizerBase": ("cache", "deprecation_warnings", "init_kwargs"),
    },
    "pandas": {"*": ("_cache",)},
    "peft": {"*": _GENERATION},
    "sentence_transformers": {
        "*": ("_similarity", "_similarity_fn_name", "_similarity_pairwise", "model_card_data"),
        "BaseTrainer": ("_globalstep_last_logged",),  # only for the logged parts of a loss
        "SentenceTransformerTrainer": ("_globalstep_last_logged",),  # before that base class
    },
    "trl": {"*": ("_metrics", "_stored_metrics", "_total_train_tokens")},
    "lightning": {"LightningModule": ("_current_fx_name", "_metric_attributes")},
    "pytorch_lightning": {"LightningModule": ("_current_fx_name", "_metric_attributes")},
}  # fmt: skip
"""By package and class. ``*`` stands for all classes of a package."""


@lru_cache(1024)
def counters_of(kind: type) -> frozenset[str]:
    """Return the listed attributes of a class and its base classes."""
    names: list[str] = []
    for base in kind.__mro__:
        classes = _COUNTERS.get(str(base.__module__).partition(".")[0], {})
        names += *classes.get(base.__name__, ()), *classes.get("*", ())
    return frozenset(names)


class CounterWatch:
    """Finds out whether some code reads certain attributes of a framework's object."""

    def __init__(self, owner: object, names: Container[str]) -> None:
        self._owner: Final = owner
        self._reads: set[str] = set()
        own_class = owner.__class__

        def read(_: object, name: str) -> object:
            if name in names and sys._getframe(1).f_code.co_name != _GATHERING:  # noqa: SLF001
                self._reads.add(name)
                owner.__class__ = own_class  # the code may be about to copy the object
            return own_class.__getattribute__(owner, name)

        self._class: Final = type(own_class.__name__, (own_class,), {"__getattribute__": read})

    @contextmanager
    def watching(self, reads: set[str]) -> Generator[None]:
        """Add the first attribute that is read to ``reads``, unless an inner context gets it."""
        outer = self._owner.__class__, self._reads
        self._owner.__class__, self._reads = self._class, reads
        try:
            yield
        finally:
            self._owner.__class__, self._reads = outer
