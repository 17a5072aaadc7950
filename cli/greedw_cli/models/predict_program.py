"""Run a user's trained program on samples, which only the program can read."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from greedw_cli.apart import serve
from greedw_cli.models.checkpoint_choice import LoadedCheckpoint
from greedw_cli.models.trained_program import (
    ProgramAnswer,
    ProgramOrder,
    answering,
    ask,
    order_for,
    trained_program_of,
)
from greedw_daemon.checkpoints.export import replacing
from greedw_p2p.data.paths import absolute_text, path_of
from greedw_p2p.errors import DataSetError

ARRAY: Final = ".npy"
"""File name suffix of a predictions file."""

STANDARD_INPUT: Final = "-"


class _Question(ProgramOrder, frozen=True, kw_only=True):
    """A prediction request.

    ``files`` is the descriptor of a file that lists the input paths, which may be too many for a
    command-line argument. ``output`` is the descriptor of the output file: the program's user may
    lack access to its directory.
    """

    files: int
    output: int | None = None


class Predictions(ProgramAnswer, frozen=True, kw_only=True):
    """One entry per sample, or only the shape of the array that was written to a file."""

    entries: tuple[Any, ...] = ()
    shape: tuple[int, ...] = ()


def predict_by_program(
    state_dir: Path,
    loaded: LoadedCheckpoint,
    files: Sequence[str],
    *,
    program: Path | None = None,
    output: Path | None = None,
) -> Predictions:
    """Run a trained program on the samples in ``files``, or else on its held-out samples.

    Args:
        state_dir: the local node's state directory.
        loaded: the checkpoint.
        files: the input paths as given on the command line.
        program: a modified program file to run instead of the stored one.
        output: a file to write all predictions to, as one array.

    Raises:
        DataSetError: the program is not permitted to run on this machine, or fails.
        CheckpointError: the output cannot be written.
    """
    with order_for(state_dir, loaded) as common:
        order = _Question(
            **common,
            program="" if program is None else absolute_text(str(program)),
            files=os.memfd_create("files"),
        )
        return _ask_about(order, files, output)


def _ask_about(order: _Question, files: Sequence[str], output: Path | None) -> Predictions:
    """Pass the files and the output to the program's process; close ``order.files``."""
    given = [order.files]
    try:
        paths: list[str] = []
        for file in files:
            if file == STANDARD_INPUT:  # the subprocess has a different stdin
                given.append(os.dup(0))
                paths.append(f"/dev/fd/{given[-1]}")
            else:
                paths.append(absolute_text(file))
        with open(order.files, "wb", closefd=False) as listed:
            listed.write(msgspec.json.encode(paths))
        if output is None:
            return _ask(order, given)
        with replacing(output) as written:
            order = msgspec.structs.replace(order, output=written.fileno())
            return _ask(order, [*given, written.fileno()])
    finally:
        for descriptor in given:
            os.close(descriptor)


def _ask(order: _Question, given: Sequence[int]) -> Predictions:
    return ask("greedw_cli.models.predict_program", order, Predictions, given)


def main(told: bytes) -> Predictions:
    """Handle a prediction request: load the program and its parameters, and run it."""
    order = msgspec.json.decode(told, type=_Question)
    return answering(lambda: _predictions(order), Predictions)


def _predictions(order: _Question) -> Predictions:
    # Imported lazily: they load numba, which the parent command does not need.
    from greedw_p2p.jobs.programs.program_prediction import predict  # noqa: PLC0415
    from greedw_p2p.programs.outputs import plain  # noqa: PLC0415

    os.lseek(order.files, 0, os.SEEK_SET)
    with open(order.files, "rb") as listed:
        told = msgspec.json.decode(listed.read(), type=tuple[str, ...])
    files = [str(path_of(text)) for text in told]
    found = predict(
        trained_program_of(order), files, str(path_of(order.program)) if order.program else ""
    )
    if order.output is None:
        return Predictions(entries=tuple(plain(entry) for part in found for entry in part))
    return Predictions(shape=_written(list(found), order.output))


def _written(parts: list[Sequence[Any]], output: int) -> tuple[int, ...]:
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
