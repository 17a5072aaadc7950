"""Operations on a program's batches: arrays nested in tuples, lists and dicts."""

import copy
from collections import UserDict
from collections.abc import Sequence
from typing import Any, cast

import numpy as np

from greedw_p2p.programs.type_guards import is_list_or_tuple, is_mapping


def stack_samples(samples: Sequence[Any]) -> Any:  # noqa: ANN401
    """Stack samples into an array, or into one array per field of a tuple or dict."""
    first = samples[0]
    if is_mapping(first):
        return {key: stack_samples([sample[key] for sample in samples]) for key in first}
    if is_list_or_tuple(first):
        return tuple(map(stack_samples, zip(*samples, strict=True)))
    return np.stack(samples)


def copy_batch(batch: Any) -> Any:  # noqa: ANN401
    """Copy a batch's lists, dicts and tensors. Tensors that require grad are shared."""
    if hasattr(batch, "clone"):
        return batch.clone() if not getattr(batch, "requires_grad", False) else batch
    if isinstance(batch, dict | UserDict):
        found = copy.copy(cast("Any", batch))
        for key, value in tuple(found.items()):
            found[key] = copy_batch(value)
        return found
    if type(batch) in {list, tuple}:
        return type(batch)(map(copy_batch, batch))
    return batch._make(map(copy_batch, batch)) if hasattr(batch, "_make") else batch


def to_device(batch: Any, device: Any) -> Any:  # noqa: ANN401
    """Return a batch with its tensors on a PyTorch device."""
    if hasattr(batch, "to"):  # tensors and tokenizer outputs
        return batch.to(device)
    if is_mapping(batch):
        return {key: to_device(value, device) for key, value in batch.items()}
    if is_list_or_tuple(batch):
        parts = [to_device(value, device) for value in batch]
        return type(batch)(*parts) if hasattr(batch, "_fields") else type(batch)(parts)
    return batch
