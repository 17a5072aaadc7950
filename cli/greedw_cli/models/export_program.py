"""Export the model of a user's program, in a subprocess that may load PyTorch."""

from pathlib import Path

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
from greedw_daemon.checkpoints.arrays import save_safetensors
from greedw_daemon.checkpoints.export import Format, encoded, replacing
from greedw_p2p.errors import CheckpointError
from greedw_p2p.programs.faults import listing


class _Export(ProgramOrder, frozen=True, kw_only=True):
    """An export request.

    ``descriptor`` is the open output file: the program's user may lack access to its directory.
    """

    descriptor: int
    form: Format
    whole: bool


class _Exported(ProgramAnswer, frozen=True, kw_only=True):
    """The names of the exported arrays."""

    arrays: tuple[str, ...] = ()


def export_program(
    state_dir: Path, loaded: LoadedCheckpoint, output: Path, *, whole: bool
) -> tuple[str, ...]:
    """Write a trained model in a form that its framework loads; return the arrays' names.

    Raises:
        DataSetError: the program is not permitted to run on this machine, or fails.
        CheckpointError: the file cannot be written.
    """
    form = Format(output.suffix)
    if form.is_table:
        raise CheckpointError(f"only ranks can be exported as a table ({output})")
    with order_for(state_dir, loaded) as common, replacing(output) as file:
        descriptor = file.fileno()
        order = _Export(**common, descriptor=descriptor, form=form, whole=whole)
        return ask("greedw_cli.models.export_program", order, _Exported, (descriptor,)).arrays


def main(told: bytes) -> _Exported:
    """Handle an export request: write the model under its framework's parameter names."""
    order = msgspec.json.decode(told, type=_Export)
    return answering(lambda: _Exported(arrays=_written(order)), _Exported)


def _written(order: _Export) -> tuple[str, ...]:
    # Imported lazily: they load numba, which the parent command does not need.
    from greedw_daemon.checkpoints.exported import ABOUT, SCHEMA, About  # noqa: PLC0415
    from greedw_p2p.programs.machine import HERE  # noqa: PLC0415

    trained = trained_program_of(order)
    spec, named, outside = trained.spec, trained.state_dict(), trained.outside_model()
    if order.whole:
        named |= outside | dict(trained.file.optimizer_state(trained.rows, spec.optimizer.slots))
    elif outside:
        HERE.warn(
            f"{listing(list(outside))}: trained, but not part of the model;"
            " --optimizer-state adds such parameters to the file"
        )
    if trained.file.is_torch:
        from greedw_p2p.programs.pytorch import file_formats  # noqa: PLC0415

        if order.form is Format.PT:
            with open(order.descriptor, "wb") as file:
                file_formats.save(named, file)
            return tuple(named)
        is_numpy = order.form is Format.NPZ
        kept = file_formats.arrays_of(named) if is_numpy else file_formats.tensors_of(named)
        if lost := [name for name in named if name not in kept]:
            HERE.warn(f"a {order.form} file cannot hold {listing(lost)}; a {Format.PT} file can")
        named, save = kept, None if is_numpy else file_formats.safetensors_of
    elif order.form is Format.PT:
        raise CheckpointError(f"only the model of a PyTorch program can be exported as {Format.PT}")
    else:
        save = None
    # Other tools check the "format" metadata before they load a file.
    form = "pt" if trained.file.is_torch else "np"
    about = {"format": form, "job": spec.id, "round": str(trained.rounds)}
    # Record the array order, because safetensors sorts arrays by name. A .npz file keeps the order
    # and gets no extra entry, because other tools load all its entries.
    layers = tuple((name,) for name in named)
    about[ABOUT] = About(SCHEMA, spec.kind, spec.id, trained.rounds, layers).as_text()
    content = save_safetensors(named, about, save) if save else encoded(named, about, order.form)
    with open(order.descriptor, "wb") as file:
        file.write(content)
    return tuple(named)


if __name__ == "__main__":
    serve(main)
