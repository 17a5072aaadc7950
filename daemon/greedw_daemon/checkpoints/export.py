"""Export of a checkpoint for use in other programs, as arrays or as a table of ranks."""

import io
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from enum import StrEnum
from pathlib import Path
from typing import Any, BinaryIO, Final, cast

import numpy as np

from greedw_daemon.checkpoints.arrays import fits_header, named_arrays, save_safetensors
from greedw_daemon.checkpoints.exported import DESCRIPTION_KEY, ModelDescription
from greedw_daemon.checkpoints.pagerank_scores import ranking_of
from greedw_daemon.checkpoints.store import StoredCheckpoint
from greedw_p2p.atomic_files import replacing
from greedw_p2p.compute.jobs.model_labels import ModelLabels
from greedw_p2p.data.stored_text import Notes
from greedw_p2p.description.kinds import is_pagerank
from greedw_p2p.errors import CheckpointError
from greedw_p2p.loading.registry import parameter_arrays, state_arrays

# numpy's stub does not accept arbitrary keyword names for the arrays.
_savez: Final = cast("Callable[..., None]", np.savez)

_SHOWN_CHARS: Final = 60


class Format(StrEnum):
    """Export format, selected by the file extension. Table formats apply only to ranks."""

    SAFETENSORS = ".safetensors"
    NPZ = ".npz"
    PT = ".pt"
    TSV = ".tsv"
    CSV = ".csv"

    @property
    def is_table(self) -> bool:
        """Whether the format is a table of ranks."""
        return self in {Format.TSV, Format.CSV}


def export(
    stored: StoredCheckpoint,
    state: bytearray,
    output: Path,
    *,
    full_state: bool,
    names: Sequence[str] = (),
    model_labels: ModelLabels | None = None,
    notes: Notes | None = None,
) -> tuple[str, ...]:
    """Write the parameters, the ranks or the full state to a file; return the array names.

    The file is replaced atomically.

    Args:
        stored: the checkpoint.
        state: its state, as returned by ``CheckpointStore.load``.
        output: the output file; its extension selects the format.
        full_state: whether to include the optimizer state.
        names: names of the graph's nodes for a table of ranks; empty if the nodes are unnamed.
        model_labels: the model's labels and vocabulary; None if unknown.
        notes: receives warnings about the file.

    Raises:
        CheckpointError: the checkpoint contains no model, or the file cannot be written.
        DataSetError: the names do not match the graph.
    """
    job = stored.checkpoint.entry.job
    if job is None:
        raise CheckpointError(f"{stored.path} contains no job")
    file_format, description = Format(output.suffix), ""
    if file_format is Format.PT:
        raise CheckpointError(
            f"only a PyTorch program's model can be exported as a {file_format} file ({output})"
        )
    if is_pagerank(job.spec.kind):
        ranking = ranking_of(job.spec, state)
        named: dict[str, Any] = {"nodes": ranking.nodes, "ranks": ranking.ranks}
    else:
        ranking = None
        arrays = state_arrays(job.spec) if full_state else parameter_arrays(job.spec)
        named = named_arrays(memoryview(state), arrays)
        description = ModelDescription.of(job, model_labels).to_json()
    if not file_format.is_table:
        metadata = {"format": "greedw", "job": job.spec.id, "kind": job.spec.kind}
        content = encode_arrays(
            named, metadata | {"round": str(job.next_round)}, file_format, description
        )
    elif ranking is None:
        raise CheckpointError(
            f"{job.spec.id} trains a model, and only ranks can be exported as a table ({output})"
        )
    elif file_format is Format.CSV:
        content = ranking.csv(names)
    else:
        content = ranking.table(names)
        if notes is not None and (formulas := ranking.formula_names(names)):
            notes.append(
                f"a spreadsheet would run {len(formulas):,} of the names in {output} as a formula, "
                f"such as {formulas[0][:_SHOWN_CHARS]!r}; for spreadsheets, write a .csv file"
            )
    with atomic_write(output) as file:
        file.write(content)
    return tuple(named)


@contextmanager
def atomic_write(output: Path) -> Generator[BinaryIO]:
    """Open a temporary file that atomically replaces ``output`` if the block succeeds.

    Raises:
        CheckpointError: the file cannot be written.
    """
    try:
        with replacing(output) as draft, draft.open("wb") as file:
            yield file
    except OSError as error:
        raise CheckpointError(f"{output} cannot be written: {error.strerror}") from error


def encode_arrays(
    named: dict[str, Any], metadata: dict[str, str], file_format: Format, description: str = ""
) -> bytes:
    """Serialize named arrays for export; ``description`` is a ``ModelDescription`` as JSON."""
    if file_format is Format.SAFETENSORS:
        if not fits_header(description):
            raise CheckpointError(
                f"the model's vocabulary is too large for a {file_format} file",
                hint=f"export to a {Format.NPZ} file instead",
            )
        return save_safetensors(
            named, metadata | ({DESCRIPTION_KEY: description} if description else {})
        )
    if description:
        named = named | {DESCRIPTION_KEY: np.frombuffer(description.encode(), np.uint8)}
    content = io.BytesIO()
    _savez(content, **named)
    return content.getvalue()
