"""Print the planner's prediction for examples/lora_large.py on two GPUs. It measures nothing.

    python benchmarks/gpu_prediction.py

The sizes are the example's, and the times below are assumptions. docs/gpus.md has the table.
"""

import sys
from itertools import product
from typing import Final

from greedw_p2p.cluster.log import hand_over
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.ids import EntryIndex, Incarnation, NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.links.cell import LinkCell, Source
from greedw_p2p.links.scale import code_of_cost, code_of_latency
from greedw_p2p.plan.mode_choice import choose_mode
from greedw_p2p.plan.mode_records import ModeOptions, StepTime
from greedw_p2p.plan.stripe_selection import select_stripes
from greedw_p2p.plan.view import View, Workload
from report import table

STEPS: Final = 550
BATCH: Final = 64
GRADIENT_BYTES: Final = 4 * 9_043_968
STATE_BYTES: Final = hand_over.STATE_PER_GRADIENT * GRADIENT_BYTES
WEIGHT_BYTES: Final = 2 * 1_711_376_384

STEP_US: Final = 3_000_000
FIXED_PERCENT: Final = 5
"""The part of a step that does not shrink with a machine's share."""

LOAD_US: Final = 30_000_000
LATENCY_US: Final = 200
NODES: Final = NodeId("0" * 32), NodeId("1" * 32)
CASES: Final = (
    ("equal GPUs, 1 Gbit/s", 1, 1000),
    ("the second is half as fast, 1 Gbit/s", 2, 1000),
    ("equal GPUs, 100 Mbit/s", 1, 100),
)
"""The title, the second machine's relative step time, and the bandwidth."""


def cluster_of(mbit: int) -> tuple[View, Config]:
    """Return two idle machines with measured links."""
    cost = code_of_cost(MIB * 8000 // mbit)
    values = code_of_latency(LATENCY_US), cost, cost, Source.TRAFFIC, Source.TRAFFIC
    links = tuple(LinkCell(*ends, Incarnation(1), 1, *values) for ends in product(NODES, NODES))
    updated_at = (EntryIndex(1),) * len(links)
    view = View(
        entry=EntryIndex(1),
        members=NODES,
        links=links,
        link_updated_at=updated_at,
        speeds=(),
        share_speeds=(),
        next_share_speeds=(),
        workload=Workload(),
        stripes=select_stripes(NODES, links, Workload(), (), link_updated_at=updated_at),
    )
    members = (Member(node, Incarnation(1), node[0], Address("host", 1)) for node in NODES)
    return view, Config(tuple(members))


def predict(slowdown: int, mbit: int) -> tuple[int, int]:
    """Return the microseconds of a later step, and of the whole training."""
    view, config = cluster_of(mbit)
    own, other = (
        StepTime(us, us * FIXED_PERCENT // 100, load_us=LOAD_US)
        for us in (STEP_US, slowdown * STEP_US)
    )
    workload = Workload(GRADIENT_BYTES, solo_units=BATCH, standby_units=BATCH)
    options = ModeOptions(batch=BATCH, steps=STEPS, state_bytes=STATE_BYTES, rounds_min=1)
    times = dict(zip(NODES, (own, other), strict=True))
    step_us = choose_mode(view, config, workload, options, times, NODES[0]).default_ns // 1_000
    own_steps = (LOAD_US + hand_over.MEMBER_CHECK_STEPS * other.step_us) // STEP_US
    job_steps = STEPS - own_steps
    sending_us = hand_over.transfer_us(view, NODES[0], NODES, STATE_BYTES)
    loss_us = hand_over.loading_loss_us([other], STEP_US, has_spare_core=True)
    loss_us += hand_over.loading_turn_us([other], WEIGHT_BYTES)
    if not hand_over.is_worthwhile(STEP_US, step_us, job_steps, sending_us + loss_us, STATE_BYTES):
        return STEP_US, STEPS * STEP_US
    loss_us += hand_over.HAND_OVER_US + sending_us + STATE_BYTES // hand_over.COPIED_BYTES_PER_US
    return step_us, own_steps * STEP_US + loss_us + job_steps * step_us


def prediction_table() -> str:
    """Return the Markdown table."""
    times_us = {"one GPU (assumed)": (STEP_US, STEPS * STEP_US)}
    times_us |= {title: predict(slowdown, mbit) for title, slowdown, mbit in CASES}
    rows = (
        [title, f"{step_us / 1e6:.1f} s", f"{total_us / 6e7:.0f} min"]
        for title, (step_us, total_us) in times_us.items()
    )
    return table(("machines", "predicted step", "predicted training"), rows)


if __name__ == "__main__":
    sys.stdout.write(prediction_table())
