"""Text for the execution mode that greedw chose for a new job, or would choose."""

from greedw_cli import formatting
from greedw_daemon.jobs.mode_choice import ModeChoice
from greedw_p2p.description.mode import Reduction
from greedw_p2p.plan.mode_records import ModeName


def choice_lines(choice: ModeChoice, *, is_auto: bool = False) -> list[str]:
    """Describe a chosen mode, with each mode's estimated time per step.

    ``is_auto`` is whether the user has given ``--local-steps auto``.
    """
    names = {
        ModeName.LOCAL_SGD: "with local SGD",
        ModeName.DATA_PARALLEL: "with an all-reduce",
        ModeName.SOLO: f"on {choice.fastest} alone",
    }
    modes = sorted(choice.takes_ms, key=lambda mode: (mode != choice.best, choice.takes_ms[mode]))
    parts = (f"{formatting.millis(choice.takes_ms[mode])} {names[mode]}" for mode in modes)
    lines = [f"Estimated time per step: {', '.join(parts)}."]
    if choice.is_forecast:
        lines.append("This is a forecast. The mode is chosen when the job starts.")
    if choice.best is ModeName.LOCAL_SGD:
        warning = ["The final loss may be higher than on one machine."] if is_auto else []
        return lines + _local_sgd_lines(choice) + warning
    if choice.best is ModeName.SOLO:
        lines.append(
            "No method keeps the loss and gains time on these machines and links, so "
            f"{choice.fastest} trains alone."
        )
    elif choice.rank:
        lines.append(
            "Low-rank compression usually raises the final loss by under 2 %, and by 3 to 5 % if "
            "the loss still falls steeply at the end."
        )
    elif choice.speedup <= 1 and not is_auto:
        lines.append("No further compression keeps the loss and gains time on these links.")
    if is_auto or (choice.obstacle and choice.best is ModeName.SOLO):
        is_candidate = ModeName.LOCAL_SGD in choice.takes_ms
        reason = choice.obstacle or (
            "it would not be clearly faster" if is_candidate else "the job has too few steps"
        )
        lines.append(f"Local SGD is not used: {reason}.")
    return lines


def _local_sgd_lines(choice: ModeChoice) -> list[str]:
    all_reduce, step, round_time = map(
        formatting.millis, (choice.sending_ms, choice.step_ms, choice.round_ms)
    )
    steps = formatting.plural(choice.steps, "step")
    details = [f"A round takes about {round_time}"]
    if choice.reduction is Reduction.INT8:
        details.append("with int8 quantization")
    timing = f"An all-reduce takes {all_reduce} and a step {step}: using {steps} per round."
    result = "Each machine takes all steps on a part of the batch, and rounds average the weights."
    return [timing, f"{', '.join(details)}.", result]
