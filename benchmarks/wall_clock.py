"""Time whole training commands, and compare their final held-out losses.

    python benchmarks/wall_clock.py
    python benchmarks/wall_clock.py --contenders powersgd,diloco --peer-python PYTHON
    python benchmarks/wall_clock.py --rows lora --contenders python,fastest --length 0.1
    python benchmarks/wall_clock.py --rows real-lora
    python benchmarks/wall_clock.py --rows real-lora-equal,real-lora-unequal,real-lora-failure
    python benchmarks/wall_clock.py --rows padded-lora-equal,padded-lora-unequal
    python benchmarks/wall_clock.py --rows lightning-lora,trl-lora,slow-load-lora
    python benchmarks/wall_clock.py --rows fast4,one_slow8,slow4
    python benchmarks/wall_clock.py --rows placed2,placed4 --jobs 1
    python benchmarks/wall_clock.py --report --details
    python benchmarks/wall_clock.py --rows lm --contenders fastest --jobs 1 --bursts

Needs root, iproute2, two cores, transformers, accelerate and peft, and for ``diloco`` a
``--peer-python`` that also has torchft. benchmarks/README.md describes the method.

Each cell is stored in benchmarks/cells as soon as it is measured, and the command's output and logs
in build/wall-clock. The table shows the stored cells, so rows and contenders can be measured
separately. With ``--length``, ``--seed``, ``--bursts`` or ``--output``, the cells are stored with
the logs instead. timed-output.txt has each line of output with its seconds since the start.

The row real-lora also has a timeline. Its hand-over is the start of the job in the daemons' logs.
Its later steps are the mean after the job's first step, or else after the script's. The samples of
greedw's machines come from the job's audit; those of the other contenders are fixed by the script.

Three longer rows have the same script, and share one cell of ``python``. In real-lora-unequal, a
cgroup limits the second machine to half a core. In real-lora-failure, its processes are killed
after a third of the steps, and its daemon or its torchrun starts again 48 s later. torchrun waits
for it, and resumes from the script's last checkpoint, if there is one. The script saves every 80 s.
``--length`` also scales these two times.

The rows padded-lora-equal and padded-lora-unequal train the same model on texts of log-normal
lengths. Steps then differ in cost, so all contenders have the same texts in each step.

greedw has not been tuned to the scripts of the rows lightning-lora, trl-lora and slow-load-lora.
They also need lightning and trl.

A single run of the chart's rows serves to find where time is lost. Their published times come from
headline.py, which repeats them.

Two more tables explain the cells of greedw. One counts the daemons' events after the first 20
steps. Its rules hold if no member has fetched the state, the trees have changed at most twice, and
the leader and the mode never. It also compares the closing line's estimate with the time of
``python``. The other table divides the command's time into its parts.

Rows with ranks have a table of samples per second, relative to torchrun with one process per
device: from the end of the first step to the end of the last, and for the whole command. It is the
only table of placed2 and placed4. Their contender ``ranks-placed`` uses the placement that greedw
has recommended in the stored cell of ``ranks``, and trains on the same samples in fewer steps.
"""

import argparse
import contextlib
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from contest.bursts import bursts
from contest.cells import Results, cell_text
from contest.diagnosis import diagnosis_tables
from contest.measurement import Measurement
from contest.outage import failure_table
from contest.rows import (
    CONTENDERS,
    MINILM,
    MODELS,
    PLACED,
    ROWS,
    RUN_OPTIONS,
    SMOLLM2_SCRIPTS,
    PlacedRow,
    Row,
)
from contest.throughput import throughput_table
from contest.timeline import timeline_table
from greedw_p2p.errors import DaemonError
from network.bed import check_requirements, prepare_process
from network.parallel import run_tasks
from network.programs import print_progress
from report import failed

OUTPUT: Final = Path(__file__).parent.parent / "build" / "wall-clock"
CELLS: Final = Path(__file__).parent / "cells"
PREPARATION_S: Final = 1800.0
COMPILE_KERNELS: Final = """
from greedw_daemon.worker.number_formats import load_worker_kernels
from greedw_p2p.reduction.layout import ElementKind
for kind in ElementKind:
    load_worker_kernels(kind)
"""


def prepare(measurements: Sequence[Measurement]) -> None:
    """Download the model, compile the kernels and check for torchft, as far as they are needed.

    Raises:
        DaemonError: something is missing.
    """
    check_requirements()
    steps: dict[str, tuple[str, str]] = {}
    for each in measurements:
        if each.contender == "diloco":
            steps["import torchft with --peer-python"] = each.peer_python, "import torchft"
        if each.contender in RUN_OPTIONS:
            steps["compile the kernels"] = sys.executable, COMPILE_KERNELS
        if each.row.workload.name in {"finetune", "lora"}:
            steps["load MiniLM's layers"] = sys.executable, "import scale_models as m; m.finetune()"
        if each.row.workload.name in SMOLLM2_SCRIPTS:
            steps["load SmolLM2"] = sys.executable, "import real_lora_trainer as m; m.build(1)"
        if each.row.workload.name == MINILM:
            steps["load MiniLM"] = sys.executable, "import minilm_trainer as m; m.build(1)"
    with tempfile.TemporaryDirectory() as scratch:
        for purpose, (python, code) in steps.items():
            try:
                subprocess.run(  # noqa: S603 - our own code
                    [python, "-c", f"import sys; sys.path.insert(0, {str(MODELS)!r})\n{code}"],
                    cwd=scratch, capture_output=True, text=True, timeout=PREPARATION_S, check=True,
                )  # fmt: skip
            except subprocess.CalledProcessError as error:
                raise DaemonError(f"cannot {purpose}:\n{error.stderr[-2000:]}") from error
            except (OSError, subprocess.TimeoutExpired) as error:
                raise DaemonError(f"cannot {purpose}: {error}") from error


def selection(options: argparse.Namespace) -> list[Measurement]:
    """Return the cells to measure, in an order that mixes CPU-heavy and light contenders."""
    chosen: dict[Path, Measurement] = {}
    for row in options.rows:
        for contender in (name for name in row.contenders if name in options.contenders):
            stored = options.results.load(row, contender) if options.resume else None
            if stored is None or stored.outcome == "failed":
                each = Measurement(
                    row, contender, options.results, options.peer_python, options.bursts
                )
                chosen.setdefault(each.directory, each)
    return list(chosen.values())


def stages(measurements: Sequence[Measurement], jobs: int) -> list[tuple[list[Measurement], int]]:
    """Return the groups of cells that run in sequence, each with its number of cells at a time."""
    scale_models = [each for each in measurements if each.row.workload.is_scale_model]
    return [
        ([each for each in scale_models if each.contender != PLACED], jobs),
        # These cells need the recommendations of the first group.
        ([each for each in scale_models if each.contender == PLACED], jobs),
        ([each for each in measurements if each not in scale_models], 1),
    ]


def take(measurement: Measurement, first_slot: int, slot: int) -> None:
    """Measure a cell, and exit with 1 if its command has failed."""
    cell = measurement.take(first_slot + slot)
    print_progress(f"{measurement.directory.name}: {cell.error or cell_text(cell)}")
    sys.exit(int(cell.outcome == "failed"))


def measure(options: argparse.Namespace) -> list[str]:
    """Measure the selected cells, and return the directories of those that failed."""
    measurements, failures = selection(options), list[str]()
    prepare_process()
    prepare(measurements)
    options.results.path.mkdir(parents=True, exist_ok=True)
    for stage, jobs in stages(measurements, options.jobs):
        tasks = {str(each.directory): partial(take, each, options.slot) for each in stage}
        with bursts(options.seed) if options.bursts else contextlib.nullcontext():
            failures += run_tasks(tasks, jobs)
    return failures


def tables(results: Results, rows: Sequence[Row]) -> str:
    """Return the tables of the stored cells."""
    # The summary and the diagnosis assume that all commands have the same global batch.
    fixed = [row for row in rows if not isinstance(row, PlacedRow)]
    texts = (
        results.summary(fixed),
        timeline_table(results, rows),
        failure_table(results, rows),
        throughput_table(results, rows),
    )
    return "\n".join(filter(None, [*texts, *diagnosis_tables(results, fixed)]))


def names(known: Collection[str]) -> Callable[[str], list[str]]:
    """Return a parser for a comma-separated subset of ``known``."""

    def parse_names(text: str) -> list[str]:
        if unknown := [name for name in text.split(",") if name not in known]:
            raise argparse.ArgumentTypeError(f"unknown: {unknown[0]}; use {', '.join(known)}")
        return text.split(",")

    return parse_names


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    rows = [name for name, row in ROWS.items() if "python" in row.contenders]
    contenders = [name for name in CONTENDERS if name not in {"powersgd", "diloco"}]
    for flag, known, default in (("--rows", ROWS, rows), ("--contenders", CONTENDERS, contenders)):
        text = f"of {','.join(known)}; default: {','.join(default)}"
        parser.add_argument(flag, type=names(known), default=default, help=text)
    parser.add_argument("--length", type=float, default=1.0, help="a factor on the number of steps")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--jobs", type=int, default=3, help="scale models that run at a time")
    parser.add_argument("--peer-python", default=sys.executable, metavar="PYTHON")
    parser.add_argument("--output", type=Path, default=OUTPUT, help="default: build/wall-clock")
    parser.add_argument("--resume", action="store_true", help="only missing and failed cells")
    parser.add_argument("--report", action="store_true", help="only print the stored cells")
    parser.add_argument("--details", action="store_true", help="also print start-up and CPU load")
    parser.add_argument("--bursts", action="store_true", help="also load a core in random bursts")
    parser.add_argument("--slot", type=int, default=0, help="use the network slots after this one")
    options = parser.parse_args(arguments)
    if not (options.jobs > 0 and options.length > 0):
        parser.error("--jobs and --length must be positive")
    if (python := shutil.which(options.peer_python)) is None:
        parser.error(f"--peer-python: {options.peer_python} is not an executable")
    options.peer_python = str(Path(python).absolute())  # the peers run in another directory
    options.rows = [ROWS[name].varied(options.length, options.seed) for name in options.rows]
    for row in options.rows:
        if not set(row.contenders) & set(options.contenders):
            parser.error(f"the row {row.name} has only the contenders {','.join(row.contenders)}")
    is_varied = options.length != 1 or options.seed != 1 or options.bursts
    published = None if is_varied or options.output != OUTPUT else CELLS
    options.results = Results(options.output.resolve(), published)
    return options


def main() -> int:
    """Run the benchmark and print the table."""
    options = parse(sys.argv[1:])
    try:
        failures = [] if options.report else measure(options)
    except (DaemonError, OSError) as error:
        return failed(error)
    sys.stdout.write(tables(options.results, options.rows))
    if options.details:
        sys.stdout.write("\n" + options.results.details(options.rows))
    sys.stderr.writelines(f"failed: see {directory}\n" for directory in failures)
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
