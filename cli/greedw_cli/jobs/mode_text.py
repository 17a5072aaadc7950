"""Text for the execution mode that greedw chose for a new job, or would choose."""

from greedw_cli import formatting
from greedw_daemon.jobs.mode_choice import ModeChoice
from greedw_p2p.description.mode import Reduction
from greedw_p2p.plan.mode_records import ModeName


def choice_lines(choice: ModeChoice) -> list[str]:
    """Describe a chosen mode, with each mode's estimated time per step."""
    names = {
        ModeName.LOCAL_SGD: "with local SGD",
        ModeName.DATA_PARALLEL: "with an all-reduce",
        ModeName.SOLO: f"on {choice.fastest} alone",
    }
    # Local SGD on whole batches takes fewer steps on each machine, so its steps are not comparable.
    keeps_steps = choice.best is ModeName.LOCAL_SGD and choice.samples_factor <= 1
    modes = sorted(choice.takes_ms, key=lambda mode: (mode != choice.best, choice.takes_ms[mode]))
    parts = (
        f"{formatting.millis(choice.takes_ms[mode])} {names[mode]}"
        for mode in modes
        if keeps_steps or mode is not ModeName.LOCAL_SGD
    )
    lines = [f"Estimated time per step: {', '.join(parts)}."]
    if choice.is_forecast:
        lines.append("This is a forecast. The mode is chosen when the job starts.")
    if choice.best is ModeName.LOCAL_SGD:
        return lines + _local_sgd_lines(choice)
    if choice.best is ModeName.SOLO:
        lines.append(
            "No method keeps the loss and gains time on these machines and links, so "
            f"{choice.fastest} trains alone."
        )
        lines += [f"Local SGD is not used: {choice.obstacle}."] if choice.obstacle else []
    elif choice.rank:
        lines.append(
            "Low-rank compression usually raises the final loss by under 2 %, and by 3 to 5 % if "
            "the loss still falls steeply at the end."
        )
    elif choice.speedup <= 1:
        lines.append("No further compression keeps the loss and gains time on these links.")
    return lines


def _local_sgd_lines(choice: ModeChoice) -> list[str]:
    all_reduce, step, round_time = map(
        formatting.millis, (choice.sending_ms, choice.step_ms, choice.round_ms)
    )
    steps = formatting.plural(choice.steps, "step")
    details = [f"A round takes about {round_time}"]
    if choice.reduction is Reduction.INT8:
        details.append("with int8 quantization")
    if choice.overlap_steps:
        details.append("and training continues during the all-reduce")
    timing = f"An all-reduce takes {all_reduce} and a step {step}: using {steps} per round."
    result = "Each machine takes all steps on a part of the batch, and rounds average the weights."
    if choice.samples_factor > 1:
        result = "With local SGD, the final loss is usually higher than on one machine."
    return [timing, f"{', '.join(details)}.", result]
