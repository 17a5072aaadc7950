"""What a user's trained program says of samples: only the program knows what they are."""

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
"""The end of the name of a file that predictions are written to."""

STANDARD_INPUT: Final = "-"


class _Question(ProgramOrder, frozen=True, kw_only=True):
    """``files`` is a descriptor of their paths: too many for an argument of a process.

    ``output`` is one of the new file, whose folder may be closed to the program's user.
    """

    files: int
    output: int | None = None


class Predictions(ProgramAnswer, frozen=True, kw_only=True):
    """An entry for each sample; or only the shape of the array that was written."""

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
    """Ask a trained program about the samples in files; without any about those held out.

    Args:
        state_dir: this machine's.
        loaded: the checkpoint.
        files: paths as they were typed.
        program: a changed file of the program, which runs in its place.
        output: a file for all entries as an array.

    Raises:
        DataSetError: the program may not run on this machine, or fails on it.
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
            if file == STANDARD_INPUT:  # the process has another one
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
    """Open the program, give it the trained numbers, and ask it."""
    order = msgspec.json.decode(told, type=_Question)
    return answering(lambda: _predictions(order), Predictions)


def _predictions(order: _Question) -> Predictions:
    # Not at the top: they bring numba, and the command itself needs none of it.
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
        DataSetError: they are no numbers or words, or differ in their shape.
    """
    import numpy as np  # noqa: PLC0415

    try:
        array = np.concatenate([np.asarray(part) for part in parts])
        with open(output, "wb") as file:
            np.save(file, array, allow_pickle=False)
    except ValueError as error:
        raise DataSetError(
            f"what the program says makes no array: {error}",
            hint="return numbers or text, with the same shape for each sample; or use --json",
        ) from error
    return array.shape


if __name__ == "__main__":
    serve(main)
