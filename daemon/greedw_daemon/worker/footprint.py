"""Estimate of the host memory that a program's state and vectors need, from its spec."""

from greedw_daemon.worker.shared_memory import Regions, is_large
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.limits import SNAPSHOT_IN_MEMORY_BYTES_MAX
from greedw_p2p.loading.registry import layout_of
from greedw_p2p.plan.costs.retention import RESULTS_MIN

_SNAPSHOTS_IN_USE = 2
"""Snapshots that exist at a time: those of the committed state and of the next solo segment."""


def footprint_bytes(spec: JobSpec) -> int:
    """Return the memory that a job needs on a CPU, without its data and activations.

    The estimate covers the live state with its gradients, the shared memory of the execution mode
    that needs the least, and the snapshots that are small enough to be kept in memory. It is a
    lower bound: a numpy program has further copies, and a job in single-node mode may change to
    data-parallel mode.
    """
    layout, payload_bytes = layout_of(spec), spec.payload_bytes
    live_bytes = layout.state_bytes + payload_bytes
    if spec.mode.local is not None:  # local SGD adds local parameters and their optimizer state
        live_bytes += payload_bytes + spec.sizes.optimizer_bytes
    if spec.mode.reduction == Reduction.INT8 or spec.mode.rank:
        live_bytes += payload_bytes  # the dequantized sum or result, or the residuals
    if not is_large(layout):
        shared_bytes = Regions.of(layout).total
    elif spec.allows_solo:
        shared_bytes = layout.gradient.nbytes  # only calibration writes a gradient
    else:  # one gradient and all results, minus the result that only a failed attempt uses
        shared_bytes = RESULTS_MIN * layout.gradient.nbytes
    is_in_memory = layout.state_bytes <= SNAPSHOT_IN_MEMORY_BYTES_MAX
    return live_bytes + shared_bytes + is_in_memory * _SNAPSHOTS_IN_USE * layout.state_bytes
