"""The bytes that a job's rounds send, and the computation that overlaps with sending them."""

from greedw_p2p.description.kinds import is_pagerank
from greedw_p2p.description.program_settings import Precision
from greedw_p2p.description.spec import JobSpec


def untouched_bytes(spec: JobSpec) -> int:
    """Return ``ProgramFindings.untouched_bytes``."""
    findings = None if spec.program is None else spec.program.findings
    return 0 if findings is None else findings.untouched_bytes


def has_sparse_chunks(spec: JobSpec) -> bool:
    """Return whether the job's chunks omit their zero cache lines.

    A share touches only some rows of an embedding, and only a range of a graph's nodes.
    """
    trains_embedding = spec.text is not None and spec.text.touched > 0
    return trains_embedding or is_pagerank(spec.kind) or untouched_bytes(spec) > 0


def sent_bytes(spec: JobSpec) -> int:
    """Return the expected size of the reduced vector on a link.

    Low-rank factors are dense. So are the deltas of local SGD, with momentum or weight decay.
    """
    nbytes, plain_bytes = spec.gradient_bytes, spec.sizes.plain_bytes
    if spec.mode.local is not None or spec.mode.rank or untouched_bytes(spec) >= plain_bytes:
        return nbytes
    return nbytes - nbytes * untouched_bytes(spec) // plain_bytes


def overlap_units(spec: JobSpec) -> int:
    """Return ``Workload.overlap_units``.

    Float16 gradients are final only after the whole pass has been checked for an overflow. Only a
    PyTorch program has its own optimizer or flexible micro-batches; a numpy program has no overlap.
    """
    program, script = spec.program, spec.script
    if program is None or program.precision is Precision.FLOAT16:
        return 0
    if not spec.streams_buckets:
        return 0
    if spec.has_flexible_micro_batch:
        return spec.batch if script is None else script.batch_size
    return spec.unit_samples if spec.has_optimizer else 0
