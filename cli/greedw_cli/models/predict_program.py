"""Run a user's trained program on samples, which only the program can read."""

import os
from collections.abc import Sequence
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
from greedw_daemon.checkpoints.export import atomic_write
from greedw_daemon.system.system_calls import MFD_CLOEXEC, memfd_create
from greedw_p2p.data.paths import absolute_text, path_of
from greedw_p2p.errors import DataSetError

ARRAY_SUFFIX: Final = ".npy"
"""File name suffix of a predictions file."""

STANDARD_INPUT: Final = "-"


class _PredictRequest(ProgramRequest, frozen=True, kw_only=True):
    """A prediction request.

    ``files`` is the descriptor of a file that lists the input paths, which may be too many for a
    command-line argument. ``output`` is the descriptor of the output file, because the user that
    the program runs as may lack access to the output's directory.
    """

    files: int
    output: int | None = None


class Predictions(ProgramResponse, frozen=True, kw_only=True):
    """One entry per sample, or only the shape of the array that was written to a file."""

    entries: tuple[Any, ...] = ()
    shape: tuple[int, ...] = ()


def predict_with_program(
    state_dir: Path,
    loaded: LoadedCheckpoint,
    files: Sequence[str],
    *,
    program: Path | None = None,
    output: Path | None = None,
    device: str | None = None,
) -> Predictions:
    """Run a trained program on the samples in ``files``, or else on the held-out samples.

    Args:
        state_dir: the local node's state directory.
        loaded: the checkpoint.
        files: the input paths as given on the command line.
        program: a modified program file to run instead of the stored one.
        output: a file to write all predictions to, as one array.
        device: the device that the user asked for.

    Raises:
        DataSetError: the program is not permitted to run on this machine, or fails.
        CheckpointError: the output cannot be written.
    """
    with request_fields(state_dir, loaded, device) as common:
        request = _PredictRequest(
            **common,
            program="" if program is None else absolute_text(str(program)),
            files=memfd_create("files", MFD_CLOEXEC),
        )
        return _run_on_files(request, files, output)


def _run_on_files(
    request: _PredictRequest, files: Sequence[str], output: Path | None
) -> Predictions:
    """Pass the files and the output to the program's process; close ``request.files``."""
    pass_fds = [request.files]
    try:
        paths: list[str] = []
        for file in files:
            if file == STANDARD_INPUT:  # the subprocess has a different stdin
                pass_fds.append(os.dup(0))
                paths.append(f"/dev/fd/{pass_fds[-1]}")
            else:
                paths.append(absolute_text(file))
        with open(request.files, "wb", closefd=False) as path_list:
            path_list.write(msgspec.json.encode(paths))
        if output is None:
            return _run(request, pass_fds)
        with atomic_write(output) as output_file:
            request = msgspec.structs.replace(request, output=output_file.fileno())
            return _run(request, [*pass_fds, output_file.fileno()])
    finally:
        for descriptor in pass_fds:
            os.close(descriptor)


def _run(request: _PredictRequest, pass_fds: Sequence[int]) -> Predictions:
    return run_request("greedw_cli.models.predict_program", request, Predictions, pass_fds)


def main(encoded_request: bytes) -> Predictions:
    """Handle a prediction request: load the program and its parameters, and run it."""
    request = msgspec.json.decode(encoded_request, type=_PredictRequest)
    return catch_errors(lambda: _predictions(request), Predictions)


def _predictions(request: _PredictRequest) -> Predictions:
    # Imported lazily: they load numba, which the parent command does not need.
    from greedw_p2p.loading.inference.outputs import to_json_value  # noqa: PLC0415
    from greedw_p2p.loading.inference.program_prediction import predict  # noqa: PLC0415

    os.lseek(request.files, 0, os.SEEK_SET)
    with open(request.files, "rb") as path_list:
        paths = msgspec.json.decode(path_list.read(), type=tuple[str, ...])
    files = [str(path_of(text)) for text in paths]
    batches = predict(
        trained_program_of(request), files, str(path_of(request.program)) if request.program else ""
    )
    if request.output is None:
        return Predictions(
            entries=tuple(to_json_value(entry) for part in batches for entry in part)
        )
    return Predictions(shape=_write_array(list(batches), request.output))


def _write_array(parts: list[Sequence[Any]], output: int) -> tuple[int, ...]:
    """Write all entries as one array, and return its shape.

    Raises:
        DataSetError: the entries are neither numbers nor strings, or their shapes differ.
    """
    import numpy as np  # noqa: PLC0415

    try:
        array = np.concatenate([np.asarray(part) for part in parts])
        with open(output, "wb") as file:
            np.save(file, array, allow_pickle=False)
    except ValueError as error:
        raise DataSetError(
            f"the program's predictions do not form an array: {error}",
            hint="return numbers or text, with the same shape for each sample; or use --json",
        ) from error
    return array.shape


if __name__ == "__main__":
    serve(main)
