"""Text for the execution mode that greedw chose for a new job, or would choose."""

from greedw_cli import formatting
from greedw_daemon.jobs.mode_choice import ModeChoice
from greedw_p2p.description.mode import Reduction
from greedw_p2p.plan.mode_records import ModeName


def choice_lines(choice: ModeChoice) -> list[str]:
    """Describe a chosen mode, with each mode's time for the progress of one step."""
    names = {
        ModeName.LOCAL_SGD: "local SGD",
        ModeName.DATA_PARALLEL: "all-reduce every step",
        ModeName.SOLO: f"{choice.fastest} alone",
    }
    step_times = sorted(choice.takes_ms.items(), key=lambda mode: (mode[0] != choice.best, mode[1]))
    (best, best_ms), *others = step_times
    parts = [f"{names[best]}: {formatting.millis(best_ms)} per step of progress"]
    lines = [", ".join(parts + [f"{names[mode]}: {formatting.millis(ms)}" for mode, ms in others])]
    if choice.is_forecast:
        lines.append("This is a forecast. The mode is chosen when the job starts.")
    if best is ModeName.LOCAL_SGD:
        return lines + _local_sgd_lines(choice)
    if choice.obstacle:
        lines.append(f"Local SGD is not used: {choice.obstacle}.")
    elif best is ModeName.SOLO:
        lines.append("More machines would not reach the same loss sooner on these links.")
    if best is ModeName.DATA_PARALLEL and choice.reduction is Reduction.INT8:
        lines.append("Gradients are quantized to int8.")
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
    source = "measured in an earlier job" if choice.is_noise_measured else "an estimate"
    timing = f"An all-reduce takes {all_reduce} and a step {step}: using {steps} per round."
    length = (
        f"For the loss that one machine reaches, local SGD needs about {choice.samples_factor:.1f} "
        f"times as many steps ({source}). The job keeps its length; lengthen it to get that loss."
    )
    return [timing, f"{', '.join(details)}.", length]
