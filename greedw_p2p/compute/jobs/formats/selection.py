"""Selection of a job's number format."""

from collections.abc import Sequence

from greedw_p2p.compute.jobs.formats.exact import ExactFormat
from greedw_p2p.compute.jobs.formats.int8 import Int8Format
from greedw_p2p.compute.jobs.formats.number_format import ElementIndices, NumberFormat
from greedw_p2p.compute.jobs.job import JobLayout
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.spec import JobSpec


def number_format(
    spec: JobSpec, floats: JobLayout, unquantized: Sequence[ElementIndices] = ()
) -> NumberFormat:
    """Return the format of a job's reduction. It allocates no vector until it is used.

    Args:
        spec: the job.
        floats: the layout with float32 sums.
        unquantized: for each bucket, the elements that int8 quantization must leave unchanged.

    Raises:
        JobError: the job sums integers, and the spec asks for quantization.
    """
    match spec.mode.reduction:
        case Reduction.FLOAT32:
            return NumberFormat(floats)
        case Reduction.INT8:
            return Int8Format(floats, unquantized)
        case Reduction.EXACT:
            return ExactFormat(spec, floats)
