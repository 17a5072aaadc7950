"""Checks that a machine has the data and the model with which a job was started."""

import math
from collections.abc import Iterator
from functools import partial

from greedw_p2p.compute.analysis import fingerprint
from greedw_p2p.compute.jobs.job import DataSetInfo
from greedw_p2p.compute.program_errors import AdmissionError
from greedw_p2p.compute.programs.flat_layout import FlatLayout
from greedw_p2p.compute.programs.model_backend import FROZEN_TOLERANCE, ModelBackend
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.description.program_settings import (
    DIGEST_LAYOUT,
    ProgramSettings,
)
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DataSetError
from greedw_p2p.ids import ContentDigest
from greedw_p2p.reduction.layout import ELEMENT_BYTES


def program_info(program: Program, backend: ModelBackend) -> DataSetInfo:
    """Return the digest and the sizes that must match on all machines."""
    flat = FlatLayout.from_arrays(backend.buffers, backend.trained)
    return DataSetInfo(
        ContentDigest(
            DIGEST_LAYOUT.pack(flat.checksum, program.checksum, backend.frozen.projection)
        ),
        program.epoch_samples,
        len(program.held_out),
        ELEMENT_BYTES * flat.elements,
        parameters=flat.parameter_count,
    )


def sample_readers(program: Program) -> Iterator[tuple[fingerprint.ReadSamples, int]]:
    """Yield a reader and the sample count of the training and of the held-out data."""
    for data, split in ((program.train, "training"), (program.held_out, "held-out")):
        yield partial(program.samples, data, seed=0, epoch=0, split=split), len(data)


def check_model(spec: JobSpec, program: Program, backend: ModelBackend) -> None:
    """Check that a program's model matches the job's.

    Raises:
        DataSetError: the model differs, so this machine would compute other results.
    """
    local_info = program_info(program, backend)
    arrays, _, frozen = DIGEST_LAYOUT.unpack(local_info.digest)
    expected_arrays, _, expected_frozen = DIGEST_LAYOUT.unpack(spec.data_digest)
    if (arrays, local_info.payload_bytes) != (expected_arrays, spec.payload_bytes):
        raise _error_type(spec)(
            f"model() in {program.name} has different arrays on this machine than on the one that "
            "started the job",
            hint="install the same versions of the packages that it uses",
        )
    if math.isclose(frozen, expected_frozen, abs_tol=FROZEN_TOLERANCE, rel_tol=0):
        return
    findings = (spec.program or ProgramSettings()).findings
    if findings is not None and backend.frozen.is_cast_of(findings.frozen):
        return
    if not program.ignores_checks:
        raise _error_type(spec)(
            f"the frozen parameters of {program.name} on this machine differ from those on the "
            "one that started the job",
            hint="load them, and constant buffers, from the same file or revision on every machine",
        )
    backend.host.warn(
        "has other frozen parameters than the job started with. It computes with them, because "
        "of --ignore-checks"
    )


def check_data(spec: JobSpec, program: Program, *, reads_samples: bool = True) -> None:
    """Check that a program's data matches the job's.

    Raises:
        DataSetError: the data differs.
    """
    local_sizes, job_sizes = (
        (program.epoch_samples, len(program.held_out)),
        (spec.samples, spec.held_out),
    )
    if local_sizes != job_sizes:
        raise _error_type(spec)(
            f"data() in {program.name} has {local_sizes[0]:,} training and {local_sizes[1]:,} "
            "held-out samples "
            f"on this machine, but {job_sizes[0]:,} and {job_sizes[1]:,} on the one that started "
            "the job",
            hint=program.files.describe_missing_directories()
            or "put the same data on every machine, at the same path",
        )
    findings = (spec.program or ProgramSettings()).findings
    difference = 0.0 if program.checksum == DIGEST_LAYOUT.unpack(spec.data_digest)[1] else math.inf
    if findings is not None and reads_samples and not difference:
        pairs = zip((findings.train, findings.held_out), sample_readers(program), strict=True)
        difference = max(fingerprint.difference(expected, *reader) for expected, reader in pairs)
    if difference > fingerprint.ROUNDING_TOLERANCE:
        raise _error_type(spec)(
            f"data() in {program.name} has different samples, or a different order, on this "
            "machine than on the one that started the job",
            hint=(
                "use the same files and the same versions of their decoders, seed random splits, "
                "and sort unordered collections such as the files of a directory or a set of words"
            ),
        )


def _error_type(spec: JobSpec) -> type[DataSetError]:
    """A script's job continues without a differing member, because the script is the reference."""
    return DataSetError if spec.script is None else AdmissionError
