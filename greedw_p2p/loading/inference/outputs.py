"""Splitting a program's output for a batch into one entry per sample."""

from collections.abc import Sequence
from typing import Any, cast

import numpy as np

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.type_guards import is_list_or_tuple, is_mapping


def split_by_sample(output: Any, samples: int, source: str) -> Sequence[Any]:  # noqa: ANN401
    """Return an array with one row, or a list with one entry, per sample.

    Args:
        output: the program's output. In a dict, each value has one entry per sample.
        samples: the number of samples in the batch.
        source: the function that returned the output, for the error message.

    Raises:
        ProgramError: the output does not have one entry per sample.
    """
    if is_mapping(output):
        parts = {str(key): split_by_sample(part, samples, source) for key, part in output.items()}
        return [{key: part[number] for key, part in parts.items()} for number in range(samples)]
    entries: Any = _to_numpy(output)
    dimensions = getattr(entries, "ndim", None)
    has_entries = is_list_or_tuple(entries) if dimensions is None else dimensions > 0
    if not has_entries or len(entries) != samples:
        shape = getattr(entries, "shape", None)
        kind = type(output).__name__ if shape is None else f"an array of shape {shape}"
        length = f" of length {len(entries)}" if shape is None and has_entries else ""
        raise ProgramError(
            f"{source} returned {kind}{length} for {samples} samples",
            hint="define predict(model, batch): it returns a tensor, an array or a list, with one"
            " entry for each sample",
        )
    return cast("Sequence[Any]", entries)


def to_json_value(value: Any) -> Any:  # noqa: ANN401
    """Convert an entry to JSON types: numbers, strings, lists and dicts.

    Raises:
        ProgramError: the entry contains another type.
    """
    value = _to_numpy(value)
    if isinstance(value, np.ndarray):
        value = value.tolist()
    if is_mapping(value):
        return {str(key): to_json_value(part) for key, part in value.items()}
    if is_list_or_tuple(value):
        return [to_json_value(part) for part in value]
    if value is None or isinstance(value, str | int | float):
        return value
    raise ProgramError(
        f"predict() returned {type(value).__name__}, which cannot be written",
        hint="return numbers, text, or lists, arrays or dicts of these",
    )


def _to_numpy(value: Any) -> Any:  # noqa: ANN401
    """Convert a framework's array to numpy, and return other values unchanged."""
    if hasattr(value, "detach"):  # a PyTorch tensor, possibly on another device
        value = value.detach().cpu()
        value = value.float() if str(value.dtype) == "torch.bfloat16" else value
    return np.asarray(value) if hasattr(value, "__array__") else value
