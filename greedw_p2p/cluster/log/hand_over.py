"""Estimates for a pending job, which takes over the steps that a script computes itself."""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from greedw_p2p.cluster.log.job_mode import choose_job_mode, with_mode
from greedw_p2p.config import Config
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.plan.costs.broadcast import rounding_signatures_of
from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.costs.snapshots import snapshot_interval_us
from greedw_p2p.plan.followers import SEGMENT_US_MAX
from greedw_p2p.plan.mode import is_faster
from greedw_p2p.plan.mode_records import ChosenMode, StepTime
from greedw_p2p.plan.view import View

LOADING_US: Final = 20_000_000
"""The assumed time in which a machine loads a script."""

MEMBER_CHECK_STEPS: Final = 8
LOCAL_CHECK_STEPS: Final = 2
"""The assumed passes of a worker, in whole steps. A member analyzes and times the job. The worker
on the script's machine makes only about six passes of two samples."""

THREAD_CHECK_STEPS: Final = 1
"""The same for a worker thread, which only makes its dry run."""

MOVED_BYTES_PER_US: Final = 3_000
MOVES_PER_TURN: Final = 4
"""A turn on a GPU moves the weights of both processes to the host and back."""

KEPT_STEPS_WINDOW: Final = 2_000
"""The number of steps in which the frequency of kept steps is counted."""

STATE_PER_GRADIENT: Final = 3
"""A state has the trained weights, and usually two moments of Adam."""

HAND_OVER_US: Final = 5_000_000
COPIED_BYTES_PER_US: Final = 50
"""The costs of a job's start and end besides its transfer. A state is copied about six times."""

REDUCED_BYTES_PER_US: Final = 50
FOLLOWING_PERCENT: Final = 2
"""The CPU time of a daemon's all-reduce with TLS, and that of a following script relative to its
own step. Both were measured with LoRA on SmolLM2-135M."""

PUBLICATION_US_MIN: Final = 10_000_000
SERVING_US_PER_MIB: Final = 500_000
"""Time between a script's published states per MiB and member. Serving them takes 1 % of it."""


def scaled_time(reference: StepTime, alone_us: int) -> StepTime:
    """Return the timing of a machine without a worker, whose script takes ``alone_us`` per step."""
    known_us = max(reference.solo_us or reference.step_us, 1)
    step_us, fixed_us, compression_us, copy_us, apply_us = (
        us * alone_us // known_us
        for us in (
            reference.step_us,
            reference.fixed_us,
            reference.compression_us,
            reference.copy_us,
            reference.apply_us,
        )
    )
    return StepTime(
        step_us, fixed_us, alone_us, 0, compression_us, copy_us=copy_us, apply_us=apply_us
    )


def round_time(step: StepTime, spec: JobSpec) -> StepTime:
    """Return a step's timing as a worker reports it. A round of local SGD has several steps."""
    if spec.mode.local is None:
        return step
    parts_us = step.step_us, step.fixed_us, step.solo_us
    return StepTime(*(us * spec.round_samples // spec.batch for us in parts_us))


def equal_members_us(alone_us: int, machines: int, link_us: int) -> int:
    """Return the time of a step on machines that are as fast as the script.

    ``link_us`` is the ``transfer_us`` of the script's state over their slowest link, which both the
    gradient and the result cross.
    """
    return alone_us // machines + 2 * link_us // STATE_PER_GRADIENT


def planned_job(
    spec: JobSpec,
    view: View,
    config: Config,
    times: Mapping[NodeId, StepTime],
    signatures: Mapping[NodeId, int],
    origin: NodeId,
) -> tuple[JobSpec, ChosenMode]:
    """Return a pending job's spec in its final mode, and the estimates behind that mode.

    The leader cannot choose the mode later, because only one member has the script's state.
    """
    rounding = rounding_signatures_of(signatures, times, spec.payload_bytes)
    chosen = choose_job_mode(spec, view, config, times, origin, rounding)
    assert chosen is not None, "a pending job has no option that fixes its mode"
    return spec if spec.mode.choice is None else with_mode(spec, chosen), chosen


def transfer_us(view: View, holder: NodeId, receivers: Collection[NodeId], nbytes: int) -> int:
    """Return the predicted time until all receivers have fetched a state."""
    network = network_of(view)
    if holder not in network.nodes:
        return 0
    position = network.nodes.index(holder)
    ends = zip(network.nodes, network.download, network.slow_rows[position], strict=True)
    costs = [max(down, slow) for node, down, slow in ends if node in receivers and node != holder]
    return max([len(costs) * network.upload[position], *costs]) // 1_000 * nbytes // MIB


def publication_us(
    sending_us: int, receivers: int, nbytes: int, *, expects_job: bool = False
) -> int:
    """Return the interval at which a script sends its state, given its ``transfer_us``."""
    serving_us = min(SERVING_US_PER_MIB * receivers * nbytes // MIB, SEGMENT_US_MAX)
    if expects_job and sending_us > HAND_OVER_US:  # the transfer would delay that of the hand-over
        serving_us = SEGMENT_US_MAX
    return max(PUBLICATION_US_MIN, 2 * sending_us, serving_us, snapshot_interval_us(nbytes))


def is_worthwhile(alone_us: int, job_us: int, steps: int, sending_us: int, nbytes: int) -> bool:
    """Return whether a job would finish the remaining steps clearly sooner than the script."""
    cost_us = _pause_us(sending_us, nbytes)
    return is_faster(job_us, alone_us) and 2 * steps * (alone_us - job_us) > 3 * cost_us


def _pause_us(sending_us: int, nbytes: int) -> int:
    return HAND_OVER_US + sending_us + nbytes // COPIED_BYTES_PER_US


def loading_loss_us(members: Iterable[StepTime], alone_us: int, *, has_spare_core: bool) -> int:
    """Return the time that a script loses while a worker on its machine loads the job.

    The worker's checks need the script's device. Their passes run at that device's speed, and the
    rest takes as long as on the fastest member. Imports delay only a script without a spare core.
    """
    timed = ((one.solo_us or one.step_us, one.check_us) for one in members if one.step_us)
    step_us, check_us = min(timed, default=(0, 0))
    checks_us = LOCAL_CHECK_STEPS * alone_us + max(check_us - MEMBER_CHECK_STEPS * step_us, 0)
    return checks_us if has_spare_core else checks_us + LOADING_US


def loading_turn_us(members: Iterable[StepTime], device_bytes: int) -> int:
    """Return the further loss of a script that leaves its GPU while the worker runs the set-up."""
    load_us = min((one.load_us for one in members if one.load_us), default=LOADING_US)
    return load_us + MOVES_PER_TURN * device_bytes // MOVED_BYTES_PER_US


def kept_steps_us(script: ScriptSettings, steps_done: int, alone_us: int, device_bytes: int) -> int:
    """Return the mean time per step for which a job stops because its script takes the GPU.

    Each kept step costs a turn, and three small passes that count as one step.
    """
    steps = range(steps_done + 1, script.steps + 1)[:KEPT_STEPS_WINDOW]
    turn_us = MOVES_PER_TURN * device_bytes // MOVED_BYTES_PER_US + alone_us
    return sum(map(script.keeps, steps)) * turn_us // max(len(steps), 1)


def shared_core_us(spec: JobSpec, alone_us: int) -> int:
    """Return the time per step that the daemon and the script take from a worker's only core."""
    reduced_bytes = spec.gradient_bytes * spec.batch // spec.round_samples
    return reduced_bytes // REDUCED_BYTES_PER_US + alone_us * FOLLOWING_PERCENT // 100


def is_worth_loading(
    alone_us: int, job_us: int, steps: int, sending_us: int, nbytes: int, loss_us: int
) -> bool:
    """Return ``is_worthwhile`` for a job that the script's machine has yet to load."""
    steps -= LOADING_US // max(alone_us, 1)
    return is_worthwhile(alone_us, job_us, steps, sending_us + loss_us, nbytes)


def remaining_us(
    alone_us: int,
    job_us: int,
    steps: int,
    sending_us: int,
    nbytes: int,
    loss_us: int,
    ready_us: int,
) -> int:
    """Return the time of a run's remaining steps, if its members are ready after ``ready_us``."""
    own_steps = ready_us // max(alone_us, 1)
    if not is_worth_loading(alone_us, job_us, steps - own_steps, sending_us, nbytes, loss_us):
        return steps * alone_us
    start_us = own_steps * alone_us + loss_us + _pause_us(sending_us, nbytes)
    return start_us + (steps - own_steps) * job_us
