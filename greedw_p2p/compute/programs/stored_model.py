"""The model file that a worker stores beside a job's program."""

import os
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from greedw_p2p.compute.programs.flat_layout import FlatLayout
from greedw_p2p.compute.programs.model_backend import ModelBackend
from greedw_p2p.compute.programs.model_file import ModelFile
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.shipping.launch import is_secret_variable
from greedw_p2p.description.program_settings import MODELS_DIRECTORY
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.disk_limit import growth_bytes, require_room
from greedw_p2p.errors import DataSetError, MalformedMessageError
from greedw_p2p.record import pack, unpack

_CHECKSUM_BYTES: Final = 4


def model_file_of(program: Program, backend: ModelBackend) -> ModelFile:
    """Return the model file for a model that has passed its dry run."""
    locations = FlatLayout.from_arrays(backend.buffers, backend.trained).locations
    variables = {
        n: os.fsencode(os.environ[n])
        for n in program.launch.inherited_variables(os.environ)
        if not is_secret_variable(n, os.environ[n])
    }
    return msgspec.structs.replace(backend.model_file(locations), variables=variables)


def save_model_file(spec: JobSpec, program: Program, backend: ModelBackend) -> None:
    """Write a job's model file if its program is stored in a state directory.

    Raises:
        DataSetError: the file does not fit within the owner's limit.
    """
    path = model_file_path(spec)
    if path is None or read_model_file(path) is not None:
        return
    content = pack(model_file_of(program, backend))
    try:
        require_room(path, growth_bytes(0, len(content)))
    except OSError as error:
        raise DataSetError(str(error.strerror)) from error
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        with path.open("wb") as file:
            file.writelines((zlib.crc32(content).to_bytes(_CHECKSUM_BYTES), content))
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        backend.host.warn(f"will need the training data for export: {path}: {error.strerror}")


def model_file_path(spec: JobSpec) -> Path | None:
    """Return the path of a job's model file; None if its program is not in a state directory."""
    directory = Path(spec.data_dir).parent.parent
    is_stored = spec.program is not None and directory.name == spec.program.digest.hex()
    return directory / MODELS_DIRECTORY / spec.id if is_stored else None


def read_model_file(path: Path | None) -> ModelFile | None:
    """Return a stored model file; None if it is missing or damaged."""
    with suppress(OSError, MalformedMessageError):
        content = memoryview(b"" if path is None else path.read_bytes())
        if int.from_bytes(content[:_CHECKSUM_BYTES]) == zlib.crc32(content[_CHECKSUM_BYTES:]):
            return unpack(content[_CHECKSUM_BYTES:], ModelFile)
    return None
