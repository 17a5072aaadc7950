"""Exporting what a user's program has trained: only the program knows its model's own names."""

import sys
from pathlib import Path
from typing import Any

import msgspec

from greedw_cli.apart import serve
from greedw_cli.models.checkpoint_choice import LoadedCheckpoint
from greedw_cli.models.trained_program import (
    ProgramAnswer,
    ProgramOrder,
    TrainedProgram,
    answering,
    ask,
    order_for,
)
from greedw_daemon.checkpoints.export import Format, replacing
from greedw_p2p.errors import CheckpointError


class _Export(ProgramOrder, frozen=True, kw_only=True):
    """``descriptor`` is that of the new file: its folder may be closed to the program's user."""

    descriptor: int
    form: Format
    whole: bool


class _Exported(ProgramAnswer, frozen=True, kw_only=True):
    """The arrays' names."""

    arrays: tuple[str, ...] = ()


def export_program(
    state_dir: Path, loaded: LoadedCheckpoint, output: Path, *, whole: bool
) -> tuple[str, ...]:
    """Write a trained model as its framework loads it; return the arrays' names.

    Raises:
        DataSetError: the program may not run on this machine, or fails on it.
        CheckpointError: the file cannot be written.
    """
    form = Format(output.suffix)
    if form.is_table:
        raise CheckpointError(f"only ranks make a table ({output})")
    with order_for(state_dir, loaded) as common, replacing(output) as file:
        descriptor = file.fileno()
        order = _Export(**common, descriptor=descriptor, form=form, whole=whole)
        return ask("greedw_cli.models.export_program", order, _Exported, (descriptor,)).arrays


def main(told: bytes) -> _Exported:
    """Open the program, give it the trained numbers, and write what it calls them."""
    order = msgspec.json.decode(told, type=_Export)
    return answering(lambda: _Exported(arrays=_written(order)), _Exported)


def _written(order: _Export) -> tuple[str, ...]:
    # Not at the top: they bring numba, and the command itself needs none of it.
    from greedw_daemon.checkpoints.arrays import named_arrays  # noqa: PLC0415
    from greedw_daemon.checkpoints.export import encoded  # noqa: PLC0415
    from greedw_daemon.checkpoints.exported import ABOUT, SCHEMA, About  # noqa: PLC0415
    from greedw_p2p.jobs.programs.program import open_job  # noqa: PLC0415

    trained = TrainedProgram.of(order)
    program = open_job(trained.spec)
    named: dict[str, Any] = program.state_dict(trained.state, trained.rounds)
    if order.whole:
        every = named_arrays(trained.state.data, program.arrays)
        named |= {name: array for name, array in every.items() if name not in named}
    # Others look for this word before they load a file.
    form = "pt" if "torch" in sys.modules else "np"
    about = {"format": form, "job": trained.spec.id, "round": str(trained.rounds)}
    # This file sorts its arrays. A .npz file keeps their order, and others load all that it has.
    layers = tuple((name,) for name in named)
    described = About(SCHEMA, trained.spec.kind, trained.spec.id, trained.rounds, layers)
    about[ABOUT] = described.as_text()
    with open(order.descriptor, "wb") as file:
        file.write(encoded(named, about, order.form))
    return tuple(named)


if __name__ == "__main__":
    serve(main)
