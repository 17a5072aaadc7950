"""The cases of the training test, and their sequence from the preconditions to the cleanup."""

import os
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Final

import typer
from msgspec.structs import replace

from greedw_cli.console import print_stderr
from greedw_cli.daemon import CALL_TIMEOUT_S, member_status
from greedw_cli.diagnosis.compiler import compiler_findings
from greedw_cli.diagnosis.device import DeviceReport, evaluate_device
from greedw_cli.diagnosis.findings import Finding, Verdict, fail, failure, ok, warn
from greedw_cli.diagnosis.redaction import Redactor, without_personal_data
from greedw_cli.diagnosis.training import device_monitor
from greedw_cli.diagnosis.training.cluster_runs import ClusterRuns
from greedw_cli.diagnosis.training.comparison import compare, compare_hand_over, compare_ranks
from greedw_cli.diagnosis.training.device_monitor import DeviceMonitor, TrainingSetup
from greedw_cli.diagnosis.training.hand_over_watch import LAST_STEP_FILE, HandOverWatch
from greedw_cli.diagnosis.training.processes import child_process
from greedw_cli.diagnosis.training.script_runner import (
    PythonFailedError,
    ScriptFailedError,
    ScriptRunner,
    StartOptions,
)
from greedw_cli.experiments.interruptions import Interrupted, InterruptHandler
from greedw_cli.isolation import daemon_environment
from greedw_daemon.configuration.settings import collect_raw_settings, read_settings
from greedw_daemon.control.client import ControlClient
from greedw_daemon.worker.hosting.process import worker_environment
from greedw_daemon.worker.resources import resolve_threads
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.errors import ConfigError, DaemonError

Report = Callable[[Finding], None]


@dataclass(frozen=True, slots=True)
class TrainingCase:
    """One comparison. ``tolerance`` limits the relative differences of losses and weights."""

    name: str
    options: str
    tolerance: float
    needs_gpu: bool = False
    start: StartOptions = StartOptions.TOGETHER
    package: str = ""
    """An optional package that the case needs."""

    gpu_width: int = 512
    """The model's width on a GPU, where its memory must exceed the noise of the measurement."""

    def arguments(self, setup: TrainingSetup) -> list[str]:
        """Return the script's arguments."""
        has_trainer = {"transformers", "accelerate"} <= setup.versions.keys()
        width = [f"--width={self.gpu_width}"] if setup.has_gpu else []
        return [*self.options.split(), *width, *(["--trainer"] if has_trainer else [])]


CASES: Final = (
    TrainingCase("float32", "--precision=float32", 1e-3),
    TrainingCase("bfloat16", "--precision=bfloat16", 5e-2),
    TrainingCase("float16", "--precision=float16", 2e-2),
    TrainingCase("compile", "--compile", 2e-2, needs_gpu=True),  # Trainer then enables TF32
    TrainingCase("dropout", "--dropout=0.1", 0.2, gpu_width=32),  # members draw other masks
    TrainingCase("quantized", "--quantized", 5e-2, package="bitsandbytes"),
    TrainingCase("ranks", "--ddp", 1e-3, start=StartOptions.RANKS),
    TrainingCase(
        "ranks-compile", "--ddp --compile", 2e-2, needs_gpu=True, start=StartOptions.RANKS
    ),
    TrainingCase("hand-over", "--long", 1e-2, start=StartOptions.HAND_OVER, gpu_width=32),
    TrainingCase("lstm", "--lstm", 5e-2, gpu_width=32),
)
"""The first case must run for the others to start. The last one is small, because a cluster keeps
its newest checkpoint."""


def check_training(state_dir: Path, report: Report) -> None:
    """Run all cases, and report each finding without secrets.

    Raises:
        typer.Exit: a signal has interrupted the test.
    """
    state_dir, redact = state_dir.absolute(), Redactor.of(state_dir)
    environment = daemon_environment(state_dir) or dict(os.environ)

    def publish(finding: Finding) -> None:
        texts = finding.text, finding.advice
        text, advice = (without_personal_data(redact(one), environment) for one in texts)
        report(replace(finding, text=text, advice=advice))

    with (
        InterruptHandler(on_repeat=lambda: None) as interrupts,
        tempfile.TemporaryDirectory(prefix="greedw-doctor-", ignore_cleanup_errors=True) as name,
    ):
        directory = Path(name).resolve()
        try:
            _run_cases(state_dir, directory, environment, publish)
        except (ConfigError, DaemonError) as error:
            publish(failure("training", error))
        except Interrupted:
            print_stderr("Stopping the test's runs ...")
        finally:
            interrupts.stop_raising()
            _clean_up(ClusterRuns(state_dir), directory, publish)
    if interrupts.exit_code is not None:
        raise typer.Exit(interrupts.exit_code)


def _run_cases(
    state_dir: Path, directory: Path, environment: dict[str, str], report: Report
) -> None:
    _require_idle_cluster(state_dir)
    settings = read_settings(collect_raw_settings({"state-dir": str(state_dir)}, environment))
    resources = settings.worker_resources
    environment = worker_environment(resolve_threads(settings.threads), resources, environment)
    environment["TORCHINDUCTOR_CACHE_DIR"] = str(directory / "compiled")
    command = [resources.interpreter, "-P", "-m", device_monitor.__name__, resources.device]
    with child_process(command, directory, environment) as process:
        monitor = DeviceMonitor(process, directory)
        if not (setup := monitor.setup).device:
            raise DaemonError(
                f"PyTorch is not installed for {resources.interpreter}, which runs programs here",
                hint="install torch there, or choose another interpreter with the setting python",
            )
        versions = {"greedw": version("greedw-p2p")} | setup.versions
        report(ok("versions", ", ".join(map(" ".join, versions.items()))))
        device = DeviceReport(setup.description, setup.has_unusable_gpu)
        report(evaluate_device(device, is_hidden=False))
        for finding in compiler_findings(state_dir):
            report(finding)
        runner = ScriptRunner(state_dir, resources.interpreter, environment, monitor)
        cases = [case for case in CASES if setup.has_gpu or not case.needs_gpu]
        if sys.stderr.isatty():
            print_stderr(f"Training {len(cases)} models twice each. This takes a few minutes ...")
        for case in cases:
            _require_idle_cluster(state_dir)
            report(_run_case(case, runner, directory / case.name))


def _run_case(case: TrainingCase, runner: ScriptRunner, directory: Path) -> Finding:
    """Return a case's finding; raises DaemonError if the first case cannot run."""
    if case.package and case.package not in runner.monitor.setup.versions:
        text = f"not tested, because {case.package} is not installed"
        return Finding(Verdict.OK, case.name, text, "install it if your scripts use it")
    runs = ClusterRuns(runner.state_dir)
    run = _run_hand_over if case.start is StartOptions.HAND_OVER else _run_from_start
    try:
        return run(case, runner, runs, directory)
    except ScriptFailedError as error:
        runs.stop(directory)
        is_python = isinstance(error, PythonFailedError)
        text = f"{'python' if is_python else 'greedw run'} {error}"
        advice = "fix this error, or include this output in a bug report"
        if case is CASES[0]:
            hint = f"the other cases are skipped; {advice}"
            raise DaemonError(f"{case.name}: {text}", hint=hint) from error
        if is_python:
            advice = "check whether this machine's device and PyTorch build support this case"
            return warn(case.name, f"not compared, because {text}", advice)
        return fail(case.name, text, advice)


def _run_from_start(
    case: TrainingCase, runner: ScriptRunner, runs: ClusterRuns, directory: Path
) -> Finding:
    arguments = case.arguments(runner.monitor.setup)
    alone = runner.with_python(directory / "python", arguments)
    run = runner.with_greedw(directory / "greedw", arguments, case.start)
    if case.start is StartOptions.RANKS:
        return compare_ranks(case.name, case.tolerance, alone, run)
    return compare(case.name, case.tolerance, alone, run, runs.work(directory))


def _run_hand_over(
    case: TrainingCase, runner: ScriptRunner, runs: ClusterRuns, directory: Path
) -> Finding:
    """Run greedw first, because the time of its hand-over decides the number of steps."""
    if len(member_status(ControlClient(runner.state_dir, CALL_TIMEOUT_S)).members) == 1:
        text = "not tested, because the cluster has only one device"
        return Finding(Verdict.OK, case.name, text, "repeat the test when a machine has joined")
    monitor = runner.monitor
    arguments = [*case.arguments(monitor.setup), f"--batch-bytes={monitor.fillable_bytes()}"]
    watch = HandOverWatch(runs, directory / "greedw")
    slowed = [*arguments, "--slow", f"--last-step-file={LAST_STEP_FILE}"]
    run = runner.with_greedw(directory / "greedw", slowed, case.start, watch.poll)
    alone = runner.with_python(directory / "python", [*arguments, f"--last-step={len(run.losses)}"])
    return compare_hand_over(case.name, case.tolerance, alone, run, runs.work(directory))


def _require_idle_cluster(state_dir: Path) -> None:
    status = member_status(ControlClient(state_dir, CALL_TIMEOUT_S))
    runs = (run for run in status.runs if not run.has_ended)
    busy = [job.id for job in status.jobs if not job.state.has_ended]
    busy += (run.id for run in runs if run.state is not RunState.INTERRUPTED)
    if busy:
        run = status.run_named(busy[0])
        remedy = ", or end it: greedw stop" if run is None or run.is_local else ": greedw jobs"
        raise DaemonError(
            f"the test needs an idle cluster, but {busy[0]} has not ended",
            hint=f"wait for it{remedy} {busy[0]}",
        )


def _clean_up(runs: ClusterRuns, directory: Path, report: Report) -> None:
    try:
        runs.stop(directory)
        if copies := runs.remove(directory):
            advice = f"to remove them, run there: greedw clean --yes {' '.join(copies)}"
            text = "the other machines still have the test's checkpoints"
            report(Finding(Verdict.OK, "cleanup", text, advice))
    except DaemonError as error:
        advice = "greedw jobs lists them; use greedw stop and greedw clean"
        report(warn("cleanup", f"the test's runs are not removed: {error}", advice))
