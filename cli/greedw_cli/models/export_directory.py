"""Export a program's model as a directory for ``from_pretrained``, in a subprocess."""

import os
import shutil
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import safetensors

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
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.errors import CheckpointError


class _DirectoryRequest(ProgramRequest, frozen=True, kw_only=True):
    """An export request.

    ``descriptor`` is an open, empty directory. A path would not work, because the user that the
    program runs as may lack access to the output's parent directory.
    """

    descriptor: int


class _DirectoryResponse(ProgramResponse, frozen=True, kw_only=True):
    """The names of the arrays in the directory's weight files."""

    arrays: tuple[str, ...] = ()


def export_directory(
    state_dir: Path, loaded: LoadedCheckpoint, output: Path, device: str | None = None
) -> tuple[str, ...]:
    """Write a transformers or PEFT model into a new or empty directory; return the arrays' names.

    Raises:
        DataSetError: the program is not permitted to run, fails, or has an unsuitable model.
        CheckpointError: the job has no program, or the directory cannot be written.
    """
    spec = loaded.job.spec
    if spec.kind != PROGRAM:
        raise CheckpointError(
            f"a directory holds a transformers or PEFT model, but {spec.id} is a built-in job",
            hint="export a .safetensors or .npz file instead",
        )
    with _staged(output) as descriptor, request_fields(state_dir, loaded, device) as common:
        request = _DirectoryRequest(**common, descriptor=descriptor)
        module = "greedw_cli.models.export_directory"
        return run_request(module, request, _DirectoryResponse, (descriptor,)).arrays


@contextmanager
def _staged(output: Path) -> Generator[int]:
    """Yield an open directory whose content becomes that of ``output`` if the block succeeds.

    An existing ``output`` is filled, not replaced, because it may be a mount point or a shell's
    working directory.
    """
    try:
        exists = output.is_dir()
        parent = output if exists else output.parent
        with tempfile.TemporaryDirectory(prefix=".export-", dir=parent) as private:
            written, complete = Path(private, "written"), Path(private, "complete")
            written.mkdir()
            written.chmod(0o777)  # other users can reach it only through the descriptor
            descriptor = os.open(written, os.O_RDONLY)
            try:
                yield descriptor
                _take_files(descriptor, complete)
            finally:
                os.close(descriptor)
            if not exists:
                complete.rename(output)
            elif os.listdir(output) != [Path(private).name]:
                raise CheckpointError(f"{output} is not empty", hint="give a new directory")
            else:
                for entry in tuple(complete.iterdir()):
                    entry.rename(output / entry.name)
    except OSError as error:
        raise CheckpointError(f"{output} cannot be written: {error.strerror}") from error


def _take_files(source: int, target: Path) -> None:
    """Move files by copying, so that they get this user as their owner. Links are not followed."""
    for path, _, names, directory in os.fwalk(dir_fd=source):
        (target / path).mkdir()
        for name in names:
            descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=directory)
            with open(descriptor, "rb") as file, (target / path / name).open("wb") as copy:
                shutil.copyfileobj(file, copy)
            os.unlink(name, dir_fd=directory)


def main(encoded_request: bytes) -> _DirectoryResponse:
    """Handle an export request."""
    request = msgspec.json.decode(encoded_request, type=_DirectoryRequest)
    return catch_errors(lambda: _write_model(request), _DirectoryResponse)


def _write_model(request: _DirectoryRequest) -> _DirectoryResponse:
    directory = Path("/dev/fd", str(request.descriptor))  # an overlay does not resolve this link
    trained_program_of(request, directory).save_pretrained(directory)
    arrays: list[str] = []
    for path in sorted(directory.rglob("*.safetensors")):
        file: Any = safetensors.safe_open(path, "pt")
        arrays += file.keys()
    return _DirectoryResponse(arrays=tuple(arrays))


if __name__ == "__main__":
    serve(main)
