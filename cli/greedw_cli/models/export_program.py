"""Export the model of a user's program, in a subprocess that may load PyTorch."""

import os
from pathlib import Path
from typing import Any, Final

import msgspec

from greedw_cli.isolation import serve
from greedw_cli.models.checkpoint_choice import LoadedCheckpoint
from greedw_cli.models.trained_program import (
    ProgramRequest,
    ProgramResponse,
    catch_errors,
    request_fields,
    run_request,
    trained_program_of,
)
from greedw_daemon.checkpoints.arrays import save_safetensors
from greedw_daemon.checkpoints.export import Format, atomic_write, encode_arrays
from greedw_p2p.compute.program_errors import format_names
from greedw_p2p.compute.snapshot import Snapshot, no_progress
from greedw_p2p.errors import CheckpointError

_OPTIMIZER: Final = "optimizer"
"""Name under which a snapshot stores the state of a program's ``optimizer()``. It is the prefix of
the tensors' names, and the header key for the state's structure and non-tensor values."""


class _ExportRequest(ProgramRequest, frozen=True, kw_only=True):
    """An export request.

    ``descriptor`` is the open output file, because the user that the program runs as may lack
    access to the output's directory. ``form`` is the file format, and ``whole`` adds the optimizer
    state. ``snapshot`` is the open state file, if the state of ``optimizer()`` is to be exported.
    """

    descriptor: int
    form: Format
    whole: bool
    snapshot: int | None = None


class _ExportResponse(ProgramResponse, frozen=True, kw_only=True):
    """The names of the exported arrays."""

    arrays: tuple[str, ...] = ()


def export_program(
    state_dir: Path,
    loaded: LoadedCheckpoint,
    output: Path,
    *,
    with_optimizer_state: bool,
    device: str | None = None,
) -> tuple[str, ...]:
    """Write a trained model in a form that its framework loads; return the arrays' names.

    Raises:
        DataSetError: the program is not permitted to run on this machine, or fails.
        CheckpointError: the file cannot be written.
    """
    form = Format(output.suffix)
    if form.is_table:
        raise CheckpointError(f"only ranks can be exported as a table ({output})")
    snapshot = loaded.snapshot.descriptor if with_optimizer_state and loaded.snapshot else None
    with request_fields(state_dir, loaded, device) as common, atomic_write(output) as file:
        descriptor = file.fileno()
        request = _ExportRequest(
            **common,
            descriptor=descriptor,
            form=form,
            whole=with_optimizer_state,
            snapshot=snapshot,
        )
        pass_fds = (descriptor,) if snapshot is None else (descriptor, snapshot)
        return run_request(
            "greedw_cli.models.export_program", request, _ExportResponse, pass_fds
        ).arrays


def main(encoded_request: bytes) -> _ExportResponse:
    """Handle an export request: write the model under its framework's parameter names."""
    request = msgspec.json.decode(encoded_request, type=_ExportRequest)
    return catch_errors(lambda: _ExportResponse(arrays=_write_model(request)), _ExportResponse)


def _write_model(request: _ExportRequest) -> tuple[str, ...]:
    # Imported lazily: they load numba, which the parent command does not need.
    from greedw_daemon.checkpoints.exported import DESCRIPTION_KEY, SCHEMA, ModelDescription  # noqa: PLC0415
    from greedw_p2p.compute.programs.host import print_warning  # noqa: PLC0415

    trained = trained_program_of(request)
    spec, arrays, external_parameters = (
        trained.spec,
        trained.state_dict(),
        trained.external_parameters(),
    )
    optimizer_metadata: dict[str, str] = {}
    if request.snapshot is not None:
        snapshot = Snapshot(os.dup(request.snapshot))
        arrays |= external_parameters | _optimizer_arrays(snapshot, request.form)
        optimizer_metadata = {_OPTIMIZER: snapshot.metadata.get(_OPTIMIZER, "null")}
    elif request.whole:
        arrays |= external_parameters | dict(
            trained.file.optimizer_state(trained.rows, spec.state_slots)
        )
    elif external_parameters:
        print_warning(
            f"{format_names(list(external_parameters))}: trained, but not part of the model;"
            " --optimizer-state adds such parameters to the file"
        )
    if trained.file.is_torch:
        from greedw_p2p.compute.pytorch.export import file_formats  # noqa: PLC0415

        if request.form is Format.PT:
            with open(request.descriptor, "wb") as file:
                file_formats.save(arrays, file)
            return tuple(arrays)
        is_numpy = request.form is Format.NPZ
        supported = file_formats.arrays_of(arrays) if is_numpy else file_formats.tensors_of(arrays)
        if unsupported := [name for name in arrays if name not in supported]:
            print_warning(
                f"a {request.form} file cannot hold {format_names(unsupported)}; a {Format.PT} "
                "file can"
            )
        arrays, save = supported, None if is_numpy else file_formats.safetensors_of
    elif request.form is Format.PT:
        raise CheckpointError(f"only the model of a PyTorch program can be exported as {Format.PT}")
    else:
        save = None
    # Other tools check the "format" metadata before they load a file.
    form = "pt" if trained.file.is_torch else "np"
    metadata = {"format": form, "job": spec.id, "round": str(trained.rounds)} | optimizer_metadata
    # Record the array order, because safetensors sorts arrays by name. A .npz file keeps the order
    # and gets no extra entry, because other tools load all its entries.
    layers = tuple((name,) for name in arrays)
    metadata[DESCRIPTION_KEY] = ModelDescription(
        SCHEMA, spec.kind, spec.id, trained.rounds, layers
    ).to_json()
    content = (
        save_safetensors(arrays, metadata, save)
        if save
        else encode_arrays(arrays, metadata, request.form)
    )
    with open(request.descriptor, "wb") as file:
        file.write(content)
    return tuple(arrays)


def _optimizer_arrays(snapshot: Snapshot, form: Format) -> dict[str, Any]:
    """Return the tensors of a program's ``optimizer()``, and warn about missing state."""
    from greedw_p2p.compute.programs.host import print_warning  # noqa: PLC0415
    from greedw_p2p.compute.pytorch.tensor_io import read_tensor  # noqa: PLC0415

    names = [name for name in snapshot.arrays if name.startswith(f"{_OPTIMIZER}.")]
    if not names:
        print_warning(
            "this checkpoint has no arrays of optimizer(): the optimizer keeps none, the script "
            "could not store them, or with local steps they are only on the machines that trained"
        )
    if form is not Format.SAFETENSORS:
        print_warning(
            f"a {form} file gets only the arrays of optimizer(); a {Format.SAFETENSORS} file also "
            f"has its learning rates and counters, as JSON in the header entry {_OPTIMIZER!r}"
        )
    return {name: read_tensor(snapshot, name, no_progress, "cpu") for name in names}


if __name__ == "__main__":
    serve(main)
