"""Memory footprint of a job, and whether the members have room for single-node mode.

In single-node mode each result is a whole state, which roughly doubles a large model's footprint.
The submitting node decides this once, and every member sizes its memory from the spec.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from greedw_daemon.worker.shared_memory import Regions
from greedw_p2p.jobs.registry import allows_solo, layout_of
from greedw_p2p.jobs.spec import JobSpec, Reduction
from greedw_p2p.limits import MIB

SPARE_PERCENT: Final = 50
"""Free memory required beyond the states and vectors. It covers samples and activations, whose size
is unknown in advance, and copies for the disk or a peer."""

_PRIVATE_VECTORS: Final = 3
"""Vectors outside the shared memory: parameters, their gradients, and their initial values."""

_DEQUANTIZED_VECTORS: Final = 2
"""Float copies of the partial sum and the result, with int8 quantization."""

_SOLO_STATES: Final = 2
"""Number of private states of the solo trainer: a round reads one and writes the other."""


def footprint_bytes(spec: JobSpec) -> int:
    """Return the size of a job's states and vectors, in shared and private memory."""
    vectors = _PRIVATE_VECTORS + _DEQUANTIZED_VECTORS * (spec.reduction == Reduction.INT8)
    if spec.local is not None:  # a mean and two states
        vectors += 1 + 2 * (1 + len(spec.local.optimizer.slots))
    layout = layout_of(spec)
    solo_bytes = _SOLO_STATES * layout.state_bytes * allows_solo(spec)
    return Regions.of(layout).total + vectors * spec.payload_bytes + solo_bytes


def fit_spec_to_memory(spec: JobSpec, free_mib: Mapping[str, int]) -> tuple[JobSpec, str]:
    """Return the spec adapted to the members' free memory, and a warning or an empty string.

    ``free_mib`` is keyed by member name.
    """
    spec_without_solo, spec_with_solo = (
        msgspec.structs.replace(spec, reserves_state_results=reserves) for reserves in (False, True)
    )
    if allows_solo(spec_without_solo) == allows_solo(spec_with_solo):
        return spec_without_solo, ""
    needed_mib = footprint_bytes(spec_with_solo) * (100 + SPARE_PERCENT) // 100 // MIB
    shortages = [
        f"{name} has {mib:,}" for name, mib in sorted(free_mib.items()) if mib < needed_mib
    ]
    if not shortages:
        return spec_with_solo, ""
    if len(free_mib) == 1:
        return spec_without_solo, ""  # a single member trains on its own anyway
    return spec_without_solo, (
        "single-node mode is disabled, even if it would be faster: each member needs "
        f"{needed_mib:,} MiB of free memory for it, and {', '.join(shortages)}. --without "
        "excludes a "
        "member"
    )
