"""The attributes that frameworks change between steps, and that no training step depends on.

Each entry has been checked against its framework's source. A change of any other attribute of a
library's object counts as a change of the training. The private attributes of ``Trainer`` differ in
each release, so an unlisted one is an input unless the step runs without its value.
"""

from functools import lru_cache
from typing import Final

_SAVED_SETTINGS: Final = ("architectures", "auto_map", "dtype", "transformers_version")
_GENERATION: Final = ("generation_config", "prepare_inputs_for_generation")

_COUNTERS: Final[dict[str, dict[str, tuple[str, ...]]]] = {
    "transformers": {
        "Trainer": (
            "current_flos", "eval_dataset", "gather_function", "model_preparation_time",
            "push_in_progress",
            "current_gradient_accumulation_steps",  # members set it for each step
        ),
        # Saving and generating set these.
        "PreTrainedConfig": _SAVED_SETTINGS,
        "PretrainedConfig": _SAVED_SETTINGS,
        "PreTrainedModel": ("_cache", "_compiled_call", "_last_compile_config", *_GENERATION),
        "PreTrainedTokenizerBase": ("cache", "deprecation_warnings", "init_kwargs"),
    },
    "pandas": {"*": ("_cache", "_item_cache")},
    "peft": {"*": _GENERATION},
    "sentence_transformers": {
        "*": (
            "_similarity", "_similarity_fn_name", "_similarity_pairwise", "evaluator",
            "model_card_data",
        ),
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


def is_private_to_trainer(kind: type, name: object) -> bool:
    """Return whether an attribute is a private one of a ``transformers.Trainer``."""
    return str(name).startswith("_") and any(
        (base.__module__, base.__name__) == ("transformers.trainer", "Trainer")
        for base in kind.__mro__
    )
