"""Plots of training runs. Requires matplotlib, which is not a dependency of greedw."""

from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from greedw_cli.console import print_stderr
from greedw_cli.measuring.train_results import TrainRun

PLOT: Final = "results-{model}-{profile}.svg"


def draw(directory: Path, runs: Sequence[TrainRun]) -> None:
    """Write one plot per model and profile, or print a notice if matplotlib is missing."""
    try:
        matplotlib: Any = import_module("matplotlib")
        matplotlib.use("Agg")
        plt: Any = import_module("matplotlib.pyplot")
    except ImportError:
        print_stderr(
            "Plots require matplotlib. Run pip install matplotlib, then run this command again."
        )
        return
    for model, profile in dict.fromkeys((run.variant.model, run.variant.profile) for run in runs):
        chosen = [
            run for run in runs if (run.variant.model, run.variant.profile) == (model, profile)
        ]
        name = PLOT.format(model=Path(model).name.replace(":", "-"), profile=Path(profile).name)
        _draw_one(plt, f"{model}, {profile}", chosen, directory / name)


def _draw_one(plt: Any, title: str, runs: Sequence[TrainRun], target: Path) -> None:  # noqa: ANN401
    """Plot accuracy over time, each node's idle fraction, and the time of each round."""
    figure, (scores, idle, times) = plt.subplots(1, 3, figsize=(15, 5), layout="constrained")
    width = 0.8 / len(runs)
    for number, run in enumerate(runs):
        label = run.variant.label
        scores.plot(*zip(*run.accuracy, strict=True) if run.accuracy else ((), ()), label=label)
        positions = [position + number * width for position in range(len(run.idle))]
        idle.bar(positions, [100 * fraction for fraction in run.idle.values()], width)
        times.plot(run.round_ms)
    scores.set(title=title, xlabel="seconds", ylabel="accuracy")
    idle.set(title="idle time of each node", ylabel="%")
    idle.set_xticks(range(len(runs[0].idle)), list(runs[0].idle))
    times.set(title="time of each round", xlabel="round", ylabel="ms", ylim=(0, None))
    figure.legend(loc="outside lower center", ncols=4)
    figure.savefig(target)
    plt.close(figure)
