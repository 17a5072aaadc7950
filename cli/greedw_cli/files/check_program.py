"""``greedw check`` for a program: run one round on this machine."""

import os
import tempfile
from pathlib import Path
from typing import Any, Final

import msgspec

from greedw_cli import formatting
from greedw_cli.console import print_json, print_line
from greedw_cli.isolation import daemon_environment, run_isolated
from greedw_cli.jobs.program_start import PackedProgram
from greedw_p2p.errors import DataSetError
from greedw_p2p.optim.settings import OptimizerKind
from greedw_p2p.programs.bundle import unpack, write
from greedw_p2p.programs.packages import packages_of
from greedw_p2p.programs.settings import ProgramOptions

SCHEMA: Final = 1


class RoundTrial(msgspec.Struct, frozen=True):
    """The request for a trial round in a subprocess.

    ``path`` is a temporary copy of the program, and ``use`` holds the options to run it with.
    """

    path: str
    use: ProgramOptions
    optimizer: OptimizerKind


class TrialResult(msgspec.Struct, frozen=True):
    """The result of a trial round; ``error`` is empty if the program can be trained."""

    digest: str = ""
    parameters: int = 0
    samples: int = 0
    held_out: int = 0
    round_bytes: int = 0
    memory_bytes: int = 0
    batch_ms: float = 0.0
    notes: tuple[str, ...] = ()
    error: str = ""
    hint: str = ""
    device: str = ""
    """The device of a PyTorch model, and the reason if ``auto`` selected the CPU."""


def _run_trial(
    program: PackedProgram, options: ProgramOptions, optimizer: OptimizerKind, state_dir: Path
) -> TrialResult:
    """Run a copy of the program in the daemon's environment, as a worker does."""
    daemon_variables = environment = daemon_environment(state_dir)
    if environment is None:  # a daemon started later may lack this shell's variables
        environment = {
            n: v for n, v in os.environ.items() if n not in program.launch.referenced_variables
        }
    with tempfile.TemporaryDirectory(
        prefix="greedw-check-", ignore_cleanup_errors=True
    ) as directory:
        try:
            path = write(unpack(program.packed), Path(directory, "program", "files").resolve())
        except OSError as error:
            raise DataSetError(f"the program cannot be copied to {directory}: {error}") from error
        trial = RoundTrial(str(path), options, optimizer)
        module = "greedw_cli.files.check_round"
        response = run_isolated(module, trial, state_dir=state_dir, environment=environment)
    result, note = (
        msgspec.json.decode(response, type=TrialResult),
        program.shell_note(daemon_variables),
    )
    if result.error:
        raise DataSetError(result.error, hint="\n".join(filter(None, (result.hint, note))))
    return msgspec.structs.replace(result, notes=(*result.notes, note)) if note else result


def check_program(
    program: PackedProgram,
    options: ProgramOptions,
    optimizer: OptimizerKind,
    state_dir: Path,
    *,
    as_json: bool,
) -> None:
    """Run a trial round of a program in a subprocess, and print the result.

    Raises:
        DataSetError: the program cannot be trained.
    """
    result, packages = (
        _run_trial(program, options, optimizer, state_dir),
        packages_of(program.bundle),
    )
    notes, files = list(result.notes), program.files
    if packages:
        notes.append(f"every member needs {formatting.listing([str(one) for one in packages])}")
    if as_json:
        fields = {
            name: getattr(result, name)
            for name in (
                "digest",
                "parameters",
                "samples",
                "held_out",
                "round_bytes",
                "memory_bytes",
            )
        }
        if result.device:
            fields["device"] = result.device
        header: dict[str, Any] = {"schema": SCHEMA, "kind": "program"}
        print_json(header | fields | {"batch_ms": result.batch_ms, "files": files, "notes": notes})
        return
    print_line(
        f"{formatting.plural(result.parameters, 'parameter')}, "
        f"{formatting.size(result.round_bytes)} to"
        f" send per round; {formatting.plural(result.samples, 'sample')}, {result.held_out:,} "
        "held out"
    )
    print_line(
        f"{formatting.plural(min(options.batch, result.samples), 'sample')} take "
        f"{formatting.millis(result.batch_ms)} here; the job needs "
        f"{formatting.size(result.memory_bytes)} "
        "of memory on each machine"
    )
    if result.device:
        print_line(f"device: {result.device}")
    print_line(f"sent to the members: {program.summary} ({formatting.size(len(program.packed))})")
    for note in notes:
        print_line(f"note: {note}")
