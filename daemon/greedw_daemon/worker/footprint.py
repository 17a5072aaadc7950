"""How much memory a job takes on each machine, and whether there is room for one to train alone.

Results are whole states then, which about doubles what a large model takes. That is decided once,
where the job is started: every member sizes its memory by the spec.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from greedw_daemon.worker.shared_memory import Regions
from greedw_p2p.jobs.registry import layout_of, may_train_alone
from greedw_p2p.jobs.spec import JobSpec, Reduction
from greedw_p2p.limits import MIB

SPARE_PERCENT: Final = 50
"""So much more must be free than states and vectors take: for samples and what the model makes of
them, which nobody knows beforehand, and for copies that go to the disk or to a peer."""

_OWN_VECTORS: Final = 3
"""Beside what is shared with the daemon: parameters, their gradients, what both began with."""

_UNPACKED_VECTORS: Final = 2
"""Sums and results as floats, where they travel in 8 bits."""

_LONE_STATES: Final = 2
"""Who trains alone does so in memory of its own: from one state into another."""


def footprint_bytes(spec: JobSpec) -> int:
    """Return what a job's states and vectors take, shared with the daemon or not."""
    vectors = _OWN_VECTORS + _UNPACKED_VECTORS * (spec.reduction == Reduction.INT8)
    if spec.local is not None:  # a mean, and two states
        vectors += 1 + 2 * (1 + len(spec.local.optimizer.slots))
    layout = layout_of(spec)
    lone_bytes = _LONE_STATES * layout.state_bytes * may_train_alone(spec)
    return Regions.of(layout).total + vectors * spec.payload_bytes + lone_bytes


def with_room(spec: JobSpec, free_mib: Mapping[str, int]) -> tuple[JobSpec, str]:
    """Return the spec for members with so much memory, by name; and a warning, or nothing."""
    tight, roomy = (msgspec.structs.replace(spec, has_room=has) for has in (False, True))
    if may_train_alone(tight) == may_train_alone(roomy):
        return tight, ""
    needed_mib = footprint_bytes(roomy) * (100 + SPARE_PERCENT) // 100 // MIB
    short = [f"{name} has {mib:,}" for name, mib in sorted(free_mib.items()) if mib < needed_mib]
    if not short:
        return roomy, ""
    if len(free_mib) == 1:
        return tight, ""  # it shares its rounds with nobody
    return tight, (
        f"all rounds are shared, even if one machine alone is faster: for that, each member needs"
        f" {needed_mib:,} MiB of free memory, and {', '.join(short)}. --without leaves a member out"
    )
