"""The cost of local SGD on split batches, the only form of local SGD that greedw chooses.

Each member takes all steps of a round, so a step's fixed cost is not divided. The limits enclose
the cases in which ``benchmarks/local_sgd_methods.py`` has kept the loss of one machine.
"""

from collections.abc import Collection
from typing import Final

from greedw_p2p.plan.mode import is_faster
from greedw_p2p.plan.mode_records import ModeCandidate, ModeName, ModeOptions, StepTime
from greedw_p2p.plan.shares.allocation import makespan_ns, split
from greedw_p2p.plan.shares.reported_speeds import TIME_NS_MAX

ROUND_STEPS_MAX: Final = 20
"""With LoRA, the loss was up to 1.4 % higher at 16 steps, 2.0 % at 25, and 3.3 % at 48."""

ROUNDS_MIN: Final = 4
SPLIT_MEMBERS_MAX: Final = 4
"""At 48 steps per round, six machines had a 4 % higher loss than three."""

_MARGIN_PERCENT: Final = 5
"""The time that shorter rounds may cost. They stay closer to the training on one machine."""


def best_split_steps(
    options: ModeOptions, times: Collection[StepTime], exchange_ns: int
) -> ModeCandidate | None:
    """Return the best length of a round; None if no round has a batch for every member."""
    rounds_min = max(ROUNDS_MIN, options.rounds_min)
    steps_max = min(ROUND_STEPS_MAX, options.steps // rounds_min, options.round_steps_max)
    # Rounds divide the steps between two kept states evenly.
    counts = {-(-options.round_steps_max // steps) for steps in range(len(times), steps_max + 1)}
    lengths = sorted(-(-options.round_steps_max // count) for count in counts)
    candidates = [_estimate(times, exchange_ns, steps) for steps in lengths]
    best_ns = min((found.progress_ns for found in candidates), default=0)
    close = (c for c in candidates if not is_faster(best_ns, c.progress_ns, _MARGIN_PERCENT))
    return next(close, None)


def _estimate(times: Collection[StepTime], exchange_ns: int, steps: int) -> ModeCandidate:
    timings = [(_ns(steps * t.fixed_us), _ns(max(t.step_us - t.fixed_us, 1))) for t in times]
    round_ns = makespan_ns(timings, split(timings, steps, min_share=0)) + exchange_ns
    return ModeCandidate(
        ModeName.LOCAL_SGD, round_ns // steps, round_ns, exchange_ns, local_steps=steps
    )


def _ns(us: int) -> int:
    return min(1_000 * us, TIME_NS_MAX)
